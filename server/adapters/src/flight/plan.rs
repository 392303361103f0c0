//! Planning a read: finds its moment, its columns, one type for each over all shards, and the shards' replicas.
//!
//! **Invariant.** The columns and their types are those of the sample within the key bounds. The rows that the filter
//! selects by their keys and by `=` and `IN` can only add a column or widen a type.

use super::{
    COMMAND_BYTES_MAX,
    command::{Read, Ticket, TicketBindings, malformed, scope_json},
    encode::{self, Layout},
    get::document_types,
    holds::TICKET_KEEP,
    proto::{FlightEndpoint, FlightInfo, Location, Opaque},
};
use kvorum_analytics::{
    LogicalType, ValueType,
    keyspace::{ColumnType, KEY_COLUMN, Plan, Profile, Sample, TypeCounts, VALUE_COLUMN},
    schema::Schema,
};
use kvorum_api::{
    Refused, Retry, SnapshotId,
    proto::{QueryBindings, QueryDistribution, ShardQueryRequest},
};
use kvorum_server_core::{
    frontend::{Frontend, ResolvedRequest, router::ShardRoute, zone::is_near},
    gossip::Rank,
    services::query::{Queries, QueryFailure, coordinator, dispatch::PreparedQuery, isolation::Scope},
};
use std::{collections::BTreeMap, sync::Arc};

/// A shard lists its field names only when a column is missing, so the search for fields includes this one.
const ABSENT_FIELD: &str = "kvorum: no such field";

/// Columns of a read. With those of the filter and [`ABSENT_FIELD`] a plan may have 512.
const COLUMNS_MAX: usize = 500;

/// A lookup that is known to select more rows is split by shard, at a snapshot.
const LOOKUP_ROWS_MAX: u64 = 65_536;

/// Bytes of all tickets of one read.
const TICKETS_BYTES_MAX: usize = 64 << 20;

/// What a plan is made for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// No rows will be read.
    Schema,
    /// The rows will be read at the moment of the plan.
    Rows,
}

/// The rows that a plan looks at.
struct Source<'a> {
    queries: &'a Arc<Queries>,
    at: Option<SnapshotId>,
    bindings: QueryBindings,
    /// `None` if a schema declares every column.
    sample: Option<Arc<Sample>>,
}

impl Source<'_> {
    async fn prepare(&self, request: ShardQueryRequest) -> Result<PreparedQuery, QueryFailure> {
        let mut prepared = PreparedQuery::with_bindings(self.queries.clone(), request, self.bindings.clone()).await?;
        prepared.task.at.clone_from(&self.at);
        if let Some(sample) = &self.sample {
            prepared.set_sample(sample.clone()).await;
        }
        Ok(prepared)
    }
}

/// The type counts of all shards and of the sample, by column name.
struct Counts {
    prepared: PreparedQuery,
    profile: Profile,
    columns: BTreeMap<String, (TypeCounts, ColumnType)>,
}

impl Counts {
    /// Takes a pass over the shards, unless every column is declared.
    async fn of(source: &Source<'_>, read: &Read, names: &[String]) -> Result<Counts, QueryFailure> {
        // Groups are the columns that a query counts the types of without preferring one.
        let quoted =
            names.iter().filter(|name| *name != KEY_COLUMN).map(|it| format!("\"{}\"", it.replace('"', "\"\"")));
        let mut request = read.query()?;
        request.group_by = quoted.collect::<Vec<_>>().join(",");
        if names.iter().any(|name| name == ABSENT_FIELD) {
            // As a group, the whole value would need the text of every document, which a mirror lacks.
            request.aggregates = format!("sum({VALUE_COLUMN})");
        }
        let prepared = source.prepare(request).await?;
        let mut profile = coordinator::profile(&prepared.shards(QueryDistribution::Dynamic)?, &prepared.task).await?;
        profile.names.remove(ABSENT_FIELD);
        let plan = &prepared.task.plan;
        let mut columns = BTreeMap::new();
        for (index, (name, kind)) in plan.names().zip(plan.types(&profile, &[])).enumerate() {
            columns.insert(name.to_owned(), (plan.counts(&profile, index), kind));
        }
        Ok(Counts { prepared, profile, columns })
    }

    fn column(&self, name: &str) -> TypeCounts {
        self.columns.get(name).map(|(counts, _)| *counts).unwrap_or_default()
    }

    fn column_type(&self, name: &str) -> ColumnType {
        self.columns.get(name).map_or(ValueType::Text.into(), |(_, kind)| *kind)
    }

    /// Checks that some row has each column of `plan`, which are among those that were counted.
    async fn confirm(&self, plan: &Plan) -> Result<(), QueryFailure> {
        let counted = &self.prepared.task.plan;
        let mut absent = counted.absent_columns(&self.profile);
        absent.retain(|name| plan.names().any(|wanted| wanted == *name));
        if let Some(name) = absent.first().filter(|_| counted.knows_all_rows()) {
            let mut known = self.profile.names.clone();
            if let Some(sample) = counted.sample() {
                known.extend(sample.star_names().unwrap_or_default());
            }
            return Err(plan.unknown_column(name, &known).into());
        }
        let mut unconfirmed = counted.unconfirmed_columns(&self.profile);
        unconfirmed.retain(|name| absent.contains(&name.as_str()));
        self.prepared.confirm_columns_of(plan, unconfirmed).await
    }

    /// Whether the field lies within an object, which has a column of its own.
    fn is_nested(&self, name: &str) -> bool {
        name.match_indices('.').any(|(dot, _)| self.column(&name[..dot]).others > 0)
    }

    /// The type of a column of the output, as a ticket has it.
    fn word_of(&self, name: &str) -> String {
        let mut kind = self.column_type(name);
        if kind.readings.is_untyped {
            kind.logical = LogicalType::Text;
        }
        kind.word()
    }
}

/// A planned read.
pub struct ReadPlan {
    /// For any shard.
    pub ticket: Ticket,
    /// The shards within the bounds.
    pub routes: Vec<Arc<ShardRoute>>,
    pub scope: Scope,
    resolved: ResolvedRequest,
    layout: Arc<Layout>,
    /// How many rows it selects at least.
    rows: u64,
}

impl ReadPlan {
    /// The schema, and an endpoint for each shard. `scheme` is that of the locations.
    pub fn into_info(mut self, frontend: &Frontend, scheme: &str) -> Result<FlightInfo, Refused> {
        let mut endpoints = Vec::new();
        let mut bytes = 0;
        if self.ticket.lookup {
            self.routes.truncate(1);
        }
        for (index, route) in self.routes.iter().enumerate() {
            self.ticket.shard = route.row.shard.0;
            let encoded = serde_json::to_vec(&self.ticket).expect("a ticket's maps have strings as keys");
            if !self.ticket.nested.is_empty() && encoded.len() > COMMAND_BYTES_MAX {
                let fix = "name fewer columns, or leave out `nested`";
                return Err(over_limit("a ticket", encoded.len(), "ticket_bytes_max", COMMAND_BYTES_MAX, fix));
            }
            bytes += encoded.len();
            if bytes > TICKETS_BYTES_MAX {
                let fix = "name fewer columns, or shorten the filter";
                return Err(over_limit("the tickets", bytes, "tickets_bytes_max", TICKETS_BYTES_MAX, fix));
            }
            let locations = locations(frontend, &self.resolved, route, index, scheme);
            endpoints.push(FlightEndpoint { ticket: Some(Opaque { bytes: encoded.into() }), locations });
        }
        let schema = self.layout.schema_bytes();
        let app_metadata = serde_json::json!({ "scope": scope_json(self.scope) }).to_string().into();
        Ok(FlightInfo { schema, descriptor: None, endpoints, total_records: -1, total_bytes: -1, app_metadata })
    }
}

/// Plans a read at the moment that it names. Without one, a linearizable read takes a snapshot,
/// unless an index finds its rows.
pub async fn plan(queries: &Arc<Queries>, mut read: Read, purpose: Purpose) -> Result<ReadPlan, QueryFailure> {
    let mut prepared =
        PreparedQuery::with_parameters(queries.clone(), read.query()?, read.parameters(), read.locality()).await?;
    if let Some(at) = read.moment()? {
        let moment = prepared.read_at(&at).await?;
        let _keep_alive = moment.keep_alive(&queries.frontend);
        if purpose == Purpose::Rows {
            match moment.extend(&queries.frontend, TICKET_KEEP, prepared.replica_timeout()).await {
                Err(error) if error.retry() == Retry::Never => return Err(QueryFailure::Snapshot(error)),
                // A full disk logs no hold, and yet serves the moment while its history has it.
                Ok(()) | Err(_) => {}
            }
        }
        read.at = Some(moment.id.to_string());
        return plan_in(queries, &prepared, read, Scope::Snapshot(moment.id)).await;
    }
    if purpose == Purpose::Schema || !prepared.needs_own_moment() {
        return plan_in(queries, &prepared, read, Scope::PerShard).await;
    }
    if !prepared.task.plan.index_lookups().is_empty() {
        let mut planned = plan_in(queries, &prepared, read.clone(), Scope::Whole).await?;
        if planned.rows <= LOOKUP_ROWS_MAX {
            planned.ticket.lookup = true;
            return Ok(planned);
        }
    }
    let (id, _keep_alive) = Box::pin(prepared.open_own_snapshot(TICKET_KEEP)).await?;
    plan_in(queries, &prepared, read, Scope::Snapshot(id)).await.map_err(QueryFailure::with_snapshot_advice)
}

async fn plan_in(
    queries: &Arc<Queries>,
    prepared: &PreparedQuery,
    mut read: Read,
    scope: Scope,
) -> Result<ReadPlan, QueryFailure> {
    let filter = &prepared.task.plan;
    let stored_schema = &prepared.resolved.keyspace.row.options.schema;
    let has_stored_schema = read.schema.is_empty() && !stored_schema.is_empty();
    if has_stored_schema {
        read.schema.clone_from(stored_schema);
    }
    let declared = encode::declared(&read)?;
    let declared_names = declared.iter().flat_map(Schema::fields).map(|field| field.name.clone()).collect::<Vec<_>>();
    let names = match read.columns.take() {
        Some(_) if read.raw => return Err(malformed("columns", "does not apply to a raw read: leave one out").into()),
        Some(names) => Some(checked(names)?),
        None if read.raw && read.nested => {
            return Err(malformed("nested", "does not apply to a raw read: leave one out").into());
        }
        None if read.raw => Some(Vec::new()),
        None if has_stored_schema => Some([&[KEY_COLUMN.to_owned()], &declared_names[..]].concat()),
        None => None,
    };
    let is_declared = |name: &str| name == KEY_COLUMN || declared_names.iter().any(|declared| declared == name);
    let are_declared = |names: &Vec<String>| names.iter().map(String::as_str).chain(filter.names()).all(is_declared);
    let needs_sample = read.nested || !names.as_ref().is_some_and(are_declared);
    let sample = if needs_sample { Some(prepared.sample().await?) } else { None };
    let source = Source { queries, at: scope.snapshot().cloned(), bindings: prepared.bindings.clone(), sample };
    let (counts, names) = match names {
        Some(names) => (Counts::of(&source, &read, &names).await?, names),
        None => discover(&source, &read, declared_names).await?,
    };
    let columns = names.iter().map(|name| (name.clone(), counts.word_of(name))).collect();
    let snapshot = scope.snapshot().filter(|_| read.at.is_none()).map(SnapshotId::to_string);
    counts.confirm(filter).await?;
    let kinds: Vec<ColumnType> = filter.names().map(|name| counts.column_type(name)).collect();
    coordinator::check_types(&queries.runner, filter, &kinds).await?;
    let filter_types = kinds.iter().map(|kind| kind.word()).collect();
    let bindings = TicketBindings::of(&prepared.bindings);
    let nested = BTreeMap::new();
    let mut ticket = Ticket { shard: 0, read, filter_types, columns, nested, snapshot, bindings, lookup: false };
    if ticket.read.nested {
        ticket.nested =
            Box::pin(document_types(queries, ticket.clone(), source.at.clone(), source.sample.clone())).await?;
    }
    let layout = Layout::of(&queries.runner, &ticket).await?;
    counts.confirm(&layout.plan).await?;
    let routes = prepared.shards(QueryDistribution::Affinity)?.routes().cloned().collect();
    Ok(ReadPlan { ticket, routes, scope, resolved: prepared.resolved.clone(), layout, rows: counts.profile.rows })
}

fn over_limit(field: &'static str, actual: usize, limit: &'static str, max: usize, fix: &'static str) -> Refused {
    Refused::OverLimit { field, actual: actual as u64, limit, max: max as u64, fix }
}

fn checked(names: Vec<String>) -> Result<Vec<String>, Refused> {
    if names.len() > COLUMNS_MAX {
        return Err(over_limit("columns", names.len(), "columns_max", COLUMNS_MAX, "name the columns that you need"));
    }
    if names.is_empty() {
        return Err(malformed("columns", "is empty: name a column, or leave it out for all"));
    }
    match names.iter().enumerate().find(|(index, name)| names[..*index].contains(name)) {
        Some((_, name)) => Err(malformed("columns", format!("names `{}` twice", super::command::shown(name)))),
        None => Ok(names),
    }
}

/// The key and every top-level field. Those of the sample keep their order, and any others take a second pass.
async fn discover(
    source: &Source<'_>,
    read: &Read,
    declared: Vec<String>,
) -> Result<(Counts, Vec<String>), QueryFailure> {
    let mut names = vec![KEY_COLUMN.to_owned()];
    let sample = source.sample.clone().unwrap_or_default();
    let sampled = source.queries.runner.pool().run(move || sample.member_names()).await;
    for name in [sampled, declared.clone()].concat() {
        if !names.contains(&name) && name != ABSENT_FIELD {
            names.push(name);
        }
    }
    names = checked(names)?;
    let mut counts = Counts::of(source, read, &[&names[..], &[ABSENT_FIELD.to_owned()]].concat()).await?;
    let known = names.len();
    let has_plain_values = source.sample.as_ref().is_some_and(|sample| sample.has_plain_values());
    if (has_plain_values || counts.column(VALUE_COLUMN).scalars > 0) && !names.iter().any(|name| name == VALUE_COLUMN) {
        names.insert(1, VALUE_COLUMN.to_owned());
    }
    for name in &counts.profile.names {
        if !names.contains(name) && !counts.is_nested(name) && name != VALUE_COLUMN {
            names.push(name.clone());
        }
    }
    if names.len() > known {
        names = checked(names)?;
        counts = Counts::of(source, read, &names).await?;
    }
    names.retain(|name| {
        name == KEY_COLUMN || declared.contains(name) || (counts.column(name).total() > 0 && !counts.is_nested(name))
    });
    Ok((counts, names))
}

/// The replicas of a shard, near and best-ranked first. Clients take the first, so it differs from shard to shard.
fn locations(
    frontend: &Frontend,
    resolved: &ResolvedRequest,
    route: &ShardRoute,
    index: usize,
    scheme: &str,
) -> Vec<Location> {
    let mut nodes: Vec<_> = route.row.replicas.iter().filter(|it| it.is_member()).map(|it| it.node).collect();
    nodes.sort_unstable();
    let turn = index % nodes.len().max(1);
    nodes.rotate_left(turn);
    nodes.sort_by_cached_key(|node| {
        let rank = frontend.rank(*node);
        (rank == Rank::Dead, !is_near(resolved, frontend.id, *node), rank)
    });
    let table = frontend.router.table();
    let rows = nodes.iter().filter_map(|node| table.map.nodes.get(node)).filter(|row| !row.client.is_empty());
    rows.map(|row| Location { uri: format!("{scheme}://{}", row.client) }).collect()
}
