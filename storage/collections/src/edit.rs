//! Edits the nodes of a B+ tree: writes, removals, splits and merges.
//!
//! No page is empty, and all leaves have one depth. An edit loads nothing, so a page merges only with a loaded sibling.
//! Elements never move between pages that both remain: that would write a page more and save none.

use crate::{
    Element, PageId, Result,
    page::{Child, Layout, NOT_LOADED, Node, Separator, count_of},
    tree::overlap,
};
use std::{mem, ops::Range, sync::Arc};

/// Which pieces of a split page are full. Growth at one end leaves full pages behind it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fill {
    Even,
    Left,
    Right,
}

/// Puts elements at a rank. Only a list takes several at once.
pub struct Write {
    pub rank: u64,
    /// Whether they take the place of the element at that rank.
    pub replaces: bool,
    pub elements: Vec<Element>,
}

pub struct Editor<'a> {
    pub layout: Layout,
    pub page_bytes: u64,
    pub fill: Fill,
    pub removed: &'a mut Vec<PageId>,
}

/// Well below the half that a split leaves, so that pages do not alternate between splitting and merging.
pub fn is_underfull(bytes: u64, page_bytes: u64) -> bool {
    bytes < page_bytes / 3
}

impl Editor<'_> {
    pub fn write(&mut self, node: &mut Node, mut write: Write) -> Result<()> {
        if node.level == 0 {
            let start = write.rank as usize;
            node.elements.splice(start..start + usize::from(write.replaces), write.elements);
            return Ok(());
        }
        // Between two leaves a rank is ambiguous, and only the key agrees with the separators.
        let mut index = match self.layout {
            Layout::List => node.locate(write.rank),
            _ => node.route(self.layout.key(&write.elements[0])),
        };
        write.rank -= count_of(&node.children[..index]);
        let child = &mut node.children[index];
        if node.level == 1 && child.count == 1 && child.bytes > self.page_bytes && !write.replaces {
            // The leaf of an oversized element stays as it is stored.
            let oversized = &child.loaded()?.elements[0];
            let low = if write.rank == 0 {
                let separator = self.layout.separator(&write.elements[0], oversized);
                mem::replace(&mut child.low, separator)
            } else {
                index += 1;
                self.layout.separator(oversized, &write.elements[0])
            };
            node.children.insert(index, Child::new(self.layout, low, Node::leaf(write.elements)));
        } else {
            let below = self.open(child)?;
            self.write(below, write)?;
            child.measure(self.layout);
        }
        let child = &mut node.children[index];
        if child.bytes <= self.page_bytes {
            return self.merge(node, index);
        }
        let below = mem::take(self.open(child)?);
        let pieces = self.split(mem::take(&mut child.low), below);
        node.children.splice(index..=index, pieces);
        Ok(())
    }

    pub fn remove(&mut self, node: &mut Node, ranks: Range<u64>) -> Result<()> {
        if node.level == 0 {
            node.elements.drain(ranks.start as usize..ranks.end as usize);
            return Ok(());
        }
        let mut start = 0;
        let mut shrunk = Vec::new();
        for child in &mut node.children {
            let part = overlap(&ranks, start, child.count);
            start += child.count;
            if part.end - part.start == child.count {
                self.discard(child, node.level - 1)?;
                child.count = 0;
            } else if !part.is_empty() {
                // Its rank once the range is gone.
                shrunk.push(if part.start > 0 { ranks.start - 1 } else { ranks.start });
                let below = self.open(child)?;
                self.remove(below, part)?;
                child.measure(self.layout);
            }
        }
        node.children.retain(|child| child.count > 0);
        if let Some(first) = node.children.first_mut() {
            first.low = Separator::default();
        }
        for rank in shrunk {
            self.merge(node, node.locate(rank))?;
        }
        Ok(())
    }

    /// Keeps the root small by adding levels, and drops levels that it no longer needs.
    pub fn resize_root(&mut self, root: &mut Node) -> Result<()> {
        // A row's roots share the size of one page.
        let roots = if matches!(self.layout, Layout::Scores | Layout::Members | Layout::Stream) { 2 } else { 1 };
        let bytes_max = self.page_bytes / roots;
        if root.children.is_empty() {
            root.level = 0;
        }
        // An only child has no separator, so this ends even if every separator is larger than a page.
        while root.children.len() != 1 && root.bytes(self.layout) > bytes_max && root.count() > 0 {
            let level = root.level + 1;
            *root = Node::branch(level, self.split(Separator::default(), mem::take(root)));
        }
        while let [only] = &mut root.children[..]
            && only.bytes <= bytes_max / 2
            && only.node.get().is_some()
        {
            *root = mem::take(self.open(only)?);
        }
        Ok(())
    }

    /// The child's node, to be changed. Its stored page is given up.
    fn open<'c>(&mut self, child: &'c mut Child) -> Result<&'c mut Node> {
        let node = child.node.get_mut().ok_or(NOT_LOADED)?;
        self.removed.extend(child.id.take());
        Ok(Arc::make_mut(node))
    }

    /// Gives up every page of a subtree. Its leaves need not be loaded.
    fn discard(&mut self, child: &Child, level: u8) -> Result<()> {
        self.removed.extend(child.id);
        if level > 0 {
            for below in &child.loaded()?.children {
                self.discard(below, level - 1)?;
            }
        }
        Ok(())
    }

    fn merge(&mut self, parent: &mut Node, mut index: usize) -> Result<()> {
        if is_underfull(parent.children[index].bytes, self.page_bytes) && index > 0 && self.join(parent, index - 1)? {
            index -= 1;
        }
        if is_underfull(parent.children[index].bytes, self.page_bytes) {
            self.join(parent, index)?;
        }
        Ok(())
    }

    /// Joins a child and the next one, if both are loaded and fit in a page. Returns whether it did.
    fn join(&mut self, parent: &mut Node, index: usize) -> Result<bool> {
        let [left, right, ..] = &mut parent.children[index..] else { return Ok(false) };
        let separator_bytes = if parent.level == 1 { 0 } else { right.low.name.len() as u64 };
        let fits = left.bytes + right.bytes + separator_bytes <= self.page_bytes;
        if !fits || left.node.get().is_none() || right.node.get().is_none() {
            return Ok(false);
        }
        let mut moved = mem::take(self.open(right)?);
        if let Some(first) = moved.children.first_mut() {
            first.low = mem::take(&mut right.low);
        }
        let joined = self.open(left)?;
        joined.elements.append(&mut moved.elements);
        joined.children.append(&mut moved.children);
        left.measure(self.layout);
        parent.children.remove(index + 1);
        Ok(true)
    }

    /// Cuts a node into pages. `low` is its separator.
    fn split(&self, low: Separator, mut node: Node) -> Vec<Child> {
        let elements = node.elements.iter().map(|element| self.layout.element_bytes(element) as u64);
        let children = node.children.iter().map(|child| self.layout.child_bytes(child) as u64);
        // Two children for each branch keep the height logarithmic, however large the separators are.
        let entries_min = if node.level == 0 { 1 } else { 2 };
        let mut pieces = Vec::new();
        for cut in self.cuts(elements.chain(children).collect(), entries_min).into_iter().rev() {
            if node.level == 0 {
                let separator = self.layout.separator(&node.elements[cut - 1], &node.elements[cut]);
                pieces.push(Child::new(self.layout, separator, Node::leaf(node.elements.split_off(cut))));
            } else {
                let separator = mem::take(&mut node.children[cut].low);
                pieces.push(Child::new(self.layout, separator, Node::branch(node.level, node.children.split_off(cut))));
            }
        }
        node.elements.shrink_to_fit();
        pieces.push(Child::new(self.layout, low, node));
        pieces.reverse();
        pieces
    }

    /// The ascending indexes of the entries that start a new page.
    fn cuts(&self, mut sizes: Vec<u64>, entries_min: usize) -> Vec<usize> {
        let room = self.page_bytes.saturating_sub(Node::default().bytes(self.layout)).max(1);
        let total: u64 = sizes.iter().sum();
        let target = if self.fill == Fill::Even { total.div_ceil(total.div_ceil(room)) } else { room };
        if self.fill == Fill::Right {
            sizes.reverse();
        }
        let mut cuts = Vec::new();
        let mut start = 0;
        let mut filled = 0;
        for (index, size) in sizes.iter().enumerate() {
            let is_full = filled >= target || filled + size > room;
            if is_full && index - start >= entries_min && sizes.len() - index >= entries_min {
                cuts.push(if self.fill == Fill::Right { sizes.len() - index } else { index });
                start = index;
                filled = 0;
            }
            filled += size;
        }
        cuts.sort_unstable();
        cuts
    }
}
