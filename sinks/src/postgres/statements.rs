//! The SQL of the PostgreSQL sink, made from the table's columns once they are checked.
//!
//! **Invariant.** Keys and values are parameters, and names are quoted.

use crate::SinkError;

/// Rows that one statement of a sweep visits. Its position is stored, so one that runs out of time goes on from there.
const SWEEP_ROWS_MAX: usize = 10_000;

/// The columns of table `$1`, in the order of [`Column`], and the table's schema.
pub const COLUMNS: &str = "\
    SELECT attname::text, format_type(atttypid, NULL), attnotnull AND NOT atthasdef AND attidentity = '', attnotnull,
        EXISTS (
            SELECT FROM pg_index
            WHERE indrelid = attrelid AND indisunique AND indisvalid AND indimmediate AND indnkeyatts = 1
                AND indkey[0] = attnum AND indpred IS NULL),
        (SELECT nspname::text FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace WHERE pg_class.oid = attrelid)
    FROM pg_attribute WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped";

/// The columns that the sink writes, and the types that each may have.
const WRITTEN: [(&str, &[&str]); 5] = [
    ("key", &["text", "bytea", "character varying"]),
    ("value", &["jsonb", "json", "text", "bytea", "character varying"]),
    ("kv_run", &["bigint"]),
    ("kv_version", &["bytea"]),
    ("kv_deleted", &["boolean"]),
];

pub struct Column {
    pub name: String,
    pub sql_type: String,
    /// An insert must give it a value.
    pub is_required: bool,
    pub is_not_null: bool,
    pub is_unique: bool,
    pub schema: String,
}

/// Those that use `runs` take the table's name, the consumer and the run as `$1` to `$3`.
pub struct Statements {
    /// The table's name without its schema: its key in `runs`.
    pub name: String,
    /// The quoted name with its schema.
    pub table: String,
    /// The table of current runs, in the same schema.
    pub runs: String,
    pub create_runs: String,
    /// Gives the table to the consumer, if it has none.
    pub insert_run: String,
    /// Raises the table's run, if the table is this consumer's.
    pub raise_run: String,
    /// Returns the table's consumer and run, and the key after which the sweep goes on: NULL once it has ended.
    pub select_run: String,
    /// Stores `$4` as that key.
    pub save_sweep: String,
    /// Writes the arrays of keys, values and versions `$4` to `$6`. Returns a row only if the run is the current one.
    pub upsert: String,
    /// Of the next rows after key `$2`, marks those of runs below `$1` deleted. Returns the last key, if there is one.
    pub sweep: String,
}

impl Statements {
    pub fn new(configured: &str, columns: &[Column]) -> Result<Self, SinkError> {
        check(&quote_table(configured), columns).map_err(SinkError::Failed)?;
        let name = configured.split_once('.').map_or(configured, |(_, name)| name);
        let schema = quote(&columns[0].schema);
        let table = format!("{schema}.{}", quote(name));
        let runs = format!("{schema}.kvorum_runs");
        let key = from_bytes(columns, "key");
        let value = from_bytes(columns, "value");
        // With the second index, a batch's lock on the row holds back a new run, but not the progress of a sweep.
        let create_runs = format!(
            "CREATE TABLE IF NOT EXISTS {runs} (table_name text PRIMARY KEY, consumer text NOT NULL, \
             run bigint NOT NULL, sweep_after text, UNIQUE (table_name, run))"
        );
        let own = "table_name = $1 AND consumer = $2";
        // `IS NOT TRUE` also replaces a row that was there before the sink, with NULL in these columns.
        let upsert = format!(
            "WITH current_run AS (
                 SELECT FROM {runs} WHERE {own} AND run = $3 FOR KEY SHARE
             ), written AS (
                 INSERT INTO {table} AS stored (key, value, kv_run, kv_version, kv_deleted)
                 SELECT {key}, {value}, $3, version, value IS NULL
                 FROM unnest($4, $5, $6) AS given (key, value, version)
                 WHERE EXISTS (SELECT FROM current_run)
                 ON CONFLICT (key) DO UPDATE SET value = excluded.value, kv_run = excluded.kv_run,
                     kv_version = excluded.kv_version, kv_deleted = excluded.kv_deleted
                 WHERE ((stored.kv_run, stored.kv_version, stored.kv_deleted)
                     >= (excluded.kv_run, excluded.kv_version, excluded.kv_deleted)) IS NOT TRUE
             ) SELECT true FROM current_run"
        );
        let key_type = type_of(columns, "key");
        let sweep = format!(
            "WITH page AS (
                 SELECT key FROM {table} WHERE key > $2::{key_type} ORDER BY key LIMIT {SWEEP_ROWS_MAX}
             ), marked AS (
                 UPDATE {table} SET value = NULL, kv_deleted = true
                 WHERE key = ANY (ARRAY (SELECT key FROM page)) AND kv_run < $1 AND NOT kv_deleted
             ) SELECT key::text FROM page ORDER BY page.key DESC LIMIT 1"
        );
        Ok(Statements {
            name: name.to_owned(),
            insert_run: format!("INSERT INTO {runs} VALUES ($1, $2, $3, '') ON CONFLICT DO NOTHING"),
            raise_run: format!("UPDATE {runs} SET run = $3, sweep_after = '' WHERE {own} AND run < $3"),
            select_run: format!("SELECT consumer, run, sweep_after FROM {runs} WHERE table_name = $1"),
            save_sweep: format!("UPDATE {runs} SET sweep_after = $4 WHERE {own} AND run = $3"),
            table,
            runs,
            create_runs,
            upsert,
            sweep,
        })
    }
}

/// Finds what would make the table refuse every event, which must not send them all to the dead letters.
pub fn check(table: &str, columns: &[Column]) -> Result<(), String> {
    if columns.is_empty() {
        return Err(format!(
            "table {table} does not exist: run CREATE TABLE {table} (key text PRIMARY KEY, value jsonb, kv_run bigint, \
             kv_version bytea, kv_deleted boolean)"
        ));
    }
    for (name, types) in WRITTEN {
        let Some(column) = columns.iter().find(|column| column.name == name) else {
            return Err(format!("table {table} has no column {name}: run ALTER TABLE {table} ADD {name} {}", types[0]));
        };
        if !types.contains(&column.sql_type.as_str()) {
            return Err(format!("column {name} of {table} is {}: make it {}", column.sql_type, types.join(" or ")));
        }
        if name == "key" && !column.is_unique {
            return Err(format!("column key of {table} is not unique: run ALTER TABLE {table} ADD UNIQUE (key)"));
        }
        if name == "value" && column.is_not_null {
            return Err(format!("a deleted key has no value: run ALTER TABLE {table} ALTER value DROP NOT NULL"));
        }
    }
    for column in columns {
        if column.is_required && !WRITTEN.iter().any(|(name, _)| *name == column.name) {
            let name = quote(&column.name);
            return Err(format!("the sink does not write column {name} of {table}: give it a default, or allow NULL"));
        }
    }
    Ok(())
}

fn type_of<'a>(columns: &'a [Column], name: &str) -> &'a str {
    columns.iter().find(|column| column.name == name).map_or("", |column| &column.sql_type)
}

/// Converts the given bytes of a checked column to its type.
fn from_bytes(columns: &[Column], name: &str) -> String {
    match type_of(columns, name) {
        "bytea" => name.to_owned(),
        sql_type => format!("convert_from({name}, 'UTF8')::{sql_type}"),
    }
}

fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

pub fn quote_table(name: &str) -> String {
    match name.split_once('.') {
        Some((schema, table)) => format!("{}.{}", quote(schema), quote(table)),
        None => quote(name),
    }
}
