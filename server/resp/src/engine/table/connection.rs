//! The commands that authenticate, name and end a connection.

use super::server::REDIS_VERSION;
use crate::{
    commands::keyword,
    engine::{
        client::{Client, Library},
        client_list::{self, DEFAULT_USER},
    },
    parse,
    publication::Kind,
    reply::{Code, Error, OK, Reply, Result, SYNTAX, shown},
    view::View,
};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use bytes::Bytes;
use kvorum_server_core::access::Denial;

const LABEL_BYTES_MAX: usize = 1 << 10;
const WRONG_PASSWORD: Error = Error::coded(Code::WrongPass, "invalid username-password pair or user is disabled.");

/// Also `ECHO`.
pub fn ping(_: &mut View<'_>, args: &[Bytes]) -> Result {
    match args {
        [_] => Ok(Reply::Status("PONG")),
        [_, message] => Ok(Reply::Bulk(message.clone())),
        _ => Err(Error::arity("ping")),
    }
}

fn is_on(argument: &Bytes) -> Result<bool> {
    match keyword(argument).as_str() {
        "on" => Ok(true),
        "off" => Ok(false),
        _ => Err(SYNTAX),
    }
}

/// `CLIENT NO-EVICT` only checks its argument.
pub fn no_evict(_: &mut View<'_>, args: &[Bytes]) -> Result {
    is_on(&args[2]).map(|_| OK)
}

pub fn no_touch(client: &mut Client, args: &[Bytes]) -> Result {
    let store = &mut client.store;
    store.is_no_touch = is_on(&args[2])?;
    store.session.is_inspecting = store.is_no_touch;
    Ok(OK)
}

pub async fn quit(client: &mut Client, _: &[Bytes]) -> Result {
    client.is_closing = true;
    Ok(OK)
}

pub async fn reset(client: &mut Client, _: &[Bytes]) -> Result {
    client.reset();
    client_list::update(client);
    Ok(Reply::Status("RESET"))
}

pub async fn auth(client: &mut Client, args: &[Bytes]) -> Result {
    match args {
        [_, secret] => sign_in(client, DEFAULT_USER.as_bytes(), secret).await.map(|()| OK),
        [_, user, secret] => sign_in(client, user, secret).await.map(|()| OK),
        _ => Err(SYNTAX),
    }
}

/// Authenticates with a token or a password. After a failure the connection keeps its earlier credential.
async fn sign_in(client: &mut Client, user: &[u8], secret: &[u8]) -> Result<()> {
    let is_token = secret.starts_with(b"kvkey_") || (secret.starts_with(b"kv_") && secret.get(19) == Some(&b'_'));
    let header = if is_token {
        [b"Bearer ", secret].concat()
    } else {
        format!("Basic {}", BASE64.encode([user, b":", secret].concat())).into_bytes()
    };
    let wrong = |denial: Denial| match denial {
        Denial::Unauthenticated(_) | Denial::NoCredentials(_) => WRONG_PASSWORD,
        other => other.into(),
    };
    let mut caller = client.store.server.caller(&client.store.link);
    caller.sign_in(&header).await.map_err(wrong)?;
    let authorizer = caller.authorizer().map_err(wrong)?;
    if user != DEFAULT_USER.as_bytes() && authorizer.user().map(str::as_bytes) != Some(user) {
        return Err(WRONG_PASSWORD);
    }
    authorizer.record_sign_in();
    drop(authorizer);
    client.change_caller(caller);
    client_list::update(client);
    Ok(())
}

pub async fn hello(client: &mut Client, args: &[Bytes]) -> Result {
    let is_resp3 = match args.get(1).map(|version| parse::integer(version)) {
        None => client.output.is_resp3,
        Some(Some(version @ (2 | 3))) => version == 3,
        Some(Some(_)) => return Err(Error::coded(Code::NoProto, "unsupported protocol version")),
        Some(None) => return Err(Error::fixed("Protocol version is not an integer or out of range")),
    };
    let mut options = args.get(2..).unwrap_or_default();
    let mut credentials = None;
    let mut name = None;
    while let [option, rest @ ..] = options {
        match (keyword(option).as_str(), rest) {
            ("auth", [user, secret, rest @ ..]) => {
                credentials = Some((user, secret));
                options = rest;
            }
            ("setname", [new, rest @ ..]) => {
                name = Some(label("Client names", new)?);
                options = rest;
            }
            _ => return Err(Error::new(format!("Syntax error in HELLO option '{}'", shown(option)))),
        }
    }
    if let Some((user, secret)) = credentials {
        sign_in(client, user, secret).await?;
    }
    client.store.caller.authorizer()?;
    client.output.is_resp3 = is_resp3;
    if let Some(name) = name {
        client.name = name;
        client_list::update(client);
    }
    // Clients enable features by this name and version.
    Ok(Reply::map([
        ("server", Reply::text("redis")),
        ("version", Reply::text(REDIS_VERSION)),
        ("proto", Reply::Integer(if is_resp3 { 3 } else { 2 })),
        ("id", id(client, args)?),
        ("mode", Reply::text("standalone")),
        ("role", Reply::text("master")),
        ("modules", Reply::Array(Vec::new())),
    ]))
}

fn label(what: &str, text: &Bytes) -> Result<String> {
    if !text.iter().all(u8::is_ascii_graphic) {
        return Err(Error::new(format!("{what} cannot contain spaces, newlines or special characters.")));
    }
    if text.len() > LABEL_BYTES_MAX {
        return Err(Error::new(format!("{what} cannot be longer than {LABEL_BYTES_MAX} bytes.")));
    }
    Ok(String::from_utf8_lossy(text).into_owned())
}

/// `CLIENT ID`. Opens the connection's inbox, because a client that knows its id may pass it to `CLIENT TRACKING
/// REDIRECT`.
pub fn id(client: &mut Client, _: &[Bytes]) -> Result {
    client.open_inbox()?;
    Ok(Reply::Integer(client.store.link.id as i64))
}

pub fn getname(client: &mut Client, _: &[Bytes]) -> Result {
    Ok(if client.name.is_empty() { Reply::Null } else { Reply::text(&client.name) })
}

pub fn setname(client: &mut Client, args: &[Bytes]) -> Result {
    client.name = label("Client names", &args[2])?;
    client_list::update(client);
    Ok(OK)
}

pub fn setinfo(client: &mut Client, args: &[Bytes]) -> Result {
    let field = match keyword(&args[2]).as_str() {
        "lib-name" => &mut client.library.name,
        "lib-ver" => &mut client.library.version,
        _ => return Err(Error::new(format!("Unrecognized option '{}'", shown(&args[2])))),
    };
    *field = label(&shown(&args[2]), &args[3])?;
    Ok(OK)
}

pub fn reply(client: &mut Client, args: &[Bytes]) -> Result {
    let output = &mut client.output;
    match keyword(&args[2]).as_str() {
        "on" => {
            output.is_muted = false;
            output.skipped = 0;
        }
        "off" => output.is_muted = true,
        // `SKIP` drops the reply to this command and the reply to the next one.
        "skip" => output.skipped = 2,
        _ => return Err(SYNTAX),
    }
    Ok(OK)
}

pub fn whoami(client: &mut Client, _: &[Bytes]) -> Result {
    Ok(Reply::text(client.store.caller.authorizer()?.user().unwrap_or(DEFAULT_USER)))
}

pub fn info(client: &mut Client, _: &[Bytes]) -> Result {
    let Client { store, name, db, library: Library { name: library, version }, .. } = &*client;
    let id = store.link.id;
    let db = store.numbering.number_of(*db).unwrap_or_default();
    let address = store.link.remote.map(|remote| remote.to_string()).unwrap_or_default();
    let authorizer = store.caller.authorizer()?;
    let protocol = 2 + u8::from(client.output.is_resp3);
    Ok(Reply::Verbatim(format!(
        "id={id} addr={address} name={name} db={db} sub={} psub={} ssub={} multi=-1 watch={} user={} \
         resp={protocol} lib-name={library} lib-ver={version}\n",
        client.subscriptions.count(Kind::Channel),
        client.subscriptions.count(Kind::Pattern),
        client.subscriptions.count(Kind::Shard),
        client.watches.len(),
        authorizer.user().unwrap_or(DEFAULT_USER).escape_debug(),
    )))
}
