//! `kvctl shard split`: starts a split, waits for it, and prints the two children.

use super::{
    keyspace::{find, point_text, shards_table},
    operator::{self, operator_json},
    shard::{resolve_shard, shards_json},
};
use crate::{
    args::{OutputFormat, SplitShard},
    exit::Incomplete,
    output::{Output, bytes_json},
    shard_status::ShardStatuses,
};
use kvorum_api::proto::{ChangeReply, KeyspaceDescription, ShardDescription};
use kvorum_client::admin::{Admin, Split, SplitOptions};
use serde_json::json;
use std::{os::unix::ffi::OsStrExt as _, process::ExitCode, time::Duration};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub async fn run(admin: &Admin, output: &Output, args: SplitShard) -> anyhow::Result<ExitCode> {
    let shard = resolve_shard(admin, &args.shard).await?;
    let mut options = SplitOptions::default().dry_run(args.dry_run);
    if let Some(key) = &args.at {
        options = options.at(key.as_bytes());
    }
    let split = admin.split_shard(shard, options).await?;
    let mut document = json!({ "shard": shard.0, "keyspace": split.keyspace, "at": bytes_json(&split.point) });
    if args.dry_run {
        if output.format == OutputFormat::Json {
            document["dry_run"] = json!(true);
            output.json(&document)?;
        } else {
            let point = point_text(&find(admin, &split.keyspace).await?, &split.point);
            output.line(&format!("shard {shard} of {} would be split at {point}", split.keyspace))?;
            output.line("nothing was changed: this was a dry run")?;
        }
        return Ok(ExitCode::SUCCESS);
    }
    let reply = ChangeReply { operator: split.operator.clone(), ..ChangeReply::default() };
    if args.no_wait {
        return operator::report_operator(admin, output, reply, None).await;
    }
    let started = Instant::now();
    let ended = operator::wait_for_operator(admin, &reply, Some(args.wait)).await?;
    let children = wait_for_children(admin, &split, args.wait.saturating_sub(started.elapsed())).await?;
    let reports = admin.node_status().await;
    let statuses = ShardStatuses::of(&reports);
    if output.format == OutputFormat::Json {
        document["operator"] = operator_json(&ended);
        document["children"] = json!(shards_json(&children, &statuses));
        output.json(&document)?;
    } else {
        let point = point_text(&children, &split.point);
        output.line(&format!("split shard {shard} of {} at {point}", split.keyspace))?;
        output.line(&shards_table([&children], &statuses))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn contains(shard: &ShardDescription, point: &[u8]) -> bool {
    &shard.start[..] <= point && shard.end.as_deref().is_none_or(|end| point < end)
}

/// The keyspace with only the shards that took the parent's place, once they are ready for another split or a move.
async fn wait_for_children(admin: &Admin, split: &Split, timeout: Duration) -> anyhow::Result<KeyspaceDescription> {
    let parent = split.operator.as_ref().map(|operator| operator.shard);
    let started = Instant::now();
    loop {
        let mut keyspace = find(admin, &split.keyspace).await?;
        // The responding node's map may lag.
        let is_listed = keyspace.shards.iter().all(|shard| Some(shard.id) != parent);
        // By range, because a child may have split again.
        keyspace.shards.retain(|shard| split.children.iter().any(|child| contains(child, &shard.start)));
        if is_listed && keyspace.shards.iter().all(|shard| shard.state == "ready") {
            return Ok(keyspace);
        }
        if started.elapsed() >= timeout {
            let name = &split.keyspace;
            let hint = format!("`kvctl keyspace describe {name}` shows their progress");
            return Err(Incomplete(format!("the shard is split, but its children are not ready yet: {hint}")).into());
        }
        sleep(POLL_INTERVAL).await;
    }
}
