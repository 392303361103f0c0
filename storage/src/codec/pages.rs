//! Binary encoding of what collections add to commands, changes and the engine.
//!
//! ```text
//!   put           key │ value │ descriptor │ added: (id │ page) … │ removed: id … │ ttl_ms? │ condition
//!   read          key │ generation │ ids │ bytes max
//!   page change   generation │ added ids │ removed ids
//!
//!   page           │ 1 │ bytes … │
//!   garbage mark   │ 1 │ stamp │ next id │
//! ```

use super::{
    Reader, Writer,
    field::{self, DecodeResult, Field, put_list, with},
};
use crate::{
    pages::{CollectionPut, GarbageMark, PageChange, PageCounts, PageRead, StoredPage},
    record,
};
use bytes::Bytes;
use kvorum_api::collection::{Descriptor, PageEdits, PageId};
use std::sync::Arc;

/// The format of the pages and marks this build writes.
const FORMAT: u8 = 1;

with!(Descriptor, |writer, it| writer.bytes(&it.encode()), |reader| {
    Descriptor::decode(reader.bytes()?).ok_or_else(|| reader.format_error("a malformed collection descriptor"))
});

record!(PageEdits { added, removed });
record!(CollectionPut { key, value, descriptor, edits, ttl_ms, condition });
record!(PageRead { key, generation, ids, bytes_max });
record!(StoredPage { key, generation, id, bytes });
record!(PageCounts { pages, marks });
record!(GarbageMark { stamp, next_id });

impl Field for PageChange {
    fn put(&self, writer: &mut Writer) {
        writer.u64(self.generation);
        put_list(writer, self.edits.added.iter().map(|(id, _)| id));
        self.edits.removed.put(writer);
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        let generation = reader.u64()?;
        let added = Vec::<PageId>::get(reader)?.into_iter().map(|id| (id, Bytes::new())).collect();
        Ok(PageChange { generation, edits: Arc::new(PageEdits { added, removed: Field::get(reader)? }) })
    }
}

/// The stored value of a page, and of its undo row.
pub(crate) fn encode_page(page: &[u8]) -> Bytes {
    let mut writer = Writer::new(FORMAT, page.len());
    writer.rest(page);
    writer.finish()
}

pub(crate) fn decode_page(bytes: Bytes) -> DecodeResult<Bytes> {
    Ok(Reader::open("page of a collection", bytes, FORMAT)?.rest())
}

pub(crate) fn encode_mark(mark: &GarbageMark) -> Bytes {
    field::encode(FORMAT, mark)
}

pub(crate) fn decode_mark(bytes: Bytes) -> DecodeResult<GarbageMark> {
    field::decode("garbage mark", bytes, FORMAT)
}
