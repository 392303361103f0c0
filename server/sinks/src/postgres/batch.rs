//! Writes one batch, and finds the outcome of each key.
//!
//! All rows go in one statement. If the table refuses it, halving isolates the rows at fault.
//!
//! A unique index can refuse a row of a keyspace that never had a duplicate: shards deliver independently, and a batch
//! skips the states between. Waiting does not help two keys that have swapped their values. So one transaction locks
//! the row that holds the value, marks it deleted, and reads its key in the keyspace. If the row was current, the
//! duplicate is real, and all is rolled back. Otherwise it writes the refused row, and the holder's current one. If
//! that is refused in turn, the holder stays marked at its old version, until its own event arrives.

use super::{
    connection::Connection,
    error::{Refusal, failure},
    session::Scope,
};
use crate::{CurrentRow, Outcome, RowReader, SinkError, Source, TableRow};
use bytes::Bytes;
use kvorum_api::consumer::{Event, Image};
use std::{collections::BTreeMap, slice, sync::Arc};

/// A row meets at most one holder in each unique index.
const HOLDERS_MAX: usize = 16;

pub struct BatchWriter<'a> {
    pub connection: &'a Connection,
    pub source: &'a Source,
    pub reader: Option<Arc<dyn RowReader>>,
}

impl BatchWriter<'_> {
    /// Adds each key's outcome as soon as it is known, so that an error or a timeout loses none.
    pub async fn write(&self, events: &[Event], outcomes: &mut BTreeMap<Bytes, Outcome>) -> Result<(), SinkError> {
        let mut rows = Vec::new();
        let mut summaries = Vec::new();
        for event in newest(events) {
            let value = event.new.as_ref().map(|image| image.value.clone());
            let row = TableRow { key: event.key.clone(), version: event.version, value };
            if event.new.as_ref().is_some_and(lacks_elements) {
                summaries.push(row);
            } else {
                rows.push(row);
            }
        }
        let mut parts = if rows.is_empty() { Vec::new() } else { vec![rows.as_slice()] };
        while let Some(part) = parts.pop() {
            let refusal = self.connection.upsert(Scope::Transaction, self.source, part).await?;
            let outcome = match (refusal, part) {
                (None, _) => Outcome::Done,
                (Some(refusal), [row]) if refusal.index.is_some() && self.reader.is_some() => {
                    Box::pin(self.write_current(row)).await?
                }
                (Some(refusal), [row]) => outcome_of(row, refusal),
                (Some(_), _) => {
                    let (earlier, later) = part.split_at(part.len() / 2);
                    parts.extend([later, earlier]);
                    continue;
                }
            };
            for row in part {
                outcomes.insert(row.key.clone(), outcome.clone());
            }
        }
        // One at a time, which bounds the memory.
        for row in summaries {
            let outcome = Box::pin(self.write_current(&row)).await?;
            outcomes.insert(row.key, outcome);
        }
        Ok(())
    }

    async fn read(&self, key: &Bytes) -> Result<CurrentRow, SinkError> {
        let reader = self.reader.as_ref().ok_or_else(|| SinkError::failed("the sink cannot read its keyspace"))?;
        reader.read(self.source, key).await
    }

    /// Writes what the keyspace holds now, in place of `old`.
    async fn write_current(&self, old: &TableRow) -> Result<Outcome, SinkError> {
        let key = old.key.clone();
        let row = match self.read(&key).await? {
            CurrentRow::Changing => return Ok(Outcome::Done),
            CurrentRow::Absent => TableRow { key, version: old.version, value: None },
            CurrentRow::Present(image) if lacks_elements(&image) => {
                let reason = "the key holds a collection that is too large for a row, or has a field that is not \
                              UTF-8: keep it under another prefix";
                return Ok(Outcome::Rejected(reason.to_owned()));
            }
            CurrentRow::Present(image) => TableRow { key, version: image.version, value: Some(image.value) },
        };
        let session = &self.connection.session;
        if !session.has_transactions() {
            let refusal = self.connection.upsert(Scope::Transaction, self.source, slice::from_ref(&row)).await?;
            return Ok(refusal.map_or(Outcome::Done, |refusal| outcome_of(&row, refusal)));
        }
        session.begin().await.map_err(failure)?;
        if let Some(refusal) = self.write_over_holders(&row).await? {
            session.execute("ROLLBACK").await.map_err(failure)?;
            return Ok(outcome_of(&row, refusal));
        }
        match session.execute("COMMIT").await {
            Ok(()) => Ok(Outcome::Done),
            Err(error) => Ok(outcome_of(&row, Refusal::of(error)?)),
        }
    }

    async fn write_over_holders(&self, row: &TableRow) -> Result<Option<Refusal>, SinkError> {
        let mut replacements = Vec::new();
        let mut holders = 0;
        while let Some(refusal) = self.connection.upsert(Scope::Savepoint, self.source, slice::from_ref(row)).await? {
            let holder = match &refusal.index {
                Some(index) if holders < HOLDERS_MAX => self.connection.delete_holder(self.source, row, index).await?,
                _ => None,
            };
            let Some(TableRow { key, version, .. }) = holder else { return Ok(Some(refusal)) };
            holders += 1;
            match self.read(&key).await? {
                CurrentRow::Present(image) if image.version == version => return Ok(Some(refusal)),
                CurrentRow::Present(image) if !lacks_elements(&image) => {
                    replacements.push(TableRow { key, version: image.version, value: Some(image.value) });
                }
                _ => {}
            }
        }
        for replacement in replacements {
            self.connection.upsert(Scope::Savepoint, self.source, &[replacement]).await?;
        }
        Ok(None)
    }
}

/// Only a key's last state was tried, so a refusal is that event's alone. It has superseded the earlier ones.
pub fn event_outcomes(events: &[Event], mut by_key: BTreeMap<Bytes, Outcome>) -> Vec<Outcome> {
    let mut outcomes = vec![Outcome::Retry; events.len()];
    for (event, outcome) in events.iter().zip(&mut outcomes).rev() {
        if let Some(known) = by_key.get_mut(&event.key) {
            *outcome = std::mem::replace(known, Outcome::Done);
        }
    }
    outcomes
}

fn outcome_of(row: &TableRow, mut refusal: Refusal) -> Outcome {
    if row.value.is_none() {
        refusal.reason.push_str(": the key is deleted, so columns, constraints and triggers must allow a NULL value");
    }
    refusal.into_outcome()
}

/// A stream's row is its summary: rejecting it would stop the shard, or make a dead letter of each change.
fn lacks_elements(image: &Image) -> bool {
    image.collection.is_some_and(|collection| collection.is_summary && !collection.is_stream())
}

/// The last state of each key. Keys ascend, so concurrent statements lock rows in one order.
fn newest(events: &[Event]) -> Vec<&Event> {
    // An expiry has the version of the entry that it removes.
    let rank = |event: &Event| (event.version, event.new.is_none());
    let mut newest: BTreeMap<&[u8], &Event> = BTreeMap::new();
    for event in events {
        let kept = newest.entry(&event.key[..]).or_insert(event);
        if rank(event) > rank(kept) {
            *kept = event;
        }
    }
    newest.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{
        Stamp, Version,
        collection::{Descriptor, Kind, Paging},
    };

    fn event(key: &'static str, stamp: u64, value: Option<&'static str>) -> Event {
        let mut event = Event::default();
        event.key = Bytes::from(key);
        event.version = Version { stamp: Stamp(stamp), ..Version::default() };
        event.new = value.map(|value| Image::new(Bytes::from(value), event.version));
        event
    }

    #[test]
    fn only_a_stream_is_written_as_its_summary() {
        for kind in Kind::ALL {
            let paging = Some(Paging { generation: 1, page_bytes: 0, root: Bytes::new() });
            let mut image = Image::new(Bytes::new(), Version::default());
            image.collection = Some((&Descriptor { kind, count: 1, paging }).into());
            assert_eq!(lacks_elements(&image), kind != Kind::Stream);
        }
    }

    #[test]
    fn batch_keeps_the_newest_state_of_each_key_in_key_order() {
        let events = [
            event("b", 1, Some("old")),
            event("a", 2, Some("expires")),
            event("b", 3, Some("new")),
            event("a", 2, None),
            event("b", 1, Some("repeated")),
        ];
        assert_eq!(newest(&events), [&events[3], &events[2]]);
    }
}
