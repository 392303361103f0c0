//! A readable notation for golden bytes in tests, independent of the codecs that they check.

use bytes::Bytes;

/// The bytes of words separated by spaces: `u32:7`, `u64:7` and `u128:7` are big-endian integers, `text:ab` is a
/// length (4) and the text, and a plain number is one byte.
///
/// # Panics
/// A word is none of these.
#[must_use]
pub fn golden(words: &str) -> Bytes {
    let mut bytes = Vec::new();
    for word in words.split_whitespace() {
        match word.split_once(':') {
            None => bytes.push(word.parse().expect("a byte")),
            Some(("u32", number)) => bytes.extend(number.parse::<u32>().expect("a u32").to_be_bytes()),
            Some(("u64", number)) => bytes.extend(number.parse::<u64>().expect("a u64").to_be_bytes()),
            Some(("u128", number)) => bytes.extend(number.parse::<u128>().expect("a u128").to_be_bytes()),
            Some(("text", text)) => {
                bytes.extend((text.len() as u32).to_be_bytes());
                bytes.extend(text.as_bytes());
            }
            Some((kind, _)) => panic!("{kind} is not a kind of field"),
        }
    }
    bytes.into()
}
