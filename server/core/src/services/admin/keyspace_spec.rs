//! Parses a keyspace spec from its protobuf form.
//!
//! Whether the spec is feasible is checked against the cluster map by the metadata service.

use crate::text::images_name;
use kvorum_api::{AdminError, MergeRule, Mode, ReadLevel, Sharding, WriteAck, proto};
use kvorum_consensus::metadata::{KeyspaceSpec, LayoutSpec, OptionsSpec};
use kvorum_storage::command::ChangeImages;
use std::time::Duration;

fn invalid(field: &'static str, problem: String) -> AdminError {
    AdminError::Invalid { field, problem }
}

/// Parses an enum field; an empty string is `None`.
pub(super) fn parse_name<T>(
    field: &'static str,
    text: &str,
    read: impl Fn(&str) -> Option<T>,
    valid: &str,
) -> Result<Option<T>, AdminError> {
    match text {
        "" => Ok(None),
        text => read(text).map(Some).ok_or_else(|| {
            let shown: String = text.chars().take(64).collect();
            invalid(field, format!("{shown:?} is unknown: use {valid}"))
        }),
    }
}

/// Parses a spec. Empty fields mean the default, or unchanged.
///
/// # Errors
/// An unknown name, or a staleness bound without the `bounded` level or the reverse.
pub fn parsed(spec: proto::KeyspaceSpec) -> Result<KeyspaceSpec, AdminError> {
    let number = |number: u32| (number > 0).then_some(number);
    let drop_changelog = spec.changes == "off";
    let changes = if drop_changelog { "" } else { &spec.changes };
    let (shard_by, shards) = split_shard_by(&spec)?;
    let (level, reads_locally) = match spec.read_level.as_str() {
        "local_quorum" => ("quorum", Some(true)),
        level => (level, None),
    };
    let layout = LayoutSpec { keep_together: spec.keep_together.clone(), ..LayoutSpec::default() };
    Ok(KeyspaceSpec {
        options: OptionsSpec { drop_changelog, reads_locally, layout, ..OptionsSpec::default() },
        mode: parse_name("mode", &spec.mode, Mode::parse, "cp or ap")?,
        sharding: parse_name("shard_by", shard_by, Sharding::parse, "range or hash")?,
        shards: number(shards),
        replicas: number(spec.replicas),
        read_level: read_level(level, spec.staleness_ms_max)?,
        value_bytes_max: (spec.value_bytes_max > 0).then_some(spec.value_bytes_max),
        images: parse_name("changes", changes, images, "keys, new or new_and_old; in ap also off")?,
        has_leases: spec.leases,
        write_ack: parse_name("write_ack", &spec.write_ack, WriteAck::parse, "one, local_quorum, quorum or all")?,
        interval_ms: spec.interval_ms,
        merge: parse_name("merge", &spec.merge, MergeRule::parse, "lww, typed, siblings, counter or set")?,
        split_at: spec.split_at,
    })
}

/// The sharding and the number of shards, which `hash:N` gives in one word, as in `kvctl`.
fn split_shard_by(spec: &proto::KeyspaceSpec) -> Result<(&str, u32), AdminError> {
    let Some(count) = spec.shard_by.strip_prefix("hash:") else { return Ok((&spec.shard_by, spec.shards)) };
    match count.parse::<u32>() {
        Ok(0) | Err(_) => Err(invalid("shard_by", "needs a number of shards after the colon: write hash:8".to_owned())),
        Ok(count) if spec.shards == 0 || spec.shards == count => Ok(("hash", count)),
        Ok(count) => Err(invalid("shards", format!("is {}, but shard_by is hash:{count}: keep one", spec.shards))),
    }
}

fn images(name: &str) -> Option<ChangeImages> {
    let all = [ChangeImages::Keys, ChangeImages::New, ChangeImages::NewAndOld];
    all.into_iter().find(|images| images_name(*images) == name)
}

fn read_level(text: &str, staleness_ms_max: u32) -> Result<Option<ReadLevel>, AdminError> {
    let levels = kvorum_api::capabilities::LEVELS;
    let named = |text: &str| levels.iter().copied().find(|level| level.as_str() == text);
    let level = parse_name(
        "read_level",
        text,
        named,
        "linearizable, session, bounded or local; in ap session, bounded, one, local_quorum, quorum or all",
    )?;
    match level {
        Some(ReadLevel::Bounded(_)) if staleness_ms_max == 0 => {
            let problem = "is missing: read_level bounded needs a staleness bound, in milliseconds";
            Err(invalid("staleness_ms_max", problem.to_owned()))
        }
        Some(ReadLevel::Bounded(_)) => Ok(Some(ReadLevel::Bounded(Duration::from_millis(staleness_ms_max.into())))),
        _ if staleness_ms_max > 0 => {
            Err(invalid("staleness_ms_max", "requires read_level bounded: set that, or leave it out".to_owned()))
        }
        level => Ok(level),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn field(spec: proto::KeyspaceSpec) -> (&'static str, String) {
        match parsed(spec).unwrap_err() {
            AdminError::Invalid { field, problem } => (field, problem),
            other => panic!("expected a field, got {other}"),
        }
    }

    #[test]
    fn empty_fields_are_left_unset() {
        assert_eq!(parsed(proto::KeyspaceSpec::default()).unwrap(), KeyspaceSpec::default());
    }

    #[test]
    fn spec_fields_are_parsed() {
        let spec = proto::KeyspaceSpec {
            mode: "cp".into(),
            shard_by: "hash".into(),
            shards: 8,
            replicas: 3,
            read_level: "bounded".into(),
            staleness_ms_max: 200,
            changes: "new_and_old".into(),
            leases: Some(true),
            ..proto::KeyspaceSpec::default()
        };
        let parsed = parsed(spec).unwrap();
        assert_eq!((parsed.mode, parsed.sharding, parsed.shards), (Some(Mode::Cp), Some(Sharding::Hash), Some(8)));
        assert_eq!(parsed.read_level, Some(ReadLevel::Bounded(Duration::from_millis(200))));
        assert_eq!((parsed.images, parsed.has_leases), (Some(ChangeImages::NewAndOld), Some(true)));
    }

    #[test]
    fn invalid_field_is_rejected_with_valid_choices() {
        let (field_name, problem) = field(proto::KeyspaceSpec { mode: "eventual".into(), ..Default::default() });
        assert_eq!((field_name, problem.as_str()), ("mode", "\"eventual\" is unknown: use cp or ap"));
        let level = field(proto::KeyspaceSpec { read_level: "fresh".into(), ..Default::default() });
        assert_eq!(level.0, "read_level");
        let without_bound = field(proto::KeyspaceSpec { read_level: "bounded".into(), ..Default::default() });
        assert_eq!(without_bound.0, "staleness_ms_max");
        let bound = field(proto::KeyspaceSpec { staleness_ms_max: 5, ..Default::default() });
        assert_eq!(bound.0, "staleness_ms_max");
    }
}
