//! The commands of streams, and the replies and errors that they share. Pure.
//!
//! Each command checks its arguments and its key in Valkey's order, so that a bad call gets the same error.

pub mod entries;
pub mod groups;
mod ids;
pub mod info;
mod lag;
pub mod pending;
pub mod reads;

use super::{elements::bulks, keyword};
use crate::reply::{Code, ELEMENT_BYTES, Error, REPLY_BYTES_MAX, Reply, shown};
use bytes::Bytes;
use kvorum_collections::StreamEntry;

/// The most pending entries in one reply. They need a limit of their own, because they are far larger in a reply than
/// in their pages.
const PENDING_ROWS_MAX: usize = REPLY_BYTES_MAX / (5 * ELEMENT_BYTES);

fn entry_reply(entry: StreamEntry) -> Reply {
    Reply::Array(vec![Reply::text(entry.id), Reply::Array(bulks(entry.fields))])
}

fn entries_reply(entries: Vec<StreamEntry>) -> Reply {
    Reply::Array(entries.into_iter().map(entry_reply).collect())
}

/// The time since `since_ms`. It is clamped to zero, because `since_ms` may come from another node's clock that is
/// ahead.
fn idle_ms(now_ms: i64, since_ms: i64) -> i64 {
    now_ms.saturating_sub(since_ms).max(0)
}

fn no_key_or_group(key: &[u8], group: &[u8], suffix: &str) -> Error {
    let message = format!("No such key '{}' or consumer group '{}'{suffix}", shown(key), shown(group));
    Error { code: Code::NoGroup, message: message.into() }
}

fn no_group(key: &[u8], group: &[u8]) -> Error {
    let message = format!("No such consumer group '{}' for key name '{}'", shown(group), shown(key));
    Error { code: Code::NoGroup, message: message.into() }
}

fn subcommand_syntax(args: &[Bytes]) -> Error {
    let command = keyword(&args[0]).to_uppercase();
    let subcommand = shown(&args[1]);
    Error::new(format!("unknown subcommand or wrong number of arguments for '{subcommand}'. Try {command} HELP."))
}
