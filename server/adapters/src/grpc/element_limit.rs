//! Limits the elements of a request's repeated fields before it is decoded.
//!
//! An empty element takes two bytes on the wire and over a hundred in memory, so a limit on bytes is not enough.

use kvorum_api::{Refused, limits::LARGE_TXN_OPERATIONS_MAX};
use kvorum_server_core::descriptors;
use prost::{
    DecodeError,
    encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field},
};
use prost_reflect::{Kind, MessageDescriptor};

/// Above the limits of the methods, so that a request slightly over one of those gets an error that names it.
const ELEMENTS_MAX: usize = 2 * LARGE_TXN_OPERATIONS_MAX;
const ELEMENT_BYTES_MIN: usize = 2;
/// Prost decodes nothing deeper.
const DEPTH_MAX: usize = 100;

/// Checks a request of the method at `path`, such as `Kv/Batch`.
///
/// # Errors
/// It has too many elements, or is not protobuf.
pub fn check(path: &str, message: &[u8]) -> Result<(), Refused> {
    if message.len() <= ELEMENTS_MAX * ELEMENT_BYTES_MIN {
        return Ok(());
    }
    let method = descriptors::method(path).expect("every method is in a .proto file");
    match count_elements(&method.input(), message, 0) {
        Ok(count) if count <= ELEMENTS_MAX => Ok(()),
        Ok(count) => Err(Refused::OverLimit {
            field: "request",
            actual: count as u64,
            limit: "request_elements_max",
            max: ELEMENTS_MAX as u64,
            fix: "split the request",
        }),
        Err(error) => {
            let problem = format!("not a valid message for this method: {error}");
            Err(Refused::Malformed { field: "request", problem })
        }
    }
}

/// Includes those of nested messages. A packed run of numbers counts as one for each eight bytes.
fn count_elements(descriptor: &MessageDescriptor, mut rest: &[u8], depth: usize) -> Result<usize, DecodeError> {
    let mut count = 0;
    while !rest.is_empty() {
        let (number, wire_type) = decode_key(&mut rest)?;
        let start = rest;
        skip_field(wire_type, number, &mut rest, DecodeContext::default())?;
        let Some(field) = descriptor.get_field(number) else { continue };
        if field.is_packed() {
            count += (start.len() - rest.len()).div_ceil(8);
        } else if field.is_list() || field.is_map() {
            count += 1;
        }
        if wire_type == WireType::LengthDelimited
            && depth < DEPTH_MAX
            && let Kind::Message(nested) = field.kind()
        {
            let mut value = &start[..start.len() - rest.len()];
            decode_varint(&mut value)?;
            count += count_elements(&nested, value, depth + 1)?;
        }
    }
    Ok(count)
}
