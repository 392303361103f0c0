//! Hashes, sets, sorted sets and lists, and how they are stored in a row and its pages. Pure.
