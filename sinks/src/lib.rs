//! Sinks: the systems that a node delivers changes to.
