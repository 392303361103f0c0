//! State shared by all handles of one client.

use crate::{
    nodes::ConnectionPool, options::Options, request_id::CLIENT_BYTES, speculate::HedgeBudget,
    unanswered::InflightWrites,
};
use bytes::Bytes;
use kvorum_api::{Refused, proto};
use parking_lot::Mutex;
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};
use std::sync::Arc;

#[derive(Debug)]
pub(crate) struct Inner {
    pub(crate) options: Options,
    pub(crate) pool: ConnectionPool,
    /// Identifies this client instance in request ids. Seeded by the OS, since nothing else keeps clients distinct.
    pub(crate) client: [u8; CLIENT_BYTES],
    pub(crate) inflight: Arc<InflightWrites>,
    pub(crate) hedge_budget: HedgeBudget,
    /// For jitter only.
    pub(crate) rng: Mutex<SmallRng>,
}

impl Inner {
    pub(crate) fn new(endpoints: &[String], options: Options) -> Result<Self, Refused> {
        let mut seed = SmallRng::from_os_rng();
        let client: [u8; CLIENT_BYTES] = seed.random();
        let inflight = InflightWrites::new();
        Ok(Inner {
            pool: ConnectionPool::new(endpoints, &options, u128::from_be_bytes(client), inflight.clone())?,
            options,
            client,
            inflight,
            hedge_budget: HedgeBudget::default(),
            rng: Mutex::new(seed),
        })
    }

    /// The header of a request sent now.
    pub(crate) fn header(&self, keyspace: &str, epoch: u64, session_token: Bytes) -> proto::RequestHeader {
        proto::RequestHeader {
            keyspace: keyspace.to_owned(),
            stamp: self.pool.stamp().0,
            traceparent: self.options.traceparent.clone().unwrap_or_default(),
            epoch,
            session_token,
            write_ack: String::new(),
        }
    }
}
