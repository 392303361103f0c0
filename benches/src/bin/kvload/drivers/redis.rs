//! Redis driver: speaks RESP directly and pipelines all commands of a request in one write.
//!
//! It uses no client library, whose overhead would be measured along with the server.

use super::{Target, Values, key};
use crate::workload::RedisWrite;
use anyhow::{Context as _, Result, bail};
use kvorum_client::{Io, Security, bench::tls_connector};
use std::io::Write as _;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
};

/// The timeout of `WAIT`, in milliseconds.
const WAIT_MS: &[u8] = b"10000";

/// The fields of a hash.
const FIELDS: u8 = 8;

/// Counts a request, and starts the window at the first.
const RATE_LIMIT_SCRIPT: &[u8] =
    b"local count = redis.call('INCR', KEYS[1]) if count == 1 then redis.call('EXPIRE', KEYS[1], ARGV[1]) end \
      return count";

/// One client.
pub struct Redis {
    connection: BufReader<Box<dyn Io>>,
    request: Vec<u8>,
    reply: Vec<u8>,
    values: Values,
    /// Replicas that must acknowledge a put besides the primary; 0 skips `WAIT`.
    replicas: u8,
    /// The field that the last `HSET` wrote.
    field: u8,
    /// The digest of the script; empty until it is loaded.
    script_sha: Vec<u8>,
}

/// Succeeds if the primary and all its replicas accept a write.
pub async fn is_ready(Target { endpoints, security, .. }: &Target) -> Result<()> {
    let primary = endpoints.first().context("no endpoint was given")?;
    let replicas = endpoints.len() as u8 - 1;
    Redis::connect(primary, security, Values::of(8), replicas).await?.put(&[0]).await
}

impl Redis {
    /// Connects to the primary.
    pub async fn connect(address: &str, security: &Security, values: Values, replicas: u8) -> Result<Self> {
        let stream = match tls_connector(security)? {
            Some(tls) => tls.connect(address.to_owned()).await,
            None => TcpStream::connect(address).await.and_then(|stream| {
                stream.set_nodelay(true)?;
                Ok(Box::new(stream) as Box<dyn Io>)
            }),
        };
        let stream = stream.with_context(|| format!("cannot connect to {address}"))?;
        Ok(Redis {
            connection: BufReader::new(stream),
            request: Vec::new(),
            reply: Vec::new(),
            values,
            replicas,
            field: 0,
            script_sha: Vec::new(),
        })
    }

    /// Switches to another database.
    pub async fn select(&mut self, database: u8) -> Result<()> {
        self.push_command(&[b"SELECT", database.to_string().as_bytes()]);
        self.send().await?;
        self.replies(1).await.map(drop)
    }

    /// Stores a value under every key, and waits until its replicas have them.
    pub async fn put(&mut self, keys: &[u64]) -> Result<()> {
        let values = self.values;
        keys.iter().for_each(|number| self.push_command(&[b"SET", &key(*number), &values.next_value()]));
        self.commit(keys.len()).await
    }

    /// Sends one such write for every key, and waits until its replicas have them.
    pub async fn write(&mut self, write: RedisWrite, keys: &[u64]) -> Result<()> {
        if write == RedisWrite::RateLimit && self.script_sha.is_empty() {
            self.push_command(&[b"SCRIPT", b"LOAD", RATE_LIMIT_SCRIPT]);
            self.send().await?;
            self.replies(1).await?;
            self.script_sha = self.reply.trim_ascii_end().to_vec();
        }
        let values = self.values;
        let sha = self.script_sha.clone();
        for number in keys {
            let name = |prefix: &str| [prefix.as_bytes(), &key(*number)[..]].concat();
            match write {
                RedisWrite::Hset => {
                    self.field = (self.field + 1) % FIELDS;
                    let field = [b'a' + self.field];
                    self.push_command(&[b"HSET", &name("hash-"), &field, &values.next_value()]);
                }
                RedisWrite::Lpush => self.push_command(&[b"LPUSH", &name("list-"), &values.next_value()]),
                RedisWrite::RateLimit => self.push_command(&[b"EVALSHA", &sha, b"1", &name("limit-"), b"3600"]),
            }
        }
        self.commit(keys.len()).await
    }

    /// Sends the `count` buffered writes, and waits for their replies and for the replicas.
    async fn commit(&mut self, count: usize) -> Result<()> {
        let replicas = self.replicas;
        if replicas == 0 {
            self.send().await?;
            return self.replies(count).await.map(drop);
        }
        self.push_command(&[b"WAIT", replicas.to_string().as_bytes(), WAIT_MS]);
        self.send().await?;
        let mut replies = self.replies(count + 1).await?;
        let reached = replies.pop().flatten().unwrap_or(0);
        if reached < usize::from(replicas) {
            bail!("WAIT: {reached} of {replicas} replicas");
        }
        Ok(())
    }

    /// Reads the keys and returns whether all exist.
    pub async fn get(&mut self, keys: &[u64]) -> Result<bool> {
        keys.iter().for_each(|number| self.push_command(&[b"GET", &key(*number)]));
        self.send().await?;
        Ok(self.replies(keys.len()).await?.iter().all(Option::is_some))
    }

    /// Reads `count` replies and fails with the first error among them. All are read, or later requests would receive
    /// the rest.
    async fn replies(&mut self, count: usize) -> Result<Vec<Option<usize>>> {
        let mut replies = Vec::with_capacity(count);
        for _ in 0..count {
            replies.push(self.reply().await?);
        }
        replies.into_iter().map(|reply| reply.map_err(anyhow::Error::msg)).collect()
    }

    fn push_command(&mut self, words: &[&[u8]]) {
        let request = &mut self.request;
        write!(request, "*{}\r\n", words.len()).expect("writing to a Vec cannot fail");
        for word in words {
            write!(request, "${}\r\n", word.len()).expect("writing to a Vec cannot fail");
            request.extend_from_slice(word);
            request.extend_from_slice(b"\r\n");
        }
    }

    async fn send(&mut self) -> Result<()> {
        self.connection.get_mut().write_all(&self.request).await?;
        self.connection.get_mut().flush().await?;
        self.request.clear();
        Ok(())
    }

    /// Reads one reply: an integer, the length of a value, 0 for a status, or `None` for nil. The inner error is an
    /// error reply.
    async fn reply(&mut self) -> Result<Result<Option<usize>, String>> {
        self.reply.clear();
        self.connection.read_until(b'\n', &mut self.reply).await?;
        let line = std::str::from_utf8(&self.reply)?.trim_end();
        match line.split_at_checked(1) {
            Some(("+", _)) => Ok(Ok(Some(0))),
            Some((":", number)) => Ok(Ok(Some(number.parse()?))),
            Some(("$", "-1")) => Ok(Ok(None)),
            Some(("$", length)) => {
                let length: usize = length.parse()?;
                self.reply.resize(length + 2, 0);
                self.connection.read_exact(&mut self.reply).await?;
                Ok(Ok(Some(length)))
            }
            Some(("-", message)) => Ok(Err(message.to_owned())),
            _ => bail!("invalid reply: {line:?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::{net::TcpListener, task::JoinSet};

    /// Runs the closure against a mock server that sends the given replies, and returns what the server received.
    async fn with_mock_server(
        replies: &'static [u8],
        run: impl AsyncFnOnce(&mut Redis) -> Result<()>,
    ) -> (Result<()>, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let mut server = JoinSet::new();
        server.spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(replies).await.unwrap();
            let mut sent = String::new();
            stream.read_to_string(&mut sent).await.unwrap();
            sent
        });
        let mut redis = Redis::connect(&address, &Security::default(), Values::always(b'v'), 1).await.unwrap();
        let outcome = run(&mut redis).await;
        drop(redis);
        (outcome, server.join_next().await.unwrap().unwrap())
    }

    #[tokio::test]
    async fn put_succeeds_only_once_enough_replicas_acknowledge() {
        let (outcome, sent) = with_mock_server(b"+OK\r\n+OK\r\n:1\r\n", async |redis| redis.put(&[1, 2]).await).await;
        outcome.unwrap();
        let first = "*3\r\n$3\r\nSET\r\n$16\r\nkey-000000000001\r\n$1\r\nv\r\n";
        assert!(sent.starts_with(first) && sent.ends_with("*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$5\r\n10000\r\n"), "{sent}");
        let (outcome, _) = with_mock_server(b"+OK\r\n:0\r\n", async |redis| redis.put(&[1]).await).await;
        assert!(outcome.unwrap_err().to_string().contains("0 of 1 replicas"));
        let outcome = with_mock_server(b"-MISCONF no room\r\n:1\r\n+OK\r\n:1\r\n", async |redis| {
            assert!(redis.put(&[1]).await.unwrap_err().to_string().contains("MISCONF"));
            redis.put(&[1]).await
        });
        outcome.await.0.unwrap();
    }

    #[tokio::test]
    async fn get_reports_whether_all_keys_exist() {
        let both = async |redis: &mut Redis| {
            assert!(redis.get(&[1, 2]).await?);
            assert!(!redis.get(&[3]).await?);
            Ok(())
        };
        with_mock_server(b"$3\r\na\r\n\r\n$0\r\n\r\n$-1\r\n", both).await.0.unwrap();
    }
}
