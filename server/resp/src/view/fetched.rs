//! The stored state that commands need, and what has been fetched of it.

use bytes::Bytes;
use kvorum_api::{collection::PageId, frame::Entry};
use kvorum_collections::Pages;
use std::collections::{BTreeMap, BTreeSet};

/// A database number and a key.
pub type Key = (usize, Bytes);
/// Fetched keys; `None` for one that is absent.
pub type Entries = BTreeMap<Key, Option<Entry>>;
/// Fetched pages, by generation and id.
pub type PageMap = BTreeMap<(u64, PageId), Bytes>;
/// Pages that a command needs, by the key of their collection.
pub type MissingPages = BTreeMap<Key, BTreeSet<PageId>>;

/// Rows that a command needs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fetch {
    Key(Key),
    /// The keys that start with this one.
    Prefix(Key),
}

/// The answers to fetches.
#[derive(Clone, Debug, Default)]
pub struct Fetched {
    pub entries: Entries,
    /// By prefix.
    pub listings: BTreeMap<Key, Listing>,
    pub pages: PageMap,
}

/// The keys with a prefix.
#[derive(Clone, Debug)]
pub struct Listing {
    pub keys: Vec<Bytes>,
    /// Lets a commit check that the keys are unchanged.
    pub fingerprint: Bytes,
}

impl Fetched {
    /// Adds newly fetched state. Rows that were fetched before are kept, because commands have already seen them.
    pub fn extend(&mut self, more: Fetched) {
        for (key, entry) in more.entries {
            self.entries.entry(key).or_insert(entry);
        }
        for (prefix, listing) in more.listings {
            self.listings.entry(prefix).or_insert(listing);
        }
        self.pages.extend(more.pages);
    }
}

/// Gives one collection its fetched pages, and notes the others.
pub struct PageSource<'a> {
    pub key: &'a Key,
    /// `None` if it has no stored pages.
    pub generation: Option<u64>,
    pub pages: &'a PageMap,
    pub missing: &'a mut MissingPages,
}

impl Pages for PageSource<'_> {
    fn page(&mut self, id: PageId) -> Option<Bytes> {
        let page = self.pages.get(&(self.generation?, id));
        if page.is_none() {
            self.missing.entry(self.key.clone()).or_default().insert(id);
        }
        page.cloned()
    }
}
