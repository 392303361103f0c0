//! The messages by which nodes share scripts. `docs/internals/peers.md` lists their bytes.

use bytes::Bytes;
use kvorum_storage::{message, record, tagged};
use std::collections::BTreeMap;

const FORMAT: u8 = 1;

/// The classes have separate room, so that a flood of `EVAL` evicts no loaded script.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    /// Only `EVAL` has used the script.
    Evaluated,
    /// `SCRIPT LOAD` or `EVALSHA` has used the script.
    Loaded,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedScript {
    /// The id space of the user who owns the script.
    pub user: u128,
    pub class: Class,
    pub source: Bytes,
}

/// A place among the changes of one node's cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// Drawn at random when the node starts.
    pub run: u64,
    pub change: u64,
}

/// A part of a node's cache, and the answer to every request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Update {
    /// The flush generations, by user. A script whose user is not listed is of generation 0.
    pub generations: BTreeMap<u128, u64>,
    pub scripts: Vec<SharedScript>,
    /// Whether scripts were left out to bound its size.
    pub has_more: bool,
    /// Where the next pull starts.
    pub position: Position,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    Push(Update),
    Find { user: u128, digests: Vec<Bytes> },
    Pull(Position),
}

tagged!(Class { 0 => Evaluated {}, 1 => Loaded {} });
record!(SharedScript { user, class, source });
record!(Position { run, change });
record!(Update { generations, scripts, has_more, position });
tagged!(Request { 0 => Push { 0: update }, 1 => Find { user, digests }, 2 => Pull { 0: position } });

message!(Request, FORMAT, "request for scripts");
message!(Update, FORMAT, "update of scripts");

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*};

    fn push(user: u128, source: Vec<u8>) -> Request {
        let scripts = vec![SharedScript { user, class: Class::Loaded, source: source.into() }];
        let position = Position { run: 4, change: 5 };
        Request::Push(Update { generations: BTreeMap::from([(user, 3)]), scripts, has_more: true, position })
    }

    #[test]
    fn golden_bytes() {
        let user = "00000000000000000000000000000002";
        let position = "0000000000000004 0000000000000005";
        let update = format!("00000001 {user} 0000000000000003 00000001 {user} 01 0000000161 01 {position}");
        let find = Request::Find { user: 2, digests: vec![Bytes::from_static(b"b")] };
        let cases = [
            (push(2, b"a".to_vec()), format!("01 00 {update}")),
            (find, format!("01 01 {user} 00000001 0000000162")),
            (Request::Pull(Position { run: 4, change: 5 }), format!("01 02 {position}")),
        ];
        for (request, expected) in cases {
            let hex: String = request.encode().iter().map(|byte| format!("{byte:02x}")).collect();
            assert_eq!(hex, expected.replace(' ', ""));
        }
    }

    #[test]
    fn fuzz_a_decoded_request_for_scripts_survives_a_round_trip() {
        bolero::check!().with_iterations(5_000).with_max_len(64).for_each(|input: &[u8]| {
            let bytes: Bytes = std::iter::once(FORMAT).chain(input.iter().map(|byte| byte % 8 / 3)).collect();
            drop(Update::decode(bytes.clone()));
            if let Ok(request) = Request::decode(bytes) {
                assert_eq!(Request::decode(request.encode()).unwrap(), request);
            }
        });
    }

    proptest! {
        #[test]
        fn push_round_trips(user in any::<u128>(), source in vec(any::<u8>(), 0..20)) {
            let request = push(user, source);
            prop_assert_eq!(Request::decode(request.encode()).unwrap(), request);
        }
    }
}
