//! Sorted dictionary of the distinct strings of one column in one chunk.
//!
//! **Invariant.** Strings are strictly ascending, so codes compare like their strings.

use crate::intern::Texts;
use std::{ops::Deref, sync::Arc};

/// Distinct strings in ascending order. A string's code is its index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dictionary(Arc<Texts>);

impl Dictionary {
    /// Builds a dictionary; `None` if the strings are not strictly ascending.
    #[must_use]
    pub fn of_sorted<'a>(sorted: impl IntoIterator<Item = &'a str>) -> Option<Dictionary> {
        let mut texts = Texts::default();
        let mut last = None;
        for entry in sorted {
            if last.is_some_and(|last| last >= entry) {
                return None;
            }
            texts.push(entry);
            last = Some(entry);
        }
        texts.shrink();
        Some(Dictionary(Arc::new(texts)))
    }
}

impl Deref for Dictionary {
    type Target = Texts;

    fn deref(&self) -> &Texts {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dictionary_requires_strictly_ascending_strings() {
        let dictionary = Dictionary::of_sorted(["", "JFK", "LGA"]).unwrap();
        assert_eq!(dictionary.iter().collect::<Vec<_>>(), ["", "JFK", "LGA"]);
        assert_eq!(dictionary.get(1), "JFK");
        assert!(Dictionary::of_sorted(["b", "a"]).is_none());
        assert!(Dictionary::of_sorted(["a", "a"]).is_none());
        assert!(Dictionary::of_sorted([]).unwrap().is_empty());
    }
}
