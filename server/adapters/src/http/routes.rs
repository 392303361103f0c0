//! The table of routes, from which requests are dispatched and the OpenAPI document is made.
//!
//! **Invariant.** A request for a key changes nothing but a key, whatever its path. Clients resolve `..` in a key, so
//! such a request can arrive at any route. All other routes that change something therefore need a JSON body that no
//! request for a key has.

use super::problem::Problem;
use hyper::{HeaderMap, StatusCode, header};
use kvorum_api::limits;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Handler {
    Get,
    Put,
    Delete,
    Increment,
    Patch,
    Scan,
    GetMany,
    DeleteRange,
    Transact,
    GrantLease,
    KeepLeaseAlive,
    RevokeLease,
    ListLeases,
    Lock,
    Unlock,
    Proclaim,
    GetLeader,
    CreateSnapshot,
    RenewSnapshot,
    ReleaseSnapshot,
    ListSnapshots,
    KeyHistory,
    FetchBatch,
    Query,
    Watch,
    /// Transcodes the route's call. `bound` is the request's field that the path gives, if any.
    Admin {
        bound: &'static str,
    },
    OpenApi,
}

/// The body that a route takes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Input {
    None,
    Value,
    /// With the name of its schema, and its maximum size.
    Json(&'static str, usize),
}

impl Input {
    pub fn bytes_max(self) -> usize {
        match self {
            // Enough to tell a small mistake from an upload.
            Input::None => 1 << 10,
            Input::Value => limits::VALUE_BYTES_CEILING,
            Input::Json(_, max) => max,
        }
    }
}

/// How much of its call's request an admin route offers, beside the field that the path gives.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Part {
    All,
    /// Only this field.
    Field(&'static str),
    /// The body is the message in this field of the request, and the response the one in this field of the reply.
    Message(&'static str),
}

pub struct Route {
    pub method: &'static str,
    pub path: &'static str,
    /// The gRPC method that it stands for, also in the audit log and for policies.
    pub call: &'static str,
    pub handler: Handler,
    pub summary: &'static str,
    /// Query parameters, and with a capital letter headers, separated by spaces.
    parameters: &'static str,
    pub input: Input,
    pub part: Part,
    /// Statuses of success, with the names of their responses in the OpenAPI document.
    pub responses: &'static [(u16, &'static str)],
}

/// The variable parts of a path.
pub type Captures<'a> = [&'a str; 2];

impl Route {
    const fn new(method: &'static str, path: &'static str, call: &'static str, handler: Handler) -> Self {
        Route {
            method,
            path,
            call,
            handler,
            summary: "",
            parameters: "",
            input: Input::None,
            part: Part::All,
            responses: &[],
        }
    }

    const fn about(self, summary: &'static str, responses: &'static [(u16, &'static str)]) -> Self {
        Route { summary, responses, ..self }
    }

    const fn takes(self, input: Input, parameters: &'static str) -> Self {
        Route { input, parameters, ..self }
    }

    const fn only(self, part: Part) -> Self {
        Route { part, ..self }
    }

    const fn at(self, path: &'static str) -> Self {
        Route { path, ..self }
    }

    pub fn has_key_in_query(&self) -> bool {
        matches!(self.path, KEY_IN_QUERY | VERSIONS)
    }

    pub fn parameters(&self) -> impl Iterator<Item = &'static str> + use<> {
        let of_key = match self.path {
            KEY => Some("encoding"),
            KEY_IN_QUERY | VERSIONS => Some("key"),
            _ => None,
        };
        of_key.into_iter().chain(self.parameters.split_ascii_whitespace())
    }
}

/// GET takes the fields of the request as query parameters, other methods as a JSON body.
const fn admin(
    method: &'static str,
    path: &'static str,
    call: &'static str,
    bound: &'static str,
    summary: &'static str,
) -> Route {
    let input = if matches!(method.as_bytes(), b"GET") { Input::None } else { Input::Json("", 1 << 20) };
    Route::new(method, path, call, Handler::Admin { bound }).about(summary, &[]).takes(input, "timeout")
}

const KEY: &str = "/v1/keyspaces/{keyspace}/keys/{key}";
/// Clients and proxies resolve `.`, `..` and empty segments in a path, but leave a query as it is.
pub const KEY_IN_QUERY: &str = "/v1/keyspaces/{keyspace}/key";
const VERSIONS: &str = "/v1/keyspaces/{keyspace}/versions";
const KEYSPACE: &str = "/v1/keyspaces/{keyspace}";
const BOUND: &str = "/v1/keyspaces/{keyspace}/bound";
const CONVERSION: &str = "/v1/keyspaces/{keyspace}/conversion";
const INDEXES: &str = "/v1/keyspaces/{keyspace}/indexes";
const LEASES: &str = "/v1/keyspaces/{keyspace}/leases";
const KEEP_ALIVE: &str = "/v1/keyspaces/{keyspace}/leases/{lease}/keep-alive";
const READ: &str = "level zone at collections streams timeout If-Match If-None-Match Kvorum-Session";
const WRITTEN: &[(u16, &str)] = &[(204, "Written")];

/// Base64 and member names make a body larger than the bytes that it stands for.
const LARGE_JSON_BYTES_MAX: usize = 2 * limits::TXN_BYTES_MAX;

const GET: Route = Route::new("GET", KEY, "Kv/Get", Handler::Get)
    .about("Read a key", &[(200, "Value"), (304, "Unchanged")])
    .takes(Input::None, READ);
const PUT: Route = Route::new("PUT", KEY, "Kv/Put", Handler::Put).about("Write a key", WRITTEN).takes(
    Input::Value,
    "ttl lease ack zone timeout If-Match If-None-Match Idempotency-Key Kvorum-Session Kvorum-Context",
);
const DELETE: Route = Route::new("DELETE", KEY, "Kv/Delete", Handler::Delete)
    .about("Delete a key", WRITTEN)
    .takes(Input::None, "ack zone timeout If-Match If-None-Match Idempotency-Key Kvorum-Session Kvorum-Context");
const HEAD: Route = Route::new("HEAD", KEY, "Kv/Get", Handler::Get)
    .about("Read the version and size of a key", &[(200, "Found"), (304, "Unchanged")])
    .takes(Input::None, READ);
const INCREMENT: Route = Route::new("POST", KEY, "Kv/Increment", Handler::Increment)
    .about("Add to a number", &[(200, "Number")])
    .takes(Input::None, "increment min max ttl ack zone timeout Idempotency-Key Kvorum-Session");
const PATCH: Route = Route::new("PATCH", KEY, "Kv/Batch", Handler::Patch)
    .about("Change fields of a JSON value, the expiry of a key, or a set", &[(200, "Updated"), (204, "Written")])
    .takes(Input::Json("KeyChange", LARGE_JSON_BYTES_MAX), "ack zone timeout Idempotency-Key Kvorum-Session");

/// The most frequent come first.
#[rustfmt::skip]
pub static ROUTES: &[Route] = &[
    GET, PUT, DELETE, HEAD, INCREMENT, PATCH,
    GET.at(KEY_IN_QUERY), PUT.at(KEY_IN_QUERY), DELETE.at(KEY_IN_QUERY), HEAD.at(KEY_IN_QUERY),
    INCREMENT.at(KEY_IN_QUERY), PATCH.at(KEY_IN_QUERY),
    Route::new("GET", "/v1/keyspaces/{keyspace}/keys", "Kv/Scan", Handler::Scan)
        .about("Scan one page of keys", &[(200, "Page")])
        .takes(Input::None, "prefix start end limit reverse keys_only full_scan per_shard continuation level zone at \
                             collections streams timeout Kvorum-Session"),
    Route::new("POST", "/v1/keyspaces/{keyspace}/get", "Kv/Get", Handler::GetMany)
        .about("Read several keys, each on its own", &[(200, "Entries")])
        .takes(Input::Json("Keys", LARGE_JSON_BYTES_MAX), "level zone collections streams timeout Kvorum-Session"),
    Route::new("POST", "/v1/keyspaces/{keyspace}/delete", "Kv/Delete", Handler::DeleteRange)
        .about("Delete the first 1,000 keys of a range, each on its own", &[(200, "Deleted")])
        .takes(Input::Json("Range", 64 << 10), "level ack zone timeout Kvorum-Session"),
    Route::new("POST", "/v1/transactions", "Txn/Transact", Handler::Transact)
        .about("Apply all operations or none", &[(200, "Committed")])
        .takes(Input::Json("Transaction", LARGE_JSON_BYTES_MAX),
               "at collections streams timeout Idempotency-Key Kvorum-Session"),
    Route::new("POST", "/v1/keyspaces/{keyspace}/query", "Sql/Select", Handler::Query)
        .about("Run a SELECT over JSON values", &[(200, "Rows")])
        .takes(Input::Json("Query", 1 << 20), "level zone at timeout Kvorum-Session"),
    Route::new("GET", "/v1/keyspaces/{keyspace}/watch", "Watch/Watch", Handler::Watch)
        .about("Stream changes as server-sent events", &[(200, "Events")])
        .takes(Input::None, "key prefix from initial prev keys_only transactions resolved_every collections \
                             streams allow_missing_values timeout Last-Event-ID"),
    Route::new("POST", LEASES, "Leases/GrantLease", Handler::GrantLease)
        .about("Grant a lease", &[(200, "Lease")])
        .takes(Input::Json("LeaseRequest", 1 << 10), "timeout"),
    Route::new("GET", LEASES, "Leases/ListLeases", Handler::ListLeases)
        .about("List the caller's leases", &[(200, "Leases")])
        .takes(Input::None, "timeout"),
    Route::new("POST", KEEP_ALIVE, "Leases/KeepLeaseAlive", Handler::KeepLeaseAlive)
        .about("Restart the time to live of a lease", &[(200, "Lease")])
        .takes(Input::None, "timeout"),
    Route::new("POST", "/v1/keyspaces/{keyspace}/leases/{lease}/revoke", "Leases/RevokeLease", Handler::RevokeLease)
        .about("Revoke a lease and delete its keys", &[(200, "Lease")])
        .takes(Input::Json("Empty", 1 << 10), "timeout"),
    Route::new("POST", "/v1/keyspaces/{keyspace}/lock", "Leases/Lock", Handler::Lock)
        .about("Acquire a lock for a lease", &[(200, "Lock")])
        .takes(Input::Json("LockRequest", 16 << 10), "timeout"),
    Route::new("POST", "/v1/keyspaces/{keyspace}/unlock", "Leases/Unlock", Handler::Unlock)
        .about("Release a lock, and keep its lease", &[(200, "Unlocked")])
        .takes(Input::Json("UnlockRequest", 16 << 10), "timeout"),
    Route::new("POST", "/v1/keyspaces/{keyspace}/campaign", "Leases/Campaign", Handler::Lock)
        .about("Become the leader of an election", &[(200, "Lock")])
        .takes(Input::Json("LockRequest", 16 << 10), "timeout"),
    Route::new("POST", "/v1/keyspaces/{keyspace}/proclaim", "Leases/Proclaim", Handler::Proclaim)
        .about("Replace the leader's value", &[(200, "Lock")])
        .takes(Input::Json("ProclaimRequest", 16 << 10), "timeout"),
    Route::new("POST", "/v1/keyspaces/{keyspace}/resign", "Leases/Resign", Handler::Unlock)
        .about("Give up the leadership of an election", &[(200, "Unlocked")])
        .takes(Input::Json("UnlockRequest", 16 << 10), "timeout"),
    Route::new("GET", "/v1/keyspaces/{keyspace}/leader", "Leases/GetLeader", Handler::GetLeader)
        .about("The leader of an election, or the holder of a lock", &[(200, "Leader")])
        .takes(Input::None, "name timeout"),
    Route::new("POST", "/v1/snapshots", "Snapshots/CreateSnapshot", Handler::CreateSnapshot)
        .about("Take a snapshot", &[(200, "Snapshot")])
        .takes(Input::Json("SnapshotRequest", 64 << 10), "timeout"),
    Route::new("GET", "/v1/snapshots", "Snapshots/ListSnapshots", Handler::ListSnapshots)
        .about("List the caller's snapshots", &[(200, "Snapshots")])
        .takes(Input::None, "keyspace timeout"),
    Route::new("POST", "/v1/snapshots/{snapshot}/renew", "Snapshots/RenewSnapshot", Handler::RenewSnapshot)
        .about("Keep a snapshot for longer", &[(200, "Snapshot")])
        .takes(Input::Json("Renewal", 1 << 10), "timeout"),
    Route::new("POST", "/v1/snapshots/{snapshot}/release", "Snapshots/ReleaseSnapshot", Handler::ReleaseSnapshot)
        .about("Release a snapshot", &[(200, "Released")])
        .takes(Input::Json("Empty", 1 << 10), "timeout"),
    Route::new("GET", VERSIONS, "Snapshots/KeyHistory", Handler::KeyHistory)
        .about("List the versions of a key that are kept, newest first", &[(200, "Versions")])
        .takes(Input::None, "limit continuation collections streams timeout"),
    Route::new("POST", "/v1/consumers/{consumer}/fetch", "Consumers/Fetch", Handler::FetchBatch)
        .about("Lease a consumer's next batch of events", &[(200, "Batch")])
        .takes(Input::Json("Fetch", 1 << 10), "timeout"),
    Route::new("GET", "/v1/openapi.json", "OpenApi/Get", Handler::OpenApi).about("This document", &[(200, "Document")]),

    admin("GET", "/v1/keyspaces", "Keyspaces/List", "", "List keyspaces"),
    admin("POST", "/v1/keyspaces", "Keyspaces/Create", "", "Create a keyspace"),
    admin("GET", KEYSPACE, "Keyspaces/List", "names", "List one keyspace"),
    admin("PATCH", KEYSPACE, "Keyspaces/Alter", "name", "Change the settings of a keyspace"),
    admin("POST", "/v1/keyspaces/{keyspace}/drop", "Keyspaces/Drop", "name", "Drop a keyspace"),
    admin("POST", "/v1/keyspaces/{keyspace}/undrop", "Keyspaces/Undrop", "name", "Bring a dropped keyspace back"),
    admin("POST", "/v1/keyspaces/{keyspace}/protect", "Keyspaces/Alter", "name", "Refuse or allow drops")
        .only(Part::Field("protect")),
    admin("POST", CONVERSION, "Keyspaces/Convert", "name", "Convert a keyspace to another mode or sharding"),
    admin("GET", CONVERSION, "Keyspaces/DescribeConversion", "name", "The progress or result of a conversion"),
    admin("POST", "/v1/keyspaces/{keyspace}/conversion/cancel", "Keyspaces/CancelConversion", "name",
          "Cancel a conversion"),
    admin("GET", "/v1/drops", "Keyspaces/ListDrops", "", "List the dropped and the protected keyspaces"),
    admin("POST", "/v1/drops/purge", "Keyspaces/Purge", "", "Free the space of a dropped keyspace"),
    admin("GET", "/v1/keyspaces/{keyspace}/history", "Keyspaces/DescribeHistory", "keyspace",
          "How much history is kept"),
    admin("GET", BOUND, "Keyspaces/DescribeBound", "keyspace", "A keyspace's bound, used bytes, evictions and hits"),
    admin("POST", BOUND, "Keyspaces/Alter", "name", "Change the bound, eviction policy or default TTL")
        .only(Part::Message("bound")),
    admin("GET", "/v1/placements", "Keyspaces/ListPlacements", "",
          "List split settings, regions and misplaced replicas"),
    admin("GET", INDEXES, "Keyspaces/ListIndexes", "keyspace", "List a keyspace's indexes and their progress"),
    admin("POST", INDEXES, "Keyspaces/CreateIndex", "keyspace", "Create an index on a JSON field"),
    admin("POST", "/v1/keyspaces/{keyspace}/indexes/drop", "Keyspaces/DropIndex", "keyspace", "Drop an index"),
    admin("GET", "/v1/consumers", "Consumers/List", "", "List consumers with their state and lag"),
    admin("POST", "/v1/consumers", "Consumers/Create", "", "Create a consumer of a keyspace's changes"),
    admin("GET", "/v1/consumers/{consumer}", "Consumers/Describe", "name", "A consumer's state and lag in each shard"),
    admin("POST", "/v1/consumers/{consumer}/ack", "Consumers/Ack", "name", "Acknowledge a batch"),
    admin("POST", "/v1/consumers/{consumer}/nack", "Consumers/Nack", "name", "Give a batch back"),
    admin("POST", "/v1/consumers/{consumer}/extend", "Consumers/Extend", "name", "Extend the lease of a batch"),
    admin("POST", "/v1/consumers/{consumer}/alter", "Consumers/Alter", "name", "Set on_full or the dead letters"),
    admin("POST", "/v1/consumers/{consumer}/replay", "Consumers/Replay", "name", "Send dead letters again"),
    admin("POST", "/v1/consumers/{consumer}/pause", "Consumers/Pause", "name", "Stop delivering, and keep the changes"),
    admin("POST", "/v1/consumers/{consumer}/resume", "Consumers/Resume", "name", "Deliver again"),
    admin("POST", "/v1/consumers/{consumer}/reset", "Consumers/Reset", "name", "Start a new run of a consumer"),
    admin("POST", "/v1/consumers/{consumer}/drop", "Consumers/Delete", "name", "Drop a consumer and its backlog"),
    admin("POST", "/v1/consumers/{consumer}/verify", "Consumers/Verify", "name", "Compare one page of its table"),
    admin("GET", "/v1/keyspaces/{keyspace}/mirrors", "Keyspaces/Mirrors", "keyspace", "This node's columnar mirrors"),
    admin("POST", "/v1/keyspaces/{keyspace}/repair", "Admin/StartRepair", "keyspace", "Repair this node's replicas"),
    admin("GET", "/v1/keyspace-options", "Keyspaces/ListOptions", "", "List mirror, row cache and write options"),
    admin("GET", "/v1/transactions", "Txn/ListTransactions", "", "List the transactions that hold locks"),
    admin("GET", "/v1/status", "Admin/NodeStatus", "", "This node's status"),
    admin("GET", "/v1/cluster", "Diagnostics/Sample", "", "The health, counters and resources of every node"),
    admin("GET", "/v1/findings", "Diagnostics/Check", "", "What is wrong or risky, as `kvctl doctor` lists it"),
    admin("GET", "/v1/hot", "Diagnostics/ListHot", "", "The busiest shards and the keys that the caller may read"),
    admin("GET", "/v1/events", "Diagnostics/ListEvents", "", "List recent cluster events"),
    admin("GET", "/v1/backups", "Diagnostics/BackupStatus", "", "Each keyspace's last backup, and unfinished restores"),
    admin("GET", "/v1/row-cache", "Keyspaces/RowCacheStats", "", "This node's row cache statistics"),
    admin("GET", "/v1/zone-lag", "Keyspaces/ZoneLag", "", "How far each zone lags behind this node's AP replicas"),
    admin("GET", "/v1/capabilities", "Admin/Capabilities", "", "What each mode supports"),
    admin("GET", "/v1/nodes", "Admin/ListNodes", "", "List nodes"),
    admin("GET", "/v1/nodes/{node}", "Diagnostics/InspectNode", "node", "A node's status, replicas and settings"),
    admin("PATCH", "/v1/nodes/{node}", "Admin/ChangeNode", "node", "Drain, recommission or remove a node"),
    admin("POST", "/v1/shards/{shard}/move", "Admin/MoveReplica", "shard", "Move a replica"),
    admin("POST", "/v1/shards/{shard}/transfer-leader", "Admin/TransferLeader", "shard", "Transfer leadership"),
    admin("POST", "/v1/shards/{shard}/unpin-leader", "Admin/UnpinLeader", "shard", "Let the balancer move a leader"),
    admin("POST", "/v1/shards/{shard}/split", "Admin/SplitShard", "shard", "Start to split a shard"),
    admin("GET", "/v1/operators", "Admin/ListOperators", "", "List splits, and replica and leader moves"),
    admin("POST", "/v1/operators/{operator}/cancel", "Admin/CancelOperator", "id", "Cancel a move or a split"),
    admin("GET", "/v1/upgrade", "Admin/UpgradeStatus", "", "The feature versions of the cluster and its nodes"),
    admin("POST", "/v1/upgrade/finalize", "Admin/FinalizeUpgrade", "", "Raise the cluster's feature version"),
    admin("GET", "/v1/recoveries", "Admin/ListRecoveries", "", "List past recoveries"),
    admin("POST", "/v1/recoveries/plan", "Admin/ForeseeRecovery", "", "Plan the recovery from a lost majority"),
    admin("POST", "/v1/recoveries", "Admin/Recover", "", "Recover from a lost majority, accepting data loss"),
    admin("GET", "/v1/recoveries/torn", "Admin/ListTorn", "", "List the transactions that a recovery may tear"),
    admin("GET", "/v1/auth", "Auth/Describe", "", "List users, roles, tokens and quotas"),
    admin("POST", "/v1/auth/changes", "Auth/Change", "", "Make one change to users, roles, tokens or quotas"),
    admin("POST", "/v1/auth/tokens", "Auth/CreateToken", "", "Create a token"),
    admin("GET", "/v1/auth/whoami", "Auth/WhoAmI", "", "The caller and its grants"),
    admin("POST", "/v1/auth/can-i", "Auth/CanI", "", "Check a grant"),
];

/// Matches a path as it was sent: nothing is normalized, and `{key}` is the whole rest.
fn capture<'a>(mut template: &str, mut path: &'a str) -> Option<Captures<'a>> {
    let mut captures = Captures::default();
    for capture in &mut captures {
        let Some((literal, rest)) = template.split_once('{') else { break };
        let (name, rest) = rest.split_once('}')?;
        path = path.strip_prefix(literal)?;
        let end = match name {
            "key" => path.len(),
            _ => path.split('/').next().filter(|segment| !segment.is_empty())?.len(),
        };
        (*capture, path) = path.split_at(end);
        template = rest;
    }
    if template == path { Some(captures) } else { None }
}

pub fn find<'a>(method: &str, path: &'a str) -> Result<(&'static Route, Captures<'a>), Problem> {
    let matching = || ROUTES.iter().filter_map(|route| Some((route, capture(route.path, path)?)));
    if let Some(found) = matching().find(|(route, _)| route.method == method) {
        return Ok(found);
    }
    let allowed = matching().map(|(route, _)| route.method).collect::<Vec<_>>().join(", ");
    if allowed.is_empty() {
        return Err(Problem::new(
            StatusCode::NOT_FOUND,
            "UNKNOWN_ROUTE",
            "no route has this path: see /v1/openapi.json",
        ));
    }
    let detail = format!("this path does not take that method: use {allowed}");
    let allow = HeaderMap::from_iter([(header::ALLOW, allowed.parse().expect("methods are ASCII"))]);
    Err(Problem::new(StatusCode::METHOD_NOT_ALLOWED, "UNKNOWN_ROUTE", detail).with_headers(allow))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_keys_change_without_a_json_body() {
        for route in ROUTES.iter().filter(|route| ![KEY, KEY_IN_QUERY, KEEP_ALIVE].contains(&route.path)) {
            let needs_json = matches!((route.method, route.input), ("POST" | "PATCH", Input::Json(..)));
            assert!(route.method == "GET" || needs_json, "{} {}", route.method, route.path);
        }
    }

    #[test]
    fn fuzz_any_text_after_keys_is_the_key() {
        bolero::check!().with_iterations(2_000).with_max_len(32).for_each(|input: &[u8]| {
            let key = String::from_utf8_lossy(input);
            let path = format!("/v1/keyspaces/shop/keys/{key}");
            assert_eq!(find("GET", &path).unwrap().1, ["shop", &key]);
            drop(find("GET", &format!("/v1/{key}")));
        });
    }
}
