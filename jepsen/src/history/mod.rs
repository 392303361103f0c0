//! Operation histories: what clients invoked, when, and with what result.
//!
//! Records are parsed from JSON Lines, Jepsen's EDN or Porcupine's logs, validated, and paired into a `History` of
//! operations and faults, which [`crate::check`] checks.
//!
//! A [`Record`] is one event: an invocation or a completion. An [`Operation`] is the pair. An indeterminate operation
//! never ends: it may take effect at any time after its invocation, or never.
//!
//! **Invariant.** Nothing is guessed. Malformed input is refused with its line and field, and an error counts as a
//! failure only if it proves that nothing happened.

mod edn;
mod error;
mod generate;
mod jepsen;
mod jsonl;
pub(crate) mod load;
mod operation;
mod porcupine;
mod record;
mod steps;
mod validate;
mod value;

pub use error::{HistoryError, Malformed};
pub use generate::{HistorySpec, generate};
pub use jepsen::{read_edn, write_edn};
pub use jsonl::{JsonLines, to_json, write_jsonl};
pub use load::{Format, load, parse};
pub use operation::{Fault, History, HistoryBuilder, Operation, Outcome};
pub use porcupine::read_etcd_log;
pub use record::{Process, Rank, Receipt, Record, RecordKind, parse_level};
pub use steps::{Function, Step};
pub use validate::Validator;
pub use value::{NotAnInteger, Value};
