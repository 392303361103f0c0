//! Tests of the public interface, over a row and its pages in memory.

mod costs;
mod format;
mod model;
mod stream;

use crate::{
    Collection, Element, Error, Kind, PageId, Pages, Result, Sizes, Stored,
    page::{Layout, Node, take_string},
    tree::Ids,
};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// Makes trees of several levels from a few hundred elements.
const TINY: Sizes = Sizes { small_bytes_max: 400, page_bytes: 160 };
const ELEMENT_KINDS: [Kind; 4] = [Kind::Hash, Kind::Set, Kind::SortedSet, Kind::List];

fn text(text: impl ToString) -> Bytes {
    text.to_string().into()
}

/// What the operations since the last opening cost.
#[derive(Clone, Copy, Debug, Default)]
struct Cost {
    rounds: usize,
    pages_read: usize,
    bytes_read: usize,
    pages_written: usize,
    /// Includes the row.
    bytes_written: usize,
}

/// Hands out only pages that were fetched.
#[derive(Default)]
struct Cache {
    fetched: BTreeMap<PageId, Bytes>,
    wanted: BTreeSet<PageId>,
}

impl Pages for Cache {
    fn page(&mut self, id: PageId) -> Option<Bytes> {
        let page = self.fetched.get(&id).cloned();
        if page.is_none() {
            self.wanted.insert(id);
        }
        page
    }
}

/// One key, stored as a shard stores it.
struct Database {
    kind: Kind,
    sizes: Sizes,
    row: Option<Stored>,
    pages: BTreeMap<PageId, Bytes>,
    cache: Cache,
    cost: Cost,
    rng: Ids,
    /// Whether a round leaves some of the wanted pages unfetched.
    withholds: bool,
}

impl Database {
    fn new(kind: Kind, sizes: Sizes, seed: u64) -> Database {
        Database {
            kind,
            sizes,
            row: None,
            pages: BTreeMap::new(),
            cache: Cache::default(),
            cost: Cost::default(),
            rng: Ids::new(seed),
            withholds: false,
        }
    }

    /// Opens the row with an empty cache.
    fn open(&mut self) -> Collection {
        self.cache = Cache::default();
        self.cost = Cost::default();
        let collection = match &self.row {
            Some(row) => Collection::open(&row.value, &row.descriptor).expect("a finished row opens"),
            None => Collection::new(self.kind),
        };
        collection.with_sizes(self.sizes)
    }

    /// Repeats an operation until it has its pages.
    fn run<T>(&mut self, mut operation: impl FnMut(&mut dyn Pages) -> Result<T>) -> T {
        loop {
            let result = operation(&mut self.cache);
            let wanted = std::mem::take(&mut self.cache.wanted);
            assert_eq!(matches!(result, Err(Error::Missing)), !wanted.is_empty());
            if wanted.is_empty() {
                return result.expect("the operation succeeds");
            }
            self.cost.rounds += 1;
            for id in wanted {
                if !self.withholds || !self.rng.draw().is_multiple_of(4) {
                    self.cost.pages_read += 1;
                    self.cost.bytes_read += self.pages[&id].len();
                    self.cache.fetched.insert(id, self.pages[&id].clone());
                }
            }
        }
    }

    fn commit(&mut self, collection: &Collection) {
        let generation = |row: &Option<Stored>| Some(row.as_ref()?.descriptor.paging.as_ref()?.generation);
        let row = collection.finish(self.rng.draw());
        if generation(&row) != generation(&self.row) {
            self.pages.clear();
        }
        if let Some(row) = &row {
            for id in &row.edits.removed {
                assert!(self.pages.remove(id).is_some(), "a removed page was stored");
            }
            for (id, page) in &row.edits.added {
                assert!(self.pages.insert(*id, page.clone()).is_none(), "an added page is new");
            }
            self.cost.pages_written = row.edits.added.len();
            self.cost.bytes_written = row.value.len() + row.descriptor.encoded_bytes() + row.edits.bytes();
        }
        self.row = row;
    }

    /// Runs one operation on a freshly opened row, and commits it if it changed anything.
    fn apply<T>(&mut self, mut operation: impl FnMut(&mut Collection, &mut dyn Pages) -> Result<T>) -> T {
        let mut collection = self.open();
        let output = self.run(|pages| operation(&mut collection, pages));
        if collection.is_changed() {
            self.commit(&collection);
        }
        output
    }

    fn extend(&mut self, elements: &[Element]) -> u64 {
        self.apply(|collection, pages| collection.extend(pages, elements.to_vec()))
    }

    fn page_bytes(&self) -> usize {
        self.pages.values().map(Bytes::len).sum()
    }

    /// Checks the row's sizes, and that exactly the reachable pages are stored. Returns the level of the highest root.
    fn check(&self) -> u8 {
        let mut reachable = Vec::new();
        let mut level = 0;
        if let Some(paging) = self.row.as_ref().and_then(|row| row.descriptor.paging.as_ref()) {
            assert_eq!(paging.page_bytes, self.page_bytes() as u64);
            let header_bytes = if self.kind == Kind::Stream { 48 } else { 0 };
            let mut roots = paging.root.slice(header_bytes..);
            assert!(roots.len() <= self.sizes.page_bytes + 4);
            let mut layout = Layout::of(self.kind);
            while !roots.is_empty() {
                let root = take_string(&mut roots).expect("a root");
                if !root.is_empty() {
                    level = level.max(self.walk(layout, root, &mut reachable));
                }
                if layout == Layout::Scores {
                    layout = Layout::Members;
                }
            }
        } else if let Some(row) = &self.row {
            assert!(row.value.len() <= self.sizes.small_bytes_max);
            assert!(serde_json::from_slice::<serde::de::IgnoredAny>(&row.value).is_ok());
        }
        reachable.sort_unstable();
        assert!(reachable.iter().eq(self.pages.keys()));
        level
    }

    fn walk(&self, layout: Layout, page: Bytes, reachable: &mut Vec<PageId>) -> u8 {
        let bytes = page.len();
        let node = Node::decode(layout, page).expect("a stored page decodes");
        assert!(bytes <= self.sizes.page_bytes || node.elements.len() <= 1, "only one element overfills a leaf");
        for id in node.children.iter().filter_map(|child| child.id) {
            reachable.push(id);
            assert_eq!(self.walk(layout, self.pages[&id].clone(), reachable) + 1, node.level);
        }
        node.level
    }
}

/// Runs `$body` with the collection's inner type, which must be one of the given kinds.
macro_rules! with {
    ($collection:expr, $($kind:ident)|+, $inner:ident => $body:expr) => {
        match $collection {
            $(Collection::$kind($inner) => $body,)+
            _ => panic!("another kind"),
        }
    };
}
use with;
