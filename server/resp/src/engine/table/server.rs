//! The commands that describe the server.

use super::{COMMANDS, Handler, Movable, NONE, Spec, look_up};
use crate::{
    commands::{integer, keyword},
    engine::client::Client,
    glob,
    reply::{Error, Reply, Result},
    view::View,
};
use bytes::Bytes;
use kvorum_api::{Mode, WriteAck, limits::VALUE_BYTES_CEILING};
use std::collections::BTreeSet;

/// The oldest version with every command and option that clients choose by version.
pub const REDIS_VERSION: &str = "7.4.0";

pub fn time(view: &mut View<'_>, _: &[Bytes]) -> Result {
    Ok(Reply::Array(vec![Reply::text(view.now_ms / 1_000), Reply::text(view.now_ms % 1_000 * 1_000)]))
}

/// `ROLE`. Every node reports `master`, because every node accepts writes.
pub fn role(_: &mut View<'_>, _: &[Bytes]) -> Result {
    Ok(Reply::Array(vec![Reply::text("master"), Reply::Integer(0), Reply::Array(Vec::new())]))
}

/// `WAIT` and `WAITAOF`. A write is replicated before its reply, so neither command waits. The reply is the least
/// number of other replicas that have each acknowledged write.
///
/// Without a timeout, Redis returns only once the numbers are reached, so a client need not check the reply. A higher
/// number is then refused.
pub async fn wait(client: &mut Client, args: &[Bytes]) -> Result {
    let numbers = args[1..].iter().map(integer).collect::<Result<Vec<_>>>()?;
    if numbers.last().is_some_and(|timeout| *timeout < 0) {
        return Err(Error::fixed("timeout is negative"));
    }
    let keyspace = client.store.keyspace(client.db).await?;
    let row = &keyspace.row;
    // A shard has fewer members than its keyspace's count while that is being raised.
    let members = keyspace.shards().iter().map(|route| route.row.replicas.iter().filter(|it| it.is_member()).count());
    let replicas = members.fold(row.replicas as usize, usize::min) as i64;
    let others = match (row.mode, row.write_ack) {
        (Mode::Cp, _) | (Mode::Ap, WriteAck::Quorum) => replicas / 2,
        (Mode::Ap, WriteAck::All) => replicas - 1,
        (Mode::Ap, _) => 0,
    };
    let synced = i64::from(row.interval_ms == 0);
    let reached = if numbers.len() == 2 { vec![others] } else { vec![synced, synced * others] };
    if numbers.last() == Some(&0) && numbers.iter().zip(&reached).any(|(wanted, reached)| wanted > reached) {
        return Err(Error::new(format!(
            "a write to {} is acknowledged with fewer copies than that: raise its --replicas or --write-ack, or pass a \
             timeout to get the number that is reached",
            row.name
        )));
    }
    Ok(match reached[..] {
        [others] => Reply::Integer(others),
        _ => Reply::Array(reached.into_iter().map(Reply::Integer).collect()),
    })
}

/// The memory settings are those of the selected database.
pub fn config_get(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let databases = view.numbering.count().to_string();
    let bulk_bytes = VALUE_BYTES_CEILING.to_string();
    let (max_bytes, policy) = view.bound();
    let maxmemory = max_bytes.to_string();
    let settings = [
        ("appendfsync", "always"),
        ("appendonly", "yes"),
        ("cluster-enabled", "no"),
        ("databases", databases.as_str()),
        ("maxmemory", maxmemory.as_str()),
        ("maxmemory-policy", policy),
        ("notify-keyspace-events", ""),
        ("proto-max-bulk-len", bulk_bytes.as_str()),
        ("save", ""),
        ("timeout", "0"),
    ];
    let patterns: Vec<String> = args[2..].iter().map(keyword).collect();
    let is_wanted = |name: &str| patterns.iter().any(|pattern| glob::matches(pattern.as_bytes(), name.as_bytes()));
    Ok(Reply::map(settings.into_iter().filter(|(name, _)| is_wanted(name)).map(|(name, it)| (name, Reply::text(it)))))
}

/// The names of the commands, without subcommands.
pub fn top_level() -> BTreeSet<&'static str> {
    COMMANDS.iter().filter_map(|spec| spec.name.split('|').next()).collect()
}

pub fn command_list(_: &mut View<'_>, _: &[Bytes]) -> Result {
    let names: BTreeSet<_> = top_level().into_iter().chain(COMMANDS.iter().map(|spec| spec.name)).collect();
    Ok(Reply::Array(names.into_iter().map(Reply::text).collect()))
}

/// Also `COMMAND` alone.
pub fn command_info(view: &mut View<'_>, args: &[Bytes]) -> Result {
    const DESCRIPTION_BYTES: usize = 1 << 10;
    let all = top_level();
    let names: Vec<String> = match args.get(2..).unwrap_or_default() {
        [] => all.iter().map(|name| (*name).to_owned()).collect(),
        named => named.iter().map(keyword).collect(),
    };
    view.charge(names.len() * DESCRIPTION_BYTES)?;
    let describe = |name: String| {
        let (arity, keys, flag) = match COMMANDS.iter().find(|spec| spec.name == name) {
            Some(Spec { arity, keys, handler: Handler::Read(_), .. }) => (*arity, *keys, Some("readonly")),
            Some(spec) if spec.is_write() || name.starts_with("flush") => (spec.arity, spec.keys, Some("write")),
            Some(spec) => (spec.arity, spec.keys, None),
            None if all.contains(name.as_str()) => (-2, NONE, None),
            None => return Reply::Null,
        };
        let movable = if matches!(keys.movable, Movable::None) { None } else { Some("movablekeys") };
        let flags = Reply::Set(flag.into_iter().chain(movable).map(Reply::Status).collect());
        // Categories, tips, key specifications and subcommands are left empty.
        let rest =
            [keys.first, keys.last, keys.step].map(Reply::Integer).into_iter().chain(vec![Reply::Set(Vec::new()); 4]);
        Reply::Array([Reply::text(name), Reply::Integer(arity), flags].into_iter().chain(rest).collect())
    };
    Ok(Reply::Array(names.into_iter().map(describe).collect()))
}

pub fn command_getkeys(_: &mut View<'_>, args: &[Bytes]) -> Result {
    let command = &args[2..];
    let spec = look_up(command)?;
    if spec.movable_keys(command).is_none() {
        return Err(Error::fixed("Invalid arguments specified for command"));
    }
    let keys: Vec<Reply> = spec.keys_in(command).cloned().map(Reply::Bulk).collect();
    if keys.is_empty() { Err(Error::fixed("The command has no key arguments")) } else { Ok(Reply::Array(keys)) }
}
