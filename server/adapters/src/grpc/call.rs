//! What a handler gets beside its message: the caller, the call's metadata, and the parts of the node that it needs.

use crate::rpc;
use kvorum_api::IN_DOUBT_HEADER;
use kvorum_server_core::{
    access::Caller,
    error::Error,
    frontend::{AcceptedSummaries, Frontend, Locality, RequestHeader},
    observability::metrics::Op,
    services::{ServerContext, admin::AdminCall, txn::TxnCall},
};
use std::{sync::Arc, time::Duration};
use tonic::metadata::MetadataMap;

/// A call that needs only the frontend.
pub struct Call {
    pub frontend: Arc<Frontend>,
    pub caller: Arc<Caller>,
    pub metadata: MetadataMap,
}

impl Call {
    /// Counts a request that is too malformed to reach the frontend, which counts all others.
    pub fn parsed<T>(&self, op: Op, request: Result<T, Error>) -> Result<T, Error> {
        request.inspect_err(|error| self.frontend.metrics.record(op, Duration::ZERO, error.code()))
    }

    pub fn timeout(&self) -> Result<Option<Duration>, Error> {
        rpc::timeout(&self.metadata)
    }

    pub fn summaries(&self) -> AcceptedSummaries {
        rpc::summaries(self.metadata.as_ref())
    }

    pub fn locality(&self) -> Result<Locality, Error> {
        rpc::locality(&self.metadata)
    }

    /// Adds what travels as metadata: the timeout, the zone, and the trace context unless the header has one.
    pub fn complete(&self, header: &mut RequestHeader) -> Result<(), Error> {
        header.timeout = self.timeout()?;
        header.locality = self.locality()?;
        if header.trace.is_empty() {
            header.trace = rpc::traceparent(&self.metadata);
        }
        Ok(())
    }

    pub fn txn(&self) -> Result<TxnCall<'_>, Error> {
        let trace = rpc::traceparent(&self.metadata);
        let is_in_doubt = self.metadata.contains_key(IN_DOUBT_HEADER);
        Ok(TxnCall { frontend: &self.frontend, caller: &self.caller, timeout: self.timeout()?, trace, is_in_doubt })
    }
}

/// A call that needs other components of the node too.
pub struct NodeCall {
    pub context: Arc<ServerContext>,
    pub call: Call,
}

impl NodeCall {
    pub fn admin(&self) -> Result<AdminCall, Error> {
        Ok(AdminCall { context: self.context.clone(), caller: self.call.caller.clone(), timeout: self.call.timeout()? })
    }
}

/// The types that a handler's first parameter may have.
pub trait FromCall: Sized {
    fn from_call(call: NodeCall) -> Result<Self, Error>;

    /// Adds to a handler's error what the node knows of its cause.
    fn explain(&self, error: Error) -> Error {
        error
    }
}

impl FromCall for NodeCall {
    fn from_call(call: NodeCall) -> Result<Self, Error> {
        Ok(call)
    }
}

impl FromCall for Call {
    fn from_call(call: NodeCall) -> Result<Self, Error> {
        Ok(call.call)
    }
}

impl FromCall for AdminCall {
    fn from_call(call: NodeCall) -> Result<Self, Error> {
        call.admin()
    }

    fn explain(&self, error: Error) -> Error {
        self.context.frontend.blame_poison(error)
    }
}
