//! Encoding by composition: a record is its fields in order, an enum a tag and then its variant's fields.
//!
//! An option starts with 0 or 1, a result with 0 or 1 for an error, and a list, set or map with its count.
//!
//! ```
//! use kvorum_storage::{message, record, tagged};
//!
//! struct Range { start: u32, end: Option<u32> }
//! enum Request { Ping, Scan { range: Range }, Get(String) }
//!
//! record!(Range { start, end });
//! tagged!(Request { 0 => Ping {}, 1 => Scan { range }, 2 => Get { 0: key } });
//! message!(Request, 7, "request");
//!
//! let scan = Request::Scan { range: Range { start: 5, end: None } };
//! assert_eq!(scan.encode(), [7, 1, 0, 0, 0, 5, 0][..]);
//! ```

use super::{Reader, Writer};
use crate::error::StorageError;
use bytes::Bytes;
use kvorum_api::{
    ConsumerId, GroupId, KeyspaceId, LogPosition, NodeId, OperatorId, ReplicaId, ShardId, Stamp, StartCount, Version,
    VersionVector,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

pub type DecodeResult<T> = Result<T, StorageError>;

/// Bytes reserved for a record of unknown size.
const CAPACITY: usize = 64;

/// Items reserved for a list before any of them is read. An item may take more memory than input.
const RESERVED_ITEMS_MAX: usize = 256;

/// The default layout of a [`Field`].
#[derive(Debug)]
pub enum Plain {}

/// A value with a binary form inside a record.
///
/// `Layout` is an empty marker type. With one of its own, a crate can implement this trait for another crate's type, or
/// give a type a second form. It is inferred for a type with one form; otherwise the macros need `field as Layout`.
pub trait Field<Layout = Plain>: Sized {
    /// No value takes fewer bytes. A list whose count cannot fit into the input is refused before it is read.
    const BYTES_MIN: usize = 1;

    fn put(&self, writer: &mut Writer);

    /// The reverse of [`Field::put`].
    ///
    /// # Errors
    /// Malformed bytes.
    fn get(reader: &mut Reader) -> DecodeResult<Self>;
}

/// Encodes a whole record: the format number, then the value.
pub fn encode<Layout>(format: u8, value: &impl Field<Layout>) -> Bytes {
    encode_with_capacity(format, CAPACITY, value)
}

/// Like [`encode`], for a value that takes about `capacity` bytes.
pub fn encode_with_capacity<Layout>(format: u8, capacity: usize, value: &impl Field<Layout>) -> Bytes {
    let mut writer = Writer::new(format, capacity);
    value.put(&mut writer);
    writer.finish()
}

/// Like [`encode`] for a `Vec`.
pub fn encode_list<T: Field<Layout>, Layout>(format: u8, items: &[T]) -> Bytes {
    let mut writer = Writer::new(format, 4 + items.len() * T::BYTES_MIN);
    put_list(&mut writer, items.iter());
    writer.finish()
}

/// The reverse of [`encode`]. `what` names the record in errors.
///
/// # Errors
/// Another format, malformed bytes, or bytes after the value.
pub fn decode<T: Field<Layout>, Layout>(what: &'static str, bytes: Bytes, format: u8) -> DecodeResult<T> {
    Reader::open(what, bytes, format)?.last_field()
}

/// Writes items as a `Vec` of them is written.
pub fn put_list<'a, T: Field<Layout> + 'a, Layout>(writer: &mut Writer, items: impl ExactSizeIterator<Item = &'a T>) {
    writer.count(items.len());
    for item in items {
        item.put(writer);
    }
}

impl Reader {
    /// Reads a value that must end the input.
    ///
    /// # Errors
    /// Malformed bytes, or bytes after the value.
    pub fn last_field<T: Field<Layout>, Layout>(mut self) -> DecodeResult<T> {
        let value = T::get(&mut self)?;
        self.end()?;
        Ok(value)
    }
}

/// [`Field::BYTES_MIN`] of a struct's field, for [`record!`](crate::record), which knows its name but not its type.
#[doc(hidden)]
pub const fn bytes_min<Record, T: Field<Layout>, Layout>(_field: fn(&Record) -> &T) -> usize {
    T::BYTES_MIN
}

/// Implements [`Field`] for a struct as its fields in this order. Those after `skip` are not written, and are decoded
/// as the given values.
#[macro_export]
macro_rules! record {
    (
        $type:ty $(as $layout:ty)? { $($field:tt $(as $field_layout:ty)?),* $(,)? }
        $(skip { $($skipped:ident: $value:expr),* $(,)? })?
    ) => {
        impl $crate::codec::field::Field<$($layout)?> for $type {
            const BYTES_MIN: usize =
                0 $(+ $crate::codec::field::bytes_min::<Self, _, $crate::layout!($($field_layout)?)>(|it| &it.$field))*;

            fn put(&self, writer: &mut $crate::codec::Writer) {
                $($crate::codec::field::Field::<$($field_layout)?>::put(&self.$field, writer);)*
            }

            fn get(reader: &mut $crate::codec::Reader) -> Result<Self, $crate::StorageError> {
                Ok(Self {
                    $($field: $crate::codec::field::Field::<$($field_layout)?>::get(reader)?,)*
                    $($($skipped: $value,)*)?
                })
            }
        }
    };
}

/// The named layout, or the inferred one.
#[doc(hidden)]
#[macro_export]
macro_rules! layout {
    () => {
        _
    };
    ($layout:ty) => {
        $layout
    };
}

/// Implements [`Field`] for an enum as a tag, then the variant's fields in this order. A tuple variant's fields are
/// given as `position: name`.
///
/// Variants of another shape follow as match arms: in `put(writer) { … }` they write their own tag, and in
/// `get(reader) { … }` they match on the tag that was read.
#[macro_export]
macro_rules! tagged {
    (@binding $field:ident) => { $field };
    (@binding $position:tt $name:ident) => { $name };
    (
        $type:ty $(as $layout:ty)? {
            $($tag:literal => $variant:ident { $($field:tt $(: $name:ident)? $(as $field_layout:ty)?),* }),* $(,)?
        }
        $(
            put($writer:ident) { $($value:pat => $put:expr),* $(,)? }
            get($reader:ident) { $($tags:pat => $get:expr),* $(,)? }
        )?
    ) => {
        impl $crate::codec::field::Field<$($layout)?> for $type {
            fn put(&self, writer: &mut $crate::codec::Writer) {
                match self {
                    $(Self::$variant { $($field $(: $name)?),* } => {
                        writer.u8($tag);
                        $($crate::codec::field::Field::<$($field_layout)?>::put(
                            $crate::tagged!(@binding $field $($name)?),
                            writer,
                        );)*
                    })*
                    $($($value => {
                        let $writer = writer;
                        $put;
                    })*)?
                }
            }

            fn get(reader: &mut $crate::codec::Reader) -> Result<Self, $crate::StorageError> {
                Ok(match reader.u8()? {
                    $($tag => Self::$variant {
                        $($field: $crate::codec::field::Field::<$($field_layout)?>::get(reader)?),*
                    },)*
                    $($($tags => {
                        let $reader = reader;
                        $get
                    })*)?
                    other => return Err(reader.format_error(format!("{} {other}", stringify!($type)))),
                })
            }
        }
    };
}

/// Makes a [`Field`] a whole message or stored value with this format number, and this name in errors. It defines the
/// methods `encode` and `decode`, or, for another crate's type, the two named functions.
#[macro_export]
macro_rules! message {
    ($type:ty, $format:expr, $what:literal) => {
        impl $type {
            #[doc = concat!("Encodes the ", $what, ".")]
            #[must_use]
            pub fn encode(&self) -> ::bytes::Bytes {
                $crate::codec::field::encode($format, self)
            }

            #[doc = concat!("Decodes the ", $what, ", and refuses malformed bytes.")]
            pub fn decode(bytes: ::bytes::Bytes) -> Result<Self, $crate::StorageError> {
                $crate::codec::field::decode($what, bytes, $format)
            }
        }
    };
    ($type:ty, $format:expr, $what:literal, $encode:ident, $decode:ident) => {
        #[doc = concat!("Encodes the ", $what, ".")]
        #[must_use]
        pub fn $encode(value: &$type) -> ::bytes::Bytes {
            $crate::codec::field::encode($format, value)
        }

        #[doc = concat!("Decodes the ", $what, ", and refuses malformed bytes.")]
        pub fn $decode(bytes: ::bytes::Bytes) -> Result<$type, $crate::StorageError> {
            $crate::codec::field::decode($what, bytes, $format)
        }
    };
}

/// Implements [`Field`] with a pair of functions, and optionally [`Field::BYTES_MIN`].
macro_rules! with {
    ($type:ty, $put:expr, $get:expr $(, $bytes_min:expr)?) => {
        impl Field for $type {
            $(const BYTES_MIN: usize = $bytes_min;)?

            fn put(&self, writer: &mut Writer) {
                let put: fn(&mut Writer, &$type) = $put;
                put(writer, self);
            }

            fn get(reader: &mut Reader) -> DecodeResult<Self> {
                let get: fn(&mut Reader) -> DecodeResult<Self> = $get;
                get(reader)
            }
        }
    };
}

pub(super) use with;

/// Implements [`Field`] for a value of fixed size with one method of the writer and the reader.
macro_rules! primitive {
    ($($type:ty => $method:ident),*) => {$(
        impl Field for $type {
            const BYTES_MIN: usize = size_of::<$type>();

            fn put(&self, writer: &mut Writer) {
                writer.$method(*self);
            }

            fn get(reader: &mut Reader) -> DecodeResult<Self> {
                reader.$method()
            }
        }
    )*};
}

primitive!(u32 => u32, u64 => u64, u128 => u128, i64 => i64);

with!((), |_, ()| (), |_| Ok(()), 0);
with!(bool, |writer, it| writer.u8(u8::from(*it)), |reader| Ok(reader.flags(1)? != 0));
with!(Bytes, |writer, it| writer.bytes(it), |reader| reader.bytes(), 4);
with!(String, |writer, it| writer.bytes(it.as_bytes()), text, 4);
with!(Option<Arc<str>>, |writer, it| writer.principal(it.as_deref()), Reader::principal, 4);
with!(Version, |writer, it| writer.version(*it), |reader| reader.version(), Version::BYTES);
with!(VersionVector, Writer::vector, Reader::vector);

record!(ConsumerId { 0 });
record!(GroupId { 0 });
record!(KeyspaceId { 0 });
record!(NodeId { 0 });
record!(OperatorId { 0 });
record!(ReplicaId { 0 });
record!(ShardId { 0 });
record!(Stamp { 0 });
record!(StartCount { 0 });
record!(LogPosition { term, index });

fn text(reader: &mut Reader) -> DecodeResult<String> {
    String::from_utf8(reader.bytes()?.into()).map_err(|_| reader.format_error("text that is not UTF-8"))
}

impl<T: Field<Layout>, Layout> Field<Layout> for Option<T> {
    fn put(&self, writer: &mut Writer) {
        self.is_some().put(writer);
        if let Some(value) = self {
            value.put(writer);
        }
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        Ok(if bool::get(reader)? { Some(T::get(reader)?) } else { None })
    }
}

impl<T: Field, E: Field> Field for Result<T, E> {
    fn put(&self, writer: &mut Writer) {
        self.is_err().put(writer);
        match self {
            Ok(value) => value.put(writer),
            Err(error) => error.put(writer),
        }
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        Ok(if bool::get(reader)? { Err(E::get(reader)?) } else { Ok(T::get(reader)?) })
    }
}

impl<T: Field<Layout>, Layout> Field<Layout> for Vec<T> {
    const BYTES_MIN: usize = 4;

    fn put(&self, writer: &mut Writer) {
        put_list(writer, self.iter());
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        let count = reader.count(T::BYTES_MIN)?;
        let mut items = Vec::with_capacity(count.min(RESERVED_ITEMS_MAX));
        for _ in 0..count {
            items.push(T::get(reader)?);
        }
        Ok(items)
    }
}

impl<T: Field + Ord> Field for BTreeSet<T> {
    const BYTES_MIN: usize = 4;

    fn put(&self, writer: &mut Writer) {
        put_list(writer, self.iter());
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        (0..reader.count(T::BYTES_MIN)?).map(|_| T::get(reader)).collect()
    }
}

impl<K: Field + Ord, V: Field<Layout>, Layout> Field<Layout> for BTreeMap<K, V> {
    const BYTES_MIN: usize = 4;

    fn put(&self, writer: &mut Writer) {
        writer.count(self.len());
        for (key, value) in self {
            key.put(writer);
            value.put(writer);
        }
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        (0..reader.count(K::BYTES_MIN + V::BYTES_MIN)?).map(|_| Ok((K::get(reader)?, V::get(reader)?))).collect()
    }
}

impl<A: Field, B: Field> Field for (A, B) {
    const BYTES_MIN: usize = A::BYTES_MIN + B::BYTES_MIN;

    fn put(&self, writer: &mut Writer) {
        self.0.put(writer);
        self.1.put(writer);
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        Ok((A::get(reader)?, B::get(reader)?))
    }
}

impl<T: Field> Field for Arc<T> {
    const BYTES_MIN: usize = T::BYTES_MIN;

    fn put(&self, writer: &mut Writer) {
        T::put(self, writer);
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        T::get(reader).map(Arc::new)
    }
}
