//! Dataset: the typed columns of a file, and what was noticed while reading it.

use super::{
    LoadError, Report,
    columns::{Collection, collect},
};
use crate::{
    chunk::{Chunk, Column, Selection, read_chunks},
    keyspace::{TypeCounts, Usage, classify, convert},
    number::without_separators,
    reader::{Format, ReadError, ReadOptions, Reader, Warning, profile::Profile, types::resolve},
    schema::{ColumnSource, Field, Schema},
    store::Store,
    text::quoted,
    value::ValueType,
};
use std::{collections::BTreeMap, path::Path, sync::Arc};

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
    pub(super) store: Store,
    pub(super) report: Report,
    /// In the order of the file; the schema of JSON is sorted.
    names: Vec<String>,
    profiles: BTreeMap<String, Profile>,
    warnings: Vec<Warning>,
}

impl Dataset {
    /// Reads a file, or stdin for `-`. If `wanted` names columns, the others are in the schema and hold only nulls.
    ///
    /// # Errors
    /// The file or one of its rows cannot be read, or most of a column contradicts its declared type.
    pub fn read(path: &Path, options: &ReadOptions, wanted: Option<&[String]>) -> Result<Dataset, ReadError> {
        let mut reader = Reader::open(path, options)?;
        if let Some(bytes) = reader.take_chunks() {
            let (schema, chunks) =
                read_chunks(bytes).map_err(|error| LoadError::Chunks { path: path.to_owned(), error })?;
            let names = schema.fields().iter().map(|field| field.name.clone()).collect();
            let (report, profiles) = Default::default();
            let message = "--schema and --null do not apply to a chunk file, whose types are fixed".to_owned();
            let has_flags = options.schema.is_some() || !options.nulls.is_empty();
            let warnings = has_flags.then_some(Warning { column: None, message }).into_iter().collect();
            return Ok(Dataset { store: Store::of_chunks(schema, chunks), report, names, profiles, warnings });
        }
        let declared = || options.schema.iter().flat_map(Schema::fields).map(|field| &field.name);
        let wanted: Option<Vec<String>> =
            wanted.map(|it| it.iter().chain(declared()).map(|it| it.to_lowercase()).collect());
        let is_wanted = |name: &str| wanted.as_ref().is_none_or(|wanted| wanted.contains(&name.to_lowercase()));
        reader.project(|top| {
            let prefix = format!("{}.", top.to_lowercase());
            is_wanted(top) || wanted.iter().flatten().any(|name| name.starts_with(&prefix))
        });
        let mut collection = collect(&mut reader, is_wanted)?;
        if collection.columns.is_empty() && collection.report.rows == 0 && options.schema.is_none() {
            return Err(LoadError::Empty(path.to_owned()).into());
        }
        // A declared field that no JSON object has is null.
        let is_absent =
            |name: &&String| !collection.columns.iter().any(|it| it.profile.name.eq_ignore_ascii_case(name));
        let absent: Vec<Profile> = declared().filter(is_absent).map(|name| reader.profile_factory()(name)).collect();
        let message = |it: &Profile| format!("--schema declares {}, which no row has", quoted(&it.name));
        let unused: Vec<Warning> = absent.iter().map(|it| Warning { column: None, message: message(it) }).collect();
        absent.into_iter().for_each(|profile| collection.add_nulls(profile));
        let mut dataset = Dataset::of(collection, reader.format() == Format::Json)?;
        dataset.warnings.splice(0..0, reader.warnings().into_iter().chain(unused));
        Ok(dataset)
    }

    fn of(Collection { columns, chunks, mut report }: Collection, is_sorted: bool) -> Result<Dataset, LoadError> {
        let profiles: Vec<Profile> = columns.iter().map(|column| column.profile.clone()).collect();
        let (types, mut warnings) = resolve(&profiles);
        let mut typed: Vec<_> = columns.into_iter().zip(types).filter(|(_, kind)| !kind.is_padding).collect();
        let names = typed
            .iter()
            .filter(|(column, _)| !column.is_object)
            .map(|(column, _)| column.profile.name.clone())
            .collect();
        if is_sorted {
            typed.sort_by(|one, other| one.0.profile.name.cmp(&other.0.profile.name));
        }
        let mut fields = Vec::new();
        let mut pieces = vec![Vec::new(); chunks.len()];
        for (column, column_type) in typed {
            let name = column.profile.name.clone();
            let kind = column_type.kind;
            let (columns, counts) = column.finish(&column_type, &chunks);
            if let Some((line, text)) = &counts.first_malformed {
                let shown = quoted(&name);
                let count = counts.malformed;
                let text = quoted(text);
                let message =
                    format!("{shown}: {count} cells are no {kind} and count as missing, first {text} in line {line}");
                warnings.push(Warning { column: Some(name.clone()), message });
            }
            pieces.iter_mut().zip(columns).for_each(|(chunk, column)| chunk.push(column));
            report.columns.push(counts);
            fields.push(Field { name, kind, origin: ColumnSource::Field });
        }
        let schema = Schema::new(fields)?;
        report.check(&schema)?;
        let chunk = |(id, (columns, rows)): (u64, (Vec<Column>, usize))| Arc::new(Chunk::new(id, rows, columns));
        let store = Store::of_chunks(schema, (0..).zip(pieces.into_iter().zip(chunks)).map(chunk).collect());
        let profiles = profiles.into_iter().map(|profile| (profile.name.clone(), profile)).collect();
        Ok(Dataset { store, report, names, profiles, warnings })
    }

    /// Its columns.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.store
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

    /// Gives a text column the type that a query over a keyspace would give it for this usage: numbers, if the query
    /// needs them and at least half of the cells are. A column without any value gets the type `expected`.
    pub fn adapt(&mut self, column: usize, usage: Usage, expected: Option<ValueType>) {
        let Some(counts) = self.text_counts(column, usage >= Usage::Order) else { return };
        let kind = match counts.kind(usage) {
            None => expected.unwrap_or(ValueType::I64),
            Some(kind @ (ValueType::I64 | ValueType::F64)) => kind,
            Some(_) if usage == Usage::Order => return self.warn_of_text_order(column),
            Some(_) => return,
        };
        let name = self.store.schema().fields()[column].name.clone();
        let profile = self.profiles.get(&name);
        let mut problems = Vec::new();
        if counts.mismatched(kind) > 0 {
            let first = profile.and_then(|profile| profile.first_text.as_ref());
            let first = first.map(|cell| format!(", first {cell}; {}", remedy(&cell.text))).unwrap_or_default();
            problems.push(format!("{} cells are no numbers and count as null{first}", counts.mismatched(kind)));
        }
        let code = profile.and_then(|profile| profile.first_code.as_ref());
        if let Some(code) = code.filter(|_| kind == ValueType::F64 || !self.has_one_width(column)) {
            problems.push(format!("codes like {code} are read as {kind}, because the query computes with them"));
        } else if kind == ValueType::F64 && profile.is_some_and(|profile| profile.has_large) {
            problems.push("integers above 2^53 are rounded, because the query computes with them".to_owned());
        }
        let warning = |it| Warning { column: Some(name.clone()), message: format!("{}: {it}", quoted(&name)) };
        self.warnings.extend(problems.into_iter().map(warning));
        self.retype(column, kind);
    }

    /// The counts of a column that is text and not declared so. Without `classifies` all cells count as plain text.
    fn text_counts(&self, column: usize, classifies: bool) -> Option<TypeCounts> {
        let field = &self.store.schema().fields()[column];
        let is_declared = self.profiles.get(&field.name).is_some_and(|profile| profile.declared.is_some());
        let mut counts = (field.kind == ValueType::Text && !is_declared).then(TypeCounts::default)?;
        for chunk in self.store.chunks() {
            let texts = &chunk.columns()[column];
            let classes = if classifies { classify(texts) } else { Default::default() };
            let present = texts.rows() as u64 - u64::from(texts.zone().missing);
            counts.add(TypeCounts::of_texts(present, &classes, Selection::count));
        }
        Some(counts)
    }

    /// Codes of one width sort alike as text and as numbers, and no two are the same number.
    fn has_one_width(&self, column: usize) -> bool {
        let chunks = self.store.chunks();
        let dictionaries = chunks.iter().filter_map(|chunk| chunk.columns()[column].dictionary());
        let mut widths = dictionaries.flat_map(|(dictionary, _)| dictionary.iter().map(str::len));
        widths.next().is_none_or(|first| widths.all(|width| width == first))
    }

    /// Warns if a column that is sorted as text looks like numbers.
    pub(super) fn warn_of_text_order(&mut self, column: usize) {
        let name = &self.store.schema().fields()[column].name;
        let (Some(counts), Some(profile)) = (self.text_counts(column, true), self.profiles.get(name)) else { return };
        let is_amount = |it: &str| it.trim_start_matches(['$', '€', '£', '(', '-', ' ']).starts_with(char::is_numeric);
        let is_numeric = matches!(counts.kind(Usage::Number), Some(ValueType::I64 | ValueType::F64));
        let is_explained = self.warnings.iter().any(|warning| warning.column.as_ref() == Some(name));
        let cell = match &profile.first_text {
            Some(cell) => Some(cell).filter(|cell| is_numeric || (is_amount(&cell.text) && !is_explained)),
            None => profile.first_code.as_ref().filter(|_| !self.has_one_width(column)),
        };
        let warning = |cell| Warning {
            column: Some(name.clone()),
            message: format!(
                "{} is compared as text because of {cell}; --schema or try_cast make it numbers",
                quoted(name)
            ),
        };
        self.warnings.extend(cell.map(warning));
    }

    fn retype(&mut self, column: usize, kind: ValueType) {
        let chunks = self.store.chunks();
        let mut fields = self.store.schema().fields().to_vec();
        fields[column].kind = kind;
        let retyped = |chunk: &Arc<Chunk>| {
            let mut columns = chunk.columns().to_vec();
            columns[column] = convert(&columns[column..=column], kind, chunk.rows());
            Arc::new(Chunk::new(chunk.id(), chunk.rows(), columns).with_deleted(chunk.deleted().cloned().map(Arc::new)))
        };
        let schema = Schema::new(fields).expect("the names are those of a schema");
        self.store = Store::of_chunks(schema, chunks.iter().map(retyped).collect());
    }

    /// The cell that made a column text, and the flag that may change that.
    #[must_use]
    pub fn cause_of_text(&self, name: &str) -> Option<String> {
        let profile = self.profiles.get(name).filter(|profile| profile.declared.is_none())?;
        let cause = profile.misfit.as_ref().or(profile.first.as_ref())?;
        Some(format!("{} is text because of {cause}: {}", quoted(name), remedy(&cause.text)))
    }
}

fn remedy(cell: &str) -> String {
    let is_number = without_separators(cell, ',').is_some_and(|plain| plain.parse::<f64>().is_ok());
    match is_number && cell.contains(',') && without_separators(cell, '.').is_none() {
        true => "--decimal-comma reads its comma as the decimal point".to_owned(),
        false => "--null TEXT declares such cells null, --date-format reads dates, --schema sets a type".to_owned(),
    }
}
