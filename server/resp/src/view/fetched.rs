//! The stored state that commands need, and what has been fetched of it.

use bytes::Bytes;
use kvorum_api::{Version, collection::PageId, frame::Entry};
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
    /// A key whose value is not needed.
    Head(Key),
    /// The keys that start with this one.
    Prefix(Key),
}

/// The answers to fetches.
#[derive(Clone, Debug, Default)]
pub struct Fetched {
    pub entries: Entries,
    /// Keys that exist and were read without their values and types. They are not in `entries`.
    pub heads: Entries,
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

impl Fetch {
    pub fn key(&self) -> &Key {
        let (Fetch::Key(key) | Fetch::Head(key) | Fetch::Prefix(key)) = self;
        key
    }
}

impl Fetched {
    /// The version of a key's row or head; `None` if it is absent or was not fetched.
    pub fn version_of(&self, key: &Key) -> Option<Version> {
        let found = self.entries.get(key).or_else(|| self.heads.get(key))?;
        Some(found.as_ref()?.version)
    }

    /// Adds the result of a read without the value. Of an absent key, that is all there is to know.
    pub fn add_head(&mut self, key: Key, head: Option<Entry>) {
        if head.is_some() {
            self.heads.insert(key, head);
        } else {
            self.entries.insert(key, None);
        }
    }

    /// Adds newly fetched state. Rows that were fetched before are kept, because commands have already seen them.
    /// A row replaces its head.
    pub fn extend(&mut self, more: Fetched) {
        for (key, entry) in more.entries {
            self.heads.remove(&key);
            self.entries.entry(key).or_insert(entry);
        }
        for (key, head) in more.heads {
            if !self.entries.contains_key(&key) {
                self.heads.entry(key).or_insert(head);
            }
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
