//! The aggregate request.

use super::{
    answer::{Aggregated, ShardReport, Skipped, Value, Warning},
    call::{QueryCall, QueryRequest, QuerySender, StreamResult, header},
    parameter::Parameter,
};
use crate::{
    error::ClientError,
    failure::Failure,
    kv::{get::ReadContext, keyspace::Keyspace, reply::unexpected_response},
    options::finite,
    retry::Attempt,
    snapshot::ReadScope,
    transport::rolling_upgrade,
};
use kvorum_api::{ReadAt, ReadLevel, proto};
use std::{pin::Pin, time::Duration};
use tokio::time::Instant;

/// Which kernels compute on the nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Executor {
    /// The one that is expected to be fastest.
    #[default]
    Auto,
    /// The GPU. Where that fails the CPU answers, and [`ShardReport::fallbacks`] gives the reason.
    Cuda,
    /// The CPU.
    Cpu,
    /// The slow reference implementation.
    Scalar,
}

/// Which replica of each shard answers. If it fails, another one does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Distribution {
    /// Small mirrors on the coordinating node itself; the rest as [`Distribution::LoadBalanced`].
    #[default]
    Dynamic,
    /// The replicas in turn.
    RoundRobin,
    /// The node with the fewest shards in flight from the coordinating node.
    LoadBalanced,
    /// The same replica every time, which keeps its caches and GPU memory warm.
    Affinity,
}

/// An aggregate that has not been sent: set its options, then `.await` it.
#[must_use = "an aggregate is sent when it is awaited"]
#[derive(Debug)]
pub struct Aggregate {
    reading: ReadContext,
    request: proto::AggregateRequest,
    parameters: Vec<proto::QueryParameter>,
    at: Option<ReadAt>,
    timeout: Option<Duration>,
}

impl<M> Keyspace<M> {
    /// Computes aggregates such as `count(), avg(user.age) as age` over the JSON values of all shards. See
    /// [`crate::query`] for an example.
    ///
    /// It has no total deadline unless [`Aggregate::timeout`] sets one. The handle's timeout bounds the search for a
    /// node that answers.
    pub fn aggregate(&self, aggregates: impl Into<String>) -> Aggregate {
        let request = proto::AggregateRequest { aggregates: aggregates.into(), ..Default::default() };
        Aggregate { reading: self.read_context(), request, parameters: Vec::new(), at: None, timeout: None }
    }

    /// Runs one `SELECT`, such as `SELECT carrier, count(*) FROM flights GROUP BY 1 ORDER BY 2 DESC LIMIT 5`. `FROM`
    /// names this keyspace or is left out. The clauses of [`Aggregate`] cannot be added to it.
    pub fn query(&self, statement: impl Into<String>) -> Aggregate {
        let request = proto::AggregateRequest { statement: statement.into(), ..Default::default() };
        Aggregate { reading: self.read_context(), request, parameters: Vec::new(), at: None, timeout: None }
    }
}

impl Aggregate {
    /// Only rows for which this SQL expression is true.
    pub fn filter(mut self, expression: impl Into<String>) -> Self {
        self.request.filter = expression.into();
        self
    }

    /// One result row for each combination of these comma-separated columns or expressions.
    pub fn group_by(mut self, columns: impl Into<String>) -> Self {
        self.request.group_by = columns.into();
        self
    }

    /// Only groups for which this SQL expression is true, such as `count() > 100`.
    pub fn having(mut self, expression: impl Into<String>) -> Self {
        self.request.having = expression.into();
        self
    }

    /// Sorts the result by expressions, names or positions, such as `delay desc, 1`.
    pub fn order_by(mut self, keys: impl Into<String>) -> Self {
        self.request.order_by = keys.into();
        self
    }

    /// At most so many result rows.
    pub fn limit(mut self, rows: u64) -> Self {
        self.request.limit = Some(rows);
        self
    }

    /// The value of the next `?`, which is also `$1`, `$2` and so on. See [`Parameter`] for an example.
    pub fn param(mut self, value: impl Into<Parameter>) -> Self {
        self.parameters.push(value.into().named(String::new()));
        self
    }

    /// The value of `$name`; `name` is without the `$`.
    pub fn named_param(mut self, name: impl Into<String>, value: impl Into<Parameter>) -> Self {
        self.parameters.push(value.into().named(name.into()));
        self
    }

    /// The columns that `*` stands for in [`Keyspace::query`]. By default it is those that `DESCRIBE` lists.
    pub fn star_columns<C: Into<String>>(mut self, columns: impl IntoIterator<Item = C>) -> Self {
        self.request.star_columns = columns.into_iter().map(Into::into).collect();
        self
    }

    /// Declares column types, as in `zip:text,day:timestamp=key[0]`, in place of the keyspace's schema.
    pub fn schema(mut self, schema: impl Into<String>) -> Self {
        self.request.schema = schema.into();
        self
    }

    /// How fresh each shard's rows must be. The default is the keyspace's level, except that `session` on an AP
    /// keyspace becomes `quorum` outside of a [`crate::Session`].
    pub fn level(mut self, level: ReadLevel) -> Self {
        self.reading.set_level(level);
        self
    }

    /// Computes over the rows as they were at a snapshot or a time. Without it, a linearizable aggregate takes a
    /// snapshot by itself if a transaction runs meanwhile; [`Aggregated::scope`] tells.
    pub fn at(mut self, at: impl Into<ReadAt>) -> Self {
        self.at = Some(at.into());
        self
    }

    /// Total time over all attempts; the nodes stop working when it is over.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.reading.timeout = finite(timeout);
        self.timeout = Some(self.reading.timeout);
        self
    }

    /// Reads each shard at its own moment, so that a transaction may show in part. By default, a linearizable query
    /// whose shards are written meanwhile takes a snapshot, and fails if that is refused, as on a full disk, or lost.
    pub fn per_shard(mut self) -> Self {
        self.request.per_shard = true;
        self
    }

    /// Which kernels compute.
    pub fn executor(mut self, executor: Executor) -> Self {
        self.request.set_executor(match executor {
            Executor::Auto => proto::QueryExecutor::Auto,
            Executor::Cuda => proto::QueryExecutor::Cuda,
            Executor::Cpu => proto::QueryExecutor::Cpu,
            Executor::Scalar => proto::QueryExecutor::Scalar,
        });
        self
    }

    /// Asks for [`Aggregated::document_examples`].
    pub fn document_examples(mut self) -> Self {
        self.request.document_examples = true;
        self
    }

    /// Which replicas answer.
    pub fn distribution(mut self, distribution: Distribution) -> Self {
        self.request.set_distribution(match distribution {
            Distribution::Dynamic => proto::QueryDistribution::Dynamic,
            Distribution::RoundRobin => proto::QueryDistribution::RoundRobin,
            Distribution::LoadBalanced => proto::QueryDistribution::LoadBalanced,
            Distribution::Affinity => proto::QueryDistribution::Affinity,
        });
        self
    }

    async fn run(self) -> Result<Aggregated, Failure> {
        let deadline = self.timeout.map(|timeout| Instant::now() + timeout);
        let reading = if self.at.is_some() { self.reading.for_moment() } else { self.reading };
        let at = self.at.as_ref().map(proto::PointInTime::from);
        let needs_one_moment = !self.request.per_shard;
        let request = proto::SelectRequest { query: Some(self.request), at, parameters: self.parameters };
        let (messages, node) = QueryCall::to_coordinator(reading.clone(), request, deadline).collect().await?;
        let mut columns = Vec::new();
        let mut column_types = Vec::new();
        let mut document_examples = Vec::new();
        let mut warnings = Vec::new();
        let mut rows = Vec::new();
        let mut summary = None;
        let mut scope = None;
        for message in messages {
            scope = message.scope.or(scope);
            column_types.extend(message.column_types);
            document_examples.extend(message.document_examples);
            warnings.extend(message.warnings.into_iter().map(Warning::read));
            let message = message.result.unwrap_or_default();
            columns.extend(message.columns);
            rows.extend(message.rows.into_iter().map(|row| Value::row(row, &column_types)));
            summary = message.summary.or(summary);
        }
        let rows: Option<Vec<Vec<Value>>> = rows.into_iter().collect();
        let rows = rows.filter(|rows| rows.iter().all(|row| row.len() == columns.len()));
        let (rows, mut summary) = rows.zip(summary).ok_or_else(|| unexpected_response(&node))?;
        rolling_upgrade::refuse_weaker_result(&summary, scope.as_ref().filter(|_| needs_one_moment))?;
        let reports = std::mem::take(&mut summary.shards).into_iter();
        let shards: Vec<ShardReport> =
            reports.map(|report| ShardReport::read(report, &reading, &node)).collect::<Result<_, _>>()?;
        let scope = if self.at.is_some() {
            ReadScope::of_moment(scope, &node)?
        } else {
            ReadScope::read(scope.unwrap_or_default())
        };
        let skipped = Skipped::read(summary);
        Ok(Aggregated { columns, column_types, document_examples, rows, shards, skipped, warnings, scope })
    }
}

impl IntoFuture for Aggregate {
    type Output = Result<Aggregated, ClientError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            self.reading.check()?;
            Ok(self.run().await.map_err(Failure::without_effect)?)
        })
    }
}

impl QueryRequest for proto::SelectRequest {
    type Reply = proto::SelectReply;

    fn prepare(&mut self, reading: &ReadContext, sending: &Attempt) {
        let query = self.query.get_or_insert_default();
        (query.header, query.level) = header(reading, sending);
    }

    async fn open(self, sender: &QuerySender<'_>) -> StreamResult<Self::Reply> {
        sender.sql().select(sender.request(self)).await
    }
}
