//! The `scan` workload: full scans over several shards, checked against a known set.
//!
//! The set is written before any fault and grows slowly. Each shard is read at a point after the scan began, so every
//! element acknowledged before then must appear.

use super::{Call, Caller, Workload, caller::run_write, set::run_scan};
use crate::real::cluster::SPREAD;
use anyhow::{Result, bail};
use futures::future::BoxFuture;
use rand::RngExt as _;

/// Number of initial elements.
const KNOWN: i64 = 200;

/// The set's name in the history, and the prefix of its keys.
const SET: &str = "known";

const ADDS_PERCENT: u32 = 30;

pub struct Scans;

impl Scans {
    fn scan(caller: &Caller, is_reverse: bool) -> kvorum_client::Scan {
        let scan = caller.keyspace(SPREAD).scan().prefix(format!("{SET}/")).full_scan();
        if is_reverse { scan.reverse() } else { scan }
    }
}

impl Workload for Scans {
    fn prepare<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for _ in 0..KNOWN {
                let element = caller.unique();
                let put = caller.keyspace(SPREAD).put(format!("{SET}/{element}"), element.to_string());
                if caller.record(Call::write("add", SET, element), run_write(put)).await.is_none() {
                    bail!("element {element} of the known set cannot be written");
                }
            }
            Ok(())
        })
    }

    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if caller.rng.random_ratio(ADDS_PERCENT, 100) {
                let element = caller.unique();
                let put = caller.keyspace(SPREAD).put(format!("{SET}/{element}"), element.to_string());
                caller.record(Call::write("add", SET, element), run_write(put)).await;
                return;
            }
            let is_reverse = caller.rng.random();
            let scan = Scans::scan(caller, is_reverse);
            caller.record(Call::read(SET), run_scan(scan)).await;
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for is_reverse in [false, true] {
                caller.retry_until_ok(Call::read(SET), |caller| run_scan(Scans::scan(caller, is_reverse))).await?;
            }
            Ok(())
        })
    }
}
