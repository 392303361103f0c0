//! The elements of any collection but a stream, small or paged, and the change from one form to the other.
//!
//! An operation loads every page that it needs before its first edit, so a missing page changes nothing.

use crate::{
    Descriptor, Element, ElementChange, Error, Kind, PageEdits, Pages, Paging, Result, Sizes, Stored,
    edit::Write,
    load::{Loader, Purpose, remaining_bytes},
    page::{Key, Layout, Node, put_string, take_string},
    small::Small,
    tree::{Ids, Tree, overlap},
};
use bytes::Bytes;
use std::{collections::BTreeSet, ops::Range, sync::Arc};

pub const MISMATCH: Error = Error::Corrupt("its row contradicts its descriptor");
const ALL: Range<u64> = 0..u64::MAX;
/// More distinct names than this never fit in a small collection, where each of them would cost a scan.
const SMALL_PUTS_MAX: usize = 4_096;

#[derive(Clone, Debug)]
pub struct Store {
    pub kind: Kind,
    pub sizes: Sizes,
    /// The generation of the stored pages that the trees refer to.
    pub generation: Option<u64>,
    pub changed: bool,
    /// `None` unless changes are noted. An operation that fails may have added to them.
    pub changes: Option<Vec<ElementChange>>,
    form: Form,
}

#[derive(Clone, Debug)]
enum Form {
    Small(Arc<Small>),
    Paged(Trees),
}

#[derive(Clone, Debug)]
struct Trees {
    ranked: Tree,
    /// A sorted set's elements again, by name.
    members: Option<Tree>,
}

impl Trees {
    fn by_name(&self) -> &Tree {
        self.members.as_ref().unwrap_or(&self.ranked)
    }

    fn iter(&self) -> impl Iterator<Item = &Tree> {
        [&self.ranked].into_iter().chain(&self.members)
    }

    fn page_bytes(&self) -> u64 {
        self.iter().map(|tree| tree.root.bytes_below()).sum()
    }

    /// Loads all elements if the collection may be small once `removed` of them are gone.
    fn load_if_small(&self, loader: &mut Loader, sizes: Sizes, removed: u64) -> Result<()> {
        if self.may_be_small(sizes, removed) {
            loader.range(&self.ranked, ALL, Purpose::Read)?;
        }
        Ok(())
    }

    fn may_be_small(&self, sizes: Sizes, removed: u64) -> bool {
        remaining_bytes(self.ranked.bytes(), self.ranked.count(), removed) <= sizes.small_bytes_max as u64 / 2
    }

    /// Returns whether anything changed.
    fn put(&mut self, loader: &mut Loader, sizes: Sizes, elements: Vec<Element>) -> Result<bool> {
        for tree in self.iter() {
            loader.keys(tree, elements.iter().map(|element| tree.layout.key(element)), Purpose::Write)?;
        }
        self.load_if_small(loader, sizes, 0)?;
        loader.check()?;
        let mut different = Vec::new();
        let mut moved = Vec::new();
        for element in in_name_order(elements) {
            match self.by_name().seek(Key::by_name(&element.name))?.1 {
                Some(old) if *old == element => continue,
                Some(old) if self.members.is_some() => moved.push(old.clone()),
                _ => {}
            }
            different.push(element);
        }
        loader.keys(&self.ranked, moved.iter().map(|old| Layout::Scores.key(old)), Purpose::Remove)?;
        loader.check()?;
        let changed = !different.is_empty();
        for element in different {
            if let Some(members) = &mut self.members {
                members.put(element.clone(), sizes.page_bytes)?;
            }
            self.ranked.put(element, sizes.page_bytes)?;
        }
        // Removals come last: the keys of an emptied leaf pass to a sibling, which may not be loaded.
        for old in &moved {
            self.ranked.delete(Layout::Scores.key(old), sizes.page_bytes)?;
        }
        Ok(changed)
    }

    fn delete(&mut self, loader: &mut Loader, sizes: Sizes, names: &[Bytes]) -> Result<()> {
        loader.keys(self.by_name(), names.iter().map(|name| Key::by_name(name)), Purpose::Remove)?;
        self.load_if_small(loader, sizes, names.len() as u64)?;
        loader.check()?;
        let mut found = Vec::new();
        for name in names {
            found.extend(self.by_name().seek(Key::by_name(name))?.1.cloned());
        }
        let found = in_name_order(found);
        if self.members.is_some() {
            loader.keys(&self.ranked, found.iter().map(|element| Layout::Scores.key(element)), Purpose::Remove)?;
            loader.check()?;
        }
        for tree in [&mut self.ranked].into_iter().chain(&mut self.members) {
            for element in &found {
                tree.delete(tree.layout.key(element), sizes.page_bytes)?;
            }
        }
        Ok(())
    }

    fn remove(&mut self, loader: &mut Loader, sizes: Sizes, ranges: &[Range<u64>]) -> Result<()> {
        let may_be_small = self.may_be_small(sizes, ranges.iter().map(|ranks| ranks.end - ranks.start).sum());
        let mut kept_from = 0;
        for ranks in ranges {
            loader.range(&self.ranked, ranks.clone(), Purpose::Remove)?;
            if self.members.is_some() {
                loader.range(&self.ranked, ranks.clone(), Purpose::Read)?;
            }
            if may_be_small {
                loader.range(&self.ranked, kept_from..ranks.start, Purpose::Read)?;
            }
            kept_from = ranks.end;
        }
        if may_be_small {
            loader.range(&self.ranked, kept_from..u64::MAX, Purpose::Read)?;
        }
        loader.check()?;
        if let Some(members) = &mut self.members {
            let mut found = Vec::new();
            for ranks in ranges {
                found.append(&mut self.ranked.range(ranks.clone())?);
            }
            loader.keys(members, found.iter().map(|element| Key::by_name(&element.name)), Purpose::Remove)?;
            loader.check()?;
            for element in &found {
                members.delete(Key::by_name(&element.name), sizes.page_bytes)?;
            }
        }
        for ranks in ranges.iter().rev() {
            self.ranked.remove(ranks.clone(), sizes.page_bytes)?;
        }
        Ok(())
    }
}

impl Store {
    pub fn new(kind: Kind) -> Store {
        Store::of(kind, Form::Small(Arc::new(Small::new(kind))))
    }

    fn of(kind: Kind, form: Form) -> Store {
        Store { kind, sizes: Sizes::default(), generation: None, changed: false, changes: None, form }
    }

    pub fn open(value: &[u8], descriptor: &Descriptor) -> Result<Store> {
        let kind = descriptor.kind;
        let Some(paging) = &descriptor.paging else {
            let small = Small::open(kind, value)?;
            if small.count() as u64 != descriptor.count {
                return Err(MISMATCH);
            }
            return Ok(Store::of(kind, Form::Small(Arc::new(small))));
        };
        let mut roots = paging.root.clone();
        let mut take_tree = |layout| Ok(Tree::open(layout, Node::decode(layout, take_string(&mut roots)?)?));
        let ranked = take_tree(Layout::of(kind))?;
        let members = if kind == Kind::SortedSet { Some(take_tree(Layout::Members)?) } else { None };
        let trees = Trees { ranked, members };
        let counts_agree = trees.iter().all(|tree| tree.count() == descriptor.count);
        if !roots.is_empty() || !counts_agree || trees.page_bytes() != paging.page_bytes {
            return Err(MISMATCH);
        }
        Ok(Store { generation: Some(paging.generation), ..Store::of(kind, Form::Paged(trees)) })
    }

    pub fn finish(&self, seed: u64) -> Option<Stored> {
        let count = self.count();
        if count == 0 {
            return None;
        }
        let mut descriptor = Descriptor { kind: self.kind, count, paging: None };
        let mut edits = PageEdits::default();
        let trees = match &self.form {
            Form::Small(small) => return Some(Stored { value: small.json(), descriptor, edits }),
            Form::Paged(trees) => trees,
        };
        // It stays paged if a leaf is not loaded; the next write loads them all.
        if trees.may_be_small(self.sizes, 0)
            && let Ok(elements) = trees.ranked.range(ALL)
            && let Some(small) = Small::build(self.kind, elements, self.sizes.small_bytes_max / 4 * 3)
        {
            return Some(Stored { value: small.json(), descriptor, edits });
        }
        let mut ids = Ids::new(seed);
        let generation = self.generation.unwrap_or_else(|| ids.draw());
        let mut root = Vec::new();
        for tree in trees.iter() {
            put_string(&mut root, &tree.finish(&mut ids, &mut edits));
        }
        descriptor.paging = Some(Paging { generation, page_bytes: trees.page_bytes(), root: root.into() });
        Some(Stored { value: summary(&descriptor), descriptor, edits })
    }

    pub fn detach(&self, pages: &mut dyn Pages) -> Result<Store> {
        let mut copy = Store { generation: None, changed: true, ..self.clone() };
        if let Form::Paged(trees) = &self.form {
            let mut loader = self.loader(pages);
            for tree in trees.iter() {
                loader.range(tree, ALL, Purpose::Read)?;
            }
            loader.check()?;
            let members = trees.members.as_ref().map(Tree::detach).transpose()?;
            copy.form = Form::Paged(Trees { ranked: trees.ranked.detach()?, members });
        }
        Ok(copy)
    }

    pub fn count(&self) -> u64 {
        match &self.form {
            Form::Small(small) => small.count() as u64,
            Form::Paged(trees) => trees.ranked.count(),
        }
    }

    pub fn bytes(&self) -> u64 {
        match &self.form {
            Form::Small(small) => small.bytes() as u64,
            Form::Paged(trees) => trees.iter().map(Tree::bytes).sum(),
        }
    }

    pub fn is_paged(&self) -> bool {
        matches!(self.form, Form::Paged(_))
    }

    pub fn find(&self, pages: &mut dyn Pages, name: &[u8]) -> Result<Option<Element>> {
        Ok(self.find_many(pages, &[name])?.pop().flatten())
    }

    pub fn find_many(&self, pages: &mut dyn Pages, names: &[impl AsRef<[u8]>]) -> Result<Vec<Option<Element>>> {
        let tree = match &self.form {
            Form::Small(small) => {
                let found = small.find_many(names)?;
                return Ok(found.into_iter().map(|found| found.map(|(_, element)| element)).collect());
            }
            Form::Paged(trees) => trees.by_name(),
        };
        let keys = names.iter().map(|name| Key::by_name(name.as_ref()));
        let mut loader = self.loader(pages);
        loader.keys(tree, keys.clone(), Purpose::Read)?;
        loader.check()?;
        keys.map(|key| Ok(tree.seek(key)?.1.cloned())).collect()
    }

    /// For each key, the number of a sorted set's elements below it.
    pub fn seek(&self, pages: &mut dyn Pages, keys: &[Key]) -> Result<Vec<u64>> {
        let tree = match &self.form {
            Form::Small(small) => return keys.iter().map(|key| Ok(small.seek(*key)? as u64)).collect(),
            Form::Paged(trees) => &trees.ranked,
        };
        let mut loader = self.loader(pages);
        loader.keys(tree, keys.iter().copied(), Purpose::Read)?;
        loader.check()?;
        keys.iter().map(|key| Ok(tree.seek(*key)?.0)).collect()
    }

    pub fn range(&self, pages: &mut dyn Pages, ranks: Range<u64>) -> Result<Vec<Element>> {
        match &self.form {
            Form::Small(small) => small.range(ranks),
            Form::Paged(trees) => self.read(pages, &trees.ranked, ranks),
        }
    }

    pub fn pick(&self, pages: &mut dyn Pages, ranks: &[u64]) -> Result<Vec<Element>> {
        if let Form::Small(small) = &self.form {
            return small.pick(ranks);
        }
        let mut picked = Vec::new();
        let mut missing = false;
        for rank in ranks {
            match self.range(pages, *rank..rank.saturating_add(1)) {
                Ok(mut element) => picked.append(&mut element),
                Err(Error::Missing) => missing = true,
                Err(error) => return Err(error),
            }
        }
        if missing { Err(Error::Missing) } else { Ok(picked) }
    }

    pub fn scan(&self, pages: &mut dyn Pages, cursor: u64, count: u64) -> Result<(u64, Vec<Element>)> {
        let tree = match &self.form {
            Form::Small(small) => return Ok((0, small.range(ALL)?)),
            Form::Paged(trees) => trees.by_name(),
        };
        let key = Key { order: cursor, name: &[] };
        let mut loader = self.loader(pages);
        loader.keys(tree, [key].into_iter(), Purpose::Read)?;
        loader.check()?;
        let (start, _) = tree.seek(key)?;
        let mut elements = self.read(pages, tree, start..start.saturating_add(count.max(1)))?;
        // A cursor cannot point between names with one hash, so they are returned together.
        loop {
            let rank = start + elements.len() as u64;
            let Some(next) = self.read(pages, tree, rank..rank + 1)?.pop() else { return Ok((0, elements)) };
            let hash = Key::by_name(&next.name).order;
            if elements.last().is_some_and(|last| Key::by_name(&last.name).order != hash) {
                return Ok((hash, elements));
            }
            elements.push(next);
        }
    }

    /// Adds or replaces elements by name, and returns how many are new.
    pub fn put(&mut self, pages: &mut dyn Pages, mut elements: Vec<Element>) -> Result<u64> {
        for element in &mut elements {
            if element.score.is_nan() {
                return Err(Error::NotANumber);
            }
            // The sum turns -0 into 0.
            element.score += 0.0;
        }
        if let Some(changes) = &mut self.changes {
            changes.extend(elements.iter().cloned().map(ElementChange::Put));
        }
        let before = self.count();
        let mut loader = self.loader(pages);
        match &mut self.form {
            Form::Paged(trees) => self.changed |= trees.put(&mut loader, self.sizes, elements)?,
            Form::Small(small) if elements.len() > SMALL_PUTS_MAX => {
                let mut all = small.range(ALL)?;
                all.append(&mut elements);
                self.changed = true;
                self.build(in_name_order(all))?;
            }
            Form::Small(small) => {
                for (index, element) in elements.iter().enumerate() {
                    let found = small.find(&element.name);
                    if let Some(old) = found
                        && small.get(old)? == *element
                    {
                        continue;
                    }
                    self.changed = true;
                    if !Arc::make_mut(small).put(element, found, self.sizes.small_bytes_max)? {
                        let mut all = small.range(ALL)?;
                        all.extend(elements.drain(index..));
                        self.build(in_name_order(all))?;
                        break;
                    }
                }
            }
        }
        Ok(self.count().saturating_sub(before))
    }

    /// Puts elements into a list. `write.rank` must be within it, or at its end if nothing is replaced.
    pub fn write(&mut self, pages: &mut dyn Pages, write: Write) -> Result<()> {
        if write.elements.is_empty() {
            return Ok(());
        }
        let mut loader = self.loader(pages);
        let replaced = write.rank..write.rank + u64::from(write.replaces);
        match &mut self.form {
            Form::Small(small) => {
                if small.range(replaced.clone())? == write.elements {
                    return Ok(());
                }
                let place = replaced.start as usize..replaced.end as usize;
                if !Arc::make_mut(small).splice(place.clone(), &write.elements, self.sizes.small_bytes_max) {
                    let mut all = small.range(ALL)?;
                    all.splice(place, write.elements);
                    self.build(all)?;
                }
            }
            Form::Paged(trees) => {
                let rank = write.rank.min(trees.ranked.count() - 1);
                loader.range(&trees.ranked, rank..rank + 1, Purpose::Write)?;
                trees.load_if_small(&mut loader, self.sizes, 0)?;
                loader.check()?;
                if write.replaces && trees.ranked.range(replaced)? == write.elements {
                    return Ok(());
                }
                trees.ranked.write(write, self.sizes.page_bytes)?;
            }
        }
        self.changed = true;
        Ok(())
    }

    /// Removes elements by name, and returns how many there were.
    pub fn delete(&mut self, pages: &mut dyn Pages, names: &[Bytes]) -> Result<u64> {
        if self.changes.is_some() {
            let found = self.find_many(pages, names)?;
            self.note_removed(found.into_iter().flatten());
        }
        let before = self.count();
        let mut loader = self.loader(pages);
        match &mut self.form {
            Form::Paged(trees) => trees.delete(&mut loader, self.sizes, names)?,
            Form::Small(small) => {
                let indexes: BTreeSet<usize> = small.find_many(names)?.iter().flatten().map(|found| found.0).collect();
                for index in indexes.into_iter().rev() {
                    Arc::make_mut(small).remove(index..index + 1);
                }
            }
        }
        Ok(self.note_removal(before))
    }

    /// Removes ranges, which ascend and do not overlap, and returns how many elements they held.
    pub fn remove(&mut self, pages: &mut dyn Pages, ranges: &[Range<u64>]) -> Result<u64> {
        let before = self.count();
        let clamped = ranges.iter().map(|ranks| overlap(ranks, 0, before));
        let ranges: Vec<Range<u64>> = clamped.filter(|ranks| !ranks.is_empty()).collect();
        if self.changes.is_some() {
            for ranks in &ranges {
                let found = self.range(pages, ranks.clone())?;
                self.note_removed(found);
            }
        }
        let mut loader = self.loader(pages);
        match &mut self.form {
            Form::Paged(trees) => trees.remove(&mut loader, self.sizes, &ranges)?,
            Form::Small(small) => {
                for ranks in ranges.iter().rev() {
                    Arc::make_mut(small).remove(ranks.start as usize..ranks.end as usize);
                }
            }
        }
        Ok(self.note_removal(before))
    }

    /// Removes a range and returns its elements.
    pub fn take(&mut self, pages: &mut dyn Pages, ranks: Range<u64>) -> Result<Vec<Element>> {
        if let Form::Paged(trees) = &self.form {
            // Asks for the siblings in the same round as the elements.
            let mut loader = self.loader(pages);
            loader.range(&trees.ranked, ranks.clone(), Purpose::Read)?;
            loader.range(&trees.ranked, ranks.clone(), Purpose::Remove)?;
            loader.check()?;
        }
        let elements = self.range(pages, ranks.clone())?;
        self.remove(pages, &[ranks])?;
        Ok(elements)
    }

    fn note_removed(&mut self, elements: impl IntoIterator<Item = Element>) {
        if let Some(changes) = &mut self.changes {
            changes.extend(elements.into_iter().map(|element| ElementChange::Removed(element.name)));
        }
    }

    fn loader<'a>(&self, pages: &'a mut dyn Pages) -> Loader<'a> {
        Loader::new(pages, self.sizes.page_bytes)
    }

    fn read(&self, pages: &mut dyn Pages, tree: &Tree, ranks: Range<u64>) -> Result<Vec<Element>> {
        let mut loader = self.loader(pages);
        loader.range(tree, ranks.clone(), Purpose::Read)?;
        loader.check()?;
        tree.range(ranks)
    }

    /// Makes it paged. The elements are in a list's order, or in name order.
    fn build(&mut self, mut elements: Vec<Element>) -> Result<()> {
        let mut members = None;
        if self.kind == Kind::SortedSet {
            members = Some(Tree::build(Layout::Members, elements.clone(), self.sizes.page_bytes)?);
            elements.sort_unstable_by(|a, b| Layout::Scores.key(a).cmp(&Layout::Scores.key(b)));
        }
        let ranked = Tree::build(Layout::of(self.kind), elements, self.sizes.page_bytes)?;
        self.form = Form::Paged(Trees { ranked, members });
        Ok(())
    }

    /// Returns how many of `before` elements are gone. An emptied collection starts again as a new one.
    fn note_removal(&mut self, before: u64) -> u64 {
        let count = self.count();
        self.changed |= count != before;
        if count == 0 && self.is_paged() {
            self.form = Form::Small(Arc::new(Small::new(self.kind)));
            self.generation = None;
        }
        before - count
    }
}

/// The value of a paged collection's row.
pub fn summary(Descriptor { kind, count, .. }: &Descriptor) -> Bytes {
    format!(r#"{{"$collection":"{kind}","count":{count}}}"#).into()
}

/// Sorts by the names' keys, and keeps the last element of each name.
fn in_name_order(elements: Vec<Element>) -> Vec<Element> {
    let hashed = elements.into_iter().rev().map(|element| (Key::by_name(&element.name).order, element));
    let mut hashed: Vec<(u64, Element)> = hashed.collect();
    hashed.sort_by(|a, b| a.0.cmp(&b.0).then_with(|| a.1.name.cmp(&b.1.name)));
    hashed.dedup_by(|a, b| a.1.name == b.1.name);
    hashed.into_iter().map(|(_, element)| element).collect()
}
