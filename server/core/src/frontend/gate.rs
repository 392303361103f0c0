//! The gate: the one function that authorizes and admits a request for data, whatever its kind and protocol.
//!
//! ```text
//!   grants ─▶ keyspace's quota ─▶ serving? ─▶ user's rate and share ─▶ node's limit ─▶ audit ─▶ Pass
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
    access::{Authorizer, Denial, Need, Resource, Share, reveals_value},
    error::{Error, RETRY_LATER, Reason},
    observability::metrics::Op,
};
use bytes::Bytes;
use kvorum_api::{Permission, Refused, WriteError, feature::FEATURE_VERSION_MIN, frame::Operation};
use std::sync::atomic::Ordering;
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
    /// An action that needs a grant but touches no data, so that only its denial is audited.
    Grant(Need<'a>),
    /// A read that is the caller's whole stream, which ends if the grant is revoked.
    Stream(Need<'a>),
    /// One of many reads on a stream, which ends if the grant that allows it is revoked.
    Subscription(Need<'a>),
    /// An action that needs the right to read at least one key of this keyspace.
    ReadSome(&'a str),
    /// An action that needs the right to write at least one key of this keyspace.
    WriteSome(&'a str),
}

/// What a request holds while it runs.
#[derive(Clone, Copy, Debug)]
pub enum Cost {
    /// Gets or writes that arrived together. Each counts against the user's limits, but together they count as one
    /// request against the node's.
    Requests {
        count: u64,
        bytes: usize,
    },
    Scan,
    Query,
    /// A watch that this node runs for its caller. It uses only the user's share here, because each node that serves
    /// one of its shards admits that subscription separately.
    Watch {
        shards: u64,
    },
    /// A subscription to a replica on this node.
    Subscription,
    /// A call that waits for a lock, and so must not hold the slot of a request.
    LockWait,
    /// A stream that limits itself, as a backup does.
    RateOnly,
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
    /// Authorizes and audits what a request finds that it needs only after its admission.
    ///
    /// # Errors
    /// A grant is missing.
    pub fn authorize(&self, authorizer: &Authorizer<'_>, intent: Intent<'_>) -> Result<(), Denial> {
        authorize(authorizer, intent)?;
        if authorizer.audits_data() {
            audit(authorizer, intent);
        }
        Ok(())
    }

    /// Releases the node's capacity while the client of a scan is not reading, or when a request is forwarded.
    /// Forwarded requests are bounded by the forwarder's own limits.
    pub fn release_permit(&mut self) {
        self.permit = None;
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
    /// A grant is missing, a quota or limit is reached, or the node does not serve at present.
    #[inline]
    pub fn admit<'a>(
        &self,
        authorizer: &Authorizer<'_>,
        intents: impl IntoIterator<Item = Intent<'a>> + Clone,
        cost: Cost,
    ) -> Result<Pass, Error> {
        for intent in intents.clone() {
            authorize(authorizer, intent)?;
        }
        for intent in intents.clone() {
            if let Intent::Write { keyspace, operations } = intent {
                authorizer.check_room(keyspace, operations)?;
            }
        }
        self.check_serving()?;
        let pass = self.take_capacity(authorizer, cost)?;
        // The audit record is written after admission, so that refused requests cannot flood the log.
        if authorizer.audits_data() {
            for intent in intents {
                audit(authorizer, intent);
            }
        }
        Ok(pass)
    }

    #[inline]
    fn take_capacity(&self, authorizer: &Authorizer<'_>, cost: Cost) -> Result<Pass, Error> {
        let share = |resource, amount| authorizer.take_share(1, &[(resource, amount)]);
        let slot = |resource| self.admission.slot(resource).map(Some);
        Ok(match cost {
            Cost::Requests { count, bytes } => {
                let charged = bytes as u64 + count * REQUEST_BYTES_MIN;
                let share =
                    authorizer.take_share(count, &[(Resource::Requests, count), (Resource::RequestBytes, charged)])?;
                Pass { share, permit: Some(self.admission.request(bytes as u64)?) }
            }
            Cost::Scan => Pass { share: share(Resource::Scans, 1)?, permit: Some(self.admission.scan()?) },
            Cost::Query => Pass { share: share(Resource::Queries, 1)?, permit: slot(Resource::Queries)? },
            Cost::Subscription => Pass { share: share(Resource::Watches, 1)?, permit: slot(Resource::Watches)? },
            Cost::Watch { shards } => Pass { share: share(Resource::Watches, shards)?, permit: None },
            Cost::LockWait => Pass { share: share(Resource::LockWaiters, 1)?, permit: slot(Resource::LockWaiters)? },
            Cost::RateOnly => Pass { share: authorizer.take_share(1, &[])?, permit: None },
        })
    }

    /// Takes the node's capacity again for a scan that has released it.
    pub(crate) fn readmit_scan(&self, pass: &mut Pass) -> Result<(), Refused> {
        pass.permit = Some(self.admission.scan()?);
        Ok(())
    }

    /// Refuses new work while the node is stopping.
    ///
    /// # Errors
    /// `Draining`.
    pub fn check_running(&self) -> Result<(), Refused> {
        if self.is_draining() { Err(Refused::Draining) } else { Ok(()) }
    }

    /// Refuses new work while the node is stopping, or while the cluster is below the minimum feature version. Every
    /// request for data and every change passes this check, except the changes of a node's state and the recovery: an
    /// operator needs those to remove a dead node that blocks the raise.
    ///
    /// # Errors
    /// `Draining`, or `MetadataUnavailable` with what the cluster waits for.
    #[inline]
    pub fn check_serving(&self) -> Result<(), Error> {
        self.check_running()?;
        if self.has_minimum_version.load(Ordering::Relaxed) { Ok(()) } else { self.check_minimum_version() }
    }

    #[cold]
    fn check_minimum_version(&self) -> Result<(), Error> {
        if self.node.map().feature_version.0 >= FEATURE_VERSION_MIN {
            self.has_minimum_version.store(true, Ordering::Relaxed);
            return Ok(());
        }
        match self.node.metadata().minimum_version_wait() {
            Some(why) => Err(Error::new(Reason::MetadataUnavailable, why, RETRY_LATER)),
            // The node has no map yet, and so no shards. The request's own lookup waits for one.
            None => Ok(()),
        }
    }

    /// Replaces `MetadataUnavailable` with an error that sends the caller to another node, if this node is poisoned. A
    /// poisoned node calls no peer, so it cannot refresh or change the cluster map, and a retry here would fail again.
    #[must_use]
    pub fn blame_poison(&self, error: Error) -> Error {
        if error.is(&Reason::MetadataUnavailable)
            && let Some(why) = self.node.poison()
        {
            return WriteError::Poisoned { why, effect: error.effect() }.into();
        }
        error
    }

    /// Admits and resolves a request to one keyspace, and starts to observe it. Unless its cost is `Requests`, it gets
    /// the deadline of a stream.
    ///
    /// # Errors
    /// As [`Frontend::admit`], [`Frontend::table_for`] and [`Frontend::resolve_in`].
    pub async fn open<'a>(
        &'a self,
        authorizer: &Authorizer<'a>,
        op: Op,
        header: &RequestHeader,
        intent: Intent<'_>,
        mut cost: Cost,
    ) -> Result<OpenRequest<'a>, Error> {
        let (deadline, count) = match &mut cost {
            Cost::Requests { count, bytes } => {
                *bytes += header.bytes();
                (Deadline::new(Instant::now(), header.timeout, *bytes, &self.limits), *count)
            }
            _ => (Deadline::of_stream(header.timeout, &self.limits), 1),
        };
        let pass = self.admit(authorizer, [intent], cost);
        let pass = pass.inspect_err(|error| self.record_refusal(authorizer, op, header, count, error))?;
        // The request holds its pass while it waits for the routing table. The wait is therefore short even for a scan
        // with a long deadline, which would otherwise hold capacity without doing any work.
        let wait_max = match cost {
            Cost::Requests { .. } => deadline.shard_timeout,
            _ => deadline.shard_timeout.min(self.limits.request_timeout_default),
        };
        let started = Instant::now();
        let table = self.table_for(header, wait_max).await?;
        let mut resolved = self.resolve_in(table, header)?;
        let deadline = Deadline { shard_timeout: deadline.shard_timeout.saturating_sub(started.elapsed()), ..deadline };
        let mut observation = self.telemetry.observe(authorizer.caller, op, &mut resolved);
        observation.count = count;
        Ok(OpenRequest { pass, resolved, deadline, observation })
    }

    /// Counts a refusal in the metrics of its keyspace, unless the caller has no grant there at all.
    #[cold]
    fn record_refusal(&self, authorizer: &Authorizer<'_>, op: Op, header: &RequestHeader, count: u64, error: &Error) {
        if authorizer.sees(&header.keyspace)
            && let Ok(mut resolved) = self.resolve(&RequestHeader { stamp: Default::default(), ..header.clone() })
        {
            let mut observation = self.telemetry.observe(authorizer.caller, op, &mut resolved);
            observation.count = count;
            observation.record(error.code(), Some(error));
        }
    }
}

#[inline]
fn authorize(authorizer: &Authorizer<'_>, intent: Intent<'_>) -> Result<(), Denial> {
    match intent {
        // A request that names no key still needs a grant in the keyspace. Otherwise its caller would learn whether the
        // keyspace exists.
        Intent::Read { keyspace, keys: [] } | Intent::Write { keyspace, operations: [] } => {
            authorizer.require_visible(keyspace)?;
        }
        Intent::Read { keyspace, keys } => {
            for key in keys {
                authorizer.require(Need::read(keyspace, key))?;
            }
        }
        Intent::Write { keyspace, operations } => {
            for operation in operations {
                if reveals_value(operation) {
                    authorizer.require(Need::read(keyspace, operation.key()))?;
                }
                authorizer.require(need_to_write(keyspace, operation))?;
            }
        }
        Intent::Data(need) | Intent::Grant(need) => authorizer.require(need)?,
        Intent::Stream(need) => {
            authorizer.require(need)?;
            authorizer.hold_for_stream(need);
        }
        Intent::Subscription(need) => {
            authorizer.require(need)?;
            authorizer.hold_for_subscription(need);
        }
        Intent::ReadSome(keyspace) if authorizer.reads_in(keyspace) => {}
        Intent::ReadSome(keyspace) => authorizer.require(Need::read(keyspace, &[]))?,
        Intent::WriteSome(keyspace) if authorizer.writes_in(keyspace) => {}
        Intent::WriteSome(keyspace) => authorizer.require(Need::keyspace(Permission::Write, keyspace))?,
    }
    Ok(())
}

#[cold]
fn audit(authorizer: &Authorizer<'_>, intent: Intent<'_>) {
    match intent {
        Intent::Read { keyspace, keys } => {
            for key in keys {
                authorizer.record_data(Need::read(keyspace, key));
            }
        }
        Intent::Write { keyspace, operations } => {
            for operation in operations {
                authorizer.record_data(need_to_write(keyspace, operation));
            }
        }
        Intent::Data(need) | Intent::Stream(need) | Intent::Subscription(need) => authorizer.record_data(need),
        Intent::Grant(_) | Intent::ReadSome(_) | Intent::WriteSome(_) => {}
    }
}

fn need_to_write<'a>(keyspace: &'a str, operation: &'a Operation) -> Need<'a> {
    Need { action: Permission::Write, keyspace, prefix: operation.key() }
}
