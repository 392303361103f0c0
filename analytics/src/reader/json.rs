//! JSON input: splits JSON Lines, arrays and concatenated objects into objects.

use super::{
    ReadError, ReadOptions, Record,
    encoding::{TextEncoding, count_lines},
    input::Buffer,
};

/// Levels of objects and arrays in one row.
const DEPTH_MAX: usize = 128;

/// Rows' worth of bytes that are skipped to find the end of a line that is too long.
const SKIPPED_ROWS_MAX: usize = 4;

/// The objects of a JSON file.
pub struct Objects {
    buffer: Buffer,
    /// Whether each line is an object. Only then can reading go on after a bad one.
    is_lines: bool,
    is_in_array: bool,
    /// Whether the rest of a line that is too long comes next.
    is_in_long_line: bool,
    /// The current row, if it had to be rewritten.
    rewritten: String,
    is_nan_null: bool,
}

impl Objects {
    pub fn open(buffer: Buffer, options: &ReadOptions) -> Objects {
        let text = buffer.data().trim_ascii_start();
        let first_line = text.split(|byte| matches!(byte, b'\n' | b'\r')).next().unwrap_or_default();
        let is_lines = !text.starts_with(b"[") && first_line.trim_ascii() != b"{";
        Objects {
            buffer,
            is_lines,
            is_in_array: false,
            is_in_long_line: false,
            rewritten: String::new(),
            is_nan_null: options.is_nan_null(),
        }
    }

    pub fn next(&mut self) -> Result<Option<(u64, Record<'_>)>, ReadError> {
        if std::mem::take(&mut self.is_in_long_line) {
            self.skip_long_line()?;
        }
        let found = if self.is_lines { self.next_line()? } else { self.next_element()? };
        let line = self.buffer.line;
        let encoding = self.buffer.encoding;
        if self.is_in_long_line {
            return Ok(Some((line, Record::bad(self.buffer.too_long(), self.buffer.data()))));
        }
        let Some(length) = found else { return Ok(None) };
        let lines = if self.is_lines { 1 } else { count_lines(&self.buffer.data()[..length]) };
        let record = record(self.buffer.consume(length, lines).trim_ascii(), encoding);
        if let Record::Object(text) = record
            && let Some((rewritten, has_nan)) = without_non_finite(text)
        {
            if has_nan && !self.is_nan_null {
                let problem = "JSON does not have NaN: --null NaN reads it as null".to_owned();
                return Ok(Some((line, Record::bad(problem, text.as_bytes()))));
            }
            self.rewritten = rewritten;
            return Ok(Some((line, Record::Object(&self.rewritten))));
        }
        Ok(Some((line, record)))
    }

    /// Skips blank lines, and returns the length of the next one.
    fn next_line(&mut self) -> Result<Option<usize>, ReadError> {
        loop {
            match self.buffer.line_length()? {
                Some((_, 0)) => return Ok(None),
                Some((end, length)) if self.buffer.data()[..end].trim_ascii().is_empty() => {
                    self.buffer.consume(length, 1)
                }
                Some((_, length)) => return Ok(Some(length)),
                None => {
                    self.is_in_long_line = true;
                    return Ok(None);
                }
            };
        }
    }

    fn skip_long_line(&mut self) -> Result<(), ReadError> {
        for _ in 0..SKIPPED_ROWS_MAX {
            if let Some((_, length)) = self.buffer.line_length()? {
                self.buffer.consume(length, 1);
                return Ok(());
            }
            self.buffer.consume(self.buffer.row_bytes_max, 0);
        }
        Err(ReadError::row(self.buffer.line, self.buffer.too_long()))
    }

    /// Skips to the next object, and returns its length.
    fn next_element(&mut self) -> Result<Option<usize>, ReadError> {
        loop {
            let data = self.buffer.data();
            let line = self.buffer.line;
            let problem = match (data.first(), self.is_in_array) {
                _ if data.len() < 2 && !self.buffer.is_end() => {
                    self.buffer.fill()?;
                    continue;
                }
                (None, false) => return Ok(None),
                (None, true) => "the JSON array is never closed: is the file truncated?".to_owned(),
                (Some(b'{'), _) => match measure(data).0 {
                    Some(length) if length <= self.buffer.row_bytes_max => return Ok(Some(length)),
                    _ if data.len() > self.buffer.row_bytes_max => self.buffer.too_long(),
                    _ if self.buffer.is_end() => "the JSON object is never closed: is the file truncated?".to_owned(),
                    _ => {
                        self.buffer.fill()?;
                        continue;
                    }
                },
                (Some(byte @ (b' ' | b'\t' | b'\n' | b'\r' | b',')), _)
                | (Some(byte @ b'['), false)
                | (Some(byte @ b']'), true) => {
                    self.is_in_array ^= matches!(byte, b'[' | b']');
                    let is_line_end = matches!(byte, b'\n' | b'\r') && !data.starts_with(b"\r\n");
                    self.buffer.consume(1, u64::from(is_line_end));
                    continue;
                }
                _ => "not a JSON object: the rows of a JSON array are objects".to_owned(),
            };
            return Err(ReadError::row(line, problem));
        }
    }
}

fn record(bytes: &[u8], encoding: TextEncoding) -> Record<'_> {
    let Ok(text) = encoding.text(bytes) else { return Record::bad(encoding.problem(), bytes) };
    let may_be_deep = memchr::memchr2_iter(b'{', b'[', bytes).nth(DEPTH_MAX).is_some();
    if may_be_deep && measure(bytes).1 > DEPTH_MAX {
        return Record::bad(format!("the JSON is nested deeper than the limit of {DEPTH_MAX} levels"), bytes);
    }
    Record::Object(text)
}

/// The text with valid JSON for the `NaN` and `Infinity` that Python writes, and whether it has a `NaN`; `None` if it
/// has neither.
fn without_non_finite(text: &str) -> Option<(String, bool)> {
    const WORDS: [(&str, &str); 3] = [("NaN", "null"), ("Infinity", "\"inf\""), ("-Infinity", "\"-inf\"")];
    if !text.contains("NaN") && !text.contains("Infinity") {
        return None;
    }
    let mut rewritten = String::new();
    let mut has_nan = false;
    let mut copied = 0;
    let mut at = 0;
    for (letter, is_in_string) in crate::logical::letters(text) {
        if !is_in_string
            && at >= copied
            && let Some((word, json)) = WORDS.iter().find(|(word, _)| text[at..].starts_with(word))
        {
            rewritten.push_str(&text[copied..at]);
            rewritten.push_str(json);
            has_nan |= *word == "NaN";
            copied = at + word.len();
        }
        at += letter.len_utf8();
    }
    (copied > 0).then(|| (rewritten + &text[copied..], has_nan))
}

/// The length of the object or array that `bytes` begin with, if it ends, and its depth.
fn measure(bytes: &[u8]) -> (Option<usize>, usize) {
    let mut depth = 0_usize;
    let mut deepest = 0;
    let mut is_in_string = false;
    let mut is_escaped = false;
    for (at, byte) in bytes.iter().enumerate() {
        match byte {
            _ if std::mem::take(&mut is_escaped) => {}
            b'\\' => is_escaped = is_in_string,
            b'"' => is_in_string = !is_in_string,
            b'{' | b'[' if !is_in_string => (depth, deepest) = (depth + 1, deepest.max(depth + 1)),
            b'}' | b']' if !is_in_string && depth <= 1 => return (Some(at + 1), deepest),
            b'}' | b']' if !is_in_string => depth -= 1,
            _ => {}
        }
    }
    (None, deepest)
}
