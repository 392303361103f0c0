//! The gate: the one function that authorizes and admits a request for data, whatever its kind and protocol.
//!
//! ```text
//!   grants ─▶ keyspace's quota ─▶ draining? ─▶ user's rate and share ─▶ node's limit ─▶ Pass
//! ```
//!
//! **Invariant.** A request is judged by the names and keys that it states, before anything is looked up for it. One
//! that is denied uses none of its user's rate, and one that its user may not make uses none of the node's capacity.

use super::{
    Deadline, Frontend, RequestHeader, ResolvedRequest,
    admission::{Permit, REQUEST_BYTES_MIN},
    telemetry::Observation,
};
use crate::{
    access::{Authorizer, Denial, Need, Resource, Share},
    error::Error,
    observability::metrics::Op,
};
use bytes::Bytes;
use kvorum_api::{Permission, Refused, frame::Operation, limits::SCAN_MESSAGE_BYTES_MAX};
use tokio::time::Instant;

/// What a request wants to do.
#[derive(Clone, Copy)]
pub enum Intent<'a> {
    Read {
        keyspace: &'a str,
        keys: &'a [Bytes],
    },
    Write {
        keyspace: &'a str,
        operations: &'a [Operation],
    },
    /// Any other access to data.
    Data(Need<'a>),
    /// What needs a grant but touches no data, so that only its denial is audited.
    Grant(Need<'a>),
    /// A read that is the caller's whole stream, which ends if the grant is revoked.
    Stream(Need<'a>),
    /// One of many reads on a stream, which ends if the grant that allows it is revoked.
    Subscription(Need<'a>),
    /// What needs the right to write at least one key of this keyspace.
    WriteSome(&'a str),
}

/// What a request holds while it runs.
#[derive(Clone, Copy, Debug)]
pub enum Cost {
    /// Gets or writes that arrived together. Each counts for the user, but all are one request for the node.
    Requests {
        count: u64,
        bytes: usize,
    },
    Scan,
    Query,
    /// A watch that this node runs for its caller. Each node counts the subscriptions that it gets from it.
    Watch {
        shards: u64,
    },
    /// A subscription to a replica on this node.
    Subscription,
}

impl Cost {
    pub fn request(bytes: usize) -> Cost {
        Cost::Requests { count: 1, bytes }
    }
}

/// What an admitted request holds of its user's share and of the node's capacity. Both are released on drop.
#[derive(Debug)]
pub struct Pass {
    pub share: Option<Share>,
    permit: Option<Permit>,
}

impl Pass {
    /// Releases the node's capacity, for a request that goes on at another node. The forwarder has limits of its own.
    pub(super) fn into_share(self) -> Option<Share> {
        drop(self.permit);
        self.share
    }
}

/// A request to one keyspace that has passed the gate, and is resolved.
pub struct OpenRequest<'a> {
    pub pass: Pass,
    pub resolved: ResolvedRequest,
    pub deadline: Deadline,
    pub observation: Observation<'a>,
}

impl Frontend {
    /// Authorizes and admits a request.
    ///
    /// # Errors
    /// A grant is missing, a quota or limit is reached, or the node is draining.
    #[inline]
    pub fn admit<'a>(
        &self,
        authorizer: &Authorizer<'_>,
        intents: impl IntoIterator<Item = Intent<'a>>,
        cost: Cost,
    ) -> Result<Pass, Error> {
        for intent in intents {
            authorize(authorizer, intent)?;
        }
        self.check_running()?;
        let share = match cost {
            Cost::Requests { count, bytes } => {
                let bytes = bytes as u64 + count * REQUEST_BYTES_MIN;
                authorizer.take_share(count, &[(Resource::Requests, count), (Resource::RequestBytes, bytes)])?
            }
            Cost::Scan => authorizer.take_share(1, &[(Resource::Scans, 1)])?,
            Cost::Query => authorizer.take_share(1, &[(Resource::Queries, 1)])?,
            Cost::Watch { shards } => authorizer.take_share(1, &[(Resource::Watches, shards)])?,
            Cost::Subscription => authorizer.take_share(1, &[(Resource::Watches, 1)])?,
        };
        let permit = match cost {
            Cost::Requests { bytes, .. } => Some(self.admission.request(bytes as u64)?),
            // One message on the wire, one waiting.
            Cost::Scan => Some(self.admission.scan(2 * SCAN_MESSAGE_BYTES_MAX as u64)?),
            Cost::Query => Some(self.admission.query()?),
            Cost::Watch { .. } => None,
            Cost::Subscription => Some(self.admission.subscription()?),
        };
        Ok(Pass { share, permit })
    }

    /// Refuses new work while the node is stopping.
    ///
    /// # Errors
    /// `Draining`.
    pub fn check_running(&self) -> Result<(), Refused> {
        if self.is_draining() { Err(Refused::Draining) } else { Ok(()) }
    }

    /// Admits and resolves a get, a write or a scan, and starts to observe it.
    ///
    /// # Errors
    /// As [`Frontend::admit`] and [`Frontend::resolve`].
    pub async fn open<'a>(
        &'a self,
        authorizer: &Authorizer<'a>,
        op: Op,
        header: &RequestHeader,
        intent: Intent<'_>,
        cost: Cost,
    ) -> Result<OpenRequest<'a>, Error> {
        let pass = match self.admit(authorizer, [intent], cost) {
            Ok(pass) => pass,
            Err(error) => return self.observe_refusal(authorizer, op, header, error),
        };
        let mut deadline = match cost {
            Cost::Requests { bytes, .. } => Deadline::new(Instant::now(), header.timeout, bytes, &self.limits),
            _ => Deadline::of_stream(header.timeout, &self.limits),
        };
        let mut resolved = self.resolve_or_refresh(header, &mut deadline.shard_timeout).await?;
        let observation = self.telemetry.observe(authorizer.caller, op, &mut resolved);
        Ok(OpenRequest { pass, resolved, deadline, observation })
    }

    /// Counts a refusal in the metrics of its keyspace, unless the caller has no grant there at all.
    #[cold]
    fn observe_refusal<T>(
        &self,
        authorizer: &Authorizer<'_>,
        op: Op,
        header: &RequestHeader,
        error: Error,
    ) -> Result<T, Error> {
        if authorizer.sees(&header.keyspace)
            && let Ok(mut resolved) = self.resolve(&RequestHeader { stamp: Default::default(), ..header.clone() })
        {
            return self.telemetry.observe(authorizer.caller, op, &mut resolved).end(Err(error));
        }
        Err(error)
    }
}

#[inline]
fn authorize(authorizer: &Authorizer<'_>, intent: Intent<'_>) -> Result<(), Denial> {
    match intent {
        Intent::Read { keyspace, keys } => {
            for key in keys {
                authorizer.require_data(Need::read(keyspace, key))?;
            }
        }
        Intent::Write { keyspace, operations } => {
            authorizer.require_write(keyspace, operations)?;
            authorizer.check_room(keyspace, operations)?;
        }
        Intent::Data(need) => authorizer.require_data(need)?,
        Intent::Grant(need) => authorizer.require(need)?,
        Intent::Stream(need) => {
            authorizer.require_data(need)?;
            authorizer.hold_for_stream(need);
        }
        Intent::Subscription(need) => {
            authorizer.require_data(need)?;
            authorizer.hold_for_subscription(need);
        }
        Intent::WriteSome(keyspace) => {
            if !authorizer.writes_in(keyspace) {
                authorizer.require(Need::keyspace(Permission::Write, keyspace))?;
            }
        }
    }
    Ok(())
}
