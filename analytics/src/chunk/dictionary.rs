//! Dictionary: the distinct texts of one column of one chunk, in order.
//!
//! **Invariant.** Texts ascend strictly, so that codes compare as their texts do.

use crate::intern::Texts;
use std::{ops::Deref, sync::Arc};

/// Distinct texts, ascending; the code of a text is its place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dictionary(Arc<Texts>);

impl Dictionary {
    /// A dictionary of texts that ascend strictly; `None` if they do not.
    #[must_use]
    pub fn of_sorted<'a>(sorted: impl IntoIterator<Item = &'a str>) -> Option<Dictionary> {
        let (mut texts, mut last) = (Texts::default(), None);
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
