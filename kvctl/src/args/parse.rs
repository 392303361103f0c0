//! Parsers for command-line values: durations, sizes, levels, versions, keys and values.

use anyhow::Context as _;
use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use kvorum_api::limits::INTERVAL_MS_MAX;
use kvorum_client::{ReadLevel, Stamp, Version, WriteAck};
use std::{
    ffi::{OsStr, OsString},
    fs, io,
    os::unix::ffi::{OsStrExt as _, OsStringExt as _},
    path::Path,
};

pub use kvorum_api::text::size as bytes;
pub use kvorum_api::units::{positive_duration as duration, positive_size as size};
pub use kvorum_api::zone::LOCAL_QUORUM_LEVEL as LOCAL_QUORUM;

/// A node id.
pub fn node(text: &str) -> Result<u64, String> {
    number(text).ok_or_else(|| "a node is named by its number, 1 or more: kvctl node list".to_owned())
}

/// A shard id; 0 is the metadata shard.
pub fn shard(text: &str) -> Result<u64, String> {
    let shard = if text == "0" { Some(0) } else { number(text) };
    shard.ok_or_else(|| "a shard is named by its number, 0 for the metadata: kvctl shard list".to_owned())
}

/// The delimiter of `--keep-together`, which is empty for `off`.
pub fn delimiter(text: OsString) -> Result<Bytes, &'static str> {
    match text.as_bytes() {
        b"" => Err("write the text that ends a key's first part, such as /, or off"),
        b"off" => Ok(Bytes::new()),
        _ => Ok(text.into_vec().into()),
    }
}

/// An operator id.
pub fn operator(text: &str) -> Result<u64, String> {
    number(text).ok_or_else(|| "an operator is named by its number, 1 or more: kvctl operator list".to_owned())
}

/// The name of a context or a certificate, which is safe as a file name.
pub fn name(text: &str) -> Result<String, String> {
    let is_allowed = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte));
    if is_allowed && (1..=64).contains(&text.len()) && !text.starts_with(['.', '-']) {
        Ok(text.to_owned())
    } else {
        Err("a name is 1 to 64 of a-z A-Z 0-9 . _ - @, and begins with neither . nor -".to_owned())
    }
}

fn number(text: &str) -> Option<u64> {
    text.parse().ok().filter(|number| *number > 0)
}

/// The replicas of each shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replicas {
    pub total: u32,
    /// `eu=3,us=3`, in the order of the zones.
    pub by_zone: Option<String>,
}

pub fn replicas(text: &str) -> Result<Replicas, &'static str> {
    if !text.contains('=') {
        return match text.parse::<u32>() {
            Ok(0) | Err(_) => Err("write a whole number above 0, such as 3, or one for each zone, such as eu=3,us=3"),
            Ok(total) => Ok(Replicas { total, by_zone: None }),
        };
    }
    let counts = kvorum_api::placement::zone_counts(text)?;
    let parts: Vec<String> = counts.iter().map(|(zone, count)| format!("{zone}={count}")).collect();
    Ok(Replicas { total: counts.iter().map(|(_, count)| count).sum(), by_zone: Some(parts.join(",")) })
}

/// A keyspace's read level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DefaultLevel {
    Level(ReadLevel),
    LocalQuorum,
}

pub fn default_level(text: &str) -> Result<DefaultLevel, String> {
    if text == LOCAL_QUORUM { Ok(DefaultLevel::LocalQuorum) } else { level(text).map(DefaultLevel::Level) }
}

/// A read level, as receipts print it; `bounded` also as `bounded:500ms`. [`LOCAL_QUORUM`] gives `Quorum`.
pub fn level(text: &str) -> Result<ReadLevel, String> {
    if text == LOCAL_QUORUM {
        return Ok(ReadLevel::Quorum);
    }
    if let Some(bound) = text.strip_prefix("bounded") {
        let inside = bound.strip_prefix('(').and_then(|rest| rest.strip_suffix(')'));
        let bound = inside.or_else(|| bound.strip_prefix([':', '=']));
        return match bound.map(duration) {
            Some(Ok(bound)) => Ok(ReadLevel::Bounded(bound)),
            Some(Err(problem)) => Err(problem.to_string()),
            None => Err("bounded needs its bound: bounded:500ms".to_owned()),
        };
    }
    let levels = [
        ReadLevel::Linearizable,
        ReadLevel::Session,
        ReadLevel::Local,
        ReadLevel::One,
        ReadLevel::Quorum,
        ReadLevel::All,
    ];
    levels.into_iter().find(|level| level.as_str() == text).ok_or_else(|| {
        "levels are linearizable, session, bounded:<time>, local (cp); session, bounded:<time>, one, local_quorum, \
         quorum, all (ap)"
            .to_owned()
    })
}

/// An acknowledgement level (AP).
pub fn ack(text: &str) -> Result<WriteAck, String> {
    WriteAck::parse(text).ok_or_else(|| {
        match text {
            "majority" => "a cp keyspace acknowledges by a majority, always: leave it out; in ap that is quorum",
            _ => "use one, local_quorum, quorum or all",
        }
        .to_owned()
    })
}

/// The sync interval in milliseconds; 0 for `synced`.
pub fn durability(text: &str) -> Result<u32, String> {
    if text == "synced" {
        return Ok(0);
    }
    let interval = text.strip_prefix("interval:").and_then(|interval| duration(interval).ok());
    let interval_ms = interval.and_then(|interval| u32::try_from(interval.as_millis()).ok());
    interval_ms
        .filter(|interval_ms| (1..=INTERVAL_MS_MAX).contains(interval_ms))
        .ok_or_else(|| format!("use synced, or interval:10ms, up to {INTERVAL_MS_MAX} ms"))
}

/// A causal context, as printed by `get`.
pub fn context(text: &str) -> Result<Bytes, String> {
    let unreadable = |_| "a context is what `kvctl get` prints of a keyspace that merges by siblings".to_owned();
    BASE64_STANDARD.decode(text).map(Bytes::from).map_err(unreadable)
}

/// A version, as receipts print it: stamp-node-start.
pub fn version(text: &str) -> Result<Version, String> {
    let parts: Vec<u64> = text.split('-').map_while(|part| part.parse().ok()).collect();
    let [stamp, node, start] = parts[..] else {
        return Err("a version is <stamp>-<node>-<start>, as printed".to_owned());
    };
    let mut version = Version { stamp: Stamp(stamp), ..Version::default() };
    version.actor.node.0 = node;
    version.actor.start.0 = start;
    if version.to_string() == text { Ok(version) } else { Err("a version is <stamp>-<node>-<start>".to_owned()) }
}

/// A key from the command line, byte for byte.
pub fn key(text: OsString) -> Vec<u8> {
    text.into_vec()
}

/// A value from the command line: itself, stdin (`-`), or a file (`@path`).
pub fn value(text: &OsStr) -> anyhow::Result<Bytes> {
    match text.as_bytes() {
        b"-" => read_value(io::stdin().lock(), "stdin"),
        [b'@', b'@', ..] => Ok(Bytes::copy_from_slice(&text.as_bytes()[1..])),
        [b'@', path @ ..] => {
            let path = Path::new(OsStr::from_bytes(path));
            let name = path.display().to_string();
            read_value(fs::File::open(path).with_context(|| format!("cannot read {name}"))?, &name)
        }
        bytes => Ok(Bytes::copy_from_slice(bytes)),
    }
}

/// Reads no further than the largest value that any keyspace takes.
fn read_value(input: impl io::Read, name: &str) -> anyhow::Result<Bytes> {
    let mut value = Vec::new();
    let max = kvorum_api::limits::VALUE_BYTES_CEILING as u64;
    io::Read::read_to_end(&mut input.take(max + 1), &mut value).with_context(|| format!("cannot read {name}"))?;
    if value.len() as u64 > max {
        let problem =
            format!("{name} holds more than {max} bytes, the ceiling of the limit value_bytes_max: split the value");
        return Err(crate::exit::Usage(problem).into());
    }
    Ok(value.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_client::LogPosition;
    use proptest::prelude::*;
    use std::time::Duration;

    #[test]
    fn sizes_are_formatted_in_largest_unit() {
        let texts = [0, 1_023, 1_024, 1_536, 1 << 20, (1 << 30) + (1 << 29), 3 << 40].map(super::bytes);
        assert_eq!(texts, ["0 B", "1023 B", "1.0 KiB", "1.5 KiB", "1.0 MiB", "1.5 GiB", "3.0 TiB"]);
    }

    #[test]
    fn ids_are_parsed_and_errors_name_the_list_command() {
        assert_eq!((node("3"), shard("0"), operator("18446744073709551615")), (Ok(3), Ok(0), Ok(u64::MAX)));
        for wrong in ["", "0", "zwei", "-1", "1.5", "18446744073709551616"] {
            assert!(node(wrong).unwrap_err().contains("kvctl node list"), "{wrong}");
            assert!(operator(wrong).unwrap_err().contains("kvctl operator list"), "{wrong}");
        }
        assert!(shard("orders").unwrap_err().contains("kvctl shard list"));
    }

    #[test]
    fn levels_parse_as_receipts_print_them() {
        for printed in ["linearizable", "session", "bounded(500ms)", "local", "one", "quorum", "all"] {
            assert_eq!(level(printed).unwrap().to_string(), printed);
        }
        assert_eq!(level("bounded:2s"), Ok(ReadLevel::Bounded(Duration::from_secs(2))));
        for bad in ["", "strong", "bounded", "bounded()", "bounded(5)"] {
            assert!(level(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn replicas_are_a_number_or_counts_by_zone() {
        assert_eq!(replicas("3"), Ok(Replicas { total: 3, by_zone: None }));
        assert_eq!(replicas("us=1, eu=3"), Ok(Replicas { total: 4, by_zone: Some("eu=3,us=1".to_owned()) }));
        for bad in ["", "0", "eu", "eu=", "=3", "eu=0", "eu=3,", "eu=1,eu=2", "eu=4294967295,us=2"] {
            assert!(replicas(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn value_is_literal_or_read_from_file() {
        assert_eq!(value(OsStr::new("plain")).unwrap(), "plain");
        assert_eq!(value(OsStr::new("@@at")).unwrap(), "@at");
        let error = value(OsStr::new("@/nowhere/at/all")).unwrap_err();
        assert_eq!(error.to_string(), "cannot read /nowhere/at/all");
    }

    proptest! {
        #[test]
        fn version_round_trips_through_text(stamp: u64, node: u64, start: u64) {
            let text = format!("{stamp}-{node}-{start}");
            prop_assert_eq!(version(&text).unwrap().to_string(), text);
        }

        #[test]
        fn parsers_never_panic(text in ".*") {
            let _ = (duration(&text), level(&text), version(&text), size(&text));
        }
    }

    #[test]
    fn fuzz_text_is_rejected_or_round_trips() {
        let pieces = [
            "0",
            "1",
            "5",
            "9",
            "18446744073709551615",
            "ms",
            "s",
            "m",
            "h",
            "d",
            "B",
            "KiB",
            "GiB",
            "-",
            "+",
            " ",
            ".",
            "bounded",
            "(",
            ")",
            ":",
            "=",
            "quorum",
            "session",
            "\u{e9}",
            "@",
            "@@",
            "\u{0}",
        ];
        bolero::check!().with_iterations(4_000).with_max_len(12).for_each(|input: &[u8]| {
            for text in crate::args::fuzz::texts(&pieces, input) {
                if let Ok(time) = duration(&text) {
                    assert_eq!(duration(&format!("{}ms", time.as_millis())), Ok(time), "{text:?}");
                }
                if let Ok(bytes) = size(&text) {
                    assert_eq!(size(&format!("{bytes}B")), Ok(bytes), "{text:?}");
                }
                if let Ok(read) = level(&text) {
                    assert_eq!(level(&read.to_string()), Ok(read), "{text:?}");
                }
                if let Ok(read) = version(&text) {
                    assert_eq!(read.to_string(), text);
                }
                assert_eq!(key(OsString::from(&text)), text.as_bytes());
                // Skip values that would open a file or read stdin.
                let is_itself = text != "-" && (!text.starts_with('@') || text.starts_with("@@"));
                if is_itself {
                    let without = if text.starts_with("@@") { &text[1..] } else { &text };
                    assert_eq!(value(OsStr::new(&text)).unwrap(), without.as_bytes());
                }
            }
        });
    }

    #[test]
    fn a_position_is_not_a_version() {
        assert!(version(&LogPosition { term: 1, index: 2 }.to_string()).is_err());
        assert!(version("1-2-3-4").is_err());
        assert!(version("01-2-3").is_err());
    }
}
