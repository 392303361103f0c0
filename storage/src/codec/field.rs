//! Encoding by composition: a record is its fields in order, an enum a tag and then its variant's fields.
//!
//! An option starts with 0 or 1, a result with 0 or 1 for an error, and a list with its count.

use super::{Reader, Writer};
use crate::error::StorageError;
use bytes::Bytes;
use kvorum_api::Version;
use std::sync::Arc;

pub(super) type Decoded<T> = Result<T, StorageError>;

/// A value with a binary form inside a record.
pub trait Field: Sized {
    fn put(&self, writer: &mut Writer);

    /// The reverse of [`Field::put`].
    ///
    /// # Errors
    /// Malformed bytes.
    fn get(reader: &mut Reader) -> Decoded<Self>;
}

/// Implements [`Field`] with one method of the writer and the reader.
macro_rules! primitive {
    ($($type:ty => $method:ident),*) => {$(
        impl Field for $type {
            fn put(&self, writer: &mut Writer) {
                writer.$method(*self);
            }

            fn get(reader: &mut Reader) -> Decoded<Self> {
                reader.$method()
            }
        }
    )*};
}

/// Implements [`Field`] for a struct as its fields in this order.
#[macro_export]
macro_rules! record {
    ($type:ident { $($field:tt),* }) => {
        impl $crate::codec::field::Field for $type {
            fn put(&self, writer: &mut $crate::codec::Writer) {
                $($crate::codec::field::Field::put(&self.$field, writer);)*
            }

            fn get(reader: &mut $crate::codec::Reader) -> Result<Self, $crate::StorageError> {
                Ok($type { $($field: $crate::codec::field::Field::get(reader)?),* })
            }
        }
    };
}

/// Implements [`Field`] for an enum as a tag, then the variant's fields in this order.
#[macro_export]
macro_rules! tagged {
    ($type:ident { $($tag:literal => $variant:ident { $($field:tt: $name:ident),* }),* $(,)? }) => {
        impl $crate::codec::field::Field for $type {
            fn put(&self, writer: &mut $crate::codec::Writer) {
                match self {
                    $($type::$variant { $($field: $name),* } => {
                        writer.u8($tag);
                        $($crate::codec::field::Field::put($name, writer);)*
                    })*
                }
            }

            fn get(reader: &mut $crate::codec::Reader) -> Result<Self, $crate::StorageError> {
                Ok(match reader.u8()? {
                    $($tag => $type::$variant { $($field: $crate::codec::field::Field::get(reader)?),* },)*
                    other => return Err(reader.format_error(format!("{} {other}", stringify!($type)))),
                })
            }
        }
    };
}

/// Implements [`Field`] with a pair of functions.
macro_rules! with {
    ($type:ty, $put:expr, $get:expr) => {
        impl Field for $type {
            fn put(&self, writer: &mut Writer) {
                let put: fn(&mut Writer, &$type) = $put;
                put(writer, self);
            }

            fn get(reader: &mut Reader) -> Decoded<Self> {
                let get: fn(&mut Reader) -> Decoded<Self> = $get;
                get(reader)
            }
        }
    };
}

pub(super) use with;

primitive!(u32 => u32, u64 => u64, u128 => u128, i64 => i64, Version => version, kvorum_api::LogPosition => position);

with!(bool, |writer, it| writer.u8(u8::from(*it)), |reader| Ok(reader.flags(1)? != 0));
with!(String, |writer, it| writer.bytes(it.as_bytes()), |reader| {
    String::from_utf8(reader.bytes()?.into()).map_err(|_| reader.format_error("text that is not UTF-8"))
});
with!(Bytes, |writer, it| writer.bytes(it), |reader| reader.bytes());
with!(kvorum_api::Stamp, |writer, it| writer.u64(it.0), Reader::stamp);
with!(Option<Arc<str>>, |writer, it| writer.principal(it.as_deref()), Reader::principal);

impl<T: Field> Field for Option<T> {
    fn put(&self, writer: &mut Writer) {
        self.is_some().put(writer);
        self.iter().for_each(|value| value.put(writer));
    }

    fn get(reader: &mut Reader) -> Decoded<Self> {
        bool::get(reader)?.then(|| T::get(reader)).transpose()
    }
}

impl<T: Field> Field for Vec<T> {
    fn put(&self, writer: &mut Writer) {
        writer.count(self.len());
        self.iter().for_each(|item| item.put(writer));
    }

    fn get(reader: &mut Reader) -> Decoded<Self> {
        (0..reader.count(4)?).map(|_| T::get(reader)).collect()
    }
}

impl<A: Field, B: Field> Field for (A, B) {
    fn put(&self, writer: &mut Writer) {
        self.0.put(writer);
        self.1.put(writer);
    }

    fn get(reader: &mut Reader) -> Decoded<Self> {
        Ok((A::get(reader)?, B::get(reader)?))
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

    fn get(reader: &mut Reader) -> Decoded<Self> {
        Ok(if bool::get(reader)? { Err(E::get(reader)?) } else { Ok(T::get(reader)?) })
    }
}

impl<T: Field> Field for Arc<T> {
    fn put(&self, writer: &mut Writer) {
        T::put(self, writer);
    }

    fn get(reader: &mut Reader) -> Decoded<Self> {
        T::get(reader).map(Arc::new)
    }
}
