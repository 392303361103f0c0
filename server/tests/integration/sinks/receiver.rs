//! An HTTP server on loopback that stands for a webhook or a bucket, and misbehaves on request.

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use hmac::{Hmac, KeyInit as _, Mac as _};
use parking_lot::Mutex;
use serde_json::Value;
use sha2::Sha256;
use std::{collections::BTreeMap, io, net::SocketAddr, sync::Arc};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpSocket, TcpStream},
    task::JoinSet,
};

pub const SECRET: &str = "whsec_MDEyMzQ1Njc4OWFiY2RlZg==";

/// The key that [`SECRET`] encodes.
const KEY: &[u8] = b"0123456789abcdef";

/// A request whose body has this word is rejected.
pub const POISON: &str = "poison";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Behaviour {
    #[default]
    RejectPoison,
    AcceptAll,
    Redirect,
    Hang,
    /// Answers with this status, and a body that never ends.
    Endless(u16),
    /// Takes a request with more events than this, but does not answer it.
    SlowAbove(usize),
    /// As `SlowAbove`, but it closes the connection.
    CloseAbove(usize),
    /// Answers a request with more events than this with 503.
    FullAbove(usize),
    /// Accepts so many more events, and answers a request that has more with 503.
    Quota(usize),
    /// Asks for a pause of so many seconds, and then accepts all.
    ThrottleOnce(u64),
}

#[derive(Clone, Debug)]
pub struct Request {
    pub path: String,
    pub headers: BTreeMap<String, String>,
    pub body: String,
    pub is_accepted: bool,
    pub status: u16,
}

impl Request {
    pub fn event_count(&self) -> usize {
        self.body.matches("\"time_ms\":").count()
    }
}

#[derive(Default)]
struct State {
    behaviour: Behaviour,
    requests: Vec<Request>,
}

pub struct Receiver {
    pub address: SocketAddr,
    /// Holds the port while connections are refused.
    socket: Option<TcpSocket>,
    state: Arc<Mutex<State>>,
    tasks: JoinSet<()>,
}

impl Receiver {
    /// A receiver that is down.
    pub fn new() -> Receiver {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        let address = socket.local_addr().unwrap();
        Receiver { address, socket: Some(socket), state: Arc::default(), tasks: JoinSet::new() }
    }

    pub fn start(&mut self) {
        let listener = self.socket.take().unwrap().listen(64).unwrap();
        let state = self.state.clone();
        self.tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                connections.spawn(serve(BufReader::new(stream), state.clone()));
            }
        });
    }

    pub fn behave(&self, behaviour: Behaviour) {
        self.state.lock().behaviour = behaviour;
    }

    pub fn requests(&self) -> Vec<Request> {
        self.state.lock().requests.clone()
    }

    /// The events of the accepted webhook requests for a consumer, in order of arrival. Checks their signatures.
    pub fn events(&self, consumer: &str) -> Vec<Value> {
        let mut events = Vec::new();
        for Request { headers, body, .. } in self.requests().into_iter().filter(|request| request.is_accepted) {
            let mut mac = Hmac::<Sha256>::new_from_slice(KEY).unwrap();
            mac.update(format!("{}.{}.{body}", headers["webhook-id"], headers["webhook-timestamp"]).as_bytes());
            assert_eq!(headers["webhook-signature"], format!("v1,{}", BASE64.encode(mac.finalize().into_bytes())));
            let document: Value = serde_json::from_str(&body).unwrap();
            if document["consumer"] == consumer {
                events.extend(document["events"].as_array().unwrap().iter().cloned());
            }
        }
        events
    }
}

async fn serve(mut stream: BufReader<TcpStream>, state: Arc<Mutex<State>>) -> io::Result<()> {
    loop {
        let mut request = read_request(&mut stream).await?;
        let behaviour = state.lock().behaviour;
        let count = request.event_count();
        let status = match behaviour {
            Behaviour::RejectPoison if request.body.contains(POISON) => 422,
            Behaviour::FullAbove(events_max) if count > events_max => 503,
            Behaviour::Quota(left) if count > left => 503,
            Behaviour::Quota(left) => {
                state.lock().behaviour = Behaviour::Quota(left - count);
                200
            }
            Behaviour::RejectPoison
            | Behaviour::AcceptAll
            | Behaviour::SlowAbove(_)
            | Behaviour::CloseAbove(_)
            | Behaviour::FullAbove(_) => 200,
            Behaviour::ThrottleOnce(_) => 429,
            Behaviour::Redirect => 307,
            Behaviour::Hang => 0,
            Behaviour::Endless(status) => status,
        };
        request.is_accepted = status == 200;
        request.status = status;
        state.lock().requests.push(request);
        let head = format!("HTTP/1.1 {status} X\r\nlocation: /elsewhere\r\netag: \"1\"\r\n");
        match behaviour {
            Behaviour::Hang => return stream.read_u8().await.map(drop),
            Behaviour::SlowAbove(events_max) if count > events_max => return stream.read_u8().await.map(drop),
            Behaviour::CloseAbove(events_max) if count > events_max => return Ok(()),
            Behaviour::ThrottleOnce(seconds) => {
                state.lock().behaviour = Behaviour::AcceptAll;
                let answer = format!("{head}retry-after: {seconds}\r\ncontent-length: 0\r\n\r\n");
                stream.write_all(answer.as_bytes()).await?;
            }
            Behaviour::Endless(_) => {
                stream.write_all(format!("{head}\r\n").as_bytes()).await?;
                let chunk = vec![b'x'; 4096];
                loop {
                    stream.write_all(&chunk).await?;
                }
            }
            _ => stream.write_all(format!("{head}content-length: 9\r\n\r\nsaid\x1b[2Jx").as_bytes()).await?,
        }
    }
}

async fn read_request(stream: &mut BufReader<TcpStream>) -> io::Result<Request> {
    let mut lines = Vec::new();
    loop {
        let mut line = String::new();
        if stream.read_line(&mut line).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if line == "\r\n" {
            break;
        }
        lines.push(line);
    }
    let mut headers = BTreeMap::new();
    for (name, value) in lines[1..].iter().filter_map(|line| line.split_once(':')) {
        headers.insert(name.to_lowercase(), value.trim().to_owned());
    }
    let mut body = vec![0; headers.get("content-length").map_or(0, |length| length.parse().unwrap())];
    stream.read_exact(&mut body).await?;
    let path = lines[0].split(' ').nth(1).unwrap().to_owned();
    Ok(Request { path, headers, body: String::from_utf8(body).unwrap(), is_accepted: false, status: 0 })
}
