//! Coalesced heartbeats: the empty appends of all groups to one node travel in one envelope.
//!
//! ```text
//!   group 7 ─┐                                             ┌─▶ replica 7 ─┐
//!   group 8 ─┼─▶ one envelope: group, replicas, payload ──▶┼─▶ replica 8 ─┼─▶ one answer, an outcome per heartbeat
//!   group 9 ─┘                                             └─▶ replica 9 ─┘
//!
//!   heartbeats   format = 1 (1) │ count (4) │ per heartbeat: group, from replica, to replica (8 each), payload (4 + n)
//!   outcomes     format = 1 (1) │ count (4)
//!                per heartbeat: 1 answered, 2 refused, 3 unreachable, 4 late (1), bytes (4 + n)
//! ```
//!
//! The receiver handles all heartbeats concurrently, as if each had come alone. It responds when all are done or after
//! [`SLOW_AFTER`]; unfinished ones are reported as late, and the sender repeats them individually. A replica that waits
//! for its disk thus delays the others by at most 20 ms and is not cut short itself. A longer wait would add to the
//! latency of linearizable reads, whose probes share the envelope.
//!
//! The sending side is `coalescer`; the payloads belong to `cp`.
//!
//! **Invariant.** A heartbeat carries no entries, so it is safe to repeat or drop.

use bytes::Bytes;
use futures::{StreamExt as _, stream::FuturesUnordered};
use kvorum_api::{GroupId, ReplicaId};
use kvorum_storage::{
    codec::{
        Reader, Writer,
        field::{DecodeResult, Field, decode, put_list},
    },
    record,
};
use std::{future::Future, time::Duration};
use tokio::time::{Instant, timeout_at};

/// How long the response waits for slow replicas: longer than a typical sync, far below the heartbeat interval.
pub const SLOW_AFTER: Duration = Duration::from_millis(20);

const FORMAT: u8 = 1;

/// One group's heartbeat in a coalesced envelope.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    /// The group.
    pub group: GroupId,
    /// The sending replica.
    pub from_replica: ReplicaId,
    /// The replica addressed.
    pub to_replica: ReplicaId,
    /// The append, in the codec of `cp`.
    pub payload: Bytes,
}

/// The result of one heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HeartbeatOutcome {
    /// The reply, in the codec of `cp`.
    Answered(Bytes),
    /// The replica refused it or does not exist; with the error text.
    Refused(String),
    /// The node cannot respond for this replica now; with the error text.
    Unreachable(String),
    /// Not finished within [`SLOW_AFTER`]; the sender may repeat it alone.
    Late,
}

record!(Heartbeat { group, from_replica, to_replica, payload });

/// Every outcome has a byte string, which is empty for `Late`.
impl Field for HeartbeatOutcome {
    const BYTES_MIN: usize = 5;

    fn put(&self, writer: &mut Writer) {
        let (number, bytes): (u8, &[u8]) = match self {
            HeartbeatOutcome::Answered(payload) => (1, payload),
            HeartbeatOutcome::Refused(why) => (2, why.as_bytes()),
            HeartbeatOutcome::Unreachable(why) => (3, why.as_bytes()),
            HeartbeatOutcome::Late => (4, &[]),
        };
        writer.u8(number);
        writer.bytes(bytes);
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        let number = reader.u8()?;
        let bytes = reader.bytes()?;
        let text = || String::from_utf8_lossy(&bytes).into_owned();
        Ok(match number {
            1 => HeartbeatOutcome::Answered(bytes),
            2 => HeartbeatOutcome::Refused(text()),
            3 => HeartbeatOutcome::Unreachable(text()),
            4 => HeartbeatOutcome::Late,
            other => return Err(reader.format_error(format!("outcome {other}"))),
        })
    }
}

/// Encodes a list of heartbeats.
#[must_use]
pub fn encode_heartbeats(heartbeats: &[Heartbeat]) -> Bytes {
    let bytes: usize = heartbeats.iter().map(|heartbeat| Heartbeat::BYTES_MIN + heartbeat.payload.len()).sum();
    let mut writer = Writer::new(FORMAT, 4 + bytes);
    put_list(&mut writer, heartbeats.iter());
    writer.finish()
}

/// The inverse of [`encode_heartbeats`].
///
/// # Errors
/// Malformed input.
pub fn decode_heartbeats(bytes: Bytes) -> DecodeResult<Vec<Heartbeat>> {
    decode("heartbeats", bytes, FORMAT)
}

/// Encodes the outcomes, in the order of the heartbeats.
#[must_use]
pub fn encode_outcomes(outcomes: &[HeartbeatOutcome]) -> Bytes {
    let mut writer = Writer::new(FORMAT, 4 + outcomes.len() * 64);
    put_list(&mut writer, outcomes.iter());
    writer.finish()
}

/// The inverse of [`encode_outcomes`].
///
/// # Errors
/// Malformed input.
pub fn decode_outcomes(bytes: Bytes) -> DecodeResult<Vec<HeartbeatOutcome>> {
    decode("outcomes of heartbeats", bytes, FORMAT)
}

/// Runs `handler` for all heartbeats concurrently and encodes the outcomes.
///
/// # Errors
/// Malformed input.
pub async fn handle_heartbeats<F>(payload: Bytes, handler: impl Fn(Heartbeat) -> F) -> DecodeResult<Bytes>
where
    F: Future<Output = HeartbeatOutcome>,
{
    let heartbeats = decode_heartbeats(payload)?;
    let mut outcomes = vec![HeartbeatOutcome::Late; heartbeats.len()];
    let pending = heartbeats.into_iter().enumerate().map(|(index, heartbeat)| {
        let pending = handler(heartbeat);
        async move { (index, pending.await) }
    });
    let mut open: FuturesUnordered<_> = pending.collect();
    let deadline = Instant::now() + SLOW_AFTER;
    while let Ok(Some((index, outcome))) = timeout_at(deadline, open.next()).await {
        outcomes[index] = outcome;
    }
    Ok(encode_outcomes(&outcomes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::mutate::raw_and_mutated;
    use proptest::prelude::*;

    fn heartbeat(group: u64) -> Heartbeat {
        Heartbeat {
            group: GroupId(group),
            from_replica: ReplicaId(1),
            to_replica: ReplicaId(2),
            payload: Bytes::from_static(b"hb"),
        }
    }

    fn some_outcomes() -> Vec<HeartbeatOutcome> {
        vec![
            HeartbeatOutcome::Answered(Bytes::from_static(b"ok")),
            HeartbeatOutcome::Refused("no".to_owned()),
            HeartbeatOutcome::Unreachable("?".to_owned()),
            HeartbeatOutcome::Late,
        ]
    }

    #[test]
    fn version_1_golden_bytes() {
        let mut expected = vec![1, 0, 0, 0, 1];
        for word in [7_u64, 1, 2] {
            expected.extend_from_slice(&word.to_be_bytes());
        }
        expected.extend_from_slice(&[0, 0, 0, 2, b'h', b'b']);
        assert_eq!(encode_heartbeats(&[heartbeat(7)]), expected);
        assert_eq!(decode_heartbeats(expected.into()), Ok(vec![heartbeat(7)]));

        let expected = [
            &[1, 0, 0, 0, 4][..],
            &[1, 0, 0, 0, 2, b'o', b'k'],
            &[2, 0, 0, 0, 2, b'n', b'o'],
            &[3, 0, 0, 0, 1, b'?'],
            &[4, 0, 0, 0, 0],
        ]
        .concat();
        assert_eq!(encode_outcomes(&some_outcomes()), expected);
        assert_eq!(decode_outcomes(expected.into()), Ok(some_outcomes()));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_replica_is_reported_late_and_does_not_delay_others() {
        let began = Instant::now();
        let request = encode_heartbeats(&[heartbeat(1), heartbeat(2), heartbeat(3)]);
        let response = handle_heartbeats(request, |heartbeat| async move {
            let wait_ms = if heartbeat.group == GroupId(2) { 60_000 } else { 5 };
            tokio::time::sleep(Duration::from_millis(wait_ms)).await;
            HeartbeatOutcome::Answered(heartbeat.payload)
        });
        let outcomes = decode_outcomes(response.await.unwrap()).unwrap();
        let answered = HeartbeatOutcome::Answered(Bytes::from_static(b"hb"));
        assert_eq!(outcomes, [answered.clone(), HeartbeatOutcome::Late, answered]);
        assert!(began.elapsed() <= SLOW_AFTER + Duration::from_millis(1), "{:?}", began.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn response_is_immediate_when_all_replicas_are_fast() {
        let began = Instant::now();
        let request = encode_heartbeats(&[heartbeat(1), heartbeat(2)]);
        let response =
            handle_heartbeats(request, |_| async { HeartbeatOutcome::Refused("no".to_owned()) }).await.unwrap();
        assert_eq!(decode_outcomes(response), Ok(vec![HeartbeatOutcome::Refused("no".to_owned()); 2]));
        assert_eq!(began.elapsed(), Duration::ZERO);
    }

    proptest! {
        #[test]
        fn any_heartbeats_round_trip(
            heartbeats in proptest::collection::vec(
                (any::<[u64; 3]>(), proptest::collection::vec(any::<u8>(), 0..40)),
                0..20,
            ),
        ) {
            let heartbeats: Vec<_> = heartbeats
                .into_iter()
                .map(|([group, from, to], payload)| Heartbeat {
                    group: GroupId(group),
                    from_replica: ReplicaId(from),
                    to_replica: ReplicaId(to),
                    payload: payload.into(),
                })
                .collect();
            prop_assert_eq!(decode_heartbeats(encode_heartbeats(&heartbeats)), Ok(heartbeats));
        }

        #[test]
        fn any_outcomes_round_trip(outcomes in proptest::collection::vec((0..4_usize, ".{0,20}"), 0..20)) {
            let outcomes: Vec<_> = outcomes
                .into_iter()
                .map(|(which, text)| match which {
                    0 => HeartbeatOutcome::Answered(text.into()),
                    1 => HeartbeatOutcome::Refused(text),
                    2 => HeartbeatOutcome::Unreachable(text),
                    _ => HeartbeatOutcome::Late,
                })
                .collect();
            prop_assert_eq!(decode_outcomes(encode_outcomes(&outcomes)), Ok(outcomes));
        }
    }

    /// Includes a count of two followed by arbitrary bytes.
    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        let valid = [
            encode_heartbeats(&[heartbeat(1), heartbeat(2)]),
            encode_outcomes(&[
                HeartbeatOutcome::Answered(Bytes::from_static(b"a")),
                HeartbeatOutcome::Refused("b".into()),
                HeartbeatOutcome::Late,
            ]),
        ];
        bolero::check!().with_iterations(2_000).with_max_len(200).for_each(|input: &[u8]| {
            let two = Bytes::from([&[1, 0, 0, 0, 2], input].concat());
            for bytes in valid.iter().flat_map(|valid| raw_and_mutated(valid, input)).chain([two]) {
                if let Ok(heartbeats) = decode_heartbeats(bytes.clone()) {
                    assert_eq!(encode_heartbeats(&heartbeats), bytes);
                }
                if let Ok(outcomes) = decode_outcomes(bytes) {
                    assert_eq!(decode_outcomes(encode_outcomes(&outcomes)), Ok(outcomes));
                }
            }
        });
    }
}
