//! What a key holds while commands run, and the types of collections.

use crate::reply::Result;
use bytes::Bytes;
use kvorum_api::{Expiry, collection::Kind, frame::Entry, limits::EXPIRES_MS_MAX};
use kvorum_collections::{Collection, Hash, List, Set, SortedSet, Stream};

/// A string.
#[derive(Clone, Debug, Default)]
pub struct Value {
    pub bytes: Bytes,
    /// The expiry. A time to live stays relative until it is stored, so that it is counted on the shard's clock.
    pub expiry: Option<Expiry>,
}

/// What is known of a key without its contents.
#[derive(Clone, Copy, Debug)]
pub struct Head {
    /// `None` for a string.
    pub kind: Option<Kind>,
    pub expiry: Option<Expiry>,
}

#[derive(Clone, Debug)]
pub enum Content {
    String(Bytes),
    Collection(Collection),
}

/// A value of any type.
#[derive(Clone, Debug)]
pub struct Item {
    pub content: Content,
    pub expiry: Option<Expiry>,
    /// The size of the longest element that commands have added to a collection.
    pub element_bytes: usize,
    /// Whether commands have changed only the expiry of the stored value.
    pub is_touch: bool,
}

impl Head {
    pub fn of(entry: &Entry) -> Head {
        // The expiry is clamped, because a time to live that another protocol set can end later than any time that a
        // write may name.
        let expiry = Expiry::own_ms(entry.expires_ms).map(|expires_ms| Expiry::At(expires_ms.min(EXPIRES_MS_MAX)));
        Head { kind: entry.descriptor().map(|descriptor| descriptor.kind), expiry }
    }
}

impl Item {
    pub fn new(content: Content, expiry: Option<Expiry>) -> Item {
        Item { content, expiry, element_bytes: 0, is_touch: false }
    }

    /// Decodes a stored entry without reading any page.
    pub fn open(entry: &Entry) -> Result<Item> {
        let content = match entry.descriptor() {
            Some(descriptor) => Content::Collection(Collection::open(&entry.value, &descriptor)?),
            None => Content::String(entry.value.clone()),
        };
        Ok(Item::new(content, Head::of(entry).expiry))
    }

    pub fn head(&self) -> Head {
        Head { kind: self.collection().map(Collection::kind), expiry: self.expiry }
    }

    pub fn collection(&self) -> Option<&Collection> {
        match &self.content {
            Content::Collection(collection) => Some(collection),
            Content::String(_) => None,
        }
    }
}

/// A type of collection. Its default is empty.
pub trait Typed: Default {
    const KIND: Kind;

    fn of(collection: &Collection) -> Option<&Self>;

    fn of_mut(collection: &mut Collection) -> Option<&mut Self>;
}

macro_rules! typed {
    ($($name:ident),*) => {$(
        impl Typed for $name {
            const KIND: Kind = Kind::$name;

            fn of(collection: &Collection) -> Option<&Self> {
                if let Collection::$name(typed) = collection { Some(typed) } else { None }
            }

            fn of_mut(collection: &mut Collection) -> Option<&mut Self> {
                if let Collection::$name(typed) = collection { Some(typed) } else { None }
            }
        }
    )*};
}

typed!(Hash, Set, SortedSet, List, Stream);
