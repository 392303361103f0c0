//! A counted B+ tree with copy-on-write nodes. Reads and edits use only pages that a `Loader` has loaded.

use crate::{
    Element, Error, PageEdits, PageId, Result,
    edit::{Editor, Fill, Write},
    page::{Child, Key, Layout, Node, count_of},
};
use std::{ops::Range, sync::Arc};
use xxhash_rust::xxh3::xxh3_64;

#[derive(Clone, Debug)]
pub struct Tree {
    pub layout: Layout,
    pub root: Arc<Node>,
    /// Stored pages that edits have replaced or dropped.
    removed: Arc<Vec<PageId>>,
}

/// Derives page ids and a generation from a random seed.
pub struct Ids {
    seed: u64,
    drawn: u64,
}

impl Ids {
    pub fn new(seed: u64) -> Ids {
        Ids { seed, drawn: 0 }
    }

    pub fn draw(&mut self) -> u64 {
        self.drawn += 1;
        xxh3_64(&((u128::from(self.seed) << 64) | u128::from(self.drawn)).to_be_bytes())
    }
}

impl Tree {
    pub fn open(layout: Layout, root: Node) -> Tree {
        Tree { layout, root: Arc::new(root), removed: Arc::default() }
    }

    /// Packs elements, which are in the layout's order, into full pages.
    pub fn build(layout: Layout, elements: Vec<Element>, page_bytes: usize) -> Result<Tree> {
        let mut tree = Tree::open(layout, Node::leaf(elements));
        tree.edit(page_bytes, Fill::Even, |_, _| Ok(()))?;
        Ok(tree)
    }

    pub fn count(&self) -> u64 {
        self.root.count()
    }

    /// The size of the root and all pages.
    pub fn bytes(&self) -> u64 {
        self.root.bytes(self.layout) + self.root.bytes_below()
    }

    /// The number of elements below `key`, and the element with that key.
    pub fn seek(&self, key: Key) -> Result<(u64, Option<&Element>)> {
        let mut node = &*self.root;
        let mut rank = 0;
        while node.level > 0 {
            let index = node.route(key);
            rank += count_of(&node.children[..index]);
            node = node.children[index].loaded()?;
        }
        match node.elements.binary_search_by(|element| self.layout.key(element).cmp(&key)) {
            Ok(index) => Ok((rank + index as u64, Some(&node.elements[index]))),
            Err(index) => Ok((rank + index as u64, None)),
        }
    }

    pub fn range(&self, ranks: Range<u64>) -> Result<Vec<Element>> {
        let mut elements = Vec::new();
        collect(&self.root, ranks, &mut elements)?;
        Ok(elements)
    }

    /// Adds an element, or replaces the one with its key.
    pub fn put(&mut self, element: Element, page_bytes: usize) -> Result<()> {
        let (rank, found) = self.seek(self.layout.key(&element))?;
        let replaces = found.is_some();
        self.write(Write { rank, replaces, elements: vec![element] }, page_bytes)
    }

    pub fn write(&mut self, write: Write, page_bytes: usize) -> Result<()> {
        let fill = match write.rank {
            _ if write.replaces => Fill::Even,
            0 => Fill::Right,
            rank if rank == self.count() => Fill::Left,
            _ => Fill::Even,
        };
        self.edit(page_bytes, fill, |editor, root| editor.write(root, write))
    }

    /// Removes the element with this key, which must exist.
    pub fn delete(&mut self, key: Key, page_bytes: usize) -> Result<()> {
        let (rank, found) = self.seek(key)?;
        if found.is_none() {
            return Err(Error::Corrupt("an element is not where its key belongs"));
        }
        self.remove(rank..rank + 1, page_bytes)
    }

    pub fn remove(&mut self, ranks: Range<u64>, page_bytes: usize) -> Result<()> {
        self.edit(page_bytes, Fill::Even, |editor, root| editor.remove(root, ranks))
    }

    fn edit(
        &mut self,
        page_bytes: usize,
        fill: Fill,
        change: impl FnOnce(&mut Editor, &mut Node) -> Result<()>,
    ) -> Result<()> {
        let removed = Arc::make_mut(&mut self.removed);
        let mut editor = Editor { layout: self.layout, page_bytes: page_bytes as u64, fill, removed };
        let root = Arc::make_mut(&mut self.root);
        change(&mut editor, root)?;
        editor.resize_root(root)
    }

    /// A copy that refers to no stored page. Every page must be loaded.
    pub fn detach(&self) -> Result<Tree> {
        Ok(Tree::open(self.layout, without_ids(&self.root)?))
    }

    /// Returns the root's bytes, and adds the changed pages to `edits`.
    pub fn finish(&self, ids: &mut Ids, edits: &mut PageEdits) -> Vec<u8> {
        edits.removed.extend_from_slice(&self.removed);
        self.encode(&self.root, ids, edits)
    }

    fn encode(&self, node: &Node, ids: &mut Ids, edits: &mut PageEdits) -> Vec<u8> {
        node.encode(self.layout, &mut |child| {
            if let Some(id) = child.id {
                return id;
            }
            let page = self.encode(child.node.get().expect("a child without an id has a node"), ids, edits);
            let id = ids.draw();
            edits.added.push((id, page.into()));
            id
        })
    }
}

/// The part of `ranks` that falls among the `count` elements from `start`, relative to `start`. It is never inverted.
pub fn overlap(ranks: &Range<u64>, start: u64, count: u64) -> Range<u64> {
    let end = ranks.end.saturating_sub(start).min(count);
    ranks.start.saturating_sub(start).min(end)..end
}

fn collect(node: &Node, ranks: Range<u64>, elements: &mut Vec<Element>) -> Result<()> {
    let own = overlap(&ranks, 0, node.elements.len() as u64);
    elements.extend_from_slice(&node.elements[own.start as usize..own.end as usize]);
    let mut start = 0;
    for child in &node.children {
        let part = overlap(&ranks, start, child.count);
        if !part.is_empty() {
            collect(child.loaded()?, part, elements)?;
        }
        start += child.count;
    }
    Ok(())
}

fn without_ids(node: &Node) -> Result<Node> {
    let mut copy = node.clone();
    for child in &mut copy.children {
        let below = Arc::new(without_ids(child.loaded()?)?);
        *child = Child { id: None, node: below.into(), low: child.low.clone(), ..*child };
    }
    Ok(copy)
}
