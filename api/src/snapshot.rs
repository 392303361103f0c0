//! Snapshot ids, and the moments that a read can name.
//!
//! ```text
//!   id   "snap-" │ hexadecimal of: 1 │ cluster, 4 bytes │ stamp │ hold │ keyspace ids │ checksum, 2 bytes
//! ```
//!
//! The stamp has 8 bytes; the hold and the keyspace ids are varints. An id is a name, not a permission: every read
//! is authorized on its own.

use crate::{ClusterId, KeyspaceId, Stamp, proto, units};
use bytes::{Buf, BufMut};
use prost::encoding::{decode_varint, encode_varint};
use std::{fmt, str::FromStr, time::Duration};
use thiserror::Error;
use xxhash_rust::xxh3::xxh3_64;

/// The end of the message of a scan that has taken a snapshot by itself, and cannot get or keep it.
pub const PER_SHARD_ADVICE: &str = "A linearizable scan of several shards or pages needs a snapshot. To read each at its \
                                    own moment instead, set per_shard (in kvctl, --per-shard)";

/// A scan with at most this limit first tries whether its first shard has all its rows, and so needs no snapshot.
pub const FIRST_SHARD_ROWS_MAX: u64 = 1_024;

/// The bytes of keys and values that such a try may hold in memory.
pub const FIRST_SHARD_BYTES_MAX: usize = 1 << 20;

const PREFIX: &str = "snap-";
const FORMAT: u8 = 1;

/// The most keyspaces in one snapshot.
pub const SNAPSHOT_KEYSPACES_MAX: usize = 256;

/// How long a snapshot is kept if the caller does not say.
pub const SNAPSHOT_KEEP_DEFAULT: Duration = Duration::from_secs(600);

/// The longest that one call can keep a snapshot.
pub const SNAPSHOT_KEEP_MAX: Duration = Duration::from_secs(3_600);

/// The most bytes of one copy of a keyspace's history, unless its settings say otherwise.
pub const HISTORY_BYTES_DEFAULT: u64 = 1 << 30;

/// The length of the longest id.
const ID_CHARS_MAX: usize = PREFIX.len() + 2 * (25 + 5 * SNAPSHOT_KEYSPACES_MAX);

/// Names one moment of some keyspaces in one cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotId {
    cluster: [u8; 4],
    /// The snapshot has every version whose stamp is at most this.
    pub stamp: Stamp,
    /// The hold that keeps it in each shard, never 0. Without one it can be read while the shards' history covers it.
    pub hold: Option<u64>,
    /// Its keyspaces, ascending.
    pub keyspaces: Vec<KeyspaceId>,
}

impl SnapshotId {
    /// The id of `keyspaces` at `stamp`.
    #[must_use]
    pub fn new(cluster: ClusterId, stamp: Stamp, hold: Option<u64>, mut keyspaces: Vec<KeyspaceId>) -> Self {
        keyspaces.sort_unstable();
        keyspaces.dedup();
        SnapshotId { cluster: fingerprint(cluster), stamp, hold, keyspaces }
    }

    /// Whether it was taken in this cluster.
    #[must_use]
    pub fn is_of(&self, cluster: ClusterId) -> bool {
        self.cluster == fingerprint(cluster)
    }

    fn decode(text: &str) -> Option<Self> {
        let digits = text.strip_prefix(PREFIX)?;
        if text.len() > ID_CHARS_MAX || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return None;
        }
        let mut bytes = Vec::new();
        for at in (0..digits.len()).step_by(2) {
            bytes.push(u8::from_str_radix(digits.get(at..at + 2)?, 16).ok()?);
        }
        let (mut body, sum) = bytes.split_last_chunk::<2>()?;
        if *sum != checksum(body) || body.try_get_u8().ok()? != FORMAT {
            return None;
        }
        let cluster = body.try_get_u32().ok()?.to_be_bytes();
        let stamp = Stamp(body.try_get_u64().ok()?);
        let hold = match decode_varint(&mut body).ok()? {
            0 => None,
            hold => Some(hold),
        };
        let mut keyspaces = Vec::new();
        while body.has_remaining() {
            keyspaces.push(KeyspaceId(decode_varint(&mut body).ok()?.try_into().ok()?));
        }
        if !(1..=SNAPSHOT_KEYSPACES_MAX).contains(&keyspaces.len()) || !keyspaces.is_sorted_by(|a, b| a < b) {
            return None;
        }
        Some(SnapshotId { cluster, stamp, hold, keyspaces })
    }
}

fn fingerprint(cluster: ClusterId) -> [u8; 4] {
    (xxh3_64(&cluster.0) as u32).to_be_bytes()
}

fn checksum(body: &[u8]) -> [u8; 2] {
    (xxh3_64(body) as u16).to_be_bytes()
}

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = vec![FORMAT];
        bytes.put_slice(&self.cluster);
        bytes.put_u64(self.stamp.0);
        encode_varint(self.hold.unwrap_or(0), &mut bytes);
        for keyspace in &self.keyspaces {
            encode_varint(keyspace.0.into(), &mut bytes);
        }
        let sum = checksum(&bytes);
        bytes.put_slice(&sum);
        f.write_str(PREFIX)?;
        for byte in bytes {
            write!(f, "{byte:02x}")?;
        }
        Ok(())
    }
}

impl FromStr for SnapshotId {
    type Err = ReadAtError;

    fn from_str(text: &str) -> Result<Self, ReadAtError> {
        SnapshotId::decode(text).ok_or(ReadAtError::NotASnapshot)
    }
}

/// The moment of a read.
///
/// ```
/// use kvorum_api::ReadAt;
/// use std::time::Duration;
///
/// assert_eq!("-5m".parse(), Ok(ReadAt::Ago(Duration::from_secs(300))));
/// assert_eq!("1970-01-01T00:00:01Z".parse(), Ok(ReadAt::UnixMs(1_000)));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReadAt {
    /// A snapshot that was taken earlier.
    Snapshot(SnapshotId),
    /// The end of this Unix millisecond.
    UnixMs(u64),
    /// This long before the cluster's time.
    Ago(Duration),
    /// The present, in a snapshot that is taken for this read. Its text is `now`.
    NewSnapshot,
}

/// Why a text or a message names no moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum ReadAtError {
    /// The id is cut, changed or no id at all.
    #[error("not a snapshot id: pass the whole id, as `kvctl snapshot list` shows it")]
    NotASnapshot,
    /// It has none of the forms.
    #[error("not a moment: use a snapshot id, a time with its zone (2026-03-01T12:00:00Z), an age (-5m) or now")]
    NotAMoment,
}

impl FromStr for ReadAt {
    type Err = ReadAtError;

    fn from_str(text: &str) -> Result<Self, ReadAtError> {
        if text == "now" {
            return Ok(ReadAt::NewSnapshot);
        }
        if text.starts_with(PREFIX) {
            return Ok(ReadAt::Snapshot(text.parse()?));
        }
        if let Some(age) = text.strip_prefix('-') {
            return units::duration(age).map(ReadAt::Ago).map_err(|_| ReadAtError::NotAMoment);
        }
        let time = chrono::DateTime::parse_from_rfc3339(text).map_err(|_| ReadAtError::NotAMoment)?;
        time.timestamp_millis().try_into().map(ReadAt::UnixMs).map_err(|_| ReadAtError::NotAMoment)
    }
}

impl From<SnapshotId> for ReadAt {
    fn from(id: SnapshotId) -> Self {
        ReadAt::Snapshot(id)
    }
}

impl From<&ReadAt> for proto::PointInTime {
    fn from(at: &ReadAt) -> Self {
        use proto::point_in_time::Kind;
        let kind = match at {
            ReadAt::Snapshot(id) => Kind::Snapshot(id.to_string()),
            ReadAt::UnixMs(ms) => Kind::TimeMs(*ms),
            ReadAt::Ago(age) => Kind::AgoMs(age.as_millis().try_into().unwrap_or(u64::MAX)),
            ReadAt::NewSnapshot => Kind::NewSnapshot(true),
        };
        proto::PointInTime { kind: Some(kind) }
    }
}

impl TryFrom<&proto::PointInTime> for ReadAt {
    type Error = ReadAtError;

    fn try_from(at: &proto::PointInTime) -> Result<Self, ReadAtError> {
        use proto::point_in_time::Kind;
        match &at.kind {
            Some(Kind::Snapshot(id)) => Ok(ReadAt::Snapshot(id.parse()?)),
            Some(Kind::TimeMs(ms)) => Ok(ReadAt::UnixMs(*ms)),
            Some(Kind::AgoMs(ms)) => Ok(ReadAt::Ago(Duration::from_millis(*ms))),
            Some(Kind::NewSnapshot(true)) => Ok(ReadAt::NewSnapshot),
            Some(Kind::NewSnapshot(false)) | None => Err(ReadAtError::NotAMoment),
        }
    }
}

/// A Unix time in milliseconds as RFC 3339 text, which [`ReadAt`] parses.
#[must_use]
pub fn time_text(unix_ms: u64) -> String {
    match i64::try_from(unix_ms).ok().and_then(chrono::DateTime::from_timestamp_millis) {
        Some(time) => time.to_rfc3339_opts(chrono::SecondsFormat::Millis, true),
        None => format!("{unix_ms} ms after 1970"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn id() -> SnapshotId {
        SnapshotId::new(ClusterId([7; 16]), Stamp(0x0102_0304_0506_0708), Some(300), vec![KeyspaceId(9), KeyspaceId(2)])
    }

    #[test]
    fn format_1_golden_text() {
        assert_eq!(id().to_string(), "snap-017d80ca730102030405060708ac0202094ecd");
        assert!(id().is_of(ClusterId([7; 16])));
        assert!(!id().is_of(ClusterId([8; 16])));
    }

    #[test]
    fn cut_or_changed_id_is_refused() {
        let text = id().to_string();
        for at in PREFIX.len()..text.len() {
            assert_eq!(text[..at].parse::<ReadAt>(), Err(ReadAtError::NotASnapshot));
            let digit = if &text[at..=at] == "0" { "1" } else { "0" };
            let changed = format!("{}{digit}{}", &text[..at], &text[at + 1..]);
            assert_eq!(changed.parse::<ReadAt>(), Err(ReadAtError::NotASnapshot));
        }
    }

    #[test]
    fn times_need_a_zone_and_ages_a_sign() {
        assert_eq!(time_text(1_500).parse(), Ok(ReadAt::UnixMs(1_500)));
        assert_eq!("1970-01-01T02:00:01+02:00".parse(), Ok(ReadAt::UnixMs(1_000)));
        for text in ["", "5m", "-", "--5m", "2026-03-01T12:00:00", "1969-01-01T00:00:00Z"] {
            assert_eq!(text.parse::<ReadAt>(), Err(ReadAtError::NotAMoment), "{text}");
        }
    }

    #[test]
    fn fuzz_read_at() {
        bolero::check!().with_type::<String>().for_each(|text| {
            let _ = text.parse::<ReadAt>();
            let _ = format!("{PREFIX}{text}").parse::<ReadAt>();
        });
    }

    proptest! {
        #[test]
        fn ids_round_trip(
            stamp: u64,
            hold in proptest::option::of(1u64..),
            keyspaces in proptest::collection::vec(any::<u32>(), 1..=SNAPSHOT_KEYSPACES_MAX),
        ) {
            let keyspaces = keyspaces.into_iter().map(KeyspaceId).collect();
            let at = ReadAt::from(SnapshotId::new(ClusterId([1; 16]), Stamp(stamp), hold, keyspaces));
            prop_assert_eq!(ReadAt::try_from(&proto::PointInTime::from(&at)), Ok(at));
        }
    }
}
