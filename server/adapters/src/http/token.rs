//! Tokens as text for headers and URLs: base64url, and compressed where that is too long for a proxy.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD as BASE64_URL};
use bytes::Bytes;

/// Begins a compressed token. Session tokens and cursors begin with `A`, for their format byte.
const COMPRESSED: char = 'z';
/// Bounds what a client can make the node allocate, and keeps the shards of a session countable in 16 bits.
const EXPANDED_BYTES_MAX: usize = 512 << 10;
const DAMAGED: &str = "is damaged: pass it exactly as a response gave it";

pub fn encode(bytes: &[u8]) -> String {
    BASE64_URL.encode(bytes)
}

pub fn decode(text: &str) -> Result<Bytes, String> {
    BASE64_URL.decode(text).map(Bytes::from).map_err(|_| DAMAGED.to_owned())
}

/// The compressed form of an encoded token, if it has one.
pub fn compress(text: &str) -> Option<String> {
    let bytes = decode(text).ok().filter(|bytes| bytes.len() <= EXPANDED_BYTES_MAX)?;
    let compressed = zstd::bulk::compress(&bytes, zstd::DEFAULT_COMPRESSION_LEVEL).ok()?;
    Some(format!("{COMPRESSED}{}", encode(&compressed)))
}

/// Undoes [`compress`], and leaves other text as it is.
pub fn expand(text: &str) -> Result<String, String> {
    let Some(compressed) = text.strip_prefix(COMPRESSED) else { return Ok(text.to_owned()) };
    let bytes = zstd::bulk::decompress(&decode(compressed)?, EXPANDED_BYTES_MAX).map_err(|_| DAMAGED)?;
    Ok(encode(&bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_tokens_survive_compression_and_any_text_is_expanded_or_refused() {
        bolero::check!().with_iterations(500).with_max_len(64).for_each(|input: &[u8]| {
            let text = encode(input);
            assert_eq!(expand(&compress(&text).unwrap()).unwrap(), text);
            drop(expand(&format!("z{text}")));
        });
    }

    #[test]
    fn token_that_expands_beyond_the_limit_is_refused() {
        let compressed = zstd::bulk::compress(&vec![0; EXPANDED_BYTES_MAX + 1], 1).unwrap();
        assert_eq!(expand(&format!("z{}", encode(&compressed))), Err(DAMAGED.to_owned()));
    }
}
