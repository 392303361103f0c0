//! `kvctl keyspace`: create, alter, convert, describe, list, drop and undrop keyspaces.

pub mod bound;
mod convert;
mod describe;
pub(super) mod drops;
pub mod history;
mod mirrors;
pub mod options;
pub mod placement;
pub(super) mod ready;
pub(super) mod spec;

use crate::{
    TIMEOUT_DEFAULT, TIMEOUT_LONG,
    args::{Alter, Create, Globals, Keyspace, OutputFormat},
    client,
    exit::{NotFound, Usage, print_stderr},
    output::{Output, escaped, table::table},
};
pub use describe::{keyspace_json, level_text, point_text, range_text, shards_table};
use kvorum_api::{MergeRule, Mode, WriteAck, proto::KeyspaceDescription};
use kvorum_client::{
    ClientError,
    admin::{Admin, BoundOptions, KeyspaceOptions, KeyspaceSettings, KeyspaceSpec, PlacementOptions},
    snapshot::HistoryOptions,
};
use serde_json::{Value, json};
use std::process::ExitCode;

pub async fn run(globals: &Globals, output: &Output, command: Keyspace) -> anyhow::Result<ExitCode> {
    match command {
        Keyspace::Create(create) => self::create(globals, output, create).await,
        Keyspace::Alter(alter) => self::alter(globals, output, alter).await,
        Keyspace::Convert(args) => Box::pin(convert::run(globals, output, args)).await,
        Keyspace::Describe(name) => describe::run(globals, output, &name.name).await,
        Keyspace::List { dropped: false } => list(globals, output).await,
        Keyspace::List { dropped: true } => drops::list(globals, output).await,
        Keyspace::Drop(args) => drops::drop(globals, output, args).await,
        Keyspace::Undrop(args) => drops::undrop(globals, output, args).await,
        Keyspace::Purge(args) => drops::purge(globals, output, args).await,
        Keyspace::Capabilities => capabilities(globals, output).await,
    }
}

pub fn is_leaderless(keyspace: &KeyspaceDescription) -> bool {
    keyspace.spec.as_ref().is_some_and(|spec| spec.mode == Mode::Ap.as_str())
}

/// The keyspace's merge rule, unless it is last-writer-wins. Import and export treat other rules specially.
pub fn merge_rule(keyspace: &KeyspaceDescription) -> Option<&str> {
    keyspace.spec.as_ref().map(|spec| spec.merge.as_str()).filter(|rule| !["", MergeRule::Lww.as_str()].contains(rule))
}

/// The level at which an AP write is acknowledged: `--ack`, or else the keyspace's.
pub fn effective_ack(keyspace: &KeyspaceDescription, flag: Option<WriteAck>) -> WriteAck {
    let own = keyspace.spec.as_ref().and_then(|spec| WriteAck::parse(&spec.write_ack));
    flag.or(own).unwrap_or_default()
}

/// The level for removing set elements or counts that a quorum read found. A removal cancels only what the replicas
/// that must acknowledge it have seen.
pub fn removal_ack(keyspace: &KeyspaceDescription, flag: Option<WriteAck>) -> WriteAck {
    effective_ack(keyspace, flag).max(WriteAck::Quorum)
}

/// Looks up a keyspace by name.
pub async fn find(admin: &Admin, name: &str) -> anyhow::Result<KeyspaceDescription> {
    let mut found = admin.keyspaces(&[name]).await?;
    found.retain(|keyspace| keyspace.name == name);
    found.pop().ok_or_else(|| NotFound(format!("there is no keyspace {name}: see `kvctl keyspace list`")).into())
}

/// Looks up the keyspace given with `-k` for a data command, where an unknown name is a usage error.
pub async fn target(admin: &Admin, name: &str) -> anyhow::Result<KeyspaceDescription> {
    find(admin, name).await.map_err(|error| {
        let client = error.downcast_ref::<ClientError>();
        let is_unknown = client.and_then(ClientError::failure).is_some_and(|failure| failure.reason == "NOT_FOUND");
        if is_unknown || error.is::<NotFound>() {
            Usage(format!("unknown keyspace {name}: choose one with -k NAME; see `kvctl keyspace list`")).into()
        } else {
            error
        }
    })
}

async fn create(globals: &Globals, output: &Output, create: Create) -> anyhow::Result<ExitCode> {
    let name = create.keyspace.name.clone();
    let options = create.flags.options.to_create_options(create.replicas.as_ref());
    let protect = create.flags.protect == Some(true);
    let history = create.flags.history.to_options();
    let has_history = !history::is_default(history);
    let bound = create.flags.bound.to_options();
    let has_bound = bound::flag_in_use(bound).is_some();
    let placement = create.flags.placement.to_create_options().map_err(Usage)?;
    let has_placement = placement != PlacementOptions::default();
    let is_split_chosen = create.flags.placement.is_split_given();
    let spec = spec::of_create(create).map_err(Usage)?;
    let timeout = globals.timeout.unwrap_or(TIMEOUT_LONG);
    let admin = client(globals, TIMEOUT_LONG)?.admin();
    let mut settings = KeyspaceSettings::from(spec).options(options.clone()).placement(placement).protect(protect);
    if has_history {
        settings = settings.history(history);
    }
    if has_bound {
        settings = settings.bound(bound);
    }
    let created = admin.create_keyspace_from(&name, settings).await?;
    let ready = ready::wait(&admin, created, timeout, output).await?;
    match output.format {
        OutputFormat::Json => {
            let mut document = options::add_to(keyspace_json(&ready, None), &options);
            if has_history {
                document["history"] = history::settings_json(history);
            }
            if has_bound {
                document["bound"] = bound::settings_json(bound);
            }
            if has_placement && let Ok(placed) = admin.placement(&name).await {
                document["placement"] = placement::json(&placed);
            }
            output.json(&document)?;
        }
        OutputFormat::Table | OutputFormat::Raw => {
            let shards = ready.shards.len();
            let plural = if shards == 1 { "" } else { "s" };
            let how = if is_leaderless(&ready) { "ready" } else { "ready and led" };
            output.line(&format!("created {name} (id {}): {shards} shard{plural}, {how}", ready.id))?;
            let is_hashed = ready.spec.as_ref().is_some_and(|spec| spec.shard_by == "hash");
            if is_hashed && !is_split_chosen && !is_leaderless(&ready) && !output.quiet {
                recommend_splits(&name);
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn recommend_splits(name: &str) {
    print_stderr(&format!(
        "note: {name} keeps its shards as it grows. To split them by size and load, which is recommended, run `kvctl \
         keyspace alter {name} --split auto`"
    ));
}

async fn alter(globals: &Globals, output: &Output, alter: Alter) -> anyhow::Result<ExitCode> {
    let options = alter.flags.options.to_options();
    let protect = alter.flags.protect;
    let history = alter.flags.history.to_options();
    let changes_history = history != HistoryOptions::default();
    let bound = alter.flags.bound.to_options();
    let changes_bound = bound != BoundOptions::default();
    let placement = alter.flags.placement.to_options().map_err(Usage)?;
    let changes_placement = placement != PlacementOptions::default();
    let spec = spec::of_alter(alter.flags, alter.replicas.as_ref()).map_err(Usage)?;
    let admin = client(globals, TIMEOUT_DEFAULT)?.admin();
    let name = &alter.keyspace.name;
    if changes_history && is_leaderless(&find(&admin, name).await?) {
        return Err(Usage(format!("--history: {}", history::NEEDS_CP)).into());
    }
    if changes_bound {
        let keyspace = find(&admin, name).await?;
        let mode = keyspace.spec.unwrap_or_default().mode;
        let mut after = bound;
        if bound::has_policy(bound) && bound.max_bytes.is_none() && admin.bound_settings(name).await?.max_bytes == 0 {
            after.max_bytes = Some(0);
        }
        bound::check(after, &mode, keyspace.shards.len()).map_err(Usage)?;
    }
    // Protection is set first and lifted last, so that a failure in between leaves the keyspace protected.
    if protect == Some(true) {
        // The lookup gives an unknown name the same exit code as the other flags do.
        find(&admin, name).await?;
        admin.protect_keyspace(name, true).await?;
    }
    let altered = if spec == KeyspaceSpec::default() && options == KeyspaceOptions::default() && !changes_placement {
        find(&admin, name).await?
    } else {
        admin.alter_keyspace(name, KeyspaceSettings::from(spec).options(options.clone()).placement(placement)).await?
    };
    // After the changes that may be refused, because evictions and a shorter history cannot be undone.
    let mut new_bound = None;
    if changes_bound {
        let admin = admin.clone().with_timeout(globals.timeout.unwrap_or(TIMEOUT_LONG));
        new_bound = Some(admin.configure_bound(name, bound).await?.to_options());
    }
    let mut new_history = None;
    if changes_history {
        new_history = Some(history::options_of(admin.configure_history(name, history).await?));
    }
    if protect == Some(false) {
        admin.protect_keyspace(name, false).await?;
    }
    // The change is made: a failure to read the other options back must not hide that.
    let options = options::of(&admin, &altered.name).await.unwrap_or(options);
    let placed = if changes_placement { admin.placement(name).await.ok() } else { None };
    match output.format {
        OutputFormat::Json => {
            let mut document = options::add_to(keyspace_json(&altered, None), &options);
            if let Some(history) = new_history {
                document["history"] = history::settings_json(history);
            }
            if let Some(placed) = &placed {
                document["placement"] = placement::json(placed);
            }
            if let Some(bound) = new_bound {
                document["bound"] = bound::settings_json(bound);
            }
            output.json(&document)?;
        }
        OutputFormat::Table | OutputFormat::Raw => {
            let protection = match protect {
                Some(true) => ", protected",
                Some(false) => ", not protected",
                None => "",
            };
            let history = new_history.map(history::settings_text).unwrap_or_default();
            let bound = new_bound.map(bound::settings_text).unwrap_or_default();
            let placement = placed.as_ref().map(placement::text).unwrap_or_default();
            let others = placement + &options::text(&options) + &history + &bound + protection;
            let settings = describe::spec_text(&altered) + &others;
            output.line(&format!("altered {} (id {}): {settings}", altered.name, altered.id))?;
        }
    }
    let is_changing = |count| altered.shards.iter().any(|shard| shard.replicas.len() != count as usize);
    let is_moving = placed.is_some_and(|placed| !placed.misplaced.is_empty());
    if (alter.replicas.map(|replicas| replicas.total).is_some_and(is_changing) || is_moving) && !output.quiet {
        print_stderr(&format!(
            "note: the balancer adds or removes the replicas in the background; `kvctl keyspace describe {}` shows them",
            altered.name
        ));
    }
    Ok(ExitCode::SUCCESS)
}

async fn list(globals: &Globals, output: &Output) -> anyhow::Result<ExitCode> {
    let keyspaces = client(globals, TIMEOUT_DEFAULT)?.admin().keyspaces(&[]).await?;
    if output.format == OutputFormat::Json {
        let keyspaces: Vec<Value> = keyspaces.iter().map(|keyspace| keyspace_json(keyspace, None)).collect();
        output.json(&json!({ "keyspaces": keyspaces }))?;
        return Ok(ExitCode::SUCCESS);
    }
    let rows = keyspaces.iter().map(|keyspace| {
        let spec = keyspace.spec.clone().unwrap_or_default();
        let ready = keyspace.shards.iter().filter(|shard| shard.state == "ready").count();
        [
            keyspace.name.clone(),
            keyspace.id.to_string(),
            spec.mode.clone(),
            match &spec.keep_together {
                Some(delimiter) => format!("{} ({})", spec.shard_by, escaped(delimiter)),
                None => spec.shard_by.clone(),
            },
            keyspace.shards.len().to_string(),
            ready.to_string(),
            spec.replicas.to_string(),
            describe::level_text(&spec),
            describe::write_ack(&spec).to_owned(),
        ]
    });
    let header = ["KEYSPACE", "ID", "MODE", "SHARD BY", "SHARDS", "READY", "REPLICAS", "READ LEVEL", "WRITE ACK"];
    output.line(&table(header, rows))?;
    Ok(ExitCode::SUCCESS)
}

async fn capabilities(globals: &Globals, output: &Output) -> anyhow::Result<ExitCode> {
    let rows = client(globals, TIMEOUT_DEFAULT)?.admin().capabilities().await?;
    if output.format == OutputFormat::Json {
        let rows: Vec<Value> =
            rows.iter().map(|row| json!({ "feature": row.feature, "cp": row.cp, "ap": row.ap })).collect();
        output.json(&json!({ "capabilities": rows }))?;
        return Ok(ExitCode::SUCCESS);
    }
    let rows = rows.into_iter().map(|row| [row.feature, row.cp, row.ap]);
    output.line(&table(["FEATURE", "CP", "AP"], rows))?;
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::proto;

    #[test]
    fn removals_are_acknowledged_by_at_least_a_quorum() {
        let cases = [
            ("one", None, WriteAck::Quorum),
            ("local_quorum", None, WriteAck::Quorum),
            ("all", None, WriteAck::All),
            ("all", Some(WriteAck::One), WriteAck::Quorum),
            ("one", Some(WriteAck::All), WriteAck::All),
        ];
        for (own, flag, expected) in cases {
            let spec = proto::KeyspaceSpec { write_ack: own.to_owned(), ..Default::default() };
            let keyspace = KeyspaceDescription { spec: Some(spec), ..Default::default() };
            assert_eq!(removal_ack(&keyspace, flag), expected, "{own}, {flag:?}");
        }
    }
}
