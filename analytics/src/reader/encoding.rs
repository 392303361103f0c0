//! Text encodings: text is UTF-8, unless a byte order mark or the user names another encoding. Nothing is guessed.
//!
//! **Invariant.** Invalid bytes never pass as U+FFFD. The decoder writes that character in their place, so transcoded
//! text that has it is refused. UTF-8 is not transcoded, and may hold it.

use super::ReadError;
use encoding_rs::{Encoding, UTF_8};
use encoding_rs_io::DecodeReaderBytesBuilder;
use std::io::Read;
use thiserror::Error;

/// The encoding of one file.
#[derive(Clone, Copy, Debug)]
pub struct TextEncoding {
    encoding: &'static Encoding,
    /// The length of the file's byte order mark; 0 if it has none.
    pub mark_bytes: usize,
}

impl TextEncoding {
    /// The encoding of a file that begins with `start`. A byte order mark goes before `named`, because the label
    /// `utf-16` does not tell the byte order.
    #[must_use]
    pub fn of(start: &[u8], named: Option<&'static Encoding>) -> TextEncoding {
        let (encoding, mark_bytes) = Encoding::for_bom(start).unwrap_or((named.unwrap_or(UTF_8), 0));
        TextEncoding { encoding, mark_bytes }
    }

    pub(super) fn is_transcoded(self) -> bool {
        self.encoding != UTF_8
    }

    /// Converts the bytes after the byte order mark to UTF-8. Check what it returns with [`TextEncoding::text`].
    pub fn transcode<R: Read>(self, input: R) -> impl Read + use<R> {
        let encoding = if self.is_transcoded() { Some(self.encoding) } else { None };
        DecodeReaderBytesBuilder::new().encoding(encoding).bom_sniffing(false).build(input)
    }

    /// The text of transcoded bytes.
    ///
    /// # Errors
    /// The offset of the first character that was not valid in the file.
    pub fn text(self, bytes: &[u8]) -> Result<&str, usize> {
        let text = str::from_utf8(bytes).map_err(|error| error.valid_up_to())?;
        self.first_replacement(text).map_or(Ok(text), Err)
    }

    /// The offset of the first character that the decoder may have written in place of invalid bytes.
    pub(super) fn first_replacement(self, text: &str) -> Option<usize> {
        if self.is_transcoded() { text.find(char::REPLACEMENT_CHARACTER) } else { None }
    }

    /// What is wrong with a row that is not valid, and what to do.
    pub(super) fn problem(self) -> String {
        let name = self.encoding.name();
        if self.mark_bytes > 0 {
            return format!(
                "not {name}, which the byte order mark declares: save the file as UTF-8, or remove the mark and pass \
                 --encoding"
            );
        }
        format!("not {name}: --encoding names the file's encoding, such as windows-1252, utf-16le or shift_jis")
    }
}

/// The encoding that a WHATWG label names.
pub fn named(label: &str) -> Result<&'static Encoding, ReadError> {
    let problem = format!("--encoding: {label:?} is unknown; try utf-8, utf-16le, windows-1252 or shift_jis");
    let known = |label: &str| Encoding::for_label_no_replacement(label.as_bytes());
    known(label).or_else(|| known(&label.replace('-', ""))).ok_or(ReadError::Option(problem))
}

/// Line ends in `bytes`: LF, CRLF or a lone CR.
pub fn count_lines(bytes: &[u8]) -> u64 {
    memchr::memchr2_iter(b'\n', b'\r', bytes).filter(|at| !bytes[*at..].starts_with(b"\r\n")).count() as u64
}

/// A file is not text in UTF-8, or in the encoding that its byte order mark declares.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("this is not text in UTF-8: save the file as UTF-8")]
pub struct NotText {
    /// The first line that is not, from 1.
    pub line: u64,
}

/// The text of a whole file without its byte order mark, for a command that has no `--encoding`.
///
/// # Errors
/// The bytes are not valid, or have a NUL, as UTF-16 without a byte order mark does.
pub fn decode_text(bytes: &[u8]) -> Result<String, NotText> {
    let encoding = TextEncoding::of(bytes, None);
    let mut decoded = Vec::new();
    encoding.transcode(&bytes[encoding.mark_bytes..]).read_to_end(&mut decoded).expect("a slice can be read");
    let before_nul = &decoded[..memchr::memchr(0, &decoded).unwrap_or(decoded.len())];
    let invalid_at = match encoding.text(before_nul) {
        Ok(text) if text.len() == decoded.len() => return Ok(text.to_owned()),
        Ok(text) => text.len(),
        Err(offset) => offset,
    };
    Err(NotText { line: count_lines(&decoded[..invalid_at]) + 1 })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str) -> Vec<u8> {
        text.encode_utf16().flat_map(u16::to_le_bytes).collect()
    }

    #[test]
    fn byte_order_mark_names_the_encoding() {
        let marked = "\u{feff}é\n😀";
        let big_endian: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in ["é\n😀".into(), marked.into(), utf16(marked), big_endian] {
            assert_eq!(decode_text(&bytes).unwrap(), "é\n😀");
        }
        assert_eq!(decode_text("\u{fffd}".as_bytes()).unwrap(), "\u{fffd}");
    }

    #[test]
    fn invalid_bytes_are_refused_with_their_line() {
        let marked = utf16("\u{feff}a\r\nb");
        let lone_surrogate = [&marked[..], &[0x00, 0xD8], &utf16("c")].concat();
        let odd_length = [&marked[..], b"c"].concat();
        for bytes in [b"a\n\xe9".to_vec(), b"\xef\xbb\xbfa\n\xe9".to_vec(), lone_surrogate, odd_length] {
            assert_eq!(decode_text(&bytes), Err(NotText { line: 2 }), "{bytes:?}");
        }
        assert_eq!(decode_text(&utf16("no mark")), Err(NotText { line: 1 }));
    }
}
