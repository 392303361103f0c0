//! The SQL of the PostgreSQL sink, made from the table's columns once they are checked.
//!
//! **Invariant.** Keys and values are parameters, and names are quoted.

use crate::SinkError;

/// Rows that one statement marks deleted. Each commits, so a sweep that runs out of time has made progress.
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

/// `claim` and `upsert` take the table's name, the keyspace, the consumer and the run as `$1` to `$4`.
pub struct Statements {
    /// The table's name without its schema: its key in `runs`.
    pub name: String,
    /// The table of current runs, in the same schema.
    pub runs: String,
    pub create_runs: String,
    /// Raises the table's run if it is this consumer's, and returns the keyspace, consumer and run in force.
    pub claim: String,
    /// Writes the arrays of keys, values and versions `$5` to `$7`. Returns a row only if the run is the current one.
    pub upsert: String,
    /// Marks some rows of runs below `$1` deleted.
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
        let create_runs = format!(
            "CREATE TABLE IF NOT EXISTS {runs} \
             (table_name text PRIMARY KEY, keyspace text NOT NULL, consumer text NOT NULL, run bigint NOT NULL)"
        );
        let claim = format!(
            "INSERT INTO {runs} AS stored (table_name, keyspace, consumer, run) VALUES ($1, $2, $3, $4)
             ON CONFLICT (table_name) DO UPDATE SET run = CASE
                 WHEN stored.keyspace = $2 AND stored.consumer = $3 THEN greatest(stored.run, $4) ELSE stored.run END
             RETURNING keyspace, consumer, run"
        );
        // The shared lock makes a claim wait for the batches of the older run. `IS NOT TRUE` also replaces a row that
        // was there before the sink, with NULL in these columns.
        let upsert = format!(
            "WITH current_run AS (
                 SELECT FROM {runs} WHERE table_name = $1 AND keyspace = $2 AND consumer = $3 AND run = $4 FOR SHARE
             ), written AS (
                 INSERT INTO {table} AS stored (key, value, kv_run, kv_version, kv_deleted)
                 SELECT {key}, {value}, $4, version, value IS NULL
                 FROM unnest($5, $6, $7) AS given (key, value, version)
                 WHERE EXISTS (SELECT FROM current_run)
                 ON CONFLICT (key) DO UPDATE SET value = excluded.value, kv_run = excluded.kv_run,
                     kv_version = excluded.kv_version, kv_deleted = excluded.kv_deleted
                 WHERE ((stored.kv_run, stored.kv_version, stored.kv_deleted)
                     >= (excluded.kv_run, excluded.kv_version, excluded.kv_deleted)) IS NOT TRUE
             ) SELECT true FROM current_run"
        );
        let sweep = format!(
            "UPDATE {table} SET value = NULL, kv_deleted = true WHERE key = ANY (ARRAY (
                 SELECT key FROM {table} WHERE kv_run < $1 AND NOT kv_deleted LIMIT {SWEEP_ROWS_MAX} FOR UPDATE))"
        );
        Ok(Statements { name: name.to_owned(), runs, create_runs, claim, upsert, sweep })
    }
}

/// Finds what would make the table refuse every event, which must not send them all to the dead letters.
fn check(table: &str, columns: &[Column]) -> Result<(), String> {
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

/// Converts the given bytes of a checked column to its type.
fn from_bytes(columns: &[Column], name: &str) -> String {
    match columns.iter().find(|column| column.name == name) {
        Some(column) if column.sql_type != "bytea" => format!("convert_from({name}, 'UTF8')::{}", column.sql_type),
        _ => name.to_owned(),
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
