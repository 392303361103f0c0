//! A tree of a stream's records, ordered by name. It may be empty. Each operation loads its pages before it edits.

use super::record::Span;
use crate::{
    Element, End, PageEdits, Pages, Result, Sizes,
    load::{Loader, Purpose},
    page::{Key, Layout, Node, count_of},
    tree::{Ids, Tree},
};
use bytes::Bytes;
use std::{ops::Range, slice};

/// What one write may drop of a tree, in full pages. A shard that records history copies all of it, in memory.
const DROPPED_PAGES_MAX: u64 = 32 << 10;

#[derive(Clone, Debug)]
pub struct RecordTree {
    pub tree: Tree,
    pub page_bytes: usize,
    pub changed: bool,
    /// The size of its pages when it was opened.
    opened_bytes: u64,
}

impl Default for RecordTree {
    fn default() -> RecordTree {
        let tree = Tree::open(Layout::Stream, Node::default());
        RecordTree { tree, page_bytes: Sizes::default().page_bytes, changed: false, opened_bytes: 0 }
    }
}

impl RecordTree {
    pub fn open(root: Bytes) -> Result<RecordTree> {
        let mut records = RecordTree::default();
        if !root.is_empty() {
            records.tree = Tree::open(Layout::Stream, Node::decode(Layout::Stream, root)?);
            records.opened_bytes = records.tree.root.bytes_below();
        }
        Ok(records)
    }

    /// The root's bytes, which are none if it is empty.
    pub fn finish(&self, ids: &mut Ids, edits: &mut PageEdits) -> Vec<u8> {
        let root = self.tree.finish(ids, edits);
        if self.count() == 0 { Vec::new() } else { root }
    }

    pub fn detach(&self, pages: &mut dyn Pages) -> Result<RecordTree> {
        self.load_ranks(pages, 0..u64::MAX, Purpose::Read)?;
        Ok(RecordTree { tree: self.tree.detach()?, changed: true, ..*self })
    }

    pub fn count(&self) -> u64 {
        self.tree.count()
    }

    /// How many more bytes of pages this write may drop. `None` if it has dropped too many.
    pub fn droppable_bytes(&self) -> Option<u64> {
        let dropped_bytes = self.opened_bytes.saturating_sub(self.tree.root.bytes_below());
        (DROPPED_PAGES_MAX * self.page_bytes as u64).checked_sub(dropped_bytes)
    }

    pub fn get<T>(&self, pages: &mut dyn Pages, name: Bytes, decode: fn(&Element) -> Result<T>) -> Result<Option<T>> {
        Ok(self.get_many(pages, &[name], decode)?.pop().flatten())
    }

    pub fn get_many<T>(
        &self,
        pages: &mut dyn Pages,
        names: &[Bytes],
        mut decode: impl FnMut(&Element) -> Result<T>,
    ) -> Result<Vec<Option<T>>> {
        self.load_names(pages, names.iter(), Purpose::Read)?;
        names.iter().map(|name| self.seek(name)?.1.map(&mut decode).transpose()).collect()
    }

    /// The ranks of each span. They are never inverted.
    pub fn ranks_of_each(&self, pages: &mut dyn Pages, spans: &[Span]) -> Result<Vec<Range<u64>>> {
        self.load_names(pages, spans.iter().flat_map(|span| [&span.start, &span.end]), Purpose::Read)?;
        let mut ranks = Vec::with_capacity(spans.len());
        for span in spans {
            let start = self.seek(&span.start)?.0;
            ranks.push(start..self.seek(&span.end)?.0.max(start));
        }
        Ok(ranks)
    }

    pub fn ranks(&self, pages: &mut dyn Pages, span: &Span) -> Result<Range<u64>> {
        Ok(self.ranks_of_each(pages, slice::from_ref(span))?.remove(0))
    }

    pub fn at(&self, pages: &mut dyn Pages, ranks: Range<u64>) -> Result<Vec<Element>> {
        self.load_ranks(pages, ranks.clone(), Purpose::Read)?;
        self.tree.range(ranks)
    }

    /// Up to `count` records of a span, starting at one of its ends.
    pub fn scan(&self, pages: &mut dyn Pages, span: &Span, from: End, count: u64) -> Result<Vec<Element>> {
        let Range { start, end } = self.ranks(pages, span)?;
        let count = count.min(end - start);
        if from == End::Front {
            return self.at(pages, start..start + count);
        }
        let mut elements = self.at(pages, end - count..end)?;
        elements.reverse();
        Ok(elements)
    }

    /// The first rank of the leaf that holds `rank`; the count if none does. Also the bytes of the pages before it.
    pub fn leaf_start(&self, pages: &mut dyn Pages, rank: u64) -> Result<(u64, u64)> {
        if rank == 0 {
            return Ok((0, 0));
        }
        if rank >= self.count() {
            return Ok((self.count(), self.tree.root.bytes_below()));
        }
        self.load_ranks(pages, rank..rank + 1, Purpose::Read)?;
        let mut node = &*self.tree.root;
        let mut start = 0;
        let mut bytes = 0;
        while node.level > 0 {
            let index = node.locate(rank - start);
            start += count_of(&node.children[..index]);
            bytes += node.children[..index].iter().map(|child| child.bytes + child.bytes_below).sum::<u64>();
            node = node.children[index].loaded()?;
        }
        Ok((start, bytes))
    }

    /// Adds or replaces records, and returns how many are new.
    pub fn put(&mut self, pages: &mut dyn Pages, elements: Vec<Element>) -> Result<u64> {
        self.load_names(pages, elements.iter().map(|element| &element.name), Purpose::Write)?;
        let before = self.count();
        for element in elements {
            if self.seek(&element.name)?.1 != Some(&element) {
                self.tree.put(element, self.page_bytes)?;
                self.changed = true;
            }
        }
        Ok(self.count() - before)
    }

    /// Removes records, which must exist and be distinct.
    pub fn delete(&mut self, pages: &mut dyn Pages, names: &[Bytes]) -> Result<()> {
        self.load_names(pages, names.iter(), Purpose::Remove)?;
        for name in names {
            self.tree.delete(Key::by_bytes(name), self.page_bytes)?;
            self.changed = true;
        }
        Ok(())
    }

    /// Removes existing ranks, and returns their number. Leaves that are dropped whole are not loaded.
    pub fn remove(&mut self, pages: &mut dyn Pages, ranks: Range<u64>) -> Result<u64> {
        if !ranks.is_empty() {
            self.load_ranks(pages, ranks.clone(), Purpose::Remove)?;
            self.tree.remove(ranks.clone(), self.page_bytes)?;
            self.changed = true;
        }
        Ok(ranks.end - ranks.start)
    }

    pub fn remove_span(&mut self, pages: &mut dyn Pages, span: &Span) -> Result<u64> {
        let ranks = self.ranks(pages, span)?;
        self.remove(pages, ranks)
    }

    fn seek(&self, name: &[u8]) -> Result<(u64, Option<&Element>)> {
        self.tree.seek(Key::by_bytes(name))
    }

    fn load_names<'a>(
        &self,
        pages: &mut dyn Pages,
        names: impl Iterator<Item = &'a Bytes>,
        purpose: Purpose,
    ) -> Result<()> {
        let mut loader = Loader::new(pages, self.page_bytes);
        loader.keys(&self.tree, names.map(|name| Key::by_bytes(name)), purpose)?;
        loader.check()
    }

    fn load_ranks(&self, pages: &mut dyn Pages, ranks: Range<u64>, purpose: Purpose) -> Result<()> {
        let mut loader = Loader::new(pages, self.page_bytes);
        loader.range(&self.tree, ranks, purpose)?;
        loader.check()
    }
}
