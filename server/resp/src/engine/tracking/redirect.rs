//! Carries invalidations from a tracking connection to the one that `REDIRECT` names.
//!
//! **Invariant.** Only a connection of the same user receives them. One that falls behind is closed, so that it cannot
//! miss one unnoticed.

use crate::reply::Reply;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};
use tokio::sync::mpsc;

const MESSAGES_MAX: usize = 256;

#[derive(Debug)]
struct Recipient {
    user: u128,
    sender: mpsc::Sender<Reply>,
}

/// The inboxes of the node's connections, by connection id.
#[derive(Clone, Debug, Default)]
pub struct Inboxes(Arc<Mutex<BTreeMap<u64, Recipient>>>);

/// Receives the keys of invalidations; `None` after an overflow.
#[derive(Debug)]
pub struct Inbox {
    pub keys: mpsc::Receiver<Reply>,
    id: u64,
    all: Inboxes,
}

impl Inboxes {
    pub fn open(&self, id: u64, user: u128) -> Inbox {
        let (sender, keys) = mpsc::channel(MESSAGES_MAX);
        self.0.lock().insert(id, Recipient { user, sender });
        Inbox { keys, id, all: self.clone() }
    }

    pub fn exists(&self, id: u64, user: u128) -> bool {
        self.0.lock().get(&id).is_some_and(|recipient| recipient.user == user)
    }

    /// Returns false if the connection is gone.
    pub fn send(&self, id: u64, user: u128, keys: Reply) -> bool {
        let mut all = self.0.lock();
        let Some(recipient) = all.get(&id).filter(|recipient| recipient.user == user) else { return false };
        let is_sent = recipient.sender.try_send(keys).is_ok();
        if !is_sent {
            all.remove(&id);
        }
        is_sent
    }
}

impl Inbox {
    pub fn set_user(&self, user: u128) {
        if let Some(recipient) = self.all.0.lock().get_mut(&self.id) {
            recipient.user = user;
        }
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        self.all.0.lock().remove(&self.id);
    }
}
