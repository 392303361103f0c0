//! Driver for Kvorum's HTTP port: HTTP/1.1 on one persistent connection a client.

use super::{Values, key};
use anyhow::{Context as _, Result, ensure};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
};

/// One client.
pub struct Http {
    connection: BufReader<TcpStream>,
    address: String,
    keyspace: String,
    values: Values,
}

impl Http {
    pub async fn connect(address: &str, keyspace: &str, values: Values) -> Result<Self> {
        let stream = TcpStream::connect(address).await.with_context(|| format!("cannot connect to {address}"))?;
        stream.set_nodelay(true)?;
        Ok(Http { connection: BufReader::new(stream), address: address.into(), keyspace: keyspace.into(), values })
    }

    pub async fn put(&mut self, number: u64) -> Result<()> {
        let status = self.send("PUT", number, &self.values.next_value()).await?;
        ensure!(status.starts_with('2'), "status {status}");
        Ok(())
    }

    /// Returns whether the key exists.
    pub async fn get(&mut self, number: u64) -> Result<bool> {
        let status = self.send("GET", number, &[]).await?;
        ensure!(status == "200" || status == "404", "status {status}");
        Ok(status == "200")
    }

    /// Returns the status code.
    async fn send(&mut self, method: &str, number: u64, body: &[u8]) -> Result<String> {
        let key = key(number);
        let Http { address, keyspace, .. } = &*self;
        let key = str::from_utf8(&key)?;
        let length = body.len();
        let head = format!(
            "{method} /v1/keyspaces/{keyspace}/keys/{key} HTTP/1.1\r\nhost: {address}\r\ncontent-length: {length}\r\n\r\n"
        );
        self.connection.get_mut().write_all(&[head.as_bytes(), body].concat()).await?;
        let mut head = String::new();
        let mut length = 0;
        while !head.ends_with("\r\n\r\n") {
            ensure!(self.connection.read_line(&mut head).await? > 0, "the connection was closed");
        }
        if let Some(text) = head.lines().find_map(|line| line.strip_prefix("content-length: ")) {
            length = text.parse()?;
        }
        self.connection.read_exact(&mut vec![0; length]).await?;
        Ok(head.split(' ').nth(1).context("the response has no status")?.to_owned())
    }
}
