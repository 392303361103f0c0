//! Simulated administrator that begins conversions.
//!
//! A refusal is no violation: a replica may be moving, or the drawn layout may be the present one.

use super::Shared;
use crate::sim::{env::rng::SimRng, scenario::conversions::draw_layout};
use kvorum_api::Mode;
use kvorum_consensus::metadata::{ConvertCommand, KeyspaceRow, KeyspaceSpec, MetadataCommand};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(2);

/// Begins one conversion after another until the workload ends.
pub(super) async fn run(mut rng: SimRng, shared: Arc<Shared>) {
    sleep(rng.millis(300..1_500)).await;
    while Instant::now() < shared.ctx.until {
        let row = shared.row();
        if !row.is_converting() {
            let spec = draw_change(&mut rng, &shared, &row);
            let pause_ms_max = *rng.pick(&[0, 0, 0, 0, 300, 5_000]);
            let rate = *rng.pick(&[0, 0, 8 << 10]);
            submit(&mut rng, &shared, ConvertCommand::Begin { source: row.id, spec, rate, pause_ms_max }).await;
        }
        sleep(rng.millis(200..2_000)).await;
    }
}

/// Repeats the command until one conversion has begun.
pub(super) async fn convert_once(mut rng: SimRng, shared: Arc<Shared>) {
    let row = shared.row();
    while shared.row().options.convert == row.options.convert {
        let spec = draw_change(&mut rng, &shared, &row);
        submit(&mut rng, &shared, ConvertCommand::Begin { source: row.id, spec, rate: 0, pause_ms_max: 0 }).await;
        sleep(rng.millis(100..500)).await;
    }
}

fn draw_change(rng: &mut SimRng, shared: &Shared, row: &KeyspaceRow) -> Box<KeyspaceSpec> {
    if !rng.hits(shared.scenario.mode_change_per_mille) {
        return Box::new(draw_layout(rng));
    }
    let mode = if row.mode == Mode::Cp { Mode::Ap } else { Mode::Cp };
    let layout = if rng.hits(500) { draw_layout(rng) } else { KeyspaceSpec::default() };
    Box::new(KeyspaceSpec { mode: Some(mode), ..layout })
}

/// Sends a command once, to a random node.
pub(super) async fn submit(rng: &mut SimRng, shared: &Shared, command: ConvertCommand) {
    let ctx = &shared.ctx;
    let Some((node, boot)) = ctx.network.node(*rng.pick(&ctx.nodes())) else { return };
    ctx.trace.event(format_args!("the converter requests {command:?}"));
    let result = boot.run(Box::pin(node.change_metadata(MetadataCommand::Convert(command), COMMAND_TIMEOUT))).await;
    ctx.trace.event(format_args!("the converter gets {result:?}"));
}
