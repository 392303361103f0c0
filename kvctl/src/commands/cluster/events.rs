//! `kvctl cluster events`: what happened recently to nodes, leaders, replicas and keyspaces.

use crate::{
    TIMEOUT_DEFAULT,
    args::{ClusterEvents, Globals, OutputFormat},
    client,
    exit::print_stderr,
    output::{Output, escaped, table::table, time_text},
};
use kvorum_api::text::{named, plural};
use kvorum_client::admin::events::{ClusterEvent, ListEventsRequest};
use serde_json::{Value, json};
use std::process::ExitCode;

pub async fn run(
    globals: &Globals,
    output: &Output,
    flags: ClusterEvents,
    is_keyspace_given: bool,
) -> anyhow::Result<ExitCode> {
    let filter = ListEventsRequest {
        category: flags.category.unwrap_or_default(),
        keyspace: if is_keyspace_given { globals.keyspace.clone() } else { String::new() },
        node: flags.node,
        limit: flags.limit,
    };
    let reply = client(globals, TIMEOUT_DEFAULT)?.admin().events(filter).await?;
    // As in a log, the newest is last.
    let events = reply.events.iter().rev();
    if output.format == OutputFormat::Json {
        let events: Value = events.map(event_json).collect();
        output.json(&json!({ "events": events, "omitted": reply.omitted, "unanswered": reply.unanswered }))?;
        return Ok(ExitCode::SUCCESS);
    }
    let rows = events.map(|it| [time_text(it.time_ms), escaped(it.kind.as_bytes()), escaped(it.message.as_bytes())]);
    output.line(&table(["TIME", "KIND", "EVENT"], rows))?;
    if reply.omitted > 0 && !output.quiet {
        print_stderr(&format!("note: a higher --limit shows {}", plural(reply.omitted as usize, "older event")));
    }
    if !reply.unanswered.is_empty() && !output.quiet {
        let nodes = named("node", &reply.unanswered);
        print_stderr(&format!("note: events that only {nodes} saw are missing, for lack of an answer"));
    }
    Ok(ExitCode::SUCCESS)
}

fn event_json(event: &ClusterEvent) -> Value {
    json!({
        "time": time_text(event.time_ms), "time_ms": event.time_ms, "kind": event.kind, "message": event.message,
        "nodes": event.nodes, "keyspaces": event.keyspaces,
    })
}
