//! Lets consecutive `PUBLISH`es and `SPUBLISH`es of a pipeline share their round trips to the other nodes.
//!
//! Each command is checked, authorized and sent on its own, as soon as it is read. Only the wait for its number of
//! receivers is put off until the run ends.
//!
//! **Invariant.** The connection gets its replies, and its own messages, in the order in which it would get them if
//! each command were answered before the next.

use super::{
    evaluation::run_pure,
    subscribe::{OUTPUT_BYTES_MAX, Subscriptions},
    table::Command,
};
use crate::{
    publication::Message,
    pubsub::{self, Dispatcher, PEER_TIMEOUT, Receivers},
    reply::{Output, Reply, Result},
    store::Store,
    view::{Entries, View},
};
use tokio::time::Instant;

const COMMANDS_MAX: usize = 256;

pub struct PublishRun {
    dispatcher: Dispatcher,
    commands: Vec<Unanswered>,
    /// The size of the messages in the connection's own mailbox after the latest command.
    mailbox_bytes: usize,
}

struct Unanswered {
    receivers: Result<Receivers>,
    /// The size of the messages that reached the connection's own mailbox with this command. They follow its reply.
    received_bytes: usize,
}

impl PublishRun {
    pub fn new(store: &Store) -> Self {
        PublishRun { dispatcher: Dispatcher::new(store.server.broker.clone()), commands: Vec::new(), mailbox_bytes: 0 }
    }

    /// Whether another command may join. A run ends while messages pile up, because a full mailbox closes this
    /// connection, and a full queue for another node closes the subscribers there.
    pub fn has_room(&self) -> bool {
        self.commands.len() < COMMANDS_MAX && self.mailbox_bytes < OUTPUT_BYTES_MAX && !self.dispatcher.is_congested()
    }

    /// Sends the message of a command, unless the command is refused.
    pub async fn add(&mut self, store: &Store, db: usize, command: &Command, subscriptions: &mut Subscriptions) {
        let receivers = match authorized_message(store, db, command) {
            Ok(message) => Ok(self.dispatcher.dispatch(message).await),
            Err(error) => Err(error),
        };
        let received_bytes = subscriptions.waiting_bytes().saturating_sub(self.mailbox_bytes);
        self.mailbox_bytes += received_bytes;
        self.commands.push(Unanswered { receivers, received_bytes });
    }

    /// Waits for the other nodes, and adds the replies to `output`. The caller handles a mailbox that was closed, so
    /// that every message that was sent gets its reply first.
    pub async fn finish(self, subscriptions: &mut Subscriptions, output: &mut Output) {
        for Unanswered { receivers, received_bytes } in self.commands {
            let reply = match receivers {
                // Each message has its own deadline, so that the time for delivering earlier ones cannot lower its
                // count.
                Ok(receivers) => receivers.count(Instant::now() + PEER_TIMEOUT).await,
                Err(error) => Reply::Error(error),
            };
            output.reply(&reply);
            subscriptions.move_messages(received_bytes, output);
        }
    }
}

fn authorized_message(store: &Store, db: usize, command: &Command) -> Result<Message> {
    // A caller without valid credentials gets that error, whatever its arguments are.
    drop(store.caller.authorizer()?);
    let nothing = Entries::new();
    let mut view = View::new(db, &store.numbering, store.now_ms(), &nothing);
    if let Reply::Error(error) = run_pure(&mut view, command) {
        return Err(error);
    }
    pubsub::authorize(store, &mut view.publications)?;
    Ok(view.publications.remove(0).message)
}
