//! Consumers in the map: the row that defines each, and the commands that change it. Positions are in the shards.
//!
//! **Invariant.** An id is never reused, and a consumer's run only grows. A consumer's keyspace is in the map, is of
//! mode CP, and keeps new values in its changelog.

use super::ClusterMap;
use crate::metadata::codec::Meta;
use bytes::Bytes;
use kvorum_api::{
    KeyspaceId,
    consumer::{BacklogPolicy, ConsumerId, ConsumerSpec, SinkKind, Start},
};
use kvorum_storage::{
    codec::{
        Reader, Writer,
        field::{DecodeResult, Field},
    },
    record, tagged,
};

/// One consumer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerRow {
    /// The serial of the first map that has it.
    pub id: ConsumerId,
    /// Unique in the cluster.
    pub name: String,
    pub keyspace: KeyspaceId,
    /// Only keys with this prefix; empty for all.
    pub prefix: Bytes,
    /// Where the current run starts.
    pub start: Start,
    /// `None` if programs fetch the events.
    pub sink: Option<SinkRef>,
    /// The name of the keyspace for events that the sink rejects. It may have been dropped since.
    pub dead_letter: Option<String>,
    pub when_full: BacklogPolicy,
    /// A paused consumer delivers nothing, and keeps its backlog.
    pub is_paused: bool,
    /// Names the current pass over the keyspace. It is at least the time of its start in Unix milliseconds, so it also
    /// exceeds the runs that another cluster or an earlier consumer has left in a receiver.
    pub run: u64,
    pub run_cause: RunCause,
    /// Unix milliseconds.
    pub created_ms: u64,
    /// The identity of the PostgreSQL table that the run goes to, once a node has named it. It is encoded apart.
    pub table: Option<String>,
}

/// A sink of the nodes' configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SinkRef {
    pub name: String,
    /// Its kind when the consumer was created.
    pub kind: SinkKind,
}

/// What started a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunCause {
    Create,
    Reset,
    /// An unsafe recovery of the metadata, or of one of the keyspace's shards.
    Recovery,
}

/// Asks for a new consumer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerRequest {
    pub name: String,
    /// The keyspace's name.
    pub keyspace: String,
    pub prefix: Bytes,
    pub start: Start,
    pub sink: Option<SinkRef>,
    pub dead_letter: Option<String>,
    pub when_full: BacklogPolicy,
    pub is_paused: bool,
}

/// A change of the map that concerns a consumer. All but `Create` and `Reset` are idempotent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConsumerChange {
    Create(ConsumerRequest),
    SetPaused {
        id: ConsumerId,
        is_paused: bool,
    },
    /// Starts a higher run. A paused consumer stays paused.
    Reset {
        id: ConsumerId,
        start: Start,
    },
    Drop {
        id: ConsumerId,
    },
    SetDeadLetter {
        id: ConsumerId,
        /// The name of the keyspace for events that the sink rejects.
        keyspace: String,
    },
    SetBacklogPolicy {
        id: ConsumerId,
        policy: BacklogPolicy,
    },
    /// Names the table of `run`, or starts a run for it if that has another. Does nothing once `run` has ended.
    SetTable {
        id: ConsumerId,
        run: u64,
        table: String,
    },
}

record!(ConsumerRow {
    name, keyspace, prefix, start as Meta, sink, dead_letter, when_full as Meta, is_paused, run, run_cause, created_ms
} skip { id: ConsumerId::default(), table: None });
record!(SinkRef { name, kind as Meta });
record!(ConsumerRequest { name, keyspace, prefix, start as Meta, sink, dead_letter, when_full as Meta, is_paused });
tagged!(RunCause { 1 => Create {}, 2 => Reset {}, 3 => Recovery {} });
tagged!(ConsumerChange {
    1 => Create { 0: request },
    2 => SetPaused { id, is_paused },
    3 => Reset { id, start as Meta },
    4 => Drop { id },
    5 => SetDeadLetter { id, keyspace },
    6 => SetBacklogPolicy { id, policy as Meta },
    7 => SetTable { id, run, table },
});

/// Stores enums as their numbers.
macro_rules! numbered {
    ($($type:ident),*) => {$(
        impl Field<Meta> for $type {
            fn put(&self, writer: &mut Writer) {
                writer.u8(*self as u8);
            }

            fn get(reader: &mut Reader) -> DecodeResult<Self> {
                let number = reader.u8()?;
                $type::from_number(number).ok_or_else(|| reader.format_error(format!("{} {number}", stringify!($type))))
            }
        }
    )*};
}

numbered!(Start, BacklogPolicy, SinkKind);

impl RunCause {
    /// Its name for display.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            RunCause::Create => "create",
            RunCause::Reset => "reset",
            RunCause::Recovery => "recovery",
        }
    }
}

impl ConsumerRequest {
    /// The request for these settings. `sink_kind` is the kind of the sink that they name.
    #[must_use]
    pub fn new(spec: &ConsumerSpec, sink_kind: Option<SinkKind>) -> Self {
        ConsumerRequest {
            name: spec.name.clone(),
            keyspace: spec.keyspace.clone(),
            prefix: spec.prefix.clone(),
            start: spec.start,
            sink: spec.sink.clone().zip(sink_kind).map(|(name, kind)| SinkRef { name, kind }),
            dead_letter: spec.dead_letter.clone(),
            when_full: spec.on_full.unwrap_or_default(),
            is_paused: spec.start_paused,
        }
    }
}

impl ConsumerRow {
    /// Whether it keeps a PostgreSQL table equal to its keyspace.
    #[must_use]
    pub fn has_table(&self) -> bool {
        self.sink.as_ref().is_some_and(|sink| sink.kind == SinkKind::Postgres)
    }

    pub(in crate::metadata) fn start_run(&mut self, start: Start, cause: RunCause, now_ms: u64) {
        self.run = now_ms.max(self.run + 1);
        self.start = start;
        self.run_cause = cause;
        self.table = None;
    }
}

impl ClusterMap {
    /// The consumer of that name, even if its keyspace is dropped.
    #[must_use]
    pub fn consumer(&self, name: &str) -> Option<&ConsumerRow> {
        self.consumers.values().find(|row| row.name == name)
    }

    /// The consumers of a keyspace, the oldest first.
    pub fn consumers_of(&self, keyspace: KeyspaceId) -> impl Iterator<Item = &ConsumerRow> {
        self.consumers.values().filter(move |row| row.keyspace == keyspace)
    }

    /// Whether this map knows that the consumer was dropped, or has a higher run. A map that is older than the run does
    /// not.
    #[must_use]
    pub fn has_ended_run(&self, id: ConsumerId, run: u64) -> bool {
        match self.consumers.get(&id) {
            Some(row) => row.run > run,
            None => id.0 <= self.counters.serial,
        }
    }
}
