//! The messages of forwarded batches, and the body of their notes. Each is its format number, then its fields in the
//! order that is stated here.

use crate::{
    engine::transaction::Watch,
    publication::Publication,
    reply::{Code, Error, Reply},
};
use bytes::Bytes;
use kvorum_api::{NodeId, Version};
use kvorum_consensus::txn::Note;
use kvorum_server_core::access::ForwardedCredential;
use kvorum_storage::{
    codec::{
        Reader, Writer,
        field::{DecodeResult, Field},
    },
    message, record, tagged,
};
use std::sync::Arc;

const FORMAT: u8 = 1;

pub enum Request {
    Run(Arc<ForwardedBatch>),
    /// Stops the slow scripts of the user with this id space, or of all. The answer is the byte 1 if there was one.
    KillScripts(Option<u128>),
}

pub struct ForwardedBatch {
    /// A digest of the sender's databases and script limits.
    pub settings: u64,
    /// The revision of the sender's cluster map.
    pub revision: u64,
    pub credential: ForwardedCredential,
    /// The client's address, for the audit log.
    pub remote: String,
    /// The batch's note, still without a body.
    pub note: Note,
    /// The number of the database.
    pub db: u32,
    pub commands: Vec<Vec<Bytes>>,
    pub is_exclusive: bool,
    pub watches: Option<Vec<(Bytes, Watch)>>,
    /// For blocking pops: the Unix time until which they may be proposed.
    pub expires_ms: Option<u64>,
    /// Whether the answer must have all written keys, not only those that the commands name.
    pub has_tracking: bool,
}

pub enum Answer {
    Done {
        /// Encoded [`Results`].
        body: Bytes,
        version: Option<Version>,
        /// The written keys; `None` if they are too many.
        written: Option<Vec<Bytes>>,
        /// The session token; empty unless the keyspace reads at `session`.
        token: Bytes,
    },
    WatchBroken,
    Refused,
    Failed(Error),
    Declined(Decline),
}

/// Why a node has not committed a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decline {
    /// The node has other settings, or no Redis port.
    Settings,
    /// The node does not lead the shard. It names the leader if it knows one.
    NotLeader(Option<NodeId>),
    /// The commands turned out to span shards.
    Shards,
    /// The shard has refused the batch's request id.
    Settled,
    /// The replies are too large, the pops too old, or the node is stopping or cannot judge the caller.
    Other,
}

/// The body of a note: what the sender needs to finish a batch that has committed.
pub struct Results {
    pub replies: Vec<Reply>,
    pub publications: Vec<Publication>,
}

impl Field for Error {
    fn put(&self, writer: &mut Writer) {
        self.code.put(writer);
        writer.bytes(self.message.as_bytes());
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        let code = Code::get(reader)?;
        let message = <String as Field>::get(reader)?;
        Ok(Error { code, message: message.into() })
    }
}

tagged!(Request { 0 => Run { 0: batch }, 1 => KillScripts { 0: user } });
record!(ForwardedBatch {
    settings,
    revision,
    credential,
    remote,
    note,
    db,
    commands,
    is_exclusive,
    watches,
    expires_ms,
    has_tracking
});
tagged!(Watch { 0 => Present { 0: version }, 1 => Absent { 0: marker }, 2 => Broken {} });
tagged!(Answer {
    0 => Done { body, version, written, token },
    1 => WatchBroken {},
    2 => Refused {},
    3 => Failed { 0: error },
    4 => Declined { 0: why },
});
tagged!(Decline { 0 => Settings {}, 1 => NotLeader { 0: leader }, 2 => Shards {}, 3 => Settled {}, 4 => Other {} });
record!(Results { replies, publications });
tagged!(Reply {
    0 => ScriptStatus { 0: text },
    1 => Error { 0: error },
    2 => Integer { 0: number },
    3 => Bulk { 0: bytes },
    4 => Verbatim { 0: text },
    5 => Null {},
    6 => NullArray {},
    7 => Array { 0: items },
    8 => Set { 0: items },
    9 => Map { 0: items },
    10 => Pairs { 0: items },
    11 => Push { 0: items },
    12 => Double { 0: text },
    13 => Boolean { 0: is_true },
    14 => BigNumber { 0: text },
    16 => Keyed { 0: items },
} put(writer) {
    Reply::Status(text) => {
        writer.u8(0);
        writer.bytes(text.as_bytes());
    },
    Reply::Formatted(format, text) => {
        writer.u8(15);
        writer.rest(format);
        writer.bytes(text);
    },
} get(reader) {
    15 => Reply::Formatted([reader.u8()?, reader.u8()?, reader.u8()?], <Bytes as Field>::get(reader)?),
});
tagged!(Code {
    0 => Err {},
    1 => Unknown {},
    2 => TryAgain {},
    3 => Loading {},
    4 => NoAuth {},
    5 => WrongPass {},
    6 => NoPerm {},
    7 => ExecAbort {},
    8 => NoProto {},
    9 => NoScript {},
    14 => NoGroup {},
    15 => BusyGroup {},
    10 => NotBusy {},
    11 => WrongType {},
    12 => Oom {},
    13 => Script {},
});

message!(Request, FORMAT, "forwarded Redis request");
message!(Answer, FORMAT, "answer to a forwarded Redis request");
message!(Results, FORMAT, "results of Redis commands");

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::Stamp;
    use kvorum_storage::RequestId;

    fn request() -> Bytes {
        let request = RequestId { client: 3, sequence: 4, first_sent: Stamp(5), lowest_unanswered: 4 };
        let batch = ForwardedBatch {
            settings: 1,
            revision: 2,
            credential: ForwardedCredential::Anonymous,
            remote: String::new(),
            note: Note { key: "k".into(), request, body: Bytes::new() },
            db: 6,
            commands: vec![vec!["c".into()]],
            is_exclusive: true,
            watches: Some(vec![("k".into(), Watch::Broken)]),
            expires_ms: None,
            has_tracking: true,
        };
        Request::Run(Arc::new(batch)).encode()
    }

    fn results() -> Bytes {
        let items = vec![Reply::Error(Error::fixed("e")), Reply::Formatted(*b"txt", "t".into())];
        Results { replies: vec![Reply::Status("OK"), Reply::Array(items)], publications: Vec::new() }.encode()
    }

    fn answer() -> Bytes {
        Answer::Done { body: "b".into(), version: None, written: Some(vec!["k".into()]), token: Bytes::new() }.encode()
    }

    #[test]
    fn format_1_golden_bytes() {
        let golden: [&[u8]; 4] = [
            b"\x01\0\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\0\x01k\x01",
            &3u128.to_be_bytes(),
            b"\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x04\0\0\0\0",
            b"\0\0\0\x06\0\0\0\x01\0\0\0\x01\0\0\0\x01c\x01\x01\0\0\0\x01\0\0\0\x01k\x02\0\x01",
        ];
        assert_eq!(request(), golden.concat());
        assert_eq!(answer(), b"\x01\0\0\0\0\x01b\0\x01\0\0\0\x01\0\0\0\x01k\0\0\0\0"[..]);
        let golden = b"\x01\0\0\0\x02\0\0\0\0\x02OK\x07\0\0\0\x02\x01\0\0\0\0\x01e\x0ftxt\0\0\0\x01t\0\0\0\0";
        assert_eq!(results(), golden[..]);
        assert_eq!(Results::decode(results()).unwrap().encode(), results());
    }

    #[test]
    fn fuzz_messages_are_rejected_or_round_trip() {
        bolero::check!().with_iterations(2_000).with_max_len(8).for_each(|input: &[u8]| {
            for valid in [request(), answer(), results()] {
                let mut bytes = valid.to_vec();
                for edit in input.as_chunks::<2>().0 {
                    bytes[usize::from(edit[0]) % valid.len()] = edit[1];
                }
                let bytes = Bytes::from(bytes);
                assert!(Request::decode(bytes.clone()).ok().is_none_or(|it| it.encode() == bytes));
                assert!(Answer::decode(bytes.clone()).ok().is_none_or(|it| it.encode() == bytes));
                assert!(Results::decode(bytes.clone()).ok().is_none_or(|it| it.encode() == bytes));
            }
        });
    }
}
