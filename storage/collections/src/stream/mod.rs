//! A stream: a tree of entries by id, and a tree of its groups, consumers and pending entries, under one row.
//!
//! The numbers of consumers and pending entries are differences of ranks, so no record holds a count.
//!
//! **Invariant.** A consumer's group exists, and a pending entry has a consumer and one owner record.

mod record;
mod record_tree;

pub use record::{Consumer, Group, PendingEntry, StreamEntry, StreamHeader, StreamId, StreamRecord};

use crate::{
    Collection, Descriptor, Element, End, Error, Kind, PageEdits, Pages, Paging, Result, Sizes, Stored,
    page::{put_string, take_string},
    store::{MISMATCH, summary},
    tree::{Ids, overlap},
};
use bytes::{BufMut as _, Bytes};
use record::{CONSUMER, ENTRY, GROUP, MALFORMED, OWNER, PENDING, Prefix, Span, entry_name, id_of, take_u64};
use record_tree::RecordTree;
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Range, RangeInclusive},
};

/// Each pending entry repeats the names of its group and its consumer.
const NAME_BYTES_MAX: usize = 1_024;
const LONG_NAME: Error = Error::Refused("the name of a group or consumer may have 1024 bytes: use a shorter one");
/// An entry must fit in a line of an export, and in one write of an import.
const ENTRY_BYTES_MAX: usize = 4 << 20;
const LARGE_ENTRY: Error = Error::Refused("a stream's entry may have 4 MiB of fields and values: split it");
/// Of one read. A decoded field takes 32 bytes, even if it is stored in one.
const FIELDS_MAX: usize = 4 << 20;
const MANY_FIELDS: Error = Error::Refused("one read of a stream may return 4194304 fields and values: use COUNT");
/// The entries in one of Redis's nodes. A leaf can have more, so a trim with such a limit may have to cut it.
const REDIS_NODE_ENTRIES: u64 = 100;
const LARGE_TRIM: Error =
    Error::Refused("one write may trim 128 MiB of a stream: repeat XTRIM with ~ until it returns 0, or use DEL");
const LARGE_GROUP: Error = Error::Refused(
    "one write may remove 128 MiB of a stream's groups: first XACK what XPENDING lists, or delete consumers",
);

/// Which entries a stream keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trim {
    MaxLen(u64),
    MinId(StreamId),
}

/// A group, with the numbers of its consumers and pending entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupInfo {
    pub group: Group,
    pub consumers: u64,
    pub pending: u64,
}

/// A log of entries with rising ids. It is always paged, and keeps its row when it has no entries.
#[derive(Clone, Debug, Default)]
pub struct Stream {
    header: StreamHeader,
    header_changed: bool,
    /// Of all groups.
    pending: u64,
    entries: RecordTree,
    groups: RecordTree,
    pub(crate) generation: Option<u64>,
}

impl From<Stream> for Collection {
    fn from(stream: Stream) -> Collection {
        Collection::Stream(stream)
    }
}

/// Entries.
impl Stream {
    #[must_use]
    pub fn new() -> Stream {
        Stream::default()
    }

    /// Whether it has a row, or will have one: it was opened or edited.
    #[must_use]
    pub fn exists(&self) -> bool {
        self.generation.is_some() || self.is_changed()
    }

    #[must_use]
    pub fn len(&self) -> u64 {
        self.entries.count()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// See [`Collection::bytes`].
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.entries.tree.bytes() + self.group_bytes()
    }

    #[must_use]
    pub fn header(&self) -> StreamHeader {
        self.header
    }

    /// The last id must be at least that of the last entry.
    pub fn set_header(&mut self, header: StreamHeader) {
        self.header_changed |= header != self.header || !self.exists();
        self.header = header;
    }

    /// Appends an entry, whose id must be above the last id.
    pub fn add(&mut self, pages: &mut dyn Pages, id: StreamId, fields: &[Bytes]) -> Result<()> {
        let element = checked_entry(&StreamEntry { id, fields: fields.to_vec() }, self.header.last_id)?;
        self.entries.put(pages, vec![element])?;
        self.header.last_id = id;
        self.header.entries_added = self.header.entries_added.saturating_add(1);
        Ok(())
    }

    /// Up to `count` entries. From the back, they descend.
    pub fn range(
        &self,
        pages: &mut dyn Pages,
        ids: RangeInclusive<StreamId>,
        from: End,
        count: u64,
    ) -> Result<Vec<StreamEntry>> {
        // A reader that has caught up needs no page.
        if *ids.start() > self.header.last_id {
            return Ok(Vec::new());
        }
        let span = Prefix::new(ENTRY, &[]).between(*ids.start(), *ids.end());
        self.entries.scan(pages, &span, from, count)?.iter().map(entry_decoder()).collect()
    }

    pub fn first_id(&self, pages: &mut dyn Pages) -> Result<Option<StreamId>> {
        self.id_at(pages, 0)
    }

    pub fn get_many(&self, pages: &mut dyn Pages, ids: &[StreamId]) -> Result<Vec<Option<StreamEntry>>> {
        self.entries.get_many(pages, &names_of(&Prefix::new(ENTRY, &[]), ids), entry_decoder())
    }

    /// Returns how many of the entries were present. They stay pending in their groups.
    pub fn remove(&mut self, pages: &mut dyn Pages, ids: &[StreamId]) -> Result<u64> {
        let prefix = Prefix::new(ENTRY, &[]);
        let found = self.entries.get_many(pages, &names_of(&prefix, ids), id_of)?;
        let found: BTreeSet<StreamId> = found.into_iter().flatten().collect();
        self.entries.delete(pages, &names_of(&prefix, &found))?;
        if let Some(last) = found.last() {
            self.header.max_deleted_id = self.header.max_deleted_id.max(*last);
        }
        Ok(found.len() as u64)
    }

    /// Removes the oldest entries, and returns their number.
    pub fn trim(&mut self, pages: &mut dyn Pages, trim: Trim) -> Result<u64> {
        let excess = self.excess(pages, trim)?;
        if self.is_trim_too_large(pages, excess)? {
            return Err(LARGE_TRIM);
        }
        self.entries.remove(pages, 0..excess)
    }

    /// As [`Stream::trim`], but removes at most `limit` entries, and spares a leaf that would keep some. Where that
    /// would be refused as too large, it removes fewer.
    pub fn trim_leaves(&mut self, pages: &mut dyn Pages, trim: Trim, limit: u64) -> Result<u64> {
        let excess = self.excess(pages, trim)?;
        let mut wanted = excess.min(limit);
        while self.is_trim_too_large(pages, wanted)? {
            wanted /= 2;
        }
        let (mut end, _) = self.entries.leaf_start(pages, wanted)?;
        if end == 0 && (REDIS_NODE_ENTRIES..=excess).contains(&limit) {
            end = wanted;
        }
        self.entries.remove(pages, 0..end)
    }

    /// Whether [`Stream::trim`] would be within its limit.
    pub fn can_trim(&self, pages: &mut dyn Pages, trim: Trim) -> Result<bool> {
        let excess = self.excess(pages, trim)?;
        Ok(!self.is_trim_too_large(pages, excess)?)
    }

    fn is_trim_too_large(&self, pages: &mut dyn Pages, count: u64) -> Result<bool> {
        let bytes = self.entries.tree.root.bytes_below();
        let bytes_max = self.entries.droppable_bytes().unwrap_or(0);
        Ok(bytes > bytes_max && self.entries.leaf_start(pages, count)?.1 > bytes_max)
    }

    fn excess(&self, pages: &mut dyn Pages, trim: Trim) -> Result<u64> {
        match trim {
            Trim::MaxLen(len) => Ok(self.len().saturating_sub(len)),
            Trim::MinId(id) => Ok(self.entries.ranks(pages, &Span { start: entry_name(id), end: entry_name(id) })?.end),
        }
    }

    fn id_at(&self, pages: &mut dyn Pages, rank: u64) -> Result<Option<StreamId>> {
        self.entries.at(pages, rank..rank + 1)?.first().map(id_of).transpose()
    }
}

/// Consumer groups.
impl Stream {
    /// The size of all groups, consumers and pending entries.
    #[must_use]
    pub fn group_bytes(&self) -> u64 {
        self.groups.tree.bytes()
    }

    pub fn group(&self, pages: &mut dyn Pages, name: &[u8]) -> Result<Option<Group>> {
        self.groups.get(pages, Prefix::new(GROUP, &[]).named(name), Group::decode)
    }

    pub fn group_count(&self, pages: &mut dyn Pages) -> Result<u64> {
        Ok(self.counts(pages, [Prefix::new(GROUP, &[])])?[0])
    }

    /// In the order of their names.
    pub fn groups(&self, pages: &mut dyn Pages) -> Result<Vec<GroupInfo>> {
        let groups = self.list(pages, &Prefix::new(GROUP, &[]), Group::decode)?;
        let consumers = self.counts(pages, groups.iter().map(|group| Prefix::new(CONSUMER, &[&group.name])))?;
        let pending = self.counts(pages, groups.iter().map(|group| Prefix::new(PENDING, &[&group.name])))?;
        let info =
            |(index, group): (usize, Group)| GroupInfo { group, consumers: consumers[index], pending: pending[index] };
        Ok(groups.into_iter().enumerate().map(info).collect())
    }

    /// Returns whether the group is new.
    pub fn put_group(&mut self, pages: &mut dyn Pages, group: &Group) -> Result<bool> {
        if group.name.len() > NAME_BYTES_MAX {
            return Err(LONG_NAME);
        }
        Ok(self.groups.put(pages, vec![group.encode()])? == 1)
    }

    /// Removes a group with its consumers and pending entries. Returns whether it existed.
    pub fn remove_group(&mut self, pages: &mut dyn Pages, name: &[u8]) -> Result<bool> {
        if self.group(pages, name)?.is_none() {
            return Ok(false);
        }
        let mut groups = self.groups.clone();
        groups.delete(pages, &[Prefix::new(GROUP, &[]).named(name)])?;
        groups.remove_span(pages, &Prefix::new(CONSUMER, &[name]).all())?;
        groups.remove_span(pages, &Prefix::new(OWNER, &[name]).all())?;
        let pending = groups.remove_span(pages, &Prefix::new(PENDING, &[name]).all())?;
        if groups.droppable_bytes().is_none() {
            return Err(LARGE_GROUP);
        }
        self.groups = groups;
        self.note_acknowledged(pending)?;
        Ok(true)
    }

    pub fn consumer(&self, pages: &mut dyn Pages, group: &[u8], name: &[u8]) -> Result<Option<Consumer>> {
        self.groups.get(pages, Prefix::new(CONSUMER, &[group]).named(name), Consumer::decode)
    }

    /// In the order of their names, each with the number of its pending entries.
    pub fn consumers(&self, pages: &mut dyn Pages, group: &[u8]) -> Result<Vec<(Consumer, u64)>> {
        let consumers = self.list(pages, &Prefix::new(CONSUMER, &[group]), Consumer::decode)?;
        let pending = self.counts(pages, consumers.iter().map(|it| Prefix::new(OWNER, &[group, &it.name])))?;
        Ok(consumers.into_iter().zip(pending).collect())
    }

    /// Returns whether the consumer is new. Its group must exist.
    pub fn put_consumer(&mut self, pages: &mut dyn Pages, group: &[u8], consumer: &Consumer) -> Result<bool> {
        if consumer.name.len() > NAME_BYTES_MAX {
            return Err(LONG_NAME);
        }
        if self.group(pages, group)?.is_none() {
            return Err(Error::Refused("a consumer's group does not exist: add the group first"));
        }
        Ok(self.groups.put(pages, vec![consumer.encode(group)])? == 1)
    }

    /// Removes a consumer with its pending entries, and returns their number.
    pub fn remove_consumer(&mut self, pages: &mut dyn Pages, group: &[u8], name: &[u8]) -> Result<u64> {
        if self.consumer(pages, group, name)?.is_none() {
            return Ok(0);
        }
        let owned = Prefix::new(OWNER, &[group, name]);
        let ids = self.list(pages, &owned, id_of)?;
        let mut names = names_of(&Prefix::new(PENDING, &[group]), &ids);
        names.push(Prefix::new(CONSUMER, &[group]).named(name));
        let mut groups = self.groups.clone();
        groups.remove_span(pages, &owned.all())?;
        groups.delete(pages, &names)?;
        self.groups = groups;
        self.note_acknowledged(ids.len() as u64)
    }

    pub fn pending_count(&self, pages: &mut dyn Pages, group: &[u8]) -> Result<u64> {
        Ok(self.counts(pages, [Prefix::new(PENDING, &[group])])?[0])
    }

    /// Up to `count` pending entries of a group, or of one of its consumers. From the back, they descend.
    #[expect(clippy::too_many_arguments, reason = "those of `range`, and whose entries")]
    pub fn pending(
        &self,
        pages: &mut dyn Pages,
        group: &[u8],
        consumer: Option<&[u8]>,
        ids: RangeInclusive<StreamId>,
        from: End,
        count: u64,
    ) -> Result<Vec<PendingEntry>> {
        let Some(consumer) = consumer else {
            let span = Prefix::new(PENDING, &[group]).between(*ids.start(), *ids.end());
            return self.groups.scan(pages, &span, from, count)?.iter().map(PendingEntry::decode).collect();
        };
        let span = Prefix::new(OWNER, &[group, consumer]).between(*ids.start(), *ids.end());
        let owned = self.groups.scan(pages, &span, from, count)?;
        let ids = owned.iter().map(id_of).collect::<Result<Vec<_>>>()?;
        self.pending_many(pages, group, &ids)?.into_iter().map(|entry| entry.ok_or(MALFORMED)).collect()
    }

    pub fn pending_many(
        &self,
        pages: &mut dyn Pages,
        group: &[u8],
        ids: &[StreamId],
    ) -> Result<Vec<Option<PendingEntry>>> {
        self.groups.get_many(pages, &names_of(&Prefix::new(PENDING, &[group]), ids), PendingEntry::decode)
    }

    /// Adds, updates or reassigns pending entries, whose consumers must exist. The last duplicate wins.
    pub fn put_pending(&mut self, pages: &mut dyn Pages, group: &[u8], entries: &[PendingEntry]) -> Result<()> {
        let consumers: BTreeSet<&Bytes> = entries.iter().map(|entry| &entry.consumer).collect();
        let consumers: Vec<Bytes> = consumers.iter().map(|name| Prefix::new(CONSUMER, &[group]).named(name)).collect();
        if self.groups.get_many(pages, &consumers, Consumer::decode)?.contains(&None) {
            return Err(Error::Refused("a pending entry's consumer does not exist: add the consumer first"));
        }
        let entries: BTreeMap<StreamId, &PendingEntry> = entries.iter().map(|entry| (entry.id, entry)).collect();
        let ids: Vec<StreamId> = entries.keys().copied().collect();
        let mut records = Vec::new();
        let mut former_owners = Vec::new();
        let mut added = 0;
        for (entry, old) in entries.values().zip(self.pending_many(pages, group, &ids)?) {
            records.push(entry.encode(group));
            match old {
                Some(old) if old.consumer == entry.consumer => continue,
                Some(old) => former_owners.push(old.owner_name(group)),
                None => added += 1,
            }
            records.push(Element::named(entry.owner_name(group)));
        }
        let mut groups = self.groups.clone();
        groups.put(pages, records)?;
        groups.delete(pages, &former_owners)?;
        self.groups = groups;
        self.pending += added;
        Ok(())
    }

    /// Returns how many of the entries were pending.
    pub fn acknowledge(&mut self, pages: &mut dyn Pages, group: &[u8], ids: &[StreamId]) -> Result<u64> {
        let mut ids = ids.to_vec();
        ids.sort_unstable();
        ids.dedup();
        let found: Vec<PendingEntry> = self.pending_many(pages, group, &ids)?.into_iter().flatten().collect();
        let mut names = names_of(&Prefix::new(PENDING, &[group]), found.iter().map(|entry| &entry.id));
        names.extend(found.iter().map(|entry| entry.owner_name(group)));
        self.groups.delete(pages, &names)?;
        self.note_acknowledged(found.len() as u64)
    }

    fn note_acknowledged(&mut self, count: u64) -> Result<u64> {
        self.pending = self.pending.checked_sub(count).ok_or(MISMATCH)?;
        Ok(count)
    }

    fn list<T>(&self, pages: &mut dyn Pages, prefix: &Prefix, decode: fn(&Element) -> Result<T>) -> Result<Vec<T>> {
        self.groups.scan(pages, &prefix.all(), End::Front, u64::MAX)?.iter().map(decode).collect()
    }

    fn counts(&self, pages: &mut dyn Pages, prefixes: impl IntoIterator<Item = Prefix>) -> Result<Vec<u64>> {
        let spans: Vec<Span> = prefixes.into_iter().map(|prefix| prefix.all()).collect();
        Ok(self.groups.ranks_of_each(pages, &spans)?.iter().map(|ranks| ranks.end - ranks.start).collect())
    }
}

/// What [`Collection`] does with a stream.
impl Stream {
    pub(crate) fn open(descriptor: &Descriptor) -> Result<Stream> {
        let paging = descriptor.paging.as_ref().ok_or(MISMATCH)?;
        let mut root = paging.root.clone();
        let stream = Stream {
            header: StreamHeader::take(&mut root)?,
            header_changed: false,
            pending: take_u64(&mut root)?,
            entries: RecordTree::open(take_string(&mut root)?)?,
            groups: RecordTree::open(take_string(&mut root)?)?,
            generation: Some(paging.generation),
        };
        let counts_agree = stream.len() == descriptor.count && stream.pending <= stream.groups.count() / 2;
        if !root.is_empty() || !counts_agree || stream.page_bytes() != paging.page_bytes {
            return Err(MISMATCH);
        }
        Ok(stream)
    }

    pub(crate) fn finish(&self, seed: u64) -> Option<Stored> {
        if !self.exists() {
            return None;
        }
        let mut ids = Ids::new(seed);
        let generation = self.generation.unwrap_or_else(|| ids.draw());
        let mut edits = PageEdits::default();
        let mut root = self.header.encode();
        root.put_u64(self.pending);
        put_string(&mut root, &self.entries.finish(&mut ids, &mut edits));
        put_string(&mut root, &self.groups.finish(&mut ids, &mut edits));
        let paging = Paging { generation, page_bytes: self.page_bytes(), root: root.into() };
        let descriptor = Descriptor { kind: Kind::Stream, count: self.len(), paging: Some(paging) };
        Some(Stored { value: summary(&descriptor), descriptor, edits })
    }

    pub(crate) fn detach(&self, pages: &mut dyn Pages) -> Result<Stream> {
        let entries = self.entries.detach(pages)?;
        Ok(Stream { entries, groups: self.groups.detach(pages)?, generation: None, ..*self })
    }

    pub(crate) fn set_sizes(&mut self, sizes: Sizes) {
        self.entries.page_bytes = sizes.page_bytes;
        self.groups.page_bytes = sizes.page_bytes;
    }

    pub(crate) fn is_changed(&self) -> bool {
        self.header_changed || self.entries.changed || self.groups.changed
    }

    pub(crate) fn record_count(&self) -> u64 {
        u64::from(self.exists()) + self.len() + self.group_record_count()
    }

    pub(crate) fn records(&self, pages: &mut dyn Pages, ranks: Range<u64>) -> Result<Vec<Element>> {
        let mut records = Vec::new();
        if ranks.contains(&0) && self.exists() {
            records.push(StreamRecord::Header(self.header).encode());
        }
        records.append(&mut self.entries.at(pages, overlap(&ranks, 1, self.len()))?);
        records.append(&mut self.groups.at(pages, overlap(&ranks, 1 + self.len(), self.group_record_count()))?);
        Ok(records)
    }

    /// Adds records that come from outside, and so checks them. Returns how many are new.
    pub(crate) fn extend(&mut self, pages: &mut dyn Pages, elements: &[Element]) -> Result<u64> {
        let mut stream = self.clone();
        let mut top = self.id_at(pages, self.len().saturating_sub(1))?.unwrap_or_default();
        let mut entries = Vec::new();
        let mut pending: BTreeMap<Bytes, Vec<PendingEntry>> = BTreeMap::new();
        for element in elements {
            let record = match StreamRecord::decode(element) {
                Err(Error::Corrupt(_)) => return Err(Error::Refused("an element is no record of a stream")),
                other => other?,
            };
            if matches!(record, StreamRecord::Header(_)) == stream.exists() {
                return Err(Error::Refused("a stream has one header, which is its first record"));
            }
            match record {
                StreamRecord::Header(header) => stream.set_header(header),
                StreamRecord::Entry(entry) => {
                    entries.push(checked_entry(&entry, top)?);
                    top = entry.id;
                }
                StreamRecord::Group(group) => {
                    stream.put_group(pages, &group)?;
                }
                StreamRecord::Consumer { group, consumer } => {
                    stream.put_consumer(pages, &group, &consumer)?;
                }
                StreamRecord::Pending { group, entry } => pending.entry(group).or_default().push(entry),
            }
        }
        stream.entries.put(pages, entries)?;
        if top > stream.header.last_id || stream.len() > stream.header.entries_added {
            return Err(Error::Refused("a stream's entries exceed the last_id or entries_added of its header"));
        }
        for (group, entries) in pending {
            stream.put_pending(pages, &group, &entries)?;
        }
        let added = stream.record_count().saturating_sub(self.record_count());
        *self = stream;
        Ok(added)
    }

    /// Without the owner records, which are last.
    fn group_record_count(&self) -> u64 {
        self.groups.count().saturating_sub(self.pending)
    }

    fn page_bytes(&self) -> u64 {
        self.entries.tree.root.bytes_below() + self.groups.tree.root.bytes_below()
    }
}

/// Decodes the entries of one read.
fn entry_decoder() -> impl FnMut(&Element) -> Result<StreamEntry> {
    let mut fields = 0;
    move |element| {
        let entry = StreamEntry::decode(element)?;
        fields += entry.fields.len();
        if fields > FIELDS_MAX { Err(MANY_FIELDS) } else { Ok(entry) }
    }
}

/// Encodes an entry that is to follow the id `previous`.
fn checked_entry(entry: &StreamEntry, previous: StreamId) -> Result<Element> {
    if entry.id <= previous {
        return Err(Error::Refused("the ids of a stream's entries must rise, from above 0-0"));
    }
    if entry.fields.is_empty() || !entry.fields.len().is_multiple_of(2) {
        return Err(Error::Refused("a stream's entry needs one or more fields, each with a value"));
    }
    let element = entry.encode();
    if element.value.len() > ENTRY_BYTES_MAX { Err(LARGE_ENTRY) } else { Ok(element) }
}

fn names_of<'a>(prefix: &Prefix, ids: impl IntoIterator<Item = &'a StreamId>) -> Vec<Bytes> {
    ids.into_iter().map(|id| prefix.with_id(*id)).collect()
}
