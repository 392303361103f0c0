//! A Pub/Sub message, from the view that buffers it to the mailbox that delivers it.

use bytes::Bytes;

/// What a message costs in memory besides its names and its payload.
pub const MESSAGE_OVERHEAD_BYTES: usize = 256;

/// The three separate sets of names that a connection can subscribe to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Channel,
    Pattern,
    Shard,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// `Channel` or `Shard`.
    pub kind: Kind,
    /// The keyspace of the publisher's database.
    pub keyspace: String,
    /// The keyspaces in which the publisher may write the channel.
    pub audience: Vec<String>,
    pub channel: Bytes,
    pub payload: Bytes,
}

impl Message {
    /// About its size in memory.
    pub fn bytes(&self) -> usize {
        let audience: usize = self.audience.iter().map(|keyspace| size_of::<String>() + keyspace.len()).sum();
        MESSAGE_OVERHEAD_BYTES + audience + self.channel.len() + self.payload.len()
    }
}

/// A message that is not sent yet.
#[derive(Debug)]
pub struct Publication {
    /// The index of the reply that becomes the number of receivers. `None` in a script.
    pub reply: Option<u32>,
    /// The index of its command or script.
    pub command: usize,
    pub db: usize,
    /// The message. Its keyspace and audience are empty until it is authorized.
    pub message: Message,
}
