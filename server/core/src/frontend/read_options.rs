//! What a caller has opted in to, and the screening of replies for one that would take a collection for a string.
//!
//! Within and between nodes every reply carries its collections. Only an adapter screens them, last.
//!
//! **Invariant.** Without the opt-in, a read of a collection fails. A write's outcome is never changed: it only loses
//! the value.

use kvorum_api::{
    Refused,
    collection::Descriptor,
    frame::{Outcome, Previous},
    proto,
};

/// The options that a caller sends beside its request. By default it has opted in to nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadOptions {
    /// Whether the caller can tell a collection from a string.
    pub accepts_collections: bool,
    /// Whether that includes streams. A released client takes a kind that it does not know for a string.
    pub accepts_streams: bool,
    /// Whether a scan leaves out the keys that are attached to a lease.
    pub skips_leased: bool,
}

impl ReadOptions {
    /// From the flags of HTTP or Flight, where `streams` implies `collections`.
    #[must_use]
    pub fn from_flags(collections: bool, streams: bool) -> Self {
        ReadOptions { accepts_collections: collections || streams, accepts_streams: streams, ..ReadOptions::default() }
    }

    /// Whether no method here changes or refuses anything.
    #[must_use]
    pub fn accepts_all(self) -> bool {
        self.accepts_collections && self.accepts_streams
    }

    #[must_use]
    pub fn accepts(self, descriptor: &Descriptor) -> bool {
        self.accepts_collections && (self.accepts_streams || !descriptor.is_stream())
    }

    pub(super) fn check_collection(self, key: &[u8], descriptor: &Descriptor) -> Result<(), Refused> {
        if self.accepts(descriptor) {
            Ok(())
        } else if descriptor.is_stream() {
            Err(Refused::stream_not_accepted(key))
        } else {
            Err(Refused::collection_not_accepted(key, descriptor.kind.released()))
        }
    }

    /// Checks the entries of a read.
    ///
    /// # Errors
    /// One is a collection.
    pub fn check_entries<'a>(self, entries: impl IntoIterator<Item = &'a proto::Entry>) -> Result<(), Refused> {
        if self.accepts_all() {
            return Ok(());
        }
        for entry in entries {
            if let Some(descriptor) = entry.descriptor() {
                self.check_collection(&entry.key, &descriptor)?;
            }
        }
        Ok(())
    }

    pub fn screen_write(self, reply: &mut proto::WriteReply) {
        for result in &mut reply.results {
            result.previous_forgotten |= self.omit(&mut result.previous);
        }
    }

    /// Screens the reply to a transaction.
    ///
    /// # Errors
    /// It has no writes, and read a collection.
    pub fn screen_transaction(self, reply: &mut proto::TransactReply, has_writes: bool) -> Result<(), Refused> {
        for result in &mut reply.results {
            if has_writes {
                result.value_forgotten |= self.omit(&mut result.entry);
            }
            // A transaction with writes has no scans.
            self.check_entries(result.entry.iter().chain(&result.entries))?;
        }
        if let Some(failure) = &mut reply.failure {
            failure.value_forgotten |= self.omit(&mut failure.current);
        }
        Ok(())
    }

    /// Makes events look as if the changelog had not kept the values of collections.
    pub fn screen_events(self, events: &mut [proto::WatchEvent]) {
        for event in events {
            if self.omit(&mut event.entry) {
                event.has_value = false;
            }
            if self.omit(&mut event.previous) {
                event.previous = None;
            }
        }
    }

    /// Screens the outcome of one call of a frame. `key` is the key of a get.
    ///
    /// # Errors
    /// It is a get of a collection.
    #[inline]
    pub(super) fn screen_outcome(self, outcome: &mut Outcome, key: &[u8]) -> Result<(), Refused> {
        match outcome {
            _ if self.accepts_all() => {}
            Outcome::Found { entry: Some(entry), .. } => {
                if let Some(descriptor) = entry.descriptor() {
                    self.check_collection(key, &descriptor)?;
                }
            }
            Outcome::Written { results, .. } => {
                for result in results {
                    if let Previous::Found(entry) = &result.previous
                        && entry.descriptor().is_some_and(|it| !self.accepts(&it))
                    {
                        result.previous = Previous::Forgotten(entry.version);
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Leaves only the key and the version of a collection. Returns whether it did.
    fn omit(self, entry: &mut Option<proto::Entry>) -> bool {
        let is_hidden = |entry: &mut proto::Entry| entry.descriptor().is_some_and(|it| !self.accepts(&it));
        let Some(found) = entry.take_if(is_hidden) else { return false };
        *entry = Some(proto::Entry { key: found.key, version: found.version, ..proto::Entry::default() });
        true
    }
}
