//! A TCP proxy in front of one port, which counts bytes, limits their rate, delays them, and can cut off one process.

use parking_lot::Mutex;
use std::{fs, io, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    task::JoinSet,
    time::sleep,
};

#[derive(Default)]
pub struct Link {
    /// For each direction of each connection.
    pub bytes_per_second: Option<u32>,
    /// How long each piece is held, in each direction.
    pub delay: Option<Duration>,
    /// The process whose connections carry nothing.
    pub cut_off: Option<u32>,
    /// Whether only the replies to that process are held back.
    pub passes_requests: bool,
    /// What has passed in both directions.
    pub bytes: usize,
}

pub struct Proxy {
    pub port: u16,
    pub link: Arc<Mutex<Link>>,
    _task: JoinSet<()>,
}

impl Proxy {
    pub async fn start(target: u16) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let link = Arc::<Mutex<Link>>::default();
        let shared = link.clone();
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((socket, _)) = listener.accept().await {
                connections.spawn(serve(socket, target, shared.clone()));
            }
        });
        Proxy { port, link, _task: task }
    }

    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    pub fn bytes(&self) -> usize {
        self.link.lock().bytes
    }
}

async fn serve(mut near: TcpStream, target: u16, link: Arc<Mutex<Link>>) -> io::Result<()> {
    let mut far = TcpStream::connect(("127.0.0.1", target)).await?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    let dialler = other_end(&near)?;
    let (from_near, to_near) = near.split();
    let (from_far, to_far) = far.split();
    tokio::select! {
        ended = copy(from_near, to_far, &link, &dialler, true) => ended,
        ended = copy(from_far, to_near, &link, &dialler, false) => ended,
    }
}

async fn copy(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    link: &Mutex<Link>,
    dialler: &str,
    is_request: bool,
) -> io::Result<()> {
    let mut buffer = vec![0; 8 << 10];
    loop {
        let count = from.read(&mut buffer).await?;
        if count == 0 {
            return Ok(());
        }
        let Link { bytes_per_second, delay, cut_off, passes_requests, .. } = *link.lock();
        if !(is_request && passes_requests) && cut_off.is_some_and(|process| has_open(process, dialler)) {
            while link.lock().cut_off.is_some() {
                sleep(Duration::from_millis(100)).await;
            }
        }
        if let Some(rate) = bytes_per_second {
            sleep(Duration::from_secs(count as u64) / rate).await;
        }
        if let Some(delay) = delay {
            sleep(delay).await;
        }
        link.lock().bytes += count;
        to.write_all(&buffer[..count]).await?;
    }
}

/// The name that `/proc` has for the socket at the other end.
fn other_end(socket: &TcpStream) -> io::Result<String> {
    let ends = format!(":{:04X} 0100007F:{:04X} 01", socket.peer_addr()?.port(), socket.local_addr()?.port());
    let table = fs::read_to_string("/proc/net/tcp")?;
    let row = table.lines().find(|row| row.contains(&ends)).ok_or(io::ErrorKind::NotFound)?;
    Ok(format!("socket:[{}]", row.split_whitespace().nth(9).unwrap()))
}

fn has_open(process: u32, name: &str) -> bool {
    let Ok(files) = fs::read_dir(format!("/proc/{process}/fd")) else { return false };
    files.flatten().any(|file| fs::read_link(file.path()).is_ok_and(|target| target.as_os_str() == name))
}
