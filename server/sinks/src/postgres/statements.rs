//! The SQL of the PostgreSQL sink, made from the table's columns once they are checked.
//!
//! **Invariant.** Keys and values are parameters, and names are quoted.

use crate::SinkError;

/// Rows that one statement of a sweep visits. Its position is stored, so one that runs out of time goes on from there.
const SWEEP_ROWS_MAX: usize = 10_000;

/// Rows that one step of a comparison reads.
const PAGE_ROWS_MAX: usize = 2_000;

/// The key of a table's second row in the table of runs. A new column would need the rights of that table's owner.
const STORAGE_ROW: &str = "$1 || '/storage'";

/// What `ON CONFLICT` needs to name the unique index `$2` of table `$1`. It cannot name a deferrable one.
pub const CONFLICT_TARGET: &str = "\
    SELECT concat('(', (
            SELECT string_agg('(' || pg_get_indexdef(indexrelid, n, false) || ')', ', ')
            FROM generate_series(1, indnkeyatts) n
        ), ')', ' WHERE ' || pg_get_expr(indpred, indrelid))
    FROM pg_index JOIN pg_class ON pg_class.oid = indexrelid
    WHERE indrelid = to_regclass($1) AND relname::text = $2 AND indisunique AND indisvalid AND indimmediate";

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
    /// `$7` is the quoted name.
    pub upsert: String,
    /// Of the next rows after key `$2`, marks those of runs below `$1` deleted. Returns the last key, if there is one.
    pub sweep: String,
    /// Returns a row if the run's sweep has ended.
    pub select_swept: String,
    pub track_storage: String,
    /// Marks the run's rows lost, if the run has yet to become the table's current one.
    pub mark_lost: String,
    /// Returns a row if the run's rows are marked lost.
    pub select_lost: String,
    /// Returns a word for each element of the arrays of keys, values and versions `$1` to `$3`.
    pub compare: String,
    /// Returns the keys and versions after key `$1`, and whether each is a live row of a sink.
    pub page: String,
    pub has_binary_key: bool,
    insert: String,
    key_bytes: &'static str,
}

impl Statements {
    pub fn new(configured: &str, columns: &[Column]) -> Result<Self, SinkError> {
        check(&quote_table(configured), columns).map_err(SinkError::Failed)?;
        let name = configured.split_once('.').map_or(configured, |(_, name)| name);
        let schema = quote(&columns[0].schema);
        let table = format!("{schema}.{}", quote(name));
        let runs = format!("{schema}.kvorum_runs");
        let key = from_bytes(columns, "key", "given.key");
        let value = from_bytes(columns, "value", "given.value");
        // With the second index, a batch's lock on the row holds back a new run, but not the progress of a sweep.
        let create_runs = format!(
            "CREATE TABLE IF NOT EXISTS {runs} (table_name text PRIMARY KEY, consumer text NOT NULL, \
             run bigint NOT NULL, sweep_after text, UNIQUE (table_name, run))"
        );
        let own = "table_name = $1 AND consumer = $2";
        let track_storage = track_storage(&table, &runs);
        let insert = format!(
            "INSERT INTO {table} AS stored (key, value, kv_run, kv_version, kv_deleted)
             SELECT {key}, {value}, $3, version, value IS NULL FROM unnest($4, $5, $6) AS given (key, value, version)"
        );
        // `IS NOT TRUE` also replaces a row that was there before the sink, with NULL in these columns.
        let upsert = format!(
            "WITH current_run AS (
                 SELECT FROM {runs} WHERE {own} AND run = $3 FOR KEY SHARE
             ), tracked AS ({track_storage}), written AS (
                 {insert} WHERE EXISTS (SELECT FROM current_run)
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
        // Only a value that the table has taken is converted, since another may be no JSON.
        let compare = format!(
            "SELECT CASE WHEN stored.key IS NULL OR stored.kv_deleted THEN 'missing'
                 WHEN stored.kv_version IS DISTINCT FROM given.version THEN 'version'
                 WHEN given.value IS NULL OR stored.value::text = ({value})::text THEN 'equal' ELSE 'value' END
             FROM unnest($1, $2, $3) WITH ORDINALITY AS given (key, value, version, place)
             LEFT JOIN {table} AS stored ON stored.key = {key} ORDER BY given.place"
        );
        let has_binary_key = key_type == "bytea";
        let key_bytes = if has_binary_key { "key" } else { "convert_to(key, 'UTF8')" };
        let page = format!(
            "SELECT {key_bytes}, kv_version, kv_run IS NOT NULL AND kv_deleted IS NOT TRUE FROM {table}
             WHERE key > {} ORDER BY key LIMIT {PAGE_ROWS_MAX}",
            from_bytes(columns, "key", "$1")
        );
        Ok(Statements {
            name: name.to_owned(),
            insert_run: format!(
                "INSERT INTO {runs} VALUES ($1, $2, $3, ''), ({STORAGE_ROW}, $2, -1, '') ON CONFLICT DO NOTHING"
            ),
            raise_run: format!("UPDATE {runs} SET run = $3, sweep_after = '' WHERE {own} AND run < $3"),
            select_run: format!("SELECT consumer, run, sweep_after FROM {runs} WHERE table_name = $1"),
            save_sweep: format!("UPDATE {runs} SET sweep_after = $4 WHERE {own} AND run = $3"),
            select_swept: format!("SELECT true FROM {runs} WHERE {own} AND run = $3 AND sweep_after IS NULL"),
            mark_lost: format!(
                "INSERT INTO {runs} SELECT {STORAGE_ROW}, $2, $3, 'lost'
                 WHERE NOT EXISTS (SELECT FROM {runs} WHERE table_name = $1 AND (consumer <> $2 OR run >= $3))
                 ON CONFLICT (table_name) DO UPDATE SET consumer = $2, run = $3, sweep_after = 'lost'"
            ),
            select_lost: format!(
                "SELECT true FROM {runs} WHERE table_name = {STORAGE_ROW} AND run = $3 AND sweep_after = 'lost'"
            ),
            table,
            runs,
            create_runs,
            upsert,
            sweep,
            track_storage,
            compare,
            page,
            has_binary_key,
            insert,
            key_bytes,
        })
    }

    /// Marks the row deleted that conflicts with the given one in the index of a [`CONFLICT_TARGET`], if a sink has
    /// written it. Returns its key and version.
    pub fn delete_holder(&self, target: &str) -> String {
        format!(
            "{} ON CONFLICT {target} DO UPDATE SET value = NULL, kv_deleted = true
             WHERE stored.kv_run <= $3 AND NOT stored.kv_deleted RETURNING {}, kv_version",
            self.insert, self.key_bytes
        )
    }
}

/// Records the table's OID and files for the current run, or `lost` once it is another table or was truncated.
///
/// `VACUUM FULL` and `ALTER TABLE` change the files as `TRUNCATE` does, but leave rows. Every write includes this
/// statement, so the first one after a truncation still sees the table empty.
fn track_storage(table: &str, runs: &str) -> String {
    format!(
        "INSERT INTO {runs} AS known SELECT {STORAGE_ROW}, $2, $3, actual
         FROM concat_ws(' ', to_regclass($7)::oid, pg_relation_filenode(to_regclass($7)), (
             SELECT sum(pg_relation_filenode(inhrelid)::bigint) FROM pg_inherits WHERE inhparent = to_regclass($7)
         )) AS actual
         WHERE EXISTS (SELECT FROM {runs} WHERE table_name = $1 AND consumer = $2 AND run = $3 FOR KEY SHARE)
             AND NOT EXISTS (
                 SELECT FROM {runs} WHERE table_name = {STORAGE_ROW} AND run = $3 AND sweep_after IN (actual, 'lost'))
         ON CONFLICT (table_name) DO UPDATE SET consumer = $2, run = $3, sweep_after = CASE
             WHEN known.run <> $3 OR known.sweep_after = excluded.sweep_after THEN excluded.sweep_after
             WHEN split_part(known.sweep_after, ' ', 1) = split_part(excluded.sweep_after, ' ', 1)
                 AND EXISTS (SELECT FROM {table}) THEN excluded.sweep_after
             ELSE 'lost' END"
    )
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
fn from_bytes(columns: &[Column], name: &str, bytes: &str) -> String {
    match type_of(columns, name) {
        "bytea" => bytes.to_owned(),
        sql_type => format!("convert_from({bytes}, 'UTF8')::{sql_type}"),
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
