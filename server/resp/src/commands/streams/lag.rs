//! A consumer group's `entries-read` and `lag`, by Valkey's rules. Pure.
//!
//! A stream counts the entries that were ever added, and a group those up to its last delivered id. The lag is their
//! difference. The group's counter is reliable while no entry ahead of it was removed. Otherwise it is derived from the
//! id, which is possible only at the two ends of the stream.

use crate::reply::Result;
use kvorum_collections::{Group, Pages, Stream, StreamHeader, StreamId};

/// What the rules need of a stream.
pub struct StreamExtent {
    /// `None` if it has no entry.
    pub first_id: Option<StreamId>,
    header: StreamHeader,
    length: u64,
}

impl StreamExtent {
    pub fn of(stream: &Stream, pages: &mut dyn Pages) -> Result<StreamExtent> {
        Ok(StreamExtent { first_id: stream.first_id(pages)?, header: stream.header(), length: stream.len() })
    }

    /// Moves a group to the next entry, which has this id.
    pub fn advance(&self, group: &mut Group, id: StreamId) {
        let may_be_trimmed = self.first_id.is_some_and(|first| group.last_delivered_id < first);
        group.entries_read = match self.counter(group) {
            Some(read) if !may_be_trimmed => Some(read.saturating_add(1)),
            _ => self.added_up_to(id),
        };
        group.last_delivered_id = id;
    }

    /// `None` if it is unknown. `ENTRIESREAD` can make it negative.
    pub fn lag(&self, group: &Group) -> Option<i64> {
        if self.header.entries_added == 0 {
            return Some(0);
        }
        let read = self.counter(group).or_else(|| self.added_up_to(group.last_delivered_id))?;
        Some(self.header.entries_added.wrapping_sub(read) as i64)
    }

    /// The group's counter, unless `XDEL` has removed an entry ahead of it.
    fn counter(&self, group: &Group) -> Option<u64> {
        let deleted = self.header.max_deleted_id;
        let has_gap = self.length > 0 && deleted != StreamId::MIN && deleted >= group.last_delivered_id;
        if has_gap { None } else { group.entries_read }
    }

    /// How many entries were ever added with this id or a lower one, counting all that were trimmed.
    fn added_up_to(&self, id: StreamId) -> Option<u64> {
        let StreamHeader { last_id, max_deleted_id, entries_added } = self.header;
        if id > last_id {
            return None;
        }
        let first_id = match self.first_id {
            Some(first_id) if id < last_id => first_id,
            _ => return Some(entries_added),
        };
        let has_gap = max_deleted_id >= first_id || (id != StreamId::MIN && id < max_deleted_id);
        if has_gap || id > first_id {
            return None;
        }
        Some(entries_added.saturating_sub(self.length) + u64::from(id == first_id))
    }
}
