//! Keeps the summary of a large collection or a stream from a caller that would take it for the key's value.
//!
//! A small collection travels whole, with its kind. A summary has none of the elements, so a program that copies it
//! loses the data. Replies carry summaries within a node and between nodes, and the adapter that the caller reached
//! applies this rule last.
//!
//! **Invariant.** A read that meets a summary fails, unless its caller asked for summaries. A write or a watch cannot
//! fail for that reason, because the change has happened: its reply is marked as having no value.

use kvorum_api::{
    Refused,
    collection::Descriptor,
    frame::{Outcome, Previous},
    proto,
};
use kvorum_client::forward::{COLLECTIONS, STREAMS};

/// How much of a key an error message shows.
const KEY_BYTES_SHOWN_MAX: usize = 128;

/// The summaries that a caller has asked for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AcceptedSummaries {
    #[default]
    None,
    /// Those of hashes, sets, sorted sets and lists.
    Collections,
    /// Those of streams too.
    All,
}

impl AcceptedSummaries {
    /// From a request's flags `collections` and `streams`. The second implies the first.
    #[must_use]
    pub fn from_flags(collections: bool, streams: bool) -> Self {
        match (collections, streams) {
            (_, true) => AcceptedSummaries::All,
            (true, false) => AcceptedSummaries::Collections,
            (false, false) => AcceptedSummaries::None,
        }
    }

    /// Whether the caller gets the value of this collection: it is whole, or a summary that the caller asked for.
    #[must_use]
    pub fn shows_value(self, descriptor: &Descriptor) -> bool {
        match self {
            AcceptedSummaries::None => descriptor.paging.is_none(),
            AcceptedSummaries::Collections => !descriptor.is_stream(),
            AcceptedSummaries::All => true,
        }
    }

    /// Checks the collection that a read found under `key`.
    ///
    /// # Errors
    /// Its value is a summary that the caller did not ask for.
    pub fn check(self, key: &[u8], descriptor: &Descriptor) -> Result<(), Refused> {
        if self.shows_value(descriptor) { Ok(()) } else { Err(refusal(key, descriptor)) }
    }

    /// Checks the entries of a read.
    ///
    /// # Errors
    /// As [`AcceptedSummaries::check`].
    pub fn check_entries<'a>(self, entries: impl IntoIterator<Item = &'a proto::Entry>) -> Result<(), Refused> {
        for entry in entries {
            if let Some(descriptor) = entry.descriptor() {
                self.check(&entry.key, &descriptor)?;
            }
        }
        Ok(())
    }

    /// Leaves the other summaries out of the previous entries of a write.
    pub fn screen_write(self, reply: &mut proto::WriteReply) {
        for result in &mut reply.results {
            result.previous_forgotten |= self.omit_value(&mut result.previous);
        }
    }

    /// Leaves the other summaries out of the reply to a transaction that writes, or that did not commit.
    ///
    /// # Errors
    /// The transaction only reads, and met such a summary.
    pub fn screen_transaction(self, reply: &mut proto::TransactReply, has_writes: bool) -> Result<(), Refused> {
        for result in &mut reply.results {
            if has_writes {
                result.value_forgotten |= self.omit_value(&mut result.entry);
            }
            // A transaction with writes has no scans, so this check cannot fail one that has committed.
            self.check_entries(result.entry.iter().chain(&result.entries))?;
        }
        if let Some(failure) = &mut reply.failure {
            failure.value_forgotten |= self.omit_value(&mut failure.current);
        }
        Ok(())
    }

    /// Leaves the other summaries out of a watch's events, which then look as if the changelog had kept no value.
    pub fn screen_events(self, events: &mut [proto::WatchEvent]) {
        for event in events {
            if self.omit_value(&mut event.entry) {
                event.has_value = false;
            }
            if self.omit_value(&mut event.previous) {
                event.previous = None;
            }
        }
    }

    /// Applies the rule to the outcome of one call of a frame. `key` is the key of a get.
    ///
    /// # Errors
    /// The call is a get, and [`AcceptedSummaries::check`] fails.
    #[inline]
    pub(super) fn screen_outcome(self, outcome: &mut Outcome, key: &[u8]) -> Result<(), Refused> {
        match outcome {
            Outcome::Found { entry: Some(entry), .. } => {
                if let Some(descriptor) = entry.descriptor() {
                    self.check(key, &descriptor)?;
                }
            }
            Outcome::Written { results, .. } => {
                for result in results {
                    if let Previous::Found(entry) = &result.previous
                        && entry.descriptor().is_some_and(|it| !self.shows_value(&it))
                    {
                        result.previous = Previous::Forgotten(entry.version);
                    }
                }
            }
            Outcome::Found { entry: None, .. } | Outcome::Failed(_) => {}
        }
        Ok(())
    }

    /// Reduces a summary that the caller did not ask for to its key and version. Returns whether it did.
    fn omit_value(self, entry: &mut Option<proto::Entry>) -> bool {
        let is_hidden = |entry: &mut proto::Entry| entry.descriptor().is_some_and(|it| !self.shows_value(&it));
        let Some(found) = entry.take_if(is_hidden) else { return false };
        *entry = Some(proto::Entry { key: found.key, version: found.version, ..proto::Entry::default() });
        true
    }
}

#[cold]
fn refusal(key: &[u8], descriptor: &Descriptor) -> Refused {
    let shown = key[..key.len().min(KEY_BYTES_SHOWN_MAX)].escape_ascii();
    let Descriptor { kind, count, .. } = descriptor;
    let (flag, metadata) = if descriptor.is_stream() { ("streams", STREAMS) } else { ("collections", COLLECTIONS) };
    let problem = format!(
        "key \"{shown}\" holds a {kind} of {count} elements, which cannot be read as one value: use Redis commands, or \
         ask for its summary (Rust: with_{flag}(); Python: {flag}=True; HTTP: ?{flag}=true; gRPC: the metadata \
         {metadata} set to 1)"
    );
    Refused::WrongType { problem }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use kvorum_api::collection::{Kind, Paging};

    fn entry(kind: Kind, is_summary: bool) -> proto::Entry {
        let paging = is_summary.then_some(Paging { generation: 1, page_bytes: 2, root: Bytes::new() });
        let values = vec![Descriptor { kind, count: 3, paging }.encode()];
        proto::Entry { key: "k".into(), value: "{}".into(), values, ..proto::Entry::default() }
    }

    #[test]
    fn reads_get_whole_collections_and_the_summaries_that_they_ask_for() {
        let entries = [entry(Kind::Hash, false), entry(Kind::List, true), entry(Kind::Stream, true)];
        for (summaries, expected) in [
            (AcceptedSummaries::None, [true, false, false]),
            (AcceptedSummaries::Collections, [true, true, false]),
            (AcceptedSummaries::All, [true, true, true]),
        ] {
            assert_eq!(entries.each_ref().map(|entry| summaries.check_entries([entry]).is_ok()), expected);
        }
    }

    #[test]
    fn event_loses_only_the_side_that_is_a_summary() {
        let small = Some(entry(Kind::List, false));
        let large = Some(entry(Kind::List, true));
        let mut events = [(small.clone(), large.clone()), (large, small.clone())]
            .map(|(previous, entry)| proto::WatchEvent { entry, previous, has_value: true, ..Default::default() });
        AcceptedSummaries::None.screen_events(&mut events);
        let [grown, shrunk] = events;
        assert!(!grown.has_value && grown.entry.unwrap().value.is_empty() && grown.previous == small);
        assert!(shrunk.has_value && shrunk.entry == small && shrunk.previous.is_none());
    }
}
