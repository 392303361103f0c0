//! Dataset: the typed columns of a file, and what was noticed while reading it.

use super::{
    columns::{self, Collection},
    lines::Lines,
    objects,
    report::ColumnReport,
    text_order,
};
use crate::{
    chunk::{Cell, Chunk, Column, Selection, read_chunks},
    keyspace::{
        ColumnType,
        field::{ColumnBuilder, StoredField},
        losses::{ColumnUse, LossKind, Places},
        shapes::{Shape, Shapes},
        typing::{Declaration, Evidence},
    },
    logical::{LogicalType, NARROW_PRECISION_MAX, unscaled},
    number::without_separators,
    query::QueryError,
    reader::{Format, LoadError, ReadError, ReadOptions, Reader, Warning, profile::Profile},
    schema::Schema,
    store::Store,
    text::quoted,
    value::ValueType,
};
use std::{
    path::Path,
    sync::{Arc, OnceLock},
};

/// The values of one column of a file.
#[derive(Debug)]
pub(super) struct FileColumn {
    pub name: String,
    pub declaration: Declaration,
    /// Whether the user's schema declares it, rather than the file.
    pub is_in_schema: bool,
    /// One for each chunk.
    pub fields: Vec<StoredField>,
    pub report: ColumnReport,
    /// Of delimited text.
    pub profile: Option<Profile>,
    /// Whether some row has an object here, whose fields are columns too.
    pub has_fields: bool,
    /// Whether some row has a value here that is no object.
    pub has_values: bool,
}

impl FileColumn {
    pub fn new(name: &str, declaration: Declaration, fields: Vec<StoredField>) -> FileColumn {
        let name = name.to_owned();
        let report = ColumnReport::default();
        FileColumn {
            name,
            declaration,
            is_in_schema: false,
            fields,
            report,
            profile: None,
            has_fields: false,
            has_values: false,
        }
    }

    /// `deleted` has an entry for each chunk, or none at all.
    pub fn shapes(&self, deleted: &[Option<Arc<Selection>>]) -> Shapes {
        self.shapes_with_places(deleted, |_, _| String::new())
    }

    /// `place_of` is given a chunk and one of its rows.
    fn shapes_with_places(
        &self,
        deleted: &[Option<Arc<Selection>>],
        place_of: impl Fn(usize, usize) -> String,
    ) -> Shapes {
        let mut shapes = Shapes::default();
        for (index, field) in self.fields.iter().enumerate() {
            field.tally(deleted.get(index).and_then(Option::as_deref), &|row| place_of(index, row), &mut shapes);
        }
        shapes
    }

    /// The column of each chunk. `chunks` are their sizes.
    fn typed(&self, kind: ValueType, chunks: &[usize]) -> Vec<Column> {
        self.fields.iter().zip(chunks).map(|(field, rows)| field.column(kind, *rows).0).collect()
    }

    /// Makes a wide decimal an integer if its values allow that, because arithmetic on those is fast. Spark and DuckDB
    /// declare 38 digits for any sum.
    pub fn narrow(&mut self, chunks: &[usize]) {
        let Declaration::Fixed(wide @ LogicalType::Decimal { scale, .. }) = self.declaration else { return };
        let Some(narrow) = LogicalType::decimal(NARROW_PRECISION_MAX, scale).filter(|_| wide.is_wide()) else { return };
        let columns = self.typed(ValueType::Text, chunks);
        let bounds = columns.iter().flat_map(|column| [&column.zone().min, &column.zone().max]);
        if bounds.filter_map(unscaled).all(|number| number.abs() < 10_i128.pow(NARROW_PRECISION_MAX.into())) {
            self.fields = columns.iter().map(|column| reread(column, wide, narrow).into()).collect();
            self.declaration = Declaration::Fixed(narrow);
        }
    }
}

/// A column of the type `from` in the type `to`, by way of its text.
fn reread(column: &Column, from: LogicalType, to: LogicalType) -> Column {
    let mut builder = ColumnBuilder::new(to.physical());
    let mut scratch = String::new();
    for row in 0..column.rows() {
        let value = column.get(row);
        if !value.is_missing() {
            builder.set(row, to.read(&from.text(&value), &mut scratch).unwrap_or(Cell::Missing));
        }
    }
    builder.finish(column.rows())
}

/// A file in columns.
///
/// ```no_run
/// use kvorum_analytics::{load::Dataset, reader::ReadOptions};
///
/// let flights = Dataset::read("flights.csv.gz".as_ref(), &ReadOptions::default(), None)?;
/// println!("{} rows", flights.store().rows());
/// # Ok::<(), kvorum_analytics::reader::ReadError>(())
/// ```
#[derive(Debug)]
pub struct Dataset {
    /// In the order of `schema`.
    columns: Vec<FileColumn>,
    /// The size of each chunk.
    chunks: Vec<usize>,
    lines: Lines,
    /// The deleted rows of each chunk of a chunk file.
    deleted: Vec<Option<Arc<Selection>>>,
    /// Finds columns by name; its types mean nothing.
    pub(super) schema: Schema,
    /// Built on first use.
    store: OnceLock<Store>,
    /// In the order of the file; the schema of JSON is sorted.
    names: Vec<String>,
    warnings: Vec<Warning>,
}

impl Dataset {
    /// Reads a file, the files of a folder or a glob, or stdin for `-`. If `wanted` names columns, the others are in
    /// the schema and hold only nulls.
    ///
    /// # Errors
    /// The file or one of its rows cannot be read, or most of a column contradicts its declared type.
    pub fn read(path: &Path, options: &ReadOptions, wanted: Option<&[String]>) -> Result<Dataset, ReadError> {
        let mut reader = Reader::open(path, options)?;
        if let Some(bytes) = reader.take_chunks() {
            let (schema, chunks) =
                read_chunks(bytes).map_err(|error| LoadError::Chunks { path: path.to_owned(), error })?;
            return Ok(Dataset::of_chunks(schema, chunks));
        }
        let declared = options.schema.iter().flat_map(Schema::fields).map(|field| &field.name);
        let wanted: Option<Vec<String>> =
            wanted.map(|it| it.iter().chain(declared).map(|it| it.to_lowercase()).collect());
        // Any column may be the one that --date-format fits.
        if let Some(wanted) = wanted.clone().filter(|_| options.date_format.is_none()) {
            reader.project(move |top| {
                let top = top.to_lowercase();
                wanted
                    .iter()
                    .filter_map(|name| name.strip_prefix(&top))
                    .any(|rest| rest.is_empty() || rest.starts_with('.'))
            });
        }
        let is_wanted = |name: &str| wanted.as_ref().is_none_or(|wanted| wanted.contains(&name.to_lowercase()));
        let mut collection = match reader.format() {
            Format::Delimited => columns::collect(&mut reader, &is_wanted)?,
            _ => objects::collect(&mut reader, &is_wanted)?,
        };
        if collection.columns.is_empty() && collection.chunks.is_empty() {
            return Err(LoadError::Empty(path.to_owned()).into());
        }
        collection.warnings.splice(0..0, reader.warning());
        let mut dataset = Dataset::of(collection, reader.format() == Format::Json)?;
        let rows = dataset.chunks.iter().sum::<usize>() as u64;
        for column in &mut dataset.columns {
            let Declaration::Fixed(logical) = column.declaration else { continue };
            column.is_in_schema = options.schema.as_ref().is_some_and(|schema| schema.find(&column.name).is_some());
            if column.is_in_schema {
                column.report.check(&column.name, logical, rows)?;
            }
        }
        Ok(dataset)
    }

    fn of(
        Collection { mut columns, chunks, lines, warnings }: Collection,
        is_sorted: bool,
    ) -> Result<Dataset, LoadError> {
        let shown = columns.iter().filter(|column| column.has_values || !column.has_fields);
        let names = shown.map(|column| column.name.clone()).collect();
        if is_sorted {
            columns.sort_by(|one, other| one.name.cmp(&other.name));
        }
        let schema = Schema::of(columns.iter().map(|column| (column.name.as_str(), ValueType::Text)))?;
        Ok(Dataset { columns, chunks, lines, deleted: Vec::new(), schema, store: OnceLock::new(), names, warnings })
    }

    fn of_chunks(schema: Schema, chunks: Vec<Arc<Chunk>>) -> Dataset {
        let mut columns = Vec::new();
        for (index, (field, logical)) in schema.typed_fields().enumerate() {
            let declaration =
                if logical == LogicalType::Text { Declaration::Cells } else { Declaration::Fixed(logical) };
            let fields = chunks.iter().map(|chunk| chunk.columns()[index].clone().into()).collect();
            columns.push(FileColumn::new(&field.name, declaration, fields));
        }
        let dataset = Dataset {
            names: columns.iter().map(|column| column.name.clone()).collect(),
            columns,
            chunks: chunks.iter().map(|chunk| chunk.rows()).collect(),
            lines: Lines::default(),
            deleted: chunks.iter().map(|chunk| chunk.deleted().cloned().map(Arc::new)).collect(),
            schema: schema.clone(),
            store: OnceLock::new(),
            warnings: Vec::new(),
        };
        if !schema.has_logical_types() {
            dataset.store.get_or_init(|| Store::of_chunks(schema, chunks));
        }
        dataset
    }

    /// Its columns in the five physical types, in which a decimal is an f64 and a time of day is text.
    #[must_use]
    pub fn store(&self) -> &Store {
        self.store.get_or_init(|| {
            let mut fields = Vec::new();
            let mut columns = Vec::new();
            for (index, column) in self.columns.iter().enumerate() {
                let logical = self.stored_type(index);
                let plain = match logical {
                    LogicalType::Decimal { .. } => LogicalType::F64,
                    LogicalType::Time => LogicalType::Text,
                    _ => logical.physical().into(),
                };
                let mut typed = column.typed(logical.physical(), &self.chunks);
                if matches!(logical, LogicalType::Decimal { .. } | LogicalType::Time) {
                    typed = typed.iter().map(|column| reread(column, logical, plain)).collect();
                }
                fields.push((column.name.as_str(), plain));
                columns.push(typed);
            }
            Store::of_chunks(
                Schema::of_logical(fields).expect("the names are those of a schema"),
                self.assemble(&columns),
            )
        })
    }

    /// Its columns in their logical types.
    #[must_use]
    pub fn typed_store(&self) -> Store {
        let types: Vec<LogicalType> = (0..self.columns.len()).map(|index| self.stored_type(index)).collect();
        let columns = self.columns.iter().zip(&types).map(|(column, it)| column.typed(it.physical(), &self.chunks));
        Store::of_chunks(self.typed_schema(types.iter().copied()), self.assemble(&columns.collect::<Vec<_>>()))
    }

    /// The number of its chunks.
    #[must_use]
    pub fn chunk_count(&self) -> usize {
        self.chunks.len()
    }

    /// The type of a column outside a query, where one without values is text.
    fn stored_type(&self, index: usize) -> LogicalType {
        let column_type = self.column_type(index, false);
        if column_type.readings.is_untyped { LogicalType::Text } else { column_type.logical }
    }

    pub(super) fn column_type(&self, index: usize, is_only_computed: bool) -> ColumnType {
        let column = &self.columns[index];
        if let Declaration::Fixed(logical) = column.declaration {
            return logical.into();
        }
        let shapes = column.shapes(&self.deleted);
        let mut column_type = Evidence::new(column.declaration, &shapes).column_type(is_only_computed);
        column_type.readings.is_absent = false;
        column_type
    }

    pub(super) fn typed_schema(&self, types: impl Iterator<Item = LogicalType>) -> Schema {
        let names = self.columns.iter().map(|column| column.name.as_str());
        Schema::of_logical(names.zip(types)).expect("the names are those of a schema")
    }

    /// Its chunks, with these types. The columns that are untyped share their nulls.
    pub(super) fn typed_chunks(&self, types: &[ColumnType]) -> Vec<Arc<Chunk>> {
        let nulls: Vec<Column> = self.chunks.iter().map(|rows| Column::nulls(ValueType::I64, *rows)).collect();
        let typed = |(column, column_type): (&FileColumn, &ColumnType)| match column_type.readings.is_untyped {
            true => nulls.clone(),
            false => column.typed(column_type.physical(), &self.chunks),
        };
        self.assemble(&self.columns.iter().zip(types).map(typed).collect::<Vec<_>>())
    }

    /// Makes chunks of columns that are given chunk by chunk.
    fn assemble(&self, columns: &[Vec<Column>]) -> Vec<Arc<Chunk>> {
        let chunk = |(index, rows): (usize, &usize)| {
            let columns = columns.iter().map(|column| column[index].clone()).collect();
            Arc::new(Chunk::new(index as u64, *rows, columns).with_deleted(self.deleted.get(index).cloned().flatten()))
        };
        self.chunks.iter().enumerate().map(chunk).collect()
    }

    /// The names of its columns in the order of the file; for a JSON object, those of the fields within it.
    #[must_use]
    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// The warnings about the whole file and about the columns for which `is_used` holds.
    pub fn warnings(&self, is_used: impl Fn(&str) -> bool) -> Vec<String> {
        let concerns = |warning: &&Warning| warning.column.as_deref().is_none_or(&is_used);
        self.warnings.iter().filter(concerns).map(|warning| warning.message.clone()).collect()
    }

    /// Checks that these uses change or drop no value of a column, and warns of what the schema has asked for.
    pub(super) fn check_uses(
        &mut self,
        index: usize,
        column_type: ColumnType,
        conversions: &[LogicalType],
        is_only_tried: bool,
    ) -> Result<(), QueryError> {
        let column = &self.columns[index];
        if column.profile.is_some() && column.declaration != Declaration::Cells && conversions.is_empty() {
            return Ok(());
        }
        let shapes = column.shapes_with_places(&self.deleted, |chunk, row| self.lines.place(chunk, row));
        let uses =
            ColumnUse { name: &column.name, declaration: column.declaration, column_type, conversions, is_only_tried };
        for loss in uses.losses(&shapes) {
            if !loss.is_asked_for(column.is_in_schema) {
                let mut message = loss.refusal(Places::Lines);
                if column.profile.is_some() && matches!(loss.kind, LossKind::Dropped(_)) {
                    message = format!("{message}; {}", remedy(&loss.example));
                }
                return Err(QueryError::Values(message));
            }
            let warning = Warning { column: Some(column.name.clone()), message: loss.warning().message };
            if !self.warnings.contains(&warning) {
                self.warnings.push(warning);
            }
        }
        Ok(())
    }

    /// Checks that [`Dataset::typed_store`] holds every value, and adds to the [warnings](Dataset::warnings).
    ///
    /// # Errors
    /// A value would be changed or dropped, and the schema does not ask for that.
    pub fn check_columns(&mut self) -> Result<(), QueryError> {
        (0..self.columns.len()).try_for_each(|index| self.check_uses(index, self.column_type(index, false), &[], false))
    }

    /// Gives a text column of [`Dataset::store`] numbers, if at least half of its cells are.
    ///
    /// # Errors
    /// The column has numbers, and a value that would be changed or dropped.
    pub fn read_as_numbers(&mut self, column: usize) -> Result<(), QueryError> {
        match (self.store().schema().fields()[column].kind, self.columns[column].declaration) {
            (ValueType::I64 | ValueType::F64, _) => {
                return self.check_uses(column, self.column_type(column, false), &[], false);
            }
            (ValueType::Bool | ValueType::Timestamp, _) | (_, Declaration::Fixed(_)) => return Ok(()),
            (ValueType::Text, _) => {}
        }
        let shapes = self.columns[column].shapes(&self.deleted);
        if !shapes.is_mostly_numeric() {
            return Ok(());
        }
        let kind = shapes.number_type();
        self.check_uses(column, kind.into(), &[], false)?;
        let mut fields = self.store().schema().fields().to_vec();
        fields[column].kind = kind;
        let retyped = |(chunk, typed): (&Arc<Chunk>, Column)| {
            let mut columns = chunk.columns().to_vec();
            columns[column] = typed;
            Arc::new(Chunk::new(chunk.id(), chunk.rows(), columns).with_deleted(chunk.deleted().cloned().map(Arc::new)))
        };
        let typed = self.columns[column].typed(kind, &self.chunks);
        let chunks = self.store().chunks().iter().zip(typed).map(retyped).collect();
        self.store = Store::of_chunks(Schema::new(fields).expect("the names are those of a schema"), chunks).into();
        Ok(())
    }

    /// Why the order of text is probably not the one that is meant for a column, and the flags that settle that.
    pub(super) fn text_order_problem(&self, index: usize) -> Option<String> {
        text_order::problem(&self.columns[index], &self.deleted, || self.has_one_width(index))
    }

    /// Codes of one width sort alike as text and as numbers.
    fn has_one_width(&self, index: usize) -> bool {
        let columns = self.columns[index].typed(ValueType::Text, &self.chunks);
        let dictionaries = columns.iter().filter_map(Column::dictionary);
        let mut widths = dictionaries.flat_map(|(dictionary, _)| dictionary.iter().map(str::len));
        widths.next().is_none_or(|first| widths.all(|width| width == first))
    }

    /// The value that made a column text, and the flag that may change that.
    #[must_use]
    pub fn cause_of_text(&self, name: &str) -> Option<String> {
        let column = self.columns.iter().find(|column| column.name == name)?;
        let (cause, text) = match (&column.profile, column.declaration) {
            (Some(profile), Declaration::Cells) => {
                let cell = profile.misfit.as_ref().or(profile.first.as_ref())?;
                (cell.to_string(), cell.text.clone())
            }
            (_, Declaration::Values) => {
                let text = column.shapes(&[]).example(|shape| shape.is_scalar())?.to_owned();
                (quoted(&text), text)
            }
            _ => return None,
        };
        Some(format!("{} is text because of {cause}: {}", quoted(name), remedy(&text)))
    }

    /// Whether a column's first cell is a number, or in JSON any of its values.
    #[must_use]
    pub fn starts_with_number(&self, name: &str) -> bool {
        let Some(column) = self.columns.iter().find(|column| column.name == name) else { return false };
        match (&column.profile, column.declaration) {
            (Some(profile), Declaration::Cells) => {
                let first = profile.first.as_ref();
                first.is_some_and(|cell| cell.text.trim().replace(',', "").parse::<f64>().is_ok())
            }
            (_, Declaration::Values) => column.shapes(&[]).count(Shape::NUMBERS) > 0,
            _ => false,
        }
    }
}

fn remedy(cell: &str) -> String {
    let is_number = without_separators(cell, ',').is_some_and(|plain| plain.parse::<f64>().is_ok());
    match is_number && without_separators(cell, '.').is_none_or(|plain| plain.parse::<f64>().is_err()) {
        true => "--decimal-comma reads numbers like 1.234,5".to_owned(),
        false => "--null TEXT declares such cells null, --date-format reads dates, --schema sets a type".to_owned(),
    }
}
