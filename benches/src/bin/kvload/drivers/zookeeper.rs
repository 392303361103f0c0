//! ZooKeeper driver: speaks the wire protocol directly. A message is its length, then numbers and buffers in network
//! order.
//!
//! ```text
//!   connect ─▶ session          then          request = xid, type, record ─▶ answer = xid, zxid, error, record
//! ```
//!
//! **Invariant.** Responses arrive in request order, so all those of one batch are read before the next is sent. A
//! linearizable get is a `sync` followed by `getData`.
//!
//! There are no watches or pings: a session lasts for one case, which sends requests continuously.

use super::{Values, key};
use anyhow::{Context as _, Result, bail};
use bytes::{Buf, BufMut as _};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
};

const CREATE: i32 = 1;
const GET_DATA: i32 = 4;
const SET_DATA: i32 = 5;
const SYNC: i32 = 9;

/// All ACL permissions.
const PERMISSIONS: i32 = 0x1f;

const NO_NODE: i32 = -101;
const NODE_EXISTS: i32 = -110;

/// The session timeout, in milliseconds.
const SESSION_MS: i32 = 30_000;

/// Larger responses are rejected as invalid.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// One client with a session of its own.
pub struct Zookeeper {
    connection: BufReader<TcpStream>,
    request: Vec<u8>,
    response: Vec<u8>,
    values: Values,
    /// Read the server's local state, without a `sync`.
    is_local: bool,
    xid: i32,
}

/// The address of the server that reports being the leader.
pub async fn leader(endpoints: &[String]) -> Result<String> {
    for address in endpoints {
        if four_letter_command(address, "srvr").await?.contains("Mode: leader") {
            return Ok(address.clone());
        }
    }
    bail!("none of {} is the leader: are all servers listed?", endpoints.join(", "))
}

/// Sends a four-letter command and returns the reply.
pub async fn four_letter_command(address: &str, command: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address).await.with_context(|| format!("cannot connect to {address}"))?;
    stream.write_all(command.as_bytes()).await?;
    let mut reply = String::new();
    stream.read_to_string(&mut reply).await?;
    Ok(reply)
}

/// Succeeds if there is a leader that accepts a write.
pub async fn is_ready(endpoints: &[String]) -> Result<()> {
    for address in endpoints {
        if !four_letter_command(address, "srvr").await?.contains("Mode: ") {
            bail!("{address} has found no leader yet");
        }
    }
    let leader = leader(endpoints).await?;
    Zookeeper::connect(&leader, Values::of(8), false).await?.put(&[0]).await
}

impl Zookeeper {
    /// Connects and begins a session.
    pub async fn connect(address: &str, values: Values, is_local: bool) -> Result<Self> {
        let stream = TcpStream::connect(address).await.with_context(|| format!("cannot connect to {address}"))?;
        stream.set_nodelay(true)?;
        let connection = BufReader::new(stream);
        let mut client = Zookeeper { connection, request: Vec::new(), response: Vec::new(), values, is_local, xid: 0 };
        client.message(|out| {
            out.put_i32(0); // version of the protocol
            out.put_i64(0); // the last change this client has seen
            out.put_i32(SESSION_MS);
            out.put_i64(0); // a new session
            buffer(out, &[0; 16]); // its password
            out.put_u8(0); // not read-only
        });
        client.send().await?;
        client.receive().await?;
        Ok(client)
    }

    /// Writes the keys with pipelined requests, creating those that do not exist.
    pub async fn put(&mut self, keys: &[u64]) -> Result<()> {
        let values = self.values;
        for number in keys {
            self.push_request(SET_DATA, |out| {
                buffer(out, &path(*number));
                buffer(out, &values.next_value());
                out.put_i32(-1); // any version
            });
        }
        self.send().await?;
        let mut missing = Vec::new();
        for (number, error) in keys.iter().zip(self.errors(keys.len()).await?) {
            match error {
                0 => {}
                NO_NODE => missing.push(*number),
                other => bail!("error {other} to setData"),
            }
        }
        if missing.is_empty() { Ok(()) } else { self.create(&missing).await }
    }

    async fn create(&mut self, keys: &[u64]) -> Result<()> {
        let values = self.values;
        for number in keys {
            self.push_request(CREATE, |out| {
                buffer(out, &path(*number));
                buffer(out, &values.next_value());
                out.put_i32(1); // one ACL entry
                out.put_i32(PERMISSIONS);
                buffer(out, b"world");
                buffer(out, b"anyone");
                out.put_i32(0); // persistent, not ephemeral
            });
        }
        self.send().await?;
        // `NODE_EXISTS` means that another client created the key first, which is fine.
        match self.errors(keys.len()).await?.into_iter().find(|error| ![0, NODE_EXISTS].contains(error)) {
            Some(other) => bail!("error {other} to create"),
            None => Ok(()),
        }
    }

    /// Reads the keys with pipelined requests and returns whether all exist.
    pub async fn get(&mut self, keys: &[u64]) -> Result<bool> {
        let mut responses = keys.len();
        if !self.is_local {
            self.push_request(SYNC, |out| buffer(out, b"/"));
            responses += 1;
        }
        for number in keys {
            self.push_request(GET_DATA, |out| {
                buffer(out, &path(*number));
                out.put_u8(0); // no watch
            });
        }
        self.send().await?;
        let errors = self.errors(responses).await?;
        if let Some(other) = errors.iter().find(|error| ![0, NO_NODE].contains(error)) {
            bail!("error {other} to getData");
        }
        Ok(!errors.contains(&NO_NODE))
    }

    fn push_request(&mut self, kind: i32, record: impl FnOnce(&mut Vec<u8>)) {
        // Negative xids are reserved.
        self.xid = self.xid.checked_add(1).unwrap_or(1);
        let xid = self.xid;
        self.message(|out| {
            out.put_i32(xid);
            out.put_i32(kind);
            record(out);
        });
    }

    fn message(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        let begin = self.request.len();
        self.request.put_i32(0);
        write(&mut self.request);
        let length = (self.request.len() - begin - 4) as u32;
        self.request[begin..begin + 4].copy_from_slice(&length.to_be_bytes());
    }

    async fn send(&mut self) -> Result<()> {
        self.connection.get_mut().write_all(&self.request).await?;
        self.request.clear();
        Ok(())
    }

    /// Reads one message into `self.response`.
    async fn receive(&mut self) -> Result<()> {
        let length = self.connection.read_u32().await? as usize;
        if length > RESPONSE_BYTES_MAX {
            bail!("response too large: {length} bytes");
        }
        self.response.resize(length, 0);
        self.connection.read_exact(&mut self.response).await?;
        Ok(())
    }

    /// Reads `count` responses and returns their error codes; 0 is success.
    async fn errors(&mut self, count: usize) -> Result<Vec<i32>> {
        let first = self.xid - count as i32 + 1;
        let mut errors = Vec::with_capacity(count);
        for number in 0..count {
            self.receive().await?;
            let mut response = self.response.as_slice();
            if response.len() < 16 {
                bail!("response too short: {} bytes", response.len());
            }
            let xid = response.get_i32();
            if xid != first + number as i32 {
                bail!("response has xid {xid}, expected {}", first + number as i32);
            }
            response.advance(8);
            errors.push(response.get_i32());
        }
        Ok(errors)
    }
}

fn path(number: u64) -> Vec<u8> {
    [b"/", key(number).as_ref()].concat()
}

fn buffer(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_i32(bytes.len() as i32);
    out.put_slice(bytes);
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::{net::TcpListener, task::JoinSet};

    /// Runs the closure against a mock server that accepts a session and responds with `errors` in turn. Returns the
    /// request types received.
    async fn with_mock_server(
        errors: &'static [i32],
        run: impl AsyncFnOnce(&mut Zookeeper) -> Result<()>,
    ) -> (Result<()>, Vec<i32>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let mut server = JoinSet::new();
        server.spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut kinds = Vec::new();
            for error in [&0].into_iter().chain(errors) {
                let length = stream.read_u32().await.unwrap() as usize;
                let mut request = vec![0; length];
                stream.read_exact(&mut request).await.unwrap();
                let mut request = request.as_slice();
                let xid = request.get_i32();
                kinds.push(request.get_i32());
                let response = [&16_i32.to_be_bytes()[..], &xid.to_be_bytes(), &[0; 8], &error.to_be_bytes()].concat();
                stream.write_all(&response).await.unwrap();
            }
            kinds.split_off(1)
        });
        let mut client = Zookeeper::connect(&address, Values::always(b'v'), false).await.unwrap();
        let outcome = run(&mut client).await;
        (outcome, server.join_next().await.unwrap().unwrap())
    }

    #[tokio::test]
    async fn put_creates_missing_keys() {
        let (outcome, kinds) = with_mock_server(&[0, NO_NODE, 0], async |client| client.put(&[1, 2]).await).await;
        outcome.unwrap();
        assert_eq!(kinds, [SET_DATA, SET_DATA, CREATE]);
        let (outcome, _) = with_mock_server(&[-4], async |client| client.put(&[1]).await).await;
        assert!(outcome.unwrap_err().to_string().contains("error -4"));
    }

    #[tokio::test]
    async fn get_syncs_first_and_reports_missing_keys() {
        let (outcome, kinds) = with_mock_server(&[0, 0, 0, NO_NODE], async |client| {
            assert!(client.get(&[1]).await?);
            assert!(!client.get(&[2]).await?);
            Ok(())
        })
        .await;
        outcome.unwrap();
        assert_eq!(kinds, [SYNC, GET_DATA, SYNC, GET_DATA]);
    }
}
