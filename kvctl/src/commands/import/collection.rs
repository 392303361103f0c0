//! Imports one collection, part by part.
//!
//! **Invariant.** The first part sets the expiry, and each later one is added only to the version that the part before
//! left. So a collection that expires or is written meanwhile is not continued, and one that is rejected is removed.

use super::{
    rows::{Row, RowCollection},
    workers::{ImportContext, is_row_error},
};
use crate::{commands::export::elements::to_record, output::escaped};
use kvorum_api::{
    Refused,
    frame::edit::{Edit, Step},
    limits::VALUE_BYTES_CEILING,
};
use kvorum_client::{
    ClientError, Condition, Delete, ReadLevel, Version,
    collections::{CollectionError, Element, Part},
};
use kvorum_collections::{Collection, Kind, StreamRecord};
use std::{collections::BTreeSet, slice};

/// What became of a collection.
enum Outcome {
    Stored,
    Expired,
    Existed,
    Rejected(String),
}

/// Whether a key holds the first parts of its collection, which `--if-absent` must not take for the whole.
enum Leftover {
    None,
    /// The checkpoint says that an interrupted import wrote them.
    Own,
    /// There is no checkpoint to tell.
    Possible(String),
}

/// The part that replaces what the row's key holds.
pub fn first_part(row: &Row, collection: &RowCollection) -> Part {
    let part = part_of(row, collection, 0, collection.elements.first_part());
    match row.expires_ms {
        None => part,
        Some(unix_ms) => part.expires_at_ms(unix_ms),
    }
}

fn part_of(row: &Row, collection: &RowCollection, index: usize, elements: Vec<Element>) -> Part {
    let part = Part::new(row.key.clone(), collection.elements.kind, elements);
    match collection.total {
        Some(total) if index + 1 == collection.elements.part_count() => part.total(total),
        Some(_) | None => part,
    }
}

/// The edit that stores a whole hash, set or sorted set in a keyspace that merges by `typed`.
pub fn edit_of(collection: &RowCollection) -> Result<Edit, Refused> {
    let spool = &collection.elements;
    let malformed = |problem: String| Refused::Malformed { field: "elements", problem };
    let mut steps = Vec::new();
    let mut bytes = 0;
    for index in 0..spool.part_count() {
        for Element { name, value, score } in spool.part(index).map_err(|error| malformed(format!("{error:#}")))? {
            bytes += name.len() + value.len();
            steps.push(Step::put(Some(spool.kind), name, value, score));
        }
        if bytes > VALUE_BYTES_CEILING {
            let fix = "an ap keyspace stores a collection whole: import it into one of mode cp";
            let max = VALUE_BYTES_CEILING as u64;
            return Err(Refused::OverLimit {
                field: "value",
                actual: bytes as u64,
                limit: "value_bytes_max",
                max,
                fix,
            });
        }
    }
    let count = steps.iter().map(|step| &step.name[..]).collect::<BTreeSet<_>>().len() as u64;
    if let Some(total) = collection.total.filter(|total| *total != count) {
        return Err(malformed(format!("has {count} of {total}: some are missing or repeated")));
    }
    Ok(Edit::replacement(Some(spool.kind), steps))
}

/// Writes parts atomically; `None` if the condition of one does not hold.
pub async fn write(context: &ImportContext, parts: Vec<Part>) -> Result<Option<Version>, ClientError> {
    let _permit = context.collection_permits.acquire().await.expect("the semaphore is never closed");
    match Box::pin(context.keyspace.write_collections(parts)).await {
        Ok(version) => Ok(Some(version)),
        Err(CollectionError::Client(error)) => Err(error),
        Err(_) => Ok(None),
    }
}

/// Stores a row's collection, and records its outcome.
pub async fn store(context: &ImportContext, row: &Row, collection: &RowCollection) -> Result<(), ClientError> {
    let mut writer = Writer { context, row, collection, version: None };
    let outcome = match writer.write_all().await {
        Ok(outcome) => outcome,
        Err(error) if is_row_error(&error) => Outcome::Rejected(error.to_string()),
        Err(error) => {
            if writer.version.is_some() {
                let name = escaped(&row.key);
                context.report.warn(&format!("the collection {name} may be incomplete until it is imported again"));
            }
            return Err(error);
        }
    };
    let is_rejected = matches!(outcome, Outcome::Rejected(_));
    match outcome {
        Outcome::Stored => context.report.stored(slice::from_ref(row)),
        Outcome::Expired => context.report.expired(1),
        Outcome::Existed => context.report.existed(),
        Outcome::Rejected(problem) => {
            writer.remove_written().await?;
            context.report.rejected_row(row, problem);
        }
    }
    context.checkpointer.end_collection(&row.key);
    context.checkpointer.complete(slice::from_ref(row), is_rejected);
    Ok(())
}

struct Writer<'a> {
    context: &'a ImportContext,
    row: &'a Row,
    collection: &'a RowCollection,
    /// Of the last part that was written.
    version: Option<Version>,
}

impl Writer<'_> {
    async fn write_all(&mut self) -> Result<Outcome, ClientError> {
        let context = self.context;
        if context.clock.has_expired(self.row.expires_ms).await? {
            return Ok(Outcome::Expired);
        }
        let mut first = first_part(self.row, self.collection);
        if context.is_if_absent {
            match self.find_leftover().await? {
                Leftover::None => first = first.if_absent(),
                Leftover::Own => {}
                Leftover::Possible(problem) => return Ok(Outcome::Rejected(problem)),
            }
        }
        self.version = write(context, vec![first]).await?;
        let Some(mut version) = self.version else { return Ok(Outcome::Existed) };
        for index in 1..self.collection.elements.part_count() {
            let elements = match self.collection.elements.part(index) {
                Ok(elements) => elements,
                Err(error) => return Ok(Outcome::Rejected(format!("{error:#}"))),
            };
            let part = part_of(self.row, self.collection, index, elements).after(version);
            let Some(written) = write(context, vec![part]).await? else { return self.explain_change().await };
            version = written;
            self.version = Some(written);
        }
        Ok(Outcome::Stored)
    }

    /// If the key is absent, the checkpoint notes that this import is about to write its parts.
    async fn find_leftover(&self) -> Result<Leftover, ClientError> {
        let elements = &self.collection.elements;
        if elements.part_count() == 1 {
            return Ok(Leftover::None);
        }
        let key = &self.row.key;
        let checkpointer = &self.context.checkpointer;
        let stored = self.context.keyspace.get(key.clone()).level(ReadLevel::Linearizable).await?;
        let Some(entry) = stored.entry else {
            checkpointer.begin_collection(key);
            return Ok(Leftover::None);
        };
        let total = self.collection.total.unwrap_or(elements.count());
        let found = entry.descriptor().and_then(|descriptor| Collection::open(&entry.value, &descriptor).ok());
        let Some(shorter) = found.filter(|it| it.kind() == elements.kind && it.element_count() < total) else {
            return Ok(Leftover::None);
        };
        if checkpointer.is_unfinished(key) {
            return Ok(Leftover::Own);
        }
        let count = shorter.element_count();
        Ok(match self.ends_a_part(count) {
            Ok(false) => Leftover::None,
            Ok(true) => Leftover::Possible(format!(
                "the {} {} exists with {count} elements, as an interrupted import would leave it: delete it and import \
                 again, or keep it with --lenient",
                shorter.kind(),
                escaped(key),
            )),
            Err(error) => Leftover::Possible(format!("{error:#}")),
        })
    }

    /// Whether the collection has `count` elements after one of its parts before the last.
    fn ends_a_part(&self, count: u64) -> anyhow::Result<bool> {
        let elements = &self.collection.elements;
        // A stream counts only its entries.
        let is_counted =
            |it: &&Element| elements.kind != Kind::Stream || matches!(to_record(it), Ok(StreamRecord::Entry(_)));
        let mut written = 0;
        for index in 0..elements.part_count() - 1 {
            written += elements.part(index)?.iter().filter(is_counted).count() as u64;
            if written >= count {
                break;
            }
        }
        Ok(written == count)
    }

    async fn explain_change(&self) -> Result<Outcome, ClientError> {
        if self.context.clock.has_expired(self.row.expires_ms).await? {
            return Ok(Outcome::Expired);
        }
        let name = escaped(&self.row.key);
        Ok(Outcome::Rejected(format!(
            "{name} was written, deleted or evicted between its parts, and may be incomplete: stop its writers, and \
             import it again"
        )))
    }

    /// Deletes the parts so far, unless another client has written the key since.
    async fn remove_written(&self) -> Result<(), ClientError> {
        let Some(version) = self.version else { return Ok(()) };
        let delete = Delete::new(self.row.key.clone()).condition(Condition::Version(version));
        match self.context.keyspace.batch().operations([delete.into()]).await {
            Ok(_) | Err(ClientError::NotApplied(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
