//! The operations of the PostgreSQL sink on its table, over one connection.

use super::{
    error::{Refusal, failure},
    session::{Parameter, Scope, Session},
    statements::{COLUMNS, CONFLICT_TARGET, Column, Statements, check, quote_table},
};
use crate::{Comparison, SinkError, Source, TablePage, TableRow};
use bytes::Bytes;
use kvorum_api::Version;
use std::slice;
use tokio_postgres::{Error, Row, error::SqlState, types::Type};

pub struct Connection {
    pub session: Session,
    statements: Statements,
}

/// Rows by column.
#[derive(Default)]
struct Arrays<'a> {
    keys: Vec<Option<&'a [u8]>>,
    values: Vec<Option<&'a [u8]>>,
    versions: Vec<Vec<u8>>,
}

impl<'a> Arrays<'a> {
    fn of(rows: &'a [TableRow]) -> Self {
        let mut arrays = Arrays::default();
        for row in rows {
            arrays.keys.push(Some(&row.key[..]));
            arrays.values.push(row.value.as_deref());
            arrays.versions.push(row.version.to_bytes().to_vec());
        }
        arrays
    }

    fn parameters(&self) -> [Parameter<'_>; 3] {
        [(&self.keys, Type::BYTEA_ARRAY), (&self.values, Type::BYTEA_ARRAY), (&self.versions, Type::BYTEA_ARRAY)]
    }
}

impl Connection {
    /// Checks the table, and creates the table of runs if it is missing.
    pub async fn open(session: Session, table: &str) -> Result<Self, SinkError> {
        let statements = Statements::new(table, &columns_of(&session, Scope::Transaction, &quote_table(table)).await?)?;
        let connection = Connection { session, statements };
        let Statements { runs, create_runs, .. } = &connection.statements;
        // Even with IF NOT EXISTS, creating needs a right that the user may lack.
        let exists = "SELECT true WHERE to_regclass($1) IS NOT NULL";
        if connection.query(exists, &[(runs, Type::TEXT)]).await?.is_empty() {
            // The lock keeps two connections from creating it at once. Its number is "kvorum" in ASCII.
            let create = format!("SELECT pg_advisory_xact_lock(118156420085101); {create_runs}; COMMIT");
            connection.session.begin().await.map_err(failure)?;
            if let Err(error) = connection.session.execute(&create).await {
                return Err(SinkError::Failed(format!("{}: run {create_runs}", failure(error))));
            }
        }
        Ok(connection)
    }

    async fn query(&self, statement: &str, parameters: &[Parameter<'_>]) -> Result<Vec<Row>, SinkError> {
        self.session.query(Scope::Transaction, statement, parameters).await.map_err(failure)
    }

    /// Runs a statement with the parameters of [`Statements::upsert`]. It need not use them all.
    async fn run(&self, scope: Scope, statement: &str, source: &Source, rows: &[TableRow]) -> Result<Vec<Row>, Error> {
        let run = source.run.cast_signed();
        let arrays = Arrays::of(rows);
        let [keys, values, versions] = arrays.parameters();
        let parameters: [Parameter<'_>; 7] = [
            (&self.statements.name, Type::TEXT),
            (&source.consumer, Type::TEXT),
            (&run, Type::INT8),
            keys,
            values,
            versions,
            (&self.statements.table, Type::TEXT),
        ];
        self.session.query(scope, statement, &parameters).await
    }

    /// Writes all rows, or none if the table refuses one.
    pub async fn upsert(&self, scope: Scope, source: &Source, rows: &[TableRow]) -> Result<Option<Refusal>, SinkError> {
        let Statements { table, runs, upsert, .. } = &self.statements;
        let mut result = self.run(scope, upsert, source, rows).await;
        if result.as_ref().is_ok_and(Vec::is_empty) {
            self.resume(scope, source).await?;
            result = self.run(scope, upsert, source, rows).await;
        }
        match result {
            Ok(current) if current.is_empty() => {
                Err(SinkError::Failed(format!("the table's row in {runs} changed during the batch")))
            }
            Ok(_) => Ok(None),
            Err(error) => {
                // The table may have been altered so that it takes no event at all.
                if error.code() == Some(&SqlState::NOT_NULL_VIOLATION) {
                    check(table, &columns_of(&self.session, scope, table).await?).map_err(SinkError::Failed)?;
                }
                Refusal::of(error).map(Some)
            }
        }
    }

    /// In an open transaction, marks the row deleted that has `row`'s value in a unique index, and returns it. After
    /// `None` the caller must roll back.
    pub async fn delete_holder(
        &self,
        source: &Source,
        row: &TableRow,
        index: &str,
    ) -> Result<Option<TableRow>, SinkError> {
        let names: [Parameter<'_>; 2] = [(&self.statements.table, Type::TEXT), (&index, Type::TEXT)];
        let targets = self.session.query(Scope::Savepoint, CONFLICT_TARGET, &names).await.map_err(failure)?;
        let Some(target) = targets.first() else { return Ok(None) };
        let target: String = target.try_get(0).map_err(failure)?;
        let statement = self.statements.delete_holder(&target);
        match self.run(Scope::Savepoint, &statement, source, slice::from_ref(row)).await {
            Ok(holders) => Ok(holders.first().map(key_and_version).filter(|holder| holder.key != row.key)),
            Err(error) => Refusal::of(error).map(|_| None),
        }
    }

    /// Claims a run that is under way. A table that does not know it lacks what it has delivered so far.
    async fn resume(&self, scope: Scope, source: &Source) -> Result<Option<String>, SinkError> {
        self.run(scope, &self.statements.mark_lost, source, &[]).await.map_err(failure)?;
        self.claim(scope, source).await
    }

    /// Makes the run the table's current one. Returns the key after which its sweep goes on, unless that has ended.
    pub async fn claim(&self, scope: Scope, source: &Source) -> Result<Option<String>, SinkError> {
        let Statements { name, runs, insert_run, raise_run, select_run, .. } = &self.statements;
        let run = source.run.cast_signed();
        self.run(scope, insert_run, source, &[]).await.map_err(failure)?;
        self.run(scope, raise_run, source, &[]).await.map_err(failure)?;
        let Some(row) = self.run(scope, select_run, source, &[]).await.map_err(failure)?.pop() else {
            return Err(SinkError::Failed(format!("the table's row in {runs} was deleted meanwhile")));
        };
        let consumer: String = row.try_get(0).map_err(failure)?;
        let current: i64 = row.try_get(1).map_err(failure)?;
        if consumer != source.consumer {
            return Err(SinkError::Failed(format!(
                "table {name} belongs to consumer {consumer}: use another table, or drop that consumer and delete the \
                 table's row from {runs}"
            )));
        }
        if current != run {
            return Err(SinkError::Failed(format!(
                "table {name} is at run {current}, and takes nothing of run {run}: unless another cluster writes it \
                 now, run `kvctl consumer reset {consumer} --from initial`"
            )));
        }
        row.try_get(2).map_err(failure)
    }

    /// Marks the rows deleted that the run's scan has not written.
    pub async fn delete_older_runs(&self, source: &Source) -> Result<(), SinkError> {
        let Statements { name, sweep, save_sweep, .. } = &self.statements;
        let run = source.run.cast_signed();
        let mut position = self.resume(Scope::Transaction, source).await?;
        while let Some(after) = position {
            let page: [Parameter<'_>; 2] = [(&run, Type::INT8), (&after, Type::TEXT)];
            position = match self.query(sweep, &page).await?.pop() {
                Some(last) => last.try_get(0).map_err(failure)?,
                None => None,
            };
            let progress: [Parameter<'_>; 4] =
                [(name, Type::TEXT), (&source.consumer, Type::TEXT), (&run, Type::INT8), (&position, Type::TEXT)];
            self.query(save_sweep, &progress).await?;
        }
        Ok(())
    }

    /// The server's system identifier, which its standbys share, the database's OID and the table's name.
    pub async fn identity(&self) -> Result<String, SinkError> {
        let may_read = "SELECT true WHERE has_function_privilege(to_regproc('pg_control_system')::oid, 'EXECUTE')";
        let is_hidden = self.query(may_read, &[]).await?.is_empty();
        let server = if is_hidden { "0" } else { "(SELECT system_identifier FROM pg_control_system())" };
        let select =
            format!("SELECT concat_ws(' ', {server}, oid) FROM pg_database WHERE datname = current_database()");
        let Some(row) = self.query(&select, &[]).await?.pop() else {
            return Err(SinkError::failed("the database is not listed in pg_database"));
        };
        let database: String = row.try_get(0).map_err(failure)?;
        Ok(format!("{database} {}", self.statements.table))
    }

    pub async fn is_swept(&self, source: &Source) -> Result<bool, SinkError> {
        let found = self.run(Scope::Transaction, &self.statements.select_swept, source, &[]).await.map_err(failure)?;
        Ok(!found.is_empty())
    }

    pub async fn has_lost_rows(&self, source: &Source) -> Result<bool, SinkError> {
        // The sweep had ended, so the table of runs has lost its row too.
        if !self.is_swept(source).await? && self.resume(Scope::Transaction, source).await?.as_deref() == Some("") {
            return Ok(true);
        }
        let Statements { track_storage, select_lost, .. } = &self.statements;
        self.run(Scope::Transaction, track_storage, source, &[]).await.map_err(failure)?;
        Ok(!self.run(Scope::Transaction, select_lost, source, &[]).await.map_err(failure)?.is_empty())
    }

    pub async fn compare(&self, rows: &[TableRow]) -> Result<Vec<Comparison>, SinkError> {
        let mut arrays = Arrays::of(rows);
        for key in &mut arrays.keys {
            // A key that the column cannot hold would fail the statement.
            *key =
                key.filter(|key| self.statements.has_binary_key || (!key.contains(&0) && str::from_utf8(key).is_ok()));
        }
        let mut comparisons = Vec::new();
        for row in self.query(&self.statements.compare, &arrays.parameters()).await? {
            comparisons.push(match row.get::<_, &str>(0) {
                "equal" => Comparison::Equal,
                "missing" => Comparison::Missing,
                "version" => Comparison::OtherVersion,
                _ => Comparison::OtherValue,
            });
        }
        Ok(comparisons)
    }

    pub async fn page_after(&self, key: &[u8]) -> Result<TablePage, SinkError> {
        let found = self.query(&self.statements.page, &[(&key, Type::BYTEA)]).await?;
        let rows = found.iter().filter(|row| row.get::<_, bool>(2)).map(key_and_version).collect();
        Ok(TablePage { rows, last: found.last().map(|row| key_and_version(row).key) })
    }
}

/// A version that no sink has written reads as zero.
fn key_and_version(row: &Row) -> TableRow {
    let key: Option<Vec<u8>> = row.get(0);
    let version: Option<Vec<u8>> = row.get(1);
    let version: [u8; Version::BYTES] = version.unwrap_or_default().try_into().unwrap_or_default();
    TableRow { key: Bytes::from(key.unwrap_or_default()), version: Version::from_bytes(version), value: None }
}

async fn columns_of(session: &Session, scope: Scope, quoted_table: &str) -> Result<Vec<Column>, SinkError> {
    let mut columns = Vec::new();
    for row in session.query(scope, COLUMNS, &[(&quoted_table, Type::TEXT)]).await.map_err(failure)? {
        columns.push(Column {
            name: row.get(0),
            sql_type: row.get(1),
            is_required: row.get(2),
            is_not_null: row.get(3),
            is_unique: row.get(4),
            schema: row.get(5),
        });
    }
    Ok(columns)
}
