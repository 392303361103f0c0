//! `DEL`, `UNLINK`, `MGET`, `EXISTS` and `TOUCH` of more keys than a pipelined run takes.
//!
//! Such a command is one transaction if the limits allow that, and otherwise runs in parts.

use super::{
    pipeline::{self, Write},
    table::Command,
    transaction,
};
use crate::{
    reply::{Code, REPLY_BYTES_MAX, REPLY_TOO_LARGE, Reply, Result},
    store::Store,
};
use bytes::Bytes;
use kvorum_api::limits::{LARGE_TXN_OPERATIONS_MAX, TXN_OPERATIONS_MAX};

pub async fn run(store: &mut Store, db: usize, command: Command) -> Result {
    let keys = &command.args[1..];
    if keys.len() <= LARGE_TXN_OPERATIONS_MAX {
        match run_part(store, db, &command, keys).await {
            // The refused attempt wrote nothing, for example because the values are too large, so the command can run
            // in parts.
            Err(error) if error.code == Code::Err => {}
            reply => return reply,
        }
    }
    let mut count = 0;
    let mut values = Vec::new();
    let mut bytes = 0;
    for (index, keys) in keys.chunks(TXN_OPERATIONS_MAX).enumerate() {
        let reply = Reply::from(run_part(store, db, &command, keys).await);
        bytes += reply.bytes();
        match reply {
            _ if bytes > REPLY_BYTES_MAX => return Err(REPLY_TOO_LARGE),
            Reply::Error(error) if command.spec.is_write() && index > 0 => return Err(error.after_a_write()),
            Reply::Integer(part) => count += part,
            Reply::Array(part) => values.extend(part),
            error => return Ok(error),
        }
    }
    Ok(if values.is_empty() { Reply::Integer(count) } else { Reply::Array(values) })
}

/// Runs the command on some of its keys.
async fn run_part(store: &mut Store, db: usize, command: &Command, keys: &[Bytes]) -> Result {
    let mut replies = if command.spec.is_write() {
        pipeline::write(store, db, &[Write::delete(keys)]).await?
    } else {
        let part = Command { spec: command.spec, args: [&command.args[..1], keys].concat() };
        transaction::run_one(store, db, part).await?.replies
    };
    Ok(replies.remove(0))
}
