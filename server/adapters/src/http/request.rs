//! A routed request: its caller, parameters, headers and body.
//!
//! **Invariant.** A parameter, precondition or body that the route does not take is refused, never ignored.

use super::{
    Server, admin, json,
    problem::{Problem, shown},
    routes::{Captures, Handler, Input, Route},
    session::{Session, Sessions},
};
use bytes::Bytes;
use hyper::{
    StatusCode,
    body::{Body as _, Incoming},
    header,
    http::request::Parts,
};
use kvorum_api::{ReadAt, ReadLevel, WriteAck, limits, zone::LOCAL_QUORUM_LEVEL};
use kvorum_server_core::{
    access::{Caller, Denial},
    frontend::{AcceptedSummaries, Frontend, Locality, RequestHeader, RequestId},
    services::{admin::AdminCall, txn::TxnCall},
    tls::ClientConnection,
};
use kvorum_storage::planted;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use std::{borrow::Cow, sync::Arc, time::Duration};
use tokio::sync::OwnedSemaphorePermit;

/// Headers that change what a write does.
const WRITE_HEADERS: [&str; 5] = ["If-Match", "If-None-Match", "Idempotency-Key", "Kvorum-Context", "Content-Range"];
const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;

/// A part of the URL after percent-decoding.
type UrlPart<'a> = Cow<'a, [u8]>;

pub struct Request<'a> {
    pub server: &'a Server,
    pub client: &'a ClientConnection,
    pub head: &'a Parts,
    pub route: &'static Route,
    pub caller: Arc<Caller>,
    /// The variable parts of the path, still percent-encoded.
    captures: Captures<'a>,
    pub parameters: Vec<(UrlPart<'a>, UrlPart<'a>)>,
    pub body: Bytes,
    pub sessions: Mutex<Sessions>,
}

fn percent_decode<'a>(field: &str, text: &'a str) -> Result<UrlPart<'a>, Problem> {
    let is_escape =
        |rest: &str| rest.as_bytes().get(..2).is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit));
    match text.split('%').skip(1).all(is_escape) {
        true => Ok(percent_encoding::percent_decode_str(text).into()),
        false => Err(Problem::malformed(field, "has a % without two hexadecimal digits: write a percent sign as %25")),
    }
}

/// As in a form, `+` is a space.
fn query_decode(text: &str) -> Result<UrlPart<'_>, Problem> {
    match text.contains('+') {
        true => Ok(percent_decode("query", &text.replace('+', " "))?.into_owned().into()),
        false => percent_decode("query", text),
    }
}

fn parse_level(text: &str) -> Result<ReadLevel, String> {
    if let Some(bound) = text.strip_prefix("bounded:") {
        let ms = u32::try_from(json::parse_duration_ms(bound)?).map_err(|_| "write a bound of at most 49d")?;
        return Ok(ReadLevel::Bounded(Duration::from_millis(ms.into())));
    }
    match text {
        "linearizable" => Ok(ReadLevel::Linearizable),
        "session" => Ok(ReadLevel::Session),
        "local" => Ok(ReadLevel::Local),
        "one" => Ok(ReadLevel::One),
        "quorum" | LOCAL_QUORUM_LEVEL => Ok(ReadLevel::Quorum),
        "all" => Ok(ReadLevel::All),
        _ => {
            Err("use linearizable or local (cp); one, local_quorum, quorum or all (ap); session or bounded:TIME"
                .to_owned())
        }
    }
}

/// The plus of a time's zone becomes a space in a query, unless it is escaped.
pub fn parse_at(text: &str) -> Result<ReadAt, String> {
    text.parse::<ReadAt>().or_else(|_| text.replace(' ', "+").parse()).map_err(|error| error.to_string())
}

async fn authenticate(caller: &mut Caller, head: &Parts) -> Result<(), Problem> {
    if let Some(credentials) = head.headers.get(header::AUTHORIZATION) {
        caller.sign_in(credentials.as_bytes()).await?;
    }
    match caller.authorizer() {
        Ok(authorizer) => authorizer.record_sign_in(),
        // The usual message names the flags of kvctl.
        Err(Denial::NoCredentials(_)) => {
            let detail = "this node requires credentials: send `Authorization: Bearer TOKEN`, a user and password \
                          (Basic), or a client certificate";
            return Err(Problem::new(StatusCode::UNAUTHORIZED, "UNAUTHENTICATED", detail));
        }
        Err(denial) => return Err(denial.into()),
    }
    Ok(())
}

fn sessions_of(head: &Parts, route: &Route) -> Result<Sessions, Problem> {
    const NAME: &str = "Kvorum-Session";
    let is_transaction = route.handler == Handler::Transact;
    let is_taken = head.headers.contains_key(NAME) && route.parameters().any(|name| name == NAME);
    if !is_taken || is_transaction && planted!("transaction-drops-session") {
        return Ok(Sessions::default());
    }
    let text = only(NAME, head.headers.get_all(NAME).iter().map(header::HeaderValue::as_bytes))?;
    let sessions = convert(NAME, text, Sessions::parse)?.unwrap_or_default();
    if sessions.sent().len() > 1 && !is_transaction {
        return Err(Problem::malformed(NAME, "has several tokens: send only that of this keyspace"));
    }
    Ok(sessions)
}

impl<'a> Request<'a> {
    /// Checks the parameters and headers, and authenticates the caller.
    pub async fn new(
        server: &'a Server,
        client: &'a ClientConnection,
        head: &'a Parts,
        route: &'static Route,
        captures: Captures<'a>,
    ) -> Result<Self, Problem> {
        let mut parameters = Vec::new();
        for pair in head.uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = query_decode(name)?;
            check_parameter(route, &name)?;
            parameters.push((name, query_decode(value)?));
        }
        let is_ignored = |name: &&str| head.headers.contains_key(*name) && !route.parameters().any(|it| it == *name);
        if !head.method.is_safe()
            && let Some(name) = WRITE_HEADERS.into_iter().find(is_ignored)
        {
            return Err(Problem::malformed(name, "is not supported on this route: leave it out"));
        }
        let mut caller = Caller::anonymous(server.context.frontend.access.clone(), route.call).on(client, || None);
        if route.handler != Handler::OpenApi {
            authenticate(&mut caller, head).await?;
        }
        let caller = Arc::new(caller);
        let sessions = Mutex::new(sessions_of(head, route)?);
        Ok(Request { server, client, head, route, caller, captures, parameters, body: Bytes::new(), sessions })
    }

    /// Runs a long read, unless the caller loses its credentials or a grant first.
    pub async fn until_revoked<T>(&self, read: impl Future<Output = Result<T, Problem>>) -> Result<T, Problem> {
        tokio::select! {
            biased;
            result = read => result,
            denial = self.caller.clone().revoked() => Err(denial.into()),
        }
    }

    /// Reads the body. The result holds its part of the budget.
    pub async fn read_body(&mut self, body: Incoming) -> Result<Option<OwnedSemaphorePermit>, Problem> {
        let unsupported =
            |detail: &str| Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "UNSUPPORTED_MEDIA_TYPE", detail);
        let is_json = |value: &header::HeaderValue| {
            let media_type = value.to_str().unwrap_or_default().split(';').next().unwrap_or_default();
            media_type.trim().eq_ignore_ascii_case(super::body::JSON)
        };
        // A form of another site can post any body, but not with this type.
        let needs_json = self.route.method == "POST" || matches!(self.route.input, Input::Json(..));
        if needs_json && !self.head.headers.get(header::CONTENT_TYPE).is_none_or(is_json) {
            return Err(unsupported(
                "this route takes no other Content-Type than application/json: send that (curl --json), or store a value with PUT",
            ));
        }
        if body.is_end_stream() {
            return Ok(None);
        }
        if self.head.headers.get(header::CONTENT_ENCODING).is_some_and(|encoding| encoding != "identity") {
            return Err(unsupported("Content-Encoding is not supported: leave it out, and the body is taken as it is"));
        }
        let charge = self.frontend().account(&self.caller).charge(0);
        let (bytes, held) = Box::pin(self.server.requests.read(body, self.route.input.bytes_max(), charge)).await?;
        if self.route.input == Input::None && !bytes.is_empty() {
            return Err(Problem::malformed("body", "is not taken by this route: use query parameters"));
        }
        self.body = bytes;
        Ok(held)
    }

    pub fn frontend(&self) -> &'a Arc<Frontend> {
        &self.server.context.frontend
    }

    /// A variable part of the path, counted from 0.
    pub fn capture(&self, index: usize) -> Result<UrlPart<'a>, Problem> {
        percent_decode("path", self.captures[index])
    }

    pub fn keyspace(&self) -> Result<String, Problem> {
        Ok(String::from_utf8_lossy(&self.capture(0)?).into_owned())
    }

    fn parameter(&self, name: &str) -> Result<Option<&[u8]>, Problem> {
        let given = self.parameters.iter().filter(|(given, _)| **given == *name.as_bytes());
        only(name, given.map(|(_, value)| &**value))
    }

    pub fn bytes(&self, name: &str) -> Result<Option<Bytes>, Problem> {
        Ok(self.parameter(name)?.map(Bytes::copy_from_slice))
    }

    /// A query parameter, converted by `read`.
    pub fn parse<T>(&self, name: &str, read: fn(&str) -> Result<T, String>) -> Result<Option<T>, Problem> {
        convert(name, self.parameter(name)?, read)
    }

    /// A header, converted by `read`.
    pub fn parse_header<T>(&self, name: &str, read: fn(&str) -> Result<T, String>) -> Result<Option<T>, Problem> {
        convert(name, only(name, self.head.headers.get_all(name).iter().map(header::HeaderValue::as_bytes))?, read)
    }

    pub fn flag(&self, name: &str) -> Result<bool, Problem> {
        Ok(self.parse(name, json::parse_flag)?.unwrap_or(false))
    }

    pub fn summaries(&self) -> Result<AcceptedSummaries, Problem> {
        Ok(AcceptedSummaries::from_flags(self.flag("collections")?, self.flag("streams")?))
    }

    pub fn timeout(&self) -> Result<Option<Duration>, Problem> {
        Ok(self.parse("timeout", json::parse_duration_ms)?.map(Duration::from_millis))
    }

    /// The level of a read in the request's session; `None` is the keyspace's default.
    pub fn level(&self) -> Result<Option<ReadLevel>, Problem> {
        let requested = self.parse("level", parse_level)?;
        let covering = self.sessions.lock().sent().first().and_then(|it| it.keyspace().zip(it.covering_level()));
        let Some((summarized, covering)) = covering else { return Ok(requested) };
        if self.parameter("at")?.is_some() {
            return Ok(requested);
        }
        let table = self.frontend().router.table();
        let default = match table.keyspace(&self.keyspace()?) {
            // The summary's level may be of another mode. The frontend judges a token from before a conversion.
            Ok(keyspace) if keyspace.row.id > summarized => return Ok(requested),
            Ok(keyspace) => keyspace.row.read_level,
            Err(_) => ReadLevel::Session,
        };
        Ok(if requested.unwrap_or(default) == ReadLevel::Session { Some(covering) } else { requested })
    }

    /// The moment of a read; `None` is the present.
    pub fn at(&self) -> Result<Option<ReadAt>, Problem> {
        self.parse("at", parse_at)
    }

    /// Merges the token of a reply into the session that the response carries.
    pub fn observe(&self, token: &[u8]) {
        self.sessions.lock().observe(token);
    }

    pub fn session_bytes_max(&self) -> usize {
        match self.server.context.config.http_session_bytes_max {
            0 => usize::MAX,
            max => max as usize,
        }
    }

    pub fn ack(&self) -> Result<Option<WriteAck>, Problem> {
        self.parse("ack", |text| WriteAck::parse(text).ok_or_else(|| "use one, local_quorum, quorum or all".to_owned()))
    }

    /// The `traceparent`, or nothing if it is repeated or cannot be one: W3C Trace Context has those ignored.
    pub fn trace(&self) -> &'a str {
        let mut values = self.head.headers.get_all("traceparent").iter();
        match (values.next(), values.next()) {
            (Some(value), None) if value.len() <= limits::TRACEPARENT_BYTES_MAX => value.to_str().unwrap_or_default(),
            _ => "",
        }
    }

    /// The header of a request to the keyspace of the path.
    pub fn header(&self) -> Result<RequestHeader, Problem> {
        let token = self.sessions.lock().sent().first().and_then(Session::whole_token);
        Ok(RequestHeader {
            trace: self.trace().to_owned(),
            session: token.map(Arc::new),
            timeout: self.timeout()?,
            locality: Locality {
                zone: self.parse("zone", |text| Ok(Arc::<str>::from(text)))?,
                is_local_quorum: self.parameter("level")? == Some(LOCAL_QUORUM_LEVEL.as_bytes()),
            },
            ..RequestHeader::of(self.keyspace()?)
        })
    }

    pub fn admin_call(&self) -> Result<AdminCall, Problem> {
        Ok(AdminCall { context: self.server.context.clone(), caller: self.caller.clone(), timeout: self.timeout()? })
    }

    pub fn txn_call(&self) -> Result<TxnCall<'_>, Problem> {
        Ok(TxnCall {
            frontend: self.frontend(),
            caller: &self.caller,
            timeout: self.timeout()?,
            trace: self.trace().to_owned(),
            is_in_doubt: false,
        })
    }

    /// The request id for an `Idempotency-Key`: the first request of a client of its own, which a shard remembers
    /// until it has been idle for the deduplication window.
    ///
    /// The client is derived from the operations too. A shard stores only outcomes, so it would answer another write
    /// under the same id with the first one's success. `operations` must give the same bytes in every release.
    pub fn request_id(&self, operations: impl FnOnce() -> Vec<u8>) -> Result<Option<RequestId>, Problem> {
        let key = self.parse_header("Idempotency-Key", |text| match text.len() {
            1..=IDEMPOTENCY_KEY_BYTES_MAX => Ok(text.to_owned()),
            _ => Err(format!("write 1 to {IDEMPOTENCY_KEY_BYTES_MAX} characters, such as a random UUID")),
        })?;
        let Some(key) = key else { return Ok(None) };
        self.frontend().check_time()?;
        let hash = Sha256::new().chain_update(format!("{}\n{key}\n", self.route.call)).chain_update(operations());
        let client = u128::from_be_bytes(hash.finalize()[..16].try_into().expect("a digest has 32 bytes"));
        Ok(Some(RequestId { client, sequence: 1, first_sent: self.frontend().node.stamp(), lowest_unanswered: 1 }))
    }
}

fn check_parameter(route: &Route, name: &[u8]) -> Result<(), Problem> {
    let listed = || route.parameters().filter(|known| known.starts_with(char::is_lowercase));
    if listed().any(|known| known.as_bytes() == name) {
        return Ok(());
    }
    let mut known: Vec<String> = listed().map(str::to_owned).collect();
    if let (Handler::Admin { bound }, Input::None) = (route.handler, route.input) {
        known.extend(admin::free_fields(route, bound).iter().map(|field| field.name().to_owned()));
    }
    if known.iter().any(|known| known.as_bytes() == name) {
        return Ok(());
    }
    let fix = if known.is_empty() { "leave it out".to_owned() } else { format!("use {}", known.join(", ")) };
    Err(Problem::malformed("query", format!("has the unknown parameter {}: {fix}", shown(name))))
}

fn only<'a>(name: &str, mut values: impl Iterator<Item = &'a [u8]>) -> Result<Option<&'a [u8]>, Problem> {
    match (values.next(), values.next()) {
        (value, None) => Ok(value),
        _ => Err(Problem::malformed(name, "is given twice: keep one")),
    }
}

fn convert<T>(name: &str, value: Option<&[u8]>, read: fn(&str) -> Result<T, String>) -> Result<Option<T>, Problem> {
    let read = |value| read(str::from_utf8(value).map_err(|_| "is not UTF-8: write text")?);
    value.map(read).transpose().map_err(|problem: String| Problem::malformed(name, problem))
}

#[cfg(test)]
mod tests {
    use super::*;
    use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

    #[test]
    fn fuzz_any_bytes_survive_percent_encoding_and_any_text_is_read_or_refused() {
        bolero::check!().with_iterations(2_000).with_max_len(32).for_each(|input: &[u8]| {
            let encoded = percent_encode(input, NON_ALPHANUMERIC).to_string();
            assert_eq!(percent_decode("path", &encoded).unwrap(), input);
            assert_eq!(query_decode(&encoded.replace("%20", "+")).unwrap(), input);
            let text = String::from_utf8_lossy(input);
            drop((query_decode(&text), Sessions::parse(&text), parse_level(&format!("bounded:{text}"))));
        });
    }
}
