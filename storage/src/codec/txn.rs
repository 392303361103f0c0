//! Binary encoding of transaction commands, their outcomes and their rows. The commands of backups, snapshots, splits
//! and consumers share their numbering.
//!
//! ```text
//!   command   1 prepare │ id │ primary │ part       2 commit │ id │ request? │ part │ shards │ after │ verdict
//!             3 resolve │ id │ version?    4 abort │ id    5 forget │ ids
//!             6 reserve │ id │ footprint    7 release │ id    8 barrier    9 load │ rows
//!             10 set drop epoch │ epoch    11 history │ command    12 load pages │ pages
//!             13 seal │ plan    14 cancel split │ operator    15 consumer │ see `consumer`
//!             16 copy │ source │ epoch │ sequence │ (key │ entry? │ needs root) … │ pages    17 fence │ fence │ floor
//!   part      principal │ reservation? │ count │ (number │ step) …
//!   step      1 write │ table │ operation    2 get │ key    3 check │ key │ condition    4 touch │ key
//!             5 delete version │ key │ version    6 scan │ span │ limit    7 check span │ span │ fingerprint
//!             8 attach │ key │ lease    9 ensure │ key    10 remove │ key
//!             11 put collection │ see `pages`    12 read pages │ see `pages`
//!             13 splice collection │ see `pages`    14 head │ key
//!             15 note │ placement key │ request │ body
//!   outcome   1 prepared │ stamp │ verdict    2 finished │ id │ version? │ repeated │ verdict
//!             3 locked    4 aborted    5 decided │ version?    6 done    7 frozen    8 history │ result
//!             9 sealed │ see `split`    10 split refused │ refusal    11 keeps only keys    12 noted │ body
//!             13 copied │ missing keys
//!   verdict   0 │ count │ (number │ previous │ flags │ integer? │ rows │ pages?) …   1 │ number │ cause │ previous
//!
//!   prepared row   │ 1 │ primary? │ principal │ time │ expires? │ footprint │ intents │
//!                  │ 2 │ reserved bytes │ as format 1 │
//!   intent         key │ value? │ expires? │ flags │ lease │ descriptor? │ edits?
//!   decision row   │ 1 │ 0 │ for an abort,  │ 1 │ 1 │ version │ shards │ for a commit
//! ```

use super::{
    Reader, Writer,
    command::{condition, operation, put_condition, put_operation, put_request, request},
    field::{self, DecodeResult, Field, with},
    flag,
    outcome::{previous, put_previous},
};
use crate::{
    backup::{BackupCommand, CopiedRow, CopyBatch},
    command::Command,
    cp_shard::Row,
    entry::Entry,
    record,
    split::SplitCommand,
    tagged,
    txn::{
        Cause, Commit, Failure, FinalOutcome, Footprint, Hold, Key, Note, Part, Pending, PendingState, Span, Step,
        StepResult, Table, TxnCommand, TxnId, TxnOutcome,
        table::{CommitRecord, Intent, PreparedPart},
    },
};
use bytes::Bytes;

/// The format of the rows this build writes.
const FORMAT: u8 = 1;
/// A prepared row that reserves bytes.
const FORMAT_WITH_RESERVED: u8 = 2;

pub(super) const HISTORY: u8 = 11;
pub(super) const CONSUMER: u8 = 15;

const HAS_NUMBER: u8 = 1;
const HAS_PAGES: u8 = 2;

const HAS_TTL: u8 = 1;
const IS_PROTECTED: u8 = 2;
const HAS_DESCRIPTOR: u8 = 4;
const HAS_EDITS: u8 = 8;

with!(Entry, |writer, it| it.encode_into(writer), |reader| Entry::decode(reader.bytes()?));
with!(crate::Operation, put_operation, operation);
with!(crate::Condition, put_condition, condition);
with!(crate::command::Previous, put_previous, previous);
record!(crate::RequestId { client, sequence, first_sent, lowest_unanswered });
with!(kvorum_api::PlacementRange, |writer, it| writer.range(Some(it)), |reader| {
    reader.range()?.ok_or_else(|| reader.format_error("a span without a range"))
});

impl Field for Footprint {
    fn put(&self, writer: &mut Writer) {
        self.hold.put(writer);
        self.keys.put(writer);
        self.spans.put(writer);
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        let footprint = Footprint { hold: Field::get(reader)?, keys: Field::get(reader)?, spans: Field::get(reader)? };
        if !footprint.keys.is_sorted_by(|left, right| left.0 < right.0) {
            return Err(reader.format_error("locks out of order"));
        }
        Ok(footprint)
    }
}

impl Field for Note {
    fn put(&self, writer: &mut Writer) {
        writer.bytes(&self.key);
        put_request(writer, Some(&self.request));
        writer.bytes(&self.body);
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        let key = reader.bytes()?;
        let Some(request) = request(reader)? else { return Err(reader.format_error("a note without a request id")) };
        Ok(Note { key, request, body: reader.bytes()? })
    }
}

impl Field for StepResult {
    fn put(&self, writer: &mut Writer) {
        self.at.put(writer);
        self.found.put(writer);
        writer.u8(flag(HAS_NUMBER, self.number.is_some()) | flag(HAS_PAGES, !self.pages.is_empty()));
        if let Some(number) = self.number {
            writer.i64(number);
        }
        self.rows.put(writer);
        if !self.pages.is_empty() {
            self.pages.put(writer);
        }
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        let at = reader.u32()?;
        let found = previous(reader)?;
        let flags = reader.flags(HAS_NUMBER | HAS_PAGES)?;
        let number = if flags & HAS_NUMBER != 0 { Some(reader.i64()?) } else { None };
        let rows = Field::get(reader)?;
        let pages: Vec<_> = if flags & HAS_PAGES != 0 { Field::get(reader)? } else { Vec::new() };
        if flags & HAS_PAGES != 0 && pages.is_empty() {
            return Err(reader.format_error("an empty list of pages"));
        }
        Ok(StepResult { at, found, number, rows, pages })
    }
}

impl Field for Intent {
    fn put(&self, writer: &mut Writer) {
        self.key.put(writer);
        self.value.put(writer);
        self.expires_ms.put(writer);
        let pages = flag(HAS_DESCRIPTOR, self.collection.is_some()) | flag(HAS_EDITS, self.edits.is_some());
        writer.u8(flag(HAS_TTL, self.has_ttl) | flag(IS_PROTECTED, self.is_protected) | pages);
        writer.u64(self.lease);
        if let Some(descriptor) = &self.collection {
            descriptor.put(writer);
        }
        if let Some(edits) = &self.edits {
            edits.put(writer);
        }
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        let key = Field::get(reader)?;
        let value = Field::get(reader)?;
        let expires_ms = Field::get(reader)?;
        let flags = reader.flags(HAS_TTL | IS_PROTECTED | HAS_DESCRIPTOR | HAS_EDITS)?;
        Ok(Intent {
            key,
            value,
            expires_ms,
            has_ttl: flags & HAS_TTL != 0,
            is_protected: flags & IS_PROTECTED != 0,
            lease: reader.u64()?,
            collection: if flags & HAS_DESCRIPTOR != 0 { Some(Field::get(reader)?) } else { None },
            edits: if flags & HAS_EDITS != 0 { Some(Field::get(reader)?) } else { None },
        })
    }
}

record!(TxnId { 0 });
record!(Key { 0, 1 });
record!(Span { table, is_hashed, bounds });
record!(Row { key, entry });
record!(CopiedRow { key, entry, needs_root });
record!(CopyBatch { source, epoch, sequence, rows, pages });
record!(Part { principal, reservation, steps });
record!(Commit { id, request, part, participants, after, others });
record!(Failure { at, cause, found });
record!(FinalOutcome { id, version, repeated, verdict });
record!(PreparedPart { primary, principal, time_ms, expires_ms, footprint, intents } skip { reserved_bytes: 0 });
record!(CommitRecord { version, participants });
record!(Pending { id, state, locks });

tagged!(Table { 0 => Data {}, 1 => Leases {} });
tagged!(Hold { 0 => Nothing {}, 1 => Locks {}, 2 => Reservation {}, 3 => Shard {} });
tagged!(Cause {
    1 => Condition {},
    2 => NotANumber {},
    3 => Overflow {},
    4 => TooManyBytes {},
    5 => TooManyRows {},
    6 => TooManyLeases {},
    7 => NoLease {},
    8 => TooManyStoredBytes {},
    9 => WrongType {},
    10 => OutOfMemory {},
});
tagged!(Step {
    1 => Write { 0: table, 1: operation },
    2 => Get { 0: key },
    3 => Check { 0: key, 1: condition },
    4 => Touch { 0: key },
    5 => DeleteVersion { 0: key, 1: version },
    6 => Scan { 0: span, 1: limit },
    7 => CheckSpan { 0: span, 1: fingerprint },
    8 => Attach { 0: key, 1: lease },
    9 => Ensure { 0: key },
    10 => Remove { 0: key },
    11 => PutCollection { 0: put },
    12 => ReadPages { 0: read },
    13 => SpliceCollection { 0: splice },
    14 => Head { 0: key },
    15 => Note { 0: note },
    16 => Inspect { 0: key, 1: has_value },
});
tagged!(TxnCommand {
    1 => Prepare { id, primary, part },
    2 => Commit { 0: commit },
    3 => Resolve { id, commit },
    4 => Abort { id },
    5 => Forget { ids },
    6 => Reserve { id, footprint },
    7 => Release { id },
    10 => SetDropEpoch { epoch },
});
tagged!(BackupCommand {
    8 => Barrier {},
    9 => Load { rows },
    12 => LoadPages { pages },
    16 => Copy { batch },
    17 => Fence { fence, floor },
});
tagged!(SplitCommand { 13 => Seal { 0: plan }, 14 => CancelSplit { operator } });
tagged!(TxnOutcome {
    1 => Prepared { stamp, verdict },
    2 => Finished { 0: finished },
    3 => Locked {},
    4 => Aborted {},
    5 => Decided { 0: version },
    6 => Done {},
    7 => Frozen {},
    8 => History { 0: result },
    9 => Sealed { 0: sealed },
    10 => SplitRefused { 0: refusal },
    11 => KeepsOnlyKeys {},
    12 => Noted { 0: body },
    13 => Copied { missing },
});
tagged!(PendingState {
    1 => Reserved {},
    2 => Prepared { primary },
    3 => Committed { version, participants },
});

/// Encodes a prepared row or a decision row.
pub(crate) fn encode_row(row: &impl Field) -> Bytes {
    field::encode_with_capacity(FORMAT, 256, row)
}

fn decode_row<T: Field>(what: &'static str, bytes: Bytes) -> DecodeResult<T> {
    field::decode(what, bytes, FORMAT)
}

pub(crate) fn encode_prepared(prepared: &PreparedPart) -> Bytes {
    if prepared.reserved_bytes == 0 {
        return encode_row(prepared);
    }
    let mut writer = Writer::new(FORMAT_WITH_RESERVED, 256);
    writer.u64(prepared.reserved_bytes);
    prepared.put(&mut writer);
    writer.finish()
}

pub(crate) fn decode_prepared(bytes: Bytes) -> DecodeResult<PreparedPart> {
    let (mut reader, format) = Reader::open_up_to("prepared transaction", bytes, FORMAT_WITH_RESERVED)?;
    let reserved_bytes = if format == FORMAT_WITH_RESERVED { reader.u64()? } else { 0 };
    if format == FORMAT_WITH_RESERVED && reserved_bytes == 0 {
        return Err(reader.format_error("a reservation of 0 bytes"));
    }
    Ok(PreparedPart { reserved_bytes, ..reader.last_field()? })
}

/// `None` is an abort record.
pub(crate) fn decode_decision(bytes: Bytes) -> DecodeResult<Option<CommitRecord>> {
    decode_row("transaction decision", bytes)
}

/// Whether a [`BackupCommand`] follows, where a [`TxnCommand`] could too.
#[must_use]
pub fn is_backup_next(reader: &Reader) -> bool {
    matches!(reader.peek(), Some(8 | 9 | 12 | 16 | 17))
}

/// Reads a command of this file's numbering.
pub(super) fn command(reader: &mut Reader) -> DecodeResult<Command> {
    Ok(match reader.peek() {
        Some(HISTORY) => {
            reader.u8()?;
            Command::History(Field::get(reader)?)
        }
        Some(CONSUMER) => {
            reader.u8()?;
            Command::Consumer(Field::get(reader)?)
        }
        Some(13 | 14) => Command::Split(Field::get(reader)?),
        _ if is_backup_next(reader) => Command::Backup(Field::get(reader)?),
        _ => Command::Txn(Field::get(reader)?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Condition, Operation, codec::command::encoded_command_bytes, command::Previous, mutate::raw_and_mutated,
    };
    use kvorum_api::{PlacementRange, ShardId, Stamp, Version};

    const ID: TxnId = TxnId(Version {
        stamp: Stamp(7),
        actor: kvorum_api::Actor { node: kvorum_api::NodeId(1), start: kvorum_api::StartCount(2) },
    });

    fn commands() -> Vec<TxnCommand> {
        let key = Key(Table::Data, "k".into());
        let span = Span::of(Table::Leases, PlacementRange::all());
        let steps = [
            Step::Write(Table::Data, Operation::Increment { key: "n".into(), delta: -1, return_previous: true }),
            Step::Get(key.clone()),
            Step::Check(key.clone(), Condition::Absent),
            Step::Touch(key.clone()),
            Step::DeleteVersion(key, ID.0),
            Step::Scan(span.clone(), 3),
            Step::CheckSpan(span, 4),
        ];
        let part = Part { principal: Some("u".into()), reservation: Some(ID), steps: (0..).zip(steps).collect() };
        let others = Ok(vec![StepResult {
            at: 9,
            found: Previous::Absent,
            number: Some(1),
            rows: Vec::new(),
            pages: Vec::new(),
        }]);
        let participants = vec![ShardId(5)];
        vec![
            TxnCommand::Reserve { id: ID, footprint: Footprint::of_steps(&part.steps, Hold::Reservation) },
            TxnCommand::Prepare { id: ID, primary: ShardId(6), part: part.clone() },
            TxnCommand::Commit(Commit { id: ID, request: None, part, participants, after: Stamp(8), others }),
            TxnCommand::Resolve { id: ID, commit: Some(ID.0) },
            TxnCommand::Abort { id: ID },
            TxnCommand::Forget { ids: vec![ID] },
            TxnCommand::Release { id: ID },
        ]
    }

    #[test]
    fn fuzz_commands_are_rejected_or_round_trip() {
        let valid = encode_row(&commands());
        assert_eq!(decode_row::<Vec<TxnCommand>>("", valid.clone()).unwrap(), commands());
        bolero::check!().with_iterations(2_000).with_max_len(80).for_each(|input: &[u8]| {
            for bytes in raw_and_mutated(&valid, input) {
                if let Ok(commands) = decode_row::<Vec<TxnCommand>>("", bytes.clone()) {
                    assert_eq!(encode_row(&commands), bytes);
                }
            }
        });
    }

    #[test]
    fn format_1_golden_bytes() {
        let hex = |bytes: Bytes| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat();
        let version = "000000000000000700000000000000010000000000000002";
        let record = Some(CommitRecord { version: ID.0, participants: vec![ShardId(5)] });
        assert_eq!(hex(encode_row(&record)), format!("0101{version}000000010000000000000005"));
        let key = Key(Table::Data, "k".into());
        let prepared = PreparedPart {
            primary: Some(ShardId(6)),
            principal: None,
            time_ms: 3,
            expires_ms: None,
            footprint: Footprint::new(Hold::Locks, vec![(key.clone(), true)], Vec::new()),
            intents: vec![Intent { lease: 9, ..Intent::plain(key, Some("v".into()), Some(4), true) }],
            reserved_bytes: 0,
        };
        let fixture = "01 010000000000000006 00000000 0000000000000003 00 01 00000001 00000000016b01 00000000 \
                       00000001 00000000016b 010000000176 010000000000000004 01 0000000000000009";
        assert_eq!(hex(encode_prepared(&prepared)), fixture.replace(' ', ""));
        let failure = Failure { at: 1, cause: Cause::Overflow, found: Previous::Absent };
        let finished =
            TxnOutcome::Finished(FinalOutcome { id: ID, version: None, repeated: true, verdict: Err(failure) });
        assert_eq!(hex(encode_row(&finished)), format!("0102{version}000101000000010301"));
        assert_eq!(xxhash_rust::xxh3::xxh3_64(&encode_row(&commands())), 1_950_888_141_231_732_558);
        assert_eq!(hex(encode_row(&Step::Attach(Key(Table::Data, "k".into()), 9))), "010800000000016b0000000000000009");
        assert_eq!(hex(encode_row(&Step::Ensure(Key(Table::Leases, "w".into())))), "0109010000000177");
        assert_eq!(hex(encode_row(&Step::Remove(Key(Table::Data, "k".into())))), "010a00000000016b");
        let request = crate::RequestId { client: 1, sequence: 2, first_sent: Stamp(3), lowest_unanswered: 4 };
        let note = Step::Note(Note { key: "k".into(), request, body: "b".into() }.into());
        assert_eq!(hex(encode_row(&note)), format!("010f000000016b01{:032}{:016}{:016}{:016}0000000162", 1, 2, 3, 4));
        assert_eq!(decode_row::<Step>("step", encode_row(&note)).unwrap(), note);
        assert_eq!(hex(encode_row(&TxnOutcome::Noted("b".into()))), "010c0000000162");
        assert_eq!(hex(encode_row(&Cause::TooManyStoredBytes)), "0108");
        assert_eq!(hex(encode_row(&BackupCommand::Barrier)), "0108");
        assert_eq!(hex(encode_row(&TxnCommand::SetDropEpoch { epoch: 3 })), "010a0000000000000003");
        assert_eq!(hex(encode_row(&TxnOutcome::Frozen)), "0107");
        let rule = kvorum_api::MergeRule::Lww;
        let entry = Entry { rule, ..Entry::plain(ID.0, Some("v".into()), None) };
        let load = BackupCommand::Load { rows: vec![Row { key: "k".into(), entry }] };
        assert_eq!(hex(encode_row(&load)), format!("010900000001000000016b0000001b0101{version}76"));
        assert_eq!(encode_row(&load).len(), encoded_command_bytes(&Command::Backup(load.into())));
    }
}
