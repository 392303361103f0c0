//! The HTTP/JSON API, driven by the real `curl` and by schemathesis.

mod bad_input;
mod bounds;
mod clients;
mod collections;
mod connections;
mod console;
mod consumers;
mod conversions;
mod data;
mod drops;
mod indexes;
mod locks;
mod openapi;
mod security;
mod sessions;
mod snapshots;
mod splits;

use crate::cluster::{Kvd, WAIT_TIMEOUT};
use serde_json::Value;
use std::{
    io::{BufRead as _, BufReader, Lines, Read, Write},
    net::TcpStream,
    process::{Child, ChildStdout, Command, Stdio},
};

const KEYS: &str = "/v1/keyspaces/default/keys";

/// `curl` for one node, with arguments for every call.
#[derive(Clone)]
struct Curl {
    origin: String,
    arguments: Vec<String>,
}

#[derive(Debug)]
struct Reply {
    status: u16,
    head: String,
    body: Vec<u8>,
}

/// An open stream of server-sent events.
struct Events {
    curl: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

#[derive(Debug, Default)]
struct Event {
    name: String,
    id: String,
    data: Value,
}

fn connect(node: &Kvd, bytes: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(node.http_address()).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream.write_all(bytes).unwrap();
    stream
}

/// The response that ends a connection.
fn last_reply(mut stream: TcpStream) -> Reply {
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).unwrap();
    Reply::parse(&bytes)
}

impl Curl {
    fn of(node: &Kvd) -> Curl {
        Curl { origin: format!("http://{}", node.http_address()), arguments: Vec::new() }
    }

    fn with(&self, arguments: &[&str]) -> Curl {
        let mut curl = self.clone();
        curl.arguments.extend(arguments.iter().map(|it| (*it).to_owned()));
        curl
    }

    fn header(&self, name: &str, value: &str) -> Curl {
        self.with(&["-H", &format!("{name}: {value}")])
    }

    /// Ignores the user's configuration and proxies.
    fn command(&self, path: &str) -> Command {
        let mut command = Command::new("curl");
        command.args(["-q", "-sS", "--noproxy", "*", "--globoff", "--path-as-is", "--max-time"]);
        command.arg(WAIT_TIMEOUT.as_secs().to_string()).args(&self.arguments).arg(format!("{}{path}", self.origin));
        command.stdin(Stdio::null());
        command
    }

    #[track_caller]
    fn get(&self, path: &str) -> Reply {
        let output = self.command(path).arg("--include").output().expect("curl is installed");
        assert!(output.status.success(), "{path}: {}", String::from_utf8_lossy(&output.stderr));
        Reply::parse(output.stdout.strip_prefix(b"HTTP/1.1 100 Continue\r\n\r\n").unwrap_or(&output.stdout))
    }

    /// A get in a keyspace that does not exist, which a node says only once it has confirmed its map.
    async fn get_confirmed(&self, path: &str) -> Reply {
        let confirmed = || async { Some(self.get(path)).filter(|reply| reply.status != 503) };
        crate::cluster::wait_until("a confirmed map", confirmed).await
    }

    #[track_caller]
    fn send(&self, method: &str, path: &str) -> Reply {
        self.with(&["-X", method]).get(path)
    }

    /// `value` may be `@FILE`.
    #[track_caller]
    fn put(&self, path: &str, value: &str) -> Reply {
        self.with(&["--data-binary", value]).send("PUT", path)
    }

    #[track_caller]
    fn json(&self, method: &str, path: &str, body: impl ToString) -> Reply {
        self.header("Content-Type", "application/json").with(&["--data-binary", &body.to_string()]).send(method, path)
    }

    fn open(&self, path: &str) -> Events {
        let mut curl = self.command(path).arg("--no-buffer").stdout(Stdio::piped()).spawn().unwrap();
        Events { lines: BufReader::new(curl.stdout.take().unwrap()).lines(), curl }
    }

    /// Opens a watch, and waits until it is established.
    fn watch(&self, path: &str) -> Events {
        let mut events = self.open(path);
        assert_eq!(events.next().unwrap().name, "ready");
        events
    }
}

impl Reply {
    #[track_caller]
    fn parse(bytes: &[u8]) -> Reply {
        let end = bytes.windows(4).position(|window| window == b"\r\n\r\n").expect("a response");
        let head = String::from_utf8(bytes[..end].to_vec()).unwrap();
        Reply { status: head[9..12].parse().unwrap(), head, body: bytes[end + 4..].to_vec() }
    }

    /// Empty if it is absent.
    fn header(&self, name: &str) -> &str {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).unwrap_or_default()
    }

    #[track_caller]
    fn is(self, status: u16) -> Reply {
        assert_eq!(self.status, status, "{}\n{}", self.head, String::from_utf8_lossy(&self.body));
        self
    }

    #[track_caller]
    fn text(self) -> String {
        String::from_utf8(self.is(200).body).unwrap()
    }

    #[track_caller]
    fn json(self) -> Value {
        serde_json::from_str(&self.text()).unwrap()
    }

    /// Asserts an error without effect, and returns its document.
    #[track_caller]
    fn fails(self, status: u16, reason: &str) -> Value {
        let reply = self.is(status);
        let problem: Value = serde_json::from_slice(&reply.body).unwrap();
        assert_eq!(reply.header("content-type"), "application/problem+json");
        assert!(problem["reason"] == reason && problem["effect"] == "none" && problem["status"] == status, "{problem}");
        problem
    }

    #[track_caller]
    fn refuses(self, field: &str) {
        let problem = self.fails(400, "MALFORMED");
        assert_eq!(problem["field"], field, "{problem}");
    }
}

impl Events {
    /// The next id, with or without an event.
    fn next_id(&mut self) -> String {
        self.lines.find_map(|line| line.unwrap().strip_prefix("id: ").map(str::to_owned)).expect("an id")
    }
}

impl Iterator for Events {
    type Item = Event;

    fn next(&mut self) -> Option<Event> {
        let mut event = Event::default();
        loop {
            match self.lines.next()?.unwrap().split_once(": ") {
                Some(("event", name)) => event.name = name.to_owned(),
                Some(("id", id)) => event.id = id.to_owned(),
                Some(("data", data)) => event.data = serde_json::from_str(data).unwrap(),
                Some(("retry", _)) => {}
                None if !event.data.is_null() => return Some(event),
                other => assert!(other.is_none(), "{other:?}"),
            }
        }
    }
}

impl Drop for Events {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.curl.kill();
        let _ = self.curl.wait();
    }
}
