//! The `ap-sessions` workload: read-your-writes sessions on an AP keyspace that move from node to node.

use super::super::{
    Call, Caller, Workload,
    caller::{run_get, run_write},
};
use crate::real::cluster::CARTS;
use anyhow::Result;
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_client::{Ap, ClientError, ReadLevel, Session, WriteAck};
use parking_lot::Mutex;
use rand::{RngExt as _, seq::IndexedRandom as _};
use std::collections::BTreeMap;

/// Keys all sessions share.
const KEYS: u32 = 6;

#[derive(Default)]
pub struct ApSessions {
    tokens: Mutex<BTreeMap<u64, Bytes>>,
}

impl ApSessions {
    fn resume(&self, caller: &mut Caller) -> Result<Session<Ap>, ClientError> {
        let node = caller.any_node();
        let keyspace = caller.keyspace_at(CARTS, node).leaderless();
        match self.tokens.lock().get(&caller.number).filter(|token| !token.is_empty()) {
            Some(token) => Session::from_token(&keyspace, token),
            None => Ok(keyspace.session()),
        }
    }
}

impl Workload for ApSessions {
    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let key = format!("roam/{}", caller.rng.random_range(0..KEYS));
            let name = Some(format!("session {}", caller.number));
            let session = self.resume(caller).expect("the token came from a session");
            if caller.rng.random_bool(0.6) {
                let level = Some(ReadLevel::Session);
                let call = Call { session: name, level, ..Call::read(key.as_str()) };
                caller.record(call, run_get(session.get(key.as_str()))).await;
            } else {
                let value = caller.unique();
                let ack = *[WriteAck::One, WriteAck::Quorum].choose(&mut caller.rng).expect("there are two");
                let call = Call { session: name, ..Call::write("write", key.as_str(), value) };
                caller.record(call, run_write(session.put(key.as_str(), value.to_string()).ack(ack))).await;
            }
            self.tokens.lock().insert(caller.number, session.token());
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for key in (0..KEYS).map(|key| format!("roam/{key}")) {
                let read = |caller: &Caller| {
                    run_get(caller.keyspace(CARTS).leaderless().get(key.as_str()).level(ReadLevel::All))
                };
                caller.retry_until_ok(Call { level: Some(ReadLevel::All), ..Call::read(key.as_str()) }, read).await?;
            }
            Ok(())
        })
    }
}
