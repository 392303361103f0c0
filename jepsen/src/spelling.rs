//! Levenshtein distance, for suggesting a known name in place of a misspelled one.

pub(crate) use strsim::levenshtein as distance;
