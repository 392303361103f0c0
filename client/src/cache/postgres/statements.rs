//! The SQL of the backend, made from the table's columns.
//!
//! **Invariant.** Keys and values are parameters, and names are quoted. A row has one key: a number or UUID is
//! accepted only as PostgreSQL prints it, because a write under another spelling would not invalidate this one.

use super::{PostgresOptions, error::PostgresError};

/// The name and type of each column of table `$1`, and whether an index makes it unique.
pub(super) const COLUMNS: &str = "\
    SELECT attname::text, format_type(atttypid, NULL), EXISTS (
        SELECT FROM pg_index
        WHERE indrelid = attrelid AND indisunique AND indisvalid AND indimmediate AND indnkeyatts = 1
            AND indkey[0] = attnum AND indpred IS NULL)
    FROM pg_attribute WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped ORDER BY attnum";

const KEY_TYPES: &str = "text, character varying, bytea, smallint, integer, bigint, uuid";
const VALUE_TYPES: &str = "text, character varying, bytea, json, jsonb, smallint, integer, bigint, numeric";

/// A row of [`COLUMNS`].
pub(super) struct Column {
    pub(super) name: String,
    pub(super) sql_type: String,
    pub(super) is_unique: bool,
}

/// Each takes the key as `$1` and the value as `$2`, and returns the value. All are `bytea`, except a key whose column
/// is not: that is `text`, because the result of `convert_from` has a collation that rules out the column's index.
pub(super) struct Statements {
    pub(super) select: String,
    pub(super) upsert: String,
    pub(super) delete: String,
    key_type: String,
    value_type: String,
}

impl Statements {
    pub(super) fn new(options: &PostgresOptions, columns: &[Column]) -> Result<Self, PostgresError> {
        let table = quote_table(&options.table);
        if columns.is_empty() {
            return Err(PostgresError::NoTable(table));
        }
        if columns.iter().any(|column| column.name == "kv_run") {
            return Err(PostgresError::SinkTable(table));
        }
        let key_column = find(&table, columns, &options.key_column, KEY_TYPES)?;
        let value_column = find(&table, columns, &options.value_column, VALUE_TYPES)?;
        let key = quote(&key_column.name);
        let value = quote(&value_column.name);
        if !key_column.is_unique {
            return Err(PostgresError::NotUnique(key));
        }
        let given_key = format!("$1::{}", key_column.sql_type);
        let given_value = match value_column.sql_type.as_str() {
            "bytea" => "$2".to_owned(),
            sql_type => format!("convert_from($2, 'UTF8')::{sql_type}"),
        };
        let bytes = match value_column.sql_type.as_str() {
            "bytea" => value.clone(),
            _ => format!("convert_to({value}::text, 'UTF8')"),
        };
        // An INSERT alone would fail on the table's other NOT NULL columns even if the row exists.
        let upsert = format!(
            "WITH kvorum_updated AS (
                UPDATE {table} SET {value} = {given_value} WHERE {key} = {given_key} RETURNING {bytes}
            ), kvorum_inserted AS (
                INSERT INTO {table} ({key}, {value})
                SELECT {given_key}, {given_value} WHERE NOT EXISTS (SELECT FROM kvorum_updated)
                ON CONFLICT ({key}) DO UPDATE SET {value} = excluded.{value} RETURNING {bytes}
            ) SELECT * FROM kvorum_updated UNION ALL SELECT * FROM kvorum_inserted"
        );
        Ok(Statements {
            select: format!("SELECT {bytes} FROM {table} WHERE {key} = {given_key}"),
            upsert,
            delete: format!("DELETE FROM {table} WHERE {key} = {given_key} RETURNING NULL::bytea"),
            key_type: key_column.sql_type.clone(),
            value_type: value_column.sql_type.clone(),
        })
    }

    pub(super) fn has_binary_key(&self) -> bool {
        self.key_type == "bytea"
    }

    pub(super) fn check(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), PostgresError> {
        let (fits, form) = match self.key_type.as_str() {
            "bytea" => (true, ""),
            "text" | "character varying" => (is_text(key), "UTF-8 without NUL"),
            "uuid" => (is_uuid(key), "a UUID in lower case, with its four hyphens"),
            _ => (is_integer(key), "a decimal integer without spaces, plus sign or leading zeros"),
        };
        if !fits {
            return Err(PostgresError::Key { key: key.escape_ascii().to_string(), form });
        }
        match value {
            Some(value) if self.value_type != "bytea" && !is_text(value) => Err(PostgresError::Value),
            _ => Ok(()),
        }
    }
}

fn find<'a>(
    table: &str,
    columns: &'a [Column],
    name: &str,
    allowed: &'static str,
) -> Result<&'a Column, PostgresError> {
    let Some(column) = columns.iter().find(|column| column.name == name) else {
        let names: Vec<String> = columns.iter().map(|column| quote(&column.name)).collect();
        return Err(PostgresError::NoColumn {
            table: table.to_owned(),
            column: quote(name),
            columns: names.join(", "),
        });
    };
    if !allowed.split(", ").any(|sql_type| sql_type == column.sql_type) {
        return Err(PostgresError::ColumnType { column: quote(name), found: column.sql_type.clone(), allowed });
    }
    Ok(column)
}

fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

pub(super) fn quote_table(name: &str) -> String {
    match name.split_once('.') {
        Some((schema, table)) => format!("{}.{}", quote(schema), quote(table)),
        None => quote(name),
    }
}

fn is_text(bytes: &[u8]) -> bool {
    str::from_utf8(bytes).is_ok() && !bytes.contains(&0)
}

fn is_integer(bytes: &[u8]) -> bool {
    let number = String::from_utf8_lossy(bytes).parse::<i64>();
    number.is_ok_and(|number| number.to_string().as_bytes() == bytes)
}

fn is_uuid(bytes: &[u8]) -> bool {
    let lengths = bytes.split(|byte| *byte == b'-').map(<[u8]>::len);
    lengths.eq([8, 4, 4, 4, 12]) && bytes.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f' | b'-'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn statements(table: &str, key_type: &str) -> Result<Statements, PostgresError> {
        let key = Column { name: "key".to_owned(), sql_type: key_type.to_owned(), is_unique: true };
        let value = Column { name: "value".to_owned(), sql_type: "bytea".to_owned(), is_unique: false };
        Statements::new(&PostgresOptions::new("", table), &[key, value])
    }

    #[test]
    fn names_are_quoted() {
        let select = statements("shop.a\"; DROP TABLE b", "bytea").unwrap().select;
        assert_eq!(select, r#"SELECT "value" FROM "shop"."a""; DROP TABLE b" WHERE "key" = $1::bytea"#);
    }

    #[test]
    fn row_has_one_spelling_of_its_key() {
        let numbers = statements("t", "bigint").unwrap();
        assert!(numbers.check(b"-17", None).is_ok());
        for other in ["017", "+17", " 17", "-0", ""] {
            assert!(numbers.check(other.as_bytes(), None).is_err(), "{other}");
        }
        let uuids = statements("t", "uuid").unwrap();
        let uuid = "0a1b2c3d-0000-4000-8000-00000000ffff";
        assert!(uuids.check(uuid.as_bytes(), None).is_ok());
        assert!(uuids.check(uuid.to_uppercase().as_bytes(), None).is_err());
        assert!(uuids.check(uuid.replace('-', "").as_bytes(), None).is_err());
        assert!(matches!(statements("t", "numeric"), Err(PostgresError::ColumnType { .. })));
    }
}
