//! One column chunk as a stream of levels and values.
//!
//! The library's column reader returns whole rows, however long. So the levels of a page are decoded here, and that
//! reader gets only the values, as the page of a column without nulls or lists.

use super::{
    damaged, delta,
    json::nanos_text,
    levels::Levels,
    pages::{BudgetedFile, PageBudget, USUAL_PAGE_BYTES_MAX},
};
use bytes::Bytes;
use parquet::{
    basic::{ConvertedType, Encoding, Type},
    column::{
        page::{Page, PageMetadata, PageReader},
        reader::{ColumnReader, ColumnReaderImpl, get_column_reader},
    },
    data_type::{ByteArray, DataType, Int96},
    errors::{ParquetError, Result},
    file::{metadata::ColumnChunkMetaData, serialized_reader::SerializedPageReader},
    record::Field,
    schema::types::{ColumnDescPtr, ColumnDescriptor},
};
use std::{
    collections::VecDeque,
    fs::File,
    sync::{Arc, mpsc},
};

/// Values that are decoded at once.
const BATCH_VALUES: usize = 256;

/// The memory that the decoders of delta encodings take at once for each byte array of a page.
const DELTA_BYTES_PER_VALUE: u64 = 8;

/// The most memory that the library takes for one entry of a dictionary: that of a byte array, or of a number.
const ENTRY_BYTES: u64 = size_of::<ByteArray>() as u64;
const NUMBER_ENTRY_BYTES: u64 = size_of::<Int96>() as u64;

/// What the decoders of a page of the usual size take, which is not charged.
const USUAL_DECODER_BYTES_MAX: u64 = 4 * USUAL_PAGE_BYTES_MAX;

/// A place in the lists and optional fields around a value.
#[derive(Clone, Copy, Default)]
pub struct Level {
    /// The depth of the list that continues here; 0 begins a row.
    pub repetition: u8,
    /// How many of the optional fields and lists around the value are present.
    pub definition: u8,
}

pub struct Column {
    /// Without nulls or lists.
    descriptor: ColumnDescPtr,
    level_max: Level,
    budget: Arc<PageBudget>,
    pages: SerializedPageReader<BudgetedFile>,
    dictionary: Option<Page>,
    decoder: Decoder,
    page: PageState,
    /// The level that was peeked at.
    next: Option<Level>,
    values: VecDeque<Field>,
}

/// What remains of the current page.
#[derive(Default)]
struct PageState {
    repetitions: Levels,
    definitions: Levels,
    levels_left: usize,
    /// The values that are not decoded yet.
    values_left: usize,
    batch_values: usize,
    is_large: bool,
    /// What the budget is charged for its decoder.
    decoder_bytes: u64,
}

impl Column {
    pub fn open(file: Arc<File>, chunk: &ColumnChunkMetaData, rows: i64, budget: Arc<PageBudget>) -> Result<Column> {
        let nested = chunk.column_descr();
        let level = |level: i16| u8::try_from(level).map_err(|_| ParquetError::General("it nests too deep".to_owned()));
        let descriptor = Arc::new(ColumnDescriptor::new(nested.self_type_ptr(), 0, 0, nested.path().clone()));
        let file = Arc::new(BudgetedFile::new(file, budget.clone()));
        Ok(Column {
            level_max: Level { repetition: level(nested.max_rep_level())?, definition: level(nested.max_def_level())? },
            budget,
            pages: SerializedPageReader::new(file, chunk, usize::try_from(rows)?, None)?,
            dictionary: None,
            decoder: Decoder::new(&descriptor),
            descriptor,
            page: PageState::default(),
            next: None,
            values: VecDeque::new(),
        })
    }

    /// The level of the next value or null; `None` at the end.
    #[inline]
    pub fn peek(&mut self) -> Result<Option<Level>> {
        if self.next.is_some() {
            return Ok(self.next);
        }
        while self.page.levels_left == 0 {
            if !self.read_page()? {
                return Ok(None);
            }
        }
        self.page.levels_left -= 1;
        let levels = self.page.repetitions.next_run(1).zip(self.page.definitions.next_run(1));
        let ((repetition, _), (definition, _)) = levels.ok_or_else(|| damaged("a page lacks levels"))?;
        self.next = Some(Level { repetition, definition });
        Ok(self.next)
    }

    /// Consumes the next value or null. Text is returned as bytes, which share the memory of their page.
    #[inline]
    pub fn take(&mut self) -> Result<Field> {
        let level = self.peek()?.ok_or_else(|| damaged("a column lacks rows"))?;
        self.next = None;
        if level.definition != self.level_max.definition {
            return Ok(Field::Null);
        }
        if self.values.is_empty() {
            let count = self.page.values_left.min(self.page.batch_values);
            self.page.values_left -= count;
            self.values = self.decoder.decode(count, &self.descriptor)?;
        }
        self.values.pop_front().ok_or_else(|| damaged("a page lacks values"))
    }

    /// Returns `false` at the end of the column.
    fn read_page(&mut self) -> Result<bool> {
        // The decoder would hold a large page until the next one is decompressed too.
        let last = std::mem::take(&mut self.page);
        self.budget.release(last.decoder_bytes);
        if last.is_large || last.decoder_bytes > 0 {
            self.decoder = Decoder::new(&self.descriptor);
            if let Some(dictionary) = &self.dictionary {
                self.decoder.add(dictionary.clone());
            }
        }
        let Some(page) = self.pages.get_next_page()? else { return Ok(false) };
        let mut bytes = page.buffer().clone();
        let (repetitions, definitions) = match page {
            Page::DictionaryPage { num_values, .. } if num_values as usize > bytes.len() => {
                return Err(damaged("a dictionary lacks values"));
            }
            Page::DictionaryPage { num_values, .. } => {
                let has_bytes =
                    matches!(self.descriptor.physical_type(), Type::BYTE_ARRAY | Type::FIXED_LEN_BYTE_ARRAY);
                let bytes = u64::from(num_values) * if has_bytes { ENTRY_BYTES } else { NUMBER_ENTRY_BYTES };
                self.budget.charge(bytes.saturating_sub(USUAL_DECODER_BYTES_MAX))?;
                self.decoder.add(page.clone());
                self.dictionary = Some(page);
                return Ok(true);
            }
            Page::DataPage { rep_level_encoding, def_level_encoding, .. } => (
                prefixed_levels(&mut bytes, self.level_max.repetition, rep_level_encoding)?,
                prefixed_levels(&mut bytes, self.level_max.definition, def_level_encoding)?,
            ),
            Page::DataPageV2 { rep_levels_byte_len, def_levels_byte_len, .. } => {
                (split_off(&mut bytes, rep_levels_byte_len)?, split_off(&mut bytes, def_levels_byte_len)?)
            }
        };
        let definitions = Levels::new(definitions, self.level_max.definition);
        let levels = page.num_values() as usize;
        let values = definitions.clone().count(self.level_max.definition, levels);
        let values = values.ok_or_else(|| damaged("a page lacks levels"))?;
        let encoding = page.encoding();
        let mut decoder_bytes = 0;
        if values > 0 && matches!(encoding, Encoding::DELTA_LENGTH_BYTE_ARRAY | Encoding::DELTA_BYTE_ARRAY) {
            if !delta::has_count(&bytes, encoding, values) {
                return Err(damaged("a page miscounts its values"));
            }
            decoder_bytes = (DELTA_BYTES_PER_VALUE * values as u64).saturating_sub(USUAL_PAGE_BYTES_MAX);
            self.budget.charge(decoder_bytes)?;
        }
        self.page = PageState {
            repetitions: Levels::new(repetitions, self.level_max.repetition),
            definitions,
            levels_left: levels,
            values_left: values,
            // This encoding copies a prefix of any length into each value.
            batch_values: if encoding == Encoding::DELTA_BYTE_ARRAY { 1 } else { BATCH_VALUES },
            is_large: page.buffer().len() as u64 > USUAL_PAGE_BYTES_MAX,
            decoder_bytes,
        };
        if values > 0 {
            self.decoder.add(Page::DataPage {
                buf: bytes,
                num_values: values as u32,
                encoding,
                def_level_encoding: Encoding::RLE,
                rep_level_encoding: Encoding::RLE,
                statistics: None,
            });
        }
        Ok(true)
    }
}

fn split_off(bytes: &mut Bytes, length: u32) -> Result<Bytes> {
    if length as usize > bytes.len() {
        return Err(damaged("a page lacks levels"));
    }
    Ok(bytes.split_to(length as usize))
}

/// The levels at the start of a page of version 1, which has their length in front of them.
fn prefixed_levels(bytes: &mut Bytes, level_max: u8, encoding: Encoding) -> Result<Bytes> {
    if level_max == 0 {
        return Ok(Bytes::new());
    }
    if encoding != Encoding::RLE {
        return Err(ParquetError::General(format!("its levels have the obsolete encoding {encoding}: write it again")));
    }
    let length = u32::from_le_bytes(split_off(bytes, 4)?[..].try_into().expect("four bytes were split off"));
    split_off(bytes, length)
}

/// The library's decoder of values.
struct Decoder {
    pages: mpsc::Sender<Page>,
    reader: ColumnReader,
}

impl Decoder {
    fn new(descriptor: &ColumnDescPtr) -> Decoder {
        let (pages, queue) = mpsc::channel();
        Decoder { pages, reader: get_column_reader(descriptor.clone(), Box::new(PageQueue(queue))) }
    }

    fn add(&self, page: Page) {
        self.pages.send(page).expect("the reader owns the queue");
    }

    fn decode(&mut self, count: usize, descriptor: &ColumnDescPtr) -> Result<VecDeque<Field>> {
        let of_bytes = |value: ByteArray| match descriptor.converted_type() {
            ConvertedType::UTF8 | ConvertedType::ENUM | ConvertedType::JSON => Ok(Field::Bytes(value)),
            _ => Field::convert_byte_array(descriptor, value),
        };
        match &mut self.reader {
            ColumnReader::BoolColumnReader(reader) => read(reader, count, |value| Ok(Field::Bool(value))),
            ColumnReader::Int32ColumnReader(reader) => {
                read(reader, count, |value| Ok(Field::convert_int32(descriptor, value)))
            }
            ColumnReader::Int64ColumnReader(reader) => {
                read(reader, count, |value| Ok(Field::convert_int64(descriptor, value)))
            }
            ColumnReader::Int96ColumnReader(reader) => read(reader, count, |value| Ok(timestamp_of(value))),
            ColumnReader::FloatColumnReader(reader) => read(reader, count, |value| Ok(Field::Float(value))),
            ColumnReader::DoubleColumnReader(reader) => read(reader, count, |value| Ok(Field::Double(value))),
            ColumnReader::ByteArrayColumnReader(reader) => read(reader, count, of_bytes),
            ColumnReader::FixedLenByteArrayColumnReader(reader) => read(reader, count, |value| of_bytes(value.into())),
        }
    }
}

fn read<T: DataType>(
    reader: &mut ColumnReaderImpl<T>,
    count: usize,
    convert: impl Fn(T::T) -> Result<Field>,
) -> Result<VecDeque<Field>> {
    let mut values = Vec::with_capacity(count);
    reader.read_records(count, None, None, &mut values)?;
    values.into_iter().map(convert).collect()
}

/// Nanoseconds in 64 bits end in the year 2262, so they are used only where microseconds would drop digits.
fn timestamp_of(value: Int96) -> Field {
    if value.to_micros().checked_mul(1_000).is_some_and(|nanos| nanos != value.to_nanos()) {
        return Field::Str(nanos_text(value.to_nanos()));
    }
    Field::TimestampMicros(value.to_micros())
}

/// Hands the pages to the library's reader, which only ever asks for the next one.
struct PageQueue(mpsc::Receiver<Page>);

impl Iterator for PageQueue {
    type Item = Result<Page>;

    fn next(&mut self) -> Option<Result<Page>> {
        self.0.try_recv().ok().map(Ok)
    }
}

impl PageReader for PageQueue {
    fn get_next_page(&mut self) -> Result<Option<Page>> {
        self.next().transpose()
    }

    fn peek_next_page(&mut self) -> Result<Option<PageMetadata>> {
        Err(ParquetError::NYI("a column without lists needs no look ahead".to_owned()))
    }

    fn skip_next_page(&mut self) -> Result<()> {
        self.get_next_page().map(drop)
    }
}
