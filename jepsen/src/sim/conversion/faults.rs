//! Faults that are aimed at a conversion: most at the milliseconds of its pause, the others at its copy.
//!
//! **Invariant.** One comes at a time. The end of the workload heals what is left, as it does for scheduled faults.

use super::{Shared, converter::submit};
use crate::sim::{
    env::{holds::Traffic, network::Filter, rng::SimRng},
    scenario::{
        fault_schedule::one_lane,
        faults::{CutId, Fault, around},
    },
};
use kvorum_api::NodeId;
use kvorum_consensus::metadata::ConvertCommand;
use std::sync::Arc;
use tokio::{
    sync::mpsc,
    time::{sleep, timeout, timeout_at},
};

/// Above the ids of all other cuts.
const CUT: CutId = 9_000_000;

/// Share of the random moments within a copy that get a fault.
const IN_COPY_PER_MILLE: u32 = 120;

/// Runs until the workload ends.
pub(super) async fn run(mut rng: SimRng, shared: Arc<Shared>, aimed: mpsc::Sender<Fault>) {
    let _ = timeout_at(shared.ctx.until, Box::pin(keep_interrupting(&mut rng, &shared, &aimed))).await;
    shared.ctx.network.set_filter(Filter::default());
}

async fn keep_interrupting(rng: &mut SimRng, shared: &Shared, aimed: &mpsc::Sender<Fault>) {
    loop {
        let is_paused = timeout(rng.millis(100..1_000), shared.paused.notified()).await.is_ok();
        let per_mille = if is_paused { shared.scenario.interrupted_per_mille } else { IN_COPY_PER_MILLE };
        if !shared.row().is_converting() || !rng.hits(per_mille) {
            continue;
        }
        // The others come before the replicas have closed.
        if rng.hits(700) {
            let delay_ms_max = *rng.pick(&[10, 30, 80]);
            sleep(rng.millis(1..delay_ms_max)).await;
        }
        interrupt(rng, shared, aimed).await;
    }
}

async fn interrupt(rng: &mut SimRng, shared: &Shared, aimed: &mpsc::Sender<Fault>) {
    let nodes = shared.ctx.nodes();
    let node = *rng.pick(&nodes);
    let row = shared.row();
    let lasts = if rng.hits(500) { rng.millis(20..400) } else { rng.millis(400..2_500) };
    match rng.within(0..10) {
        0 => {
            let Some(conversion) = &row.options.convert.conversion else { return };
            let why = "simulated request".to_owned();
            submit(rng, shared, ConvertCommand::Cancel { first_target: conversion.first_target, why }).await;
        }
        1 => {
            // As from a second driver, while the first goes on towards its swap.
            let Some(step) = row.conversion_step() else { return };
            submit(rng, shared, ConvertCommand::Resume(step)).await;
        }
        2..=3 => {
            let filter = Filter { misses_map: Some(node), misses_writes: Some(*rng.pick(&nodes)) };
            shared.ctx.trace.event(format_args!("now: {filter:?}"));
            shared.ctx.network.set_filter(filter);
            sleep(lasts).await;
            shared.ctx.network.set_filter(Filter::default());
        }
        _ => {
            let (faults, undo) = draw_faults(rng, node, &nodes);
            // The receiver goes away when the workload ends.
            for fault in faults {
                let _ = aimed.send(fault).await;
            }
            sleep(lasts).await;
            let _ = aimed.send(undo).await;
        }
    }
}

/// Faults that begin together, and what ends them.
fn draw_faults(rng: &mut SimRng, node: NodeId, nodes: &[NodeId]) -> (Vec<Fault>, Fault) {
    let links = around(node, nodes);
    match rng.within(0..11) {
        0..=2 => (vec![Fault::Crash(node)], Fault::Restart(node)),
        3 => (vec![Fault::CrashMetadataLeader], Fault::RestartAll),
        4 => (nodes.iter().copied().map(Fault::Crash).collect(), Fault::RestartAll),
        5 => (vec![Fault::Cut(CUT, links)], Fault::Heal(CUT)),
        // Unlike a cut, this also stops the messages that are under way.
        6..=7 => (vec![Fault::Hold(CUT, links, Traffic::default())], Fault::Heal(CUT)),
        8 => (vec![Fault::Hold(CUT, links, one_lane(rng))], Fault::Heal(CUT)),
        9 => (vec![Fault::SlowDisk(node, rng.within(20..400))], Fault::SlowDisk(node, 1)),
        _ => (vec![Fault::Pause(node, true)], Fault::Pause(node, false)),
    }
}
