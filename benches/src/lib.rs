//! Shared fixtures of the Criterion micro-benchmarks: payloads, commands and hot paths.
//!
//! `docs/benchmarks.md` has the expected results and how to run them. Nothing here asserts on time, because a busy
//! machine is not a bug. `kvload` benchmarks whole clusters.

pub mod paths;

use bytes::Bytes;
use kvorum_api::{Actor, NodeId, Stamp, StartCount};
use kvorum_storage::command::{Command, Condition, Operation, Proposal, RequestId, WriteCommand};

/// The value size in every benchmark: a typical small record.
pub const VALUE_BYTES: usize = 256;

/// The log record size in the journal benchmarks: a value with its key and command.
pub const RECORD_BYTES: usize = 300;

/// The fixed wall-clock time of every benchmark, in Unix milliseconds.
pub const TIME_MS: u64 = 1_700_000_000_000;

/// `bytes` incompressible bytes, so that compression does not flatter a benchmark.
#[must_use]
pub fn payload(bytes: usize, seed: u64) -> Bytes {
    let mut state = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
    let mut filled = Vec::with_capacity(bytes + 8);
    while filled.len() < bytes {
        state ^= state >> 12;
        state ^= state << 25;
        state ^= state >> 27;
        filled.extend_from_slice(&state.wrapping_mul(0x2545_F491_4F6C_DD1D).to_be_bytes());
    }
    filled.truncate(bytes);
    filled.into()
}

/// A plain put of the `number`th row, without a request id.
#[must_use]
pub fn put(number: u64) -> Command {
    let operation = Operation::Put {
        key: format!("row/{number:012}").into(),
        value: payload(VALUE_BYTES, number),
        ttl_ms: None,
        condition: Condition::Always,
        return_previous: false,
    };
    Command::Write(WriteCommand { request: None, principal: None, operations: vec![operation] })
}

/// A put with a request id: the `sequence`th request of a client with 64 in flight.
#[must_use]
pub fn put_with_request_id(number: u64, sequence: u64) -> Command {
    let Command::Write(write) = put(number) else { unreachable!("a put is a write") };
    let first_sent = Stamp::from_ms(TIME_MS);
    let request = RequestId { client: 7, sequence, first_sent, lowest_unanswered: sequence.saturating_sub(64) };
    Command::Write(WriteCommand { request: Some(request), ..write })
}

/// Commands as a leader proposes them.
#[must_use]
pub fn proposal(commands: Vec<Command>) -> Proposal {
    Proposal {
        time_ms: TIME_MS,
        stamp: Stamp::default(),
        actor: Actor { node: NodeId(1), start: StartCount(1) },
        commands,
    }
}
