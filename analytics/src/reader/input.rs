//! Input: opens a file or stdin, decompresses and transcodes it, and detects its format from name and first bytes.

use super::{
    Format, LoadError, ROW_BYTES_MAX, ReadError, ReadOptions,
    encoding::{self, TextEncoding},
};
use std::{
    fs::File,
    io::{self, Cursor, Read, Seek as _, Write as _},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

/// Bytes read at once; the first block is what detection sees.
const BLOCK_BYTES: usize = 128 << 10;

/// Files that are mistaken for tables, by their first bytes.
const FOREIGN: [(&[u8], &str); 10] = [
    (b"PK\x03\x04", "a zip archive (or a workbook), not CSV: unpack it, or save the sheet as CSV"),
    (b"\xD0\xCF\x11\xE0", "an Excel workbook, not CSV: save the sheet as CSV"),
    (b"%PDF-", "a PDF document, not CSV"),
    (b"BZh91AY", "compressed with bzip2: pipe it through bzcat; gzip and zstd are read directly"),
    (b"\xFD7zXZ", "compressed with xz: pipe it through xzcat; gzip and zstd are read directly"),
    (b"7z\xBC\xAF", "a 7z archive, not CSV: unpack it"),
    (b"SQLite format 3\0", "an SQLite database, not CSV: export a table as CSV"),
    (b"ARROW1\0", "an Arrow file: write it as Parquet or CSV"),
    (b"\xFF\xFE\0\0", "encoded as UTF-32: save it as UTF-8"),
    (b"\0\0\xFE\xFF", "encoded as UTF-32: save it as UTF-8"),
];

type Stream = Box<dyn Read + Send>;

/// A window on the decoded bytes, which grows until it holds a whole row.
pub struct Buffer {
    /// The path, or `stdin`.
    pub name: PathBuf,
    pub encoding: TextEncoding,
    pub row_bytes_max: usize,
    /// The line of the first buffered byte.
    pub line: u64,
    stream: Stream,
    compression: Option<&'static str>,
    bytes: Vec<u8>,
    start: usize,
    is_end: bool,
    /// Reported once the bytes before it are used up.
    error: Option<io::Error>,
    recording: Option<Recording>,
}

/// A copy of what is read from a pipe, so that it can be read again.
struct Recording {
    /// Has no name, so it goes with the process.
    file: File,
    /// The line of its first byte.
    line: u64,
}

impl Buffer {
    pub fn data(&self) -> &[u8] {
        &self.bytes[self.start..]
    }

    /// Whether nothing follows the buffered bytes.
    pub fn is_end(&self) -> bool {
        self.is_end
    }

    /// Consumes `length` bytes with `lines` line ends, and returns them.
    pub fn consume(&mut self, length: usize, lines: u64) -> &[u8] {
        self.start += length;
        self.line += lines;
        &self.bytes[self.start - length..self.start]
    }

    /// Buffers at least a block more, or twice as much, so that rescanning a long row stays linear.
    pub fn fill(&mut self) -> Result<(), ReadError> {
        if let Some(error) = self.error.take() {
            let path = self.name.clone();
            return Err(match self.compression {
                None => LoadError::File { path, error }.into(),
                Some("gzip") => LoadError::Gzip { path, error }.into(),
                Some(other) => self.unreadable(format!("the {other} stream is truncated or damaged: {error}")),
            });
        }
        self.read_more()
    }

    fn read_more(&mut self) -> Result<(), ReadError> {
        self.bytes.drain(..std::mem::take(&mut self.start));
        let known = self.bytes.len();
        let wanted = BLOCK_BYTES.max(self.bytes.len().min(self.row_bytes_max / 4));
        match (&mut self.stream).take(wanted as u64).read_to_end(&mut self.bytes) {
            Ok(count) => self.is_end = count < wanted,
            Err(error) => self.error = Some(error),
        }
        let Some(recording) = &mut self.recording else { return Ok(()) };
        recording.file.write_all(&self.bytes[known..]).map_err(|error| self.not_recorded(&error))
    }

    /// Keeps everything from here on in a temporary file, for [`Buffer::replay`].
    pub fn record(&mut self) -> Result<(), ReadError> {
        let file = tempfile::tempfile().and_then(|mut file| file.write_all(self.data()).map(|()| file));
        self.recording = Some(Recording { file: file.map_err(|error| self.not_recorded(&error))?, line: self.line });
        Ok(())
    }

    /// Returns to where [`Buffer::record`] was called. The input must have been read to its end.
    pub fn replay(&mut self) -> Result<(), ReadError> {
        let Recording { mut file, line } = self.recording.take().expect("the input was recorded");
        file.rewind().map_err(|error| self.not_recorded(&error))?;
        self.stream = Box::new(file);
        self.compression = None;
        self.is_end = false;
        self.line = line;
        Ok(())
    }

    fn not_recorded(&self, error: &io::Error) -> ReadError {
        self.unreadable(format!("cannot keep a copy to infer the types: {error}: set TMPDIR to a folder with space"))
    }

    /// The length of the next line without and with its end. `None` if it is longer than a row may be.
    pub fn line_length(&mut self) -> Result<Option<(usize, usize)>, ReadError> {
        loop {
            let data = self.data();
            match memchr::memchr2(b'\n', b'\r', data) {
                Some(end) if end > self.row_bytes_max => return Ok(None),
                Some(end) if end + 1 < data.len() || self.is_end || data[end] == b'\n' => {
                    return Ok(Some((end, end + 1 + usize::from(data[end..].starts_with(b"\r\n")))));
                }
                None if data.len() > self.row_bytes_max => return Ok(None),
                None if self.is_end => return Ok(Some((data.len(), data.len()))),
                _ => self.fill()?,
            }
        }
    }

    pub fn too_long(&self) -> String {
        format!("the row is longer than the limit of {} bytes", self.row_bytes_max)
    }

    pub fn unreadable(&self, problem: impl Into<String>) -> ReadError {
        ReadError::Unreadable { path: self.name.clone(), problem: problem.into() }
    }

    /// A copy of the whole lines that are buffered.
    pub fn whole_lines(&self) -> Buffer {
        let last = memchr::memrchr2(b'\n', b'\r', self.data()).filter(|_| !self.is_end);
        let bytes = self.data()[..last.unwrap_or(self.data().len())].to_vec();
        let stream = Box::new(io::empty());
        Buffer { name: self.name.clone(), stream, bytes, start: 0, is_end: true, error: None, recording: None, ..*self }
    }

    pub fn into_reader(mut self) -> Stream {
        self.take_stream()
    }

    fn take_stream(&mut self) -> Stream {
        let buffered = Cursor::new(self.bytes.split_off(self.start));
        self.start = 0;
        self.is_end = false;
        self.bytes.clear();
        Box::new(buffered.chain(std::mem::replace(&mut self.stream, Box::new(io::empty()))))
    }

    /// Passes everything from here on through a decoder.
    fn wrap(&mut self, decoder: impl FnOnce(Stream) -> io::Result<Stream>) -> Result<(), ReadError> {
        self.stream = decoder(self.take_stream()).map_err(|error| self.unreadable(error.to_string()))?;
        self.fill_first()
    }

    fn fill_first(&mut self) -> Result<(), ReadError> {
        self.fill()?;
        if self.data().is_empty() && self.error.is_some() { self.fill() } else { Ok(()) }
    }

    fn decompress(&mut self) -> Result<(), ReadError> {
        match self.data() {
            [0x1F, 0x8B, ..] => {
                self.compression = Some("gzip");
                self.wrap(|stream| Ok(Box::new(flate2::read::MultiGzDecoder::new(stream))))
            }
            [0x28, 0xB5, 0x2F, 0xFD, ..] | [0x50..=0x5F, 0x2A, 0x4D, 0x18, ..] => {
                self.compression = Some("zstd");
                self.wrap(|stream| Ok(Box::new(zstd::Decoder::new(stream)?)))
            }
            _ => Ok(()),
        }
    }

    fn transcode(&mut self, label: Option<&str>) -> Result<(), ReadError> {
        let encoding = TextEncoding::of(self.data(), label.map(encoding::named).transpose()?);
        self.encoding = encoding;
        self.consume(encoding.mark_bytes, 0);
        if encoding.is_transcoded() {
            self.wrap(|stream| Ok(Box::new(encoding.transcode(stream))))?;
        }
        Ok(())
    }
}

/// An open input, positioned at its first row or header.
pub struct Input {
    pub buffer: Buffer,
    pub format: Format,
    pub bytes_total: Option<u64>,
}

impl Input {
    /// Adds the bytes that it reads to `bytes_read`.
    pub fn open(path: &Path, options: &ReadOptions, bytes_read: Arc<AtomicU64>) -> Result<Input, ReadError> {
        let (name, inner, bytes_total): (PathBuf, Stream, _) = match path.as_os_str() == "-" {
            true => ("stdin".into(), Box::new(io::stdin()), None),
            false => {
                let failed = |error| LoadError::File { path: path.to_owned(), error };
                let file = File::open(path).map_err(failed)?;
                let metadata = file.metadata().map_err(failed)?;
                // Opening /dev/stdin again may share its position.
                let is_file = metadata.is_file() && !path.starts_with("/dev/fd") && path != Path::new("/dev/stdin");
                (path.to_owned(), Box::new(file), is_file.then_some(metadata.len()))
            }
        };
        let mut buffer = Buffer {
            name,
            encoding: TextEncoding::of(&[], None),
            row_bytes_max: options.row_bytes_max.unwrap_or(ROW_BYTES_MAX),
            line: 1,
            stream: Box::new(Counted { inner, bytes_read }),
            compression: None,
            bytes: Vec::new(),
            start: 0,
            is_end: false,
            error: None,
            recording: None,
        };
        buffer.fill_first()?;
        buffer.decompress()?;
        let format = detect_format(&mut buffer, options)?;
        Ok(Input { buffer, format, bytes_total })
    }
}

/// The extension in lower case, behind that of a compression.
pub fn extension(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    let mut extensions = name.split('.').skip(1).filter(|part| !matches!(*part, "gz" | "zst" | "zstd"));
    extensions.by_ref().last().unwrap_or_default().to_owned()
}

/// For text, also sets up its decoding and skips the leading lines.
fn detect_format(buffer: &mut Buffer, options: &ReadOptions) -> Result<Format, ReadError> {
    // An export is JSON Lines under any name.
    let is_export = buffer.data().starts_with(b"{\"key\":\"") || buffer.data().starts_with(b"{\"key_base64\":\"");
    let extension = if is_export { "jsonl".to_owned() } else { extension(&buffer.name) };
    let binary = match (buffer.data(), extension.as_str()) {
        ([b'P', b'A', b'R', b'1', ..0x20, ..], _) | (_, "parquet") => Some(Format::Parquet),
        ([b'K', b'V', b'C', b'H', b'U', b'N', b'K', b'S', ..], _) | (_, "chunks") => Some(Format::Chunks),
        _ => None,
    };
    if let Some(format @ (Format::Parquet | Format::Chunks)) = options.format.or(binary) {
        return Ok(format);
    }
    if let Some((_, what)) = FOREIGN.iter().find(|(magic, _)| buffer.data().starts_with(magic)) {
        return Err(buffer.unreadable(format!("this is {what}")));
    }
    buffer.transcode(options.encoding.as_deref())?;
    if buffer.data().iter().take_while(|byte| !matches!(byte, b'\n' | b'\r')).any(|byte| *byte == 0) {
        return Err(buffer.unreadable("this is binary data, not CSV or JSON; if it is text, name its --encoding"));
    }
    for _ in 0..options.skip_rows.unwrap_or(0) {
        match buffer.line_length()? {
            Some((_, 0)) => break,
            Some((_, length)) => buffer.consume(length, 1),
            None => return Err(ReadError::row(buffer.line, buffer.too_long())),
        };
    }
    if buffer.data().len() < BLOCK_BYTES / 2 && buffer.error.is_none() {
        buffer.read_more()?;
    }
    let text = buffer.data().trim_ascii_start();
    let is_json = match extension.as_str() {
        "json" | "jsonl" | "ndjson" => true,
        "csv" | "tsv" => false,
        _ => text.strip_prefix(b"[").unwrap_or(text).trim_ascii_start().starts_with(b"{"),
    };
    Ok(options.format.unwrap_or(if is_json { Format::Json } else { Format::Delimited }))
}

struct Counted {
    inner: Stream,
    bytes_read: Arc<AtomicU64>,
}

impl Read for Counted {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.bytes_read.fetch_add(count as u64, Ordering::Relaxed);
        Ok(count)
    }
}
