//! History: the versions of a key, and the member `history` of the routes that create, alter and list keyspaces.
//!
//! The gRPC messages of those routes are released and lack the member, so setting it is a second call.

use super::{
    body::{self, Response},
    json::{self, ArrayText, Object},
    keys,
    problem::Problem,
    request::Request,
    routes::Route,
    rpc, scan, token,
};
use bytes::Bytes;
use hyper::HeaderMap;
use kvorum_api::{Mode, Permission, proto};
use kvorum_server_core::{
    access::Need,
    error::Error,
    frontend::convert::collection,
    services::{
        admin::history,
        snapshot::point_read::{self, VersionsRequest},
    },
};
use prost::Message as _;
use serde_json::{Value, json};

const CREATE: &str = "Keyspaces/Create";

pub async fn versions(request: &Request<'_>) -> Result<Response, Problem> {
    let read_continuation = |text: &str| match <[u8; 8]>::try_from(&token::decode(text)?[..]) {
        Ok(bytes) => Ok(u64::from_be_bytes(bytes)),
        Err(_) => Err("is not of a list of versions: pass the one of the previous page".to_owned()),
    };
    let page = VersionsRequest {
        header: request.header()?,
        key: keys::key(request)?,
        limit: request.parse("limit", scan::parse_limit)?.unwrap_or(0) as u32,
        before: request.parse("continuation", read_continuation)?.unwrap_or(0),
    };
    let reply = point_read::versions(request.frontend(), &request.caller, page).await?;
    if !request.accepts_collections()? {
        collection::refuse(reply.versions.iter().filter_map(|version| version.entry.as_ref()))?;
    }
    let mut versions = ArrayText::default();
    for version in &reply.versions {
        let entry = version.entry.as_ref().map(|entry| json::of_entry(entry, true));
        let from_ms = if version.from_ms == 0 { None } else { Some(version.from_ms) };
        versions.push(&json!({ "entry": entry, "from_ms": from_ms, "until_ms": version.until_ms }));
    }
    let continuation = if reply.next == 0 { None } else { Some(token::encode(&reply.next.to_be_bytes())) };
    let rest = json!({ "continuation": continuation, "oldest_ms": reply.oldest_ms });
    Ok(body::response(body::JSON, versions.into_member("versions", &rest), HeaderMap::new()))
}

/// Whether the route's body takes the member `history`.
pub fn is_taken_by(route: &Route) -> bool {
    [CREATE, "Keyspaces/Alter"].contains(&route.call)
}

/// A change of the history settings that comes with the route's own call.
pub struct HistoryChange {
    request: proto::ConfigureHistoryRequest,
    /// Of the keyspace that is created; `None` for one that exists.
    mode: Option<Mode>,
    /// The body alters nothing else, which the route's own call would refuse.
    is_alone: bool,
}

impl HistoryChange {
    /// Takes the member `history` out of a body that has the keyspace's name.
    pub fn take(route: &Route, document: &mut Object) -> Result<Option<Self>, Problem> {
        if !is_taken_by(route) {
            return Ok(None);
        }
        let Some(settings) = document.take("history", Ok)? else { return Ok(None) };
        let mut settings = Object::new("history".to_owned(), settings)?;
        let request = proto::ConfigureHistoryRequest {
            keyspace: document.members.get("name").and_then(Value::as_str).unwrap_or_default().to_owned(),
            keep_ms: settings.take("keep_ms", json::unsigned)?,
            bytes_max: settings.take("bytes_max", json::unsigned)?,
        };
        settings.finish()?;
        let named = document.members.get("spec").and_then(|spec| spec["mode"].as_str()).and_then(Mode::parse);
        let mode = if route.call == CREATE { Some(named.unwrap_or(Mode::Cp)) } else { None };
        let is_empty = |value: &Value| value.as_object().is_some_and(|members| members.values().all(Value::is_null));
        let is_alone = mode.is_none() && document.members.iter().all(|(name, value)| name == "name" || is_empty(value));
        Ok(Some(HistoryChange { request, mode, is_alone }))
    }

    /// Makes the route's own call with `message`, and this change. Returns the keyspace's encoded description.
    pub async fn apply_with(self, request: &Request<'_>, message: Vec<u8>) -> Result<Bytes, Problem> {
        let configure = rpc::call(request, "History/ConfigureHistory", self.request.encode_to_vec());
        if self.is_alone {
            configure.await?;
            return description(request, self.request.keyspace).await.map_err(Problem::with_unknown_effect);
        }
        self.check(request).await?;
        let description = rpc::call(request, request.route.call, message).await?;
        let context = "all but `history` was applied, so send that again with PATCH";
        configure.await.map_err(|problem| problem.with_context(context).with_unknown_effect())?;
        Ok(description)
    }

    /// Refuses settings before the first call has changed anything. What that call refuses itself is left to it.
    async fn check(&self, request: &Request<'_>) -> Result<(), Problem> {
        let frontend = request.frontend();
        let name = &self.request.keyspace;
        if !request.caller.authorizer()?.allows(Need::keyspace(Permission::Admin, name)) {
            return Ok(());
        }
        let mode = match self.mode {
            Some(mode) => mode,
            None => frontend.keyspace(name).await.map_or(Mode::Cp, |keyspace| keyspace.row.mode),
        };
        let timeout = request.timeout()?.unwrap_or(frontend.limits.request_timeout_default);
        Ok(history::check(frontend, mode, &self.request, timeout).await?)
    }
}

async fn description(request: &Request<'_>, name: String) -> Result<Bytes, Problem> {
    let list = proto::ListKeyspacesRequest { names: vec![name] };
    let reply = rpc::call(request, "Admin/ListKeyspaces", list.encode_to_vec()).await?;
    let mut reply = proto::ListKeyspacesReply::decode(reply).map_err(Error::internal)?;
    Ok(reply.keyspaces.pop().unwrap_or_default().encode_to_vec().into())
}

/// Adds `history` to the descriptions of CP keyspaces in the reply of an admin route.
pub fn add_settings(request: &Request<'_>, reply: &mut Value) {
    let descriptions = match (request.route.call, reply) {
        ("Admin/ListKeyspaces", reply) => reply["keyspaces"].as_array_mut().map(Vec::as_mut_slice).unwrap_or_default(),
        (_, reply) if is_taken_by(request.route) => std::slice::from_mut(reply),
        _ => return,
    };
    let table = request.frontend().router.table();
    for description in descriptions {
        if let Ok(keyspace) = table.keyspace(description["name"].as_str().unwrap_or_default())
            && keyspace.row.mode == Mode::Cp
        {
            let proto::HistorySettings { keep_ms, bytes_max } = history::settings(&keyspace.row);
            description["history"] = json!({ "keep_ms": keep_ms, "bytes_max": bytes_max });
        }
    }
}
