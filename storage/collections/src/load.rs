//! Loads the pages that an operation needs, before it reads or edits them.
//!
//! A walk continues past a missing page, so that one attempt asks for everything that the loaded branches name.

use crate::{
    Error, Pages, Result,
    edit::is_underfull,
    page::{Child, Key, Layout, Node},
    tree::{Tree, overlap},
};
use std::{ops::Range, sync::Arc};

/// What the operation will do with the elements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    Read,
    /// Also loads the siblings that a page may merge with.
    Write,
    /// Like `Write`, but skips leaves that a range covers whole.
    Remove,
}

pub struct Loader<'a> {
    pages: &'a mut dyn Pages,
    page_bytes: u64,
    missing: bool,
}

/// What stays the same during one walk.
#[derive(Clone, Copy)]
struct Walk {
    layout: Layout,
    purpose: Purpose,
}

impl<'a> Loader<'a> {
    pub fn new(pages: &'a mut dyn Pages, page_bytes: usize) -> Loader<'a> {
        Loader { pages, page_bytes: page_bytes as u64, missing: false }
    }

    /// Fails with [`Error::Missing`] unless every walk so far was complete.
    pub fn check(&self) -> Result<()> {
        if self.missing { Err(Error::Missing) } else { Ok(()) }
    }

    /// Loads the leaves to which these keys belong.
    pub fn keys<'k>(&mut self, tree: &Tree, keys: impl Iterator<Item = Key<'k>>, purpose: Purpose) -> Result<()> {
        let mut keys: Vec<Key> = keys.collect();
        keys.sort_unstable();
        self.walk_keys(Walk { layout: tree.layout, purpose }, &tree.root, &keys)
    }

    /// Loads the leaves that hold these ranks.
    pub fn range(&mut self, tree: &Tree, ranks: Range<u64>, purpose: Purpose) -> Result<()> {
        self.walk_range(Walk { layout: tree.layout, purpose }, &tree.root, ranks)
    }

    fn walk_keys(&mut self, walk: Walk, node: &Node, mut keys: &[Key]) -> Result<()> {
        if node.level == 0 {
            return Ok(());
        }
        while let Some(first) = keys.first() {
            let index = node.route(*first);
            let taken = match node.children.get(index + 1) {
                Some(next) => 1 + keys[1..].partition_point(|key| *key < next.low.key()),
                None => keys.len(),
            };
            for sibling in self.merge_candidates(walk, node, index, taken as u64) {
                self.child(walk, node, sibling)?;
            }
            if let Some(child) = self.child(walk, node, index)? {
                self.walk_keys(walk, child, &keys[..taken])?;
            }
            keys = &keys[taken..];
        }
        Ok(())
    }

    fn walk_range(&mut self, walk: Walk, node: &Node, ranks: Range<u64>) -> Result<()> {
        let mut start = 0;
        for (index, child) in node.children.iter().enumerate() {
            if start >= ranks.end {
                break;
            }
            let part = overlap(&ranks, start, child.count);
            let end = start + child.count;
            let covered = part.end - part.start;
            let is_dropped_leaf = walk.purpose == Purpose::Remove && node.level == 1 && covered == child.count;
            if covered > 0 && !is_dropped_leaf {
                for sibling in self.merge_candidates(walk, node, index, covered) {
                    let is_outside = if sibling < index { ranks.start >= start } else { ranks.end <= end };
                    if is_outside {
                        self.child(walk, node, sibling)?;
                    }
                }
                if let Some(child) = self.child(walk, node, index)? {
                    self.walk_range(walk, child, part)?;
                }
            }
            start = end;
        }
        Ok(())
    }

    /// The siblings that a child may merge with after an operation on `touched` of its elements. Its size is estimated,
    /// so that the siblings come in the same round. If the estimate is too high, the next write merges it.
    fn merge_candidates(&self, walk: Walk, parent: &Node, index: usize, touched: u64) -> Vec<usize> {
        let child = &parent.children[index];
        let bytes = match walk.purpose {
            Purpose::Read => return Vec::new(),
            Purpose::Remove if touched >= child.count => return Vec::new(),
            Purpose::Remove => remaining_bytes(child.bytes, child.count, touched),
            // A new neighbour of an oversized element starts a leaf.
            Purpose::Write if child.count == 1 && child.bytes > self.page_bytes => 0,
            Purpose::Write => child.bytes,
        };
        if !is_underfull(bytes, self.page_bytes) {
            return Vec::new();
        }
        let around = index.saturating_sub(1)..parent.children.len().min(index + 2);
        around.filter(|at| *at != index && parent.children[*at].bytes + bytes <= self.page_bytes).collect()
    }

    fn child<'n>(&mut self, walk: Walk, parent: &'n Node, index: usize) -> Result<Option<&'n Node>> {
        let child = &parent.children[index];
        if let Some(node) = child.node.get() {
            return Ok(Some(node));
        }
        let Some(page) = child.id.and_then(|id| self.pages.page(id)) else {
            self.missing = true;
            return Ok(None);
        };
        let bytes = page.len() as u64;
        let node = Node::decode(walk.layout, page)?;
        if node.level + 1 != parent.level || bytes != child.bytes || !has_totals_of(&node, child) {
            return Err(Error::Corrupt("a page is not what its parent describes"));
        }
        Ok(Some(child.node.get_or_init(|| Arc::new(node))))
    }
}

fn has_totals_of(node: &Node, child: &Child) -> bool {
    node.count() == child.count && node.bytes_below() == child.bytes_below
}

/// Estimates what is left of `bytes` in `count` elements once `removed` are gone.
pub fn remaining_bytes(bytes: u64, count: u64, removed: u64) -> u64 {
    (u128::from(bytes) * u128::from(count.saturating_sub(removed)) / u128::from(count.max(1))) as u64
}
