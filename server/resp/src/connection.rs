//! Serves one connection: reads commands, sends replies, and bounds what a client can make the node hold.
//!
//! A client may send a long pipeline before it reads any reply, so input is still read while replies wait.
//!
//! A stopping node finishes the commands that have arrived, and closes the connection. It sends no error about the
//! stop, because clients hand errors to the application but reconnect by themselves. A blocked client gets no reply.
//! A connection ends in the same way when the number of a database that it uses changes.
//!
//! **Invariant.** A connection holds at most its own limits, and what exceeds its free allowance is charged to the
//! node's client memory.

use super::{
    Server,
    engine::{
        blocking::{self, Presence, Wake},
        client::Client,
        client_list,
        subscribe::{self, Subscriptions},
        tracking::{self, Event},
    },
    parse::{COMMAND_BYTES_MAX, Parser},
    reply::{Error, Reply},
};
use bytes::{Buf as _, BytesMut};
use futures::FutureExt as _;
use kvorum_server_core::{access::Credential, connection::Connection, memory::Charge, tls::ClientConnection};
use std::{
    future::poll_fn,
    io,
    pin::{Pin, pin},
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    sync::watch,
    task::yield_now,
    time::{Instant, sleep_until, timeout},
};

const READ_BYTES: usize = 16 << 10;
/// No command runs while more than this waits to be sent.
const OUTPUT_BYTES_MAX: usize = 16 << 20;
/// Nothing is read while more than this waits to be run.
const INPUT_BYTES_MAX: usize = 2 * COMMAND_BYTES_MAX;
/// What a connection may hold without being charged, and at most before it has authenticated.
const FREE_BYTES: usize = 128 << 10;
/// Commands, and bytes of replies, after which replies are sent and other connections get their turn.
const TURN_COMMANDS_MAX: usize = 2_000;
const TURN_BYTES_MAX: usize = 256 << 10;
/// How long a client may leave a command unfinished, or replies unread, without any progress.
const STALL_MAX: Duration = Duration::from_secs(60);
/// How long a closing connection tries to deliver its last replies.
const LINGER_MAX: Duration = Duration::from_secs(2);
/// How long a stopping node waits for a client to close its side. The idle connections of a pool never do.
const STOP_LINGER_MAX: Duration = Duration::from_millis(100);

/// A connection's place in the port's counts, and its pending pop. Both end when it is dropped.
struct Share {
    server: Arc<Server>,
    presence: Arc<Presence>,
}

impl Share {
    fn new(server: Arc<Server>, presence: Arc<Presence>) -> Self {
        server.connections.fetch_add(1, Ordering::Relaxed);
        server.statistics.connections.add(1);
        metrics::counter!("kv_server_redis_connections_total").increment(1);
        Share { server, presence }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.presence.leave();
        self.server.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A client with its unparsed input.
struct Peer {
    client: Client,
    share: Share,
    buffers: Charge,
    input: BytesMut,
    parser: Parser,
    /// Whether the input may hold a complete command.
    has_commands: bool,
    /// Whether a buffer may have grown beyond the free allowance.
    was_large: bool,
}

pub async fn serve(socket: Connection<ClientConnection>, server: Arc<Server>, mut stop: watch::Receiver<bool>) {
    let presence = Arc::new(Presence::new(poll_fn(|context| Poll::Ready(context.waker().clone())).await));
    let _registration = server.clients.register(&socket.info, presence.clone());
    let mut peer = Peer::new(&server, &socket.info, &presence);
    let (mut reader, mut writer) = tokio::io::split(socket);
    let mut stopped = pin!(stop.wait_for(|stop| *stop).map(drop));
    let mut drained = pin!(server.frontend.wait_for_drain());
    let mut is_flushed = true;
    let mut is_at_end = false;
    let mut is_stopping = false;
    while !peer.client.is_closing {
        let generation = server.databases.generation();
        if generation != peer.client.store.numbering.generation && !peer.client.follow_numbering() {
            metrics::counter!("kv_server_redis_closed_total", "reason" => "renumbered").increment(1);
            break;
        }
        if peer.can_run() {
            let buffered = peer.input.len();
            let arrived = watch_departure(pin!(peer.run_commands()), &mut reader, &presence, buffered).await;
            peer.add_input(&arrived);
        }
        let output = &mut peer.client.output.buffer;
        if let Some(Err(_)) = send(&mut writer, output, &mut is_flushed).now_or_never() {
            return;
        }
        peer.check_memory();
        let can_run = peer.can_run();
        let client = &mut peer.client;
        let input = &mut peer.input;
        let is_sending = !client.output.buffer.is_empty() || !is_flushed;
        let has_room = client.output.buffer.len() < OUTPUT_BYTES_MAX;
        let takes_messages = client.output.buffer.len() < subscribe::OUTPUT_BYTES_MAX;
        let is_sent_away = server.frontend.is_draining() || (is_stopping && input.is_empty());
        let is_done = !peer.has_commands && (is_sent_away || (is_at_end && !is_sending));
        let is_blocked = client.blocked.is_some();
        if client.is_closing || is_done || (is_blocked && (is_at_end || is_stopping)) {
            break;
        }
        let can_read = !can_run && !is_at_end && input.len() < INPUT_BYTES_MAX;
        // The stall timeout also applies to a blocked client whose input is no longer read, because its disconnection
        // would go unnoticed.
        let may_stall = is_sending || if is_blocked { !can_read } else { !input.is_empty() };
        if input.capacity() - input.len() < READ_BYTES / 4 {
            input.reserve(READ_BYTES);
        }
        tokio::select! {
            read = reader.read_buf(input), if can_read => match read {
                Ok(count) => {
                    server.statistics.input_bytes.add(count);
                    is_at_end = count == 0;
                    peer.has_commands = true;
                }
                Err(_) => return,
            },
            sent = send(&mut writer, &mut client.output.buffer, &mut is_flushed), if is_sending => if sent.is_err() {
                return;
            },
            event = tracking::next_event(&mut client.tracking, &mut client.inbox, has_room) => match event {
                Event::Revoked(denial) => {
                    tracking::invalidate_all(client);
                    peer.close("revoked", denial.into());
                }
                event => tracking::deliver(client, event),
            },
            () = client.subscriptions.wait(takes_messages) => peer.deliver_messages(),
            wake = blocking::wait(&mut client.blocked) => {
                // The socket is checked first, so that nothing is popped for a client that disconnected at the same
                // time.
                match reader.read_buf(input).now_or_never() {
                    Some(Ok(0) | Err(_)) => break,
                    Some(Ok(count)) => server.statistics.input_bytes.add(count),
                    None => {}
                }
                let buffered = peer.input.len();
                let arrived = watch_departure(pin!(peer.resume(wake)), &mut reader, &presence, buffered).await;
                peer.add_input(&arrived);
            }
            () = yield_now(), if can_run => {}
            () = renumbered(&server, generation) => {}
            () = &mut drained, if is_stopping || is_blocked => break,
            () = async { sleep_until(Instant::now() + STALL_MAX).await }, if may_stall => {
                let why = "no progress for 60 seconds: finish each command, and read the replies";
                peer.close("stalled", Error::fixed(why));
            }
            () = &mut stopped, if !is_stopping => {
                is_stopping = true;
                // A command may have arrived with the signal.
                if let Some(Ok(1..)) = reader.read_buf(input).now_or_never() {
                    peer.has_commands = true;
                }
            }
        }
    }
    peer.client.subscriptions = Subscriptions::default();
    blocking::end(&mut peer.client).await;
    let limit = if is_stopping || server.frontend.is_draining() { STOP_LINGER_MAX } else { LINGER_MAX };
    drop(timeout(LINGER_MAX, linger(reader, writer, &peer.client.output.buffer, limit)).await);
}

/// Completes once the numbering is no longer that of `generation`. A change wakes all connections, so this registers no
/// waker.
fn renumbered(server: &Server, generation: u64) -> impl Future<Output = ()> {
    poll_fn(move |_| if server.databases.generation() == generation { Poll::Pending } else { Poll::Ready(()) })
}

/// Runs `work`, and meanwhile notices the end of the input of a client that is watched. Returns the input that it has
/// read.
async fn watch_departure(
    mut work: Pin<&mut impl Future<Output = ()>>,
    reader: &mut (impl AsyncRead + Unpin),
    presence: &Presence,
    buffered: usize,
) -> BytesMut {
    let room = INPUT_BYTES_MAX.saturating_sub(buffered).min(READ_BYTES);
    let mut arrived = BytesMut::new();
    let mut poll_input = |context: &mut Context<'_>| {
        while presence.is_watched() && arrived.len() < room {
            match pin!(reader.read_buf(&mut arrived)).poll(context) {
                Poll::Ready(Ok(0) | Err(_)) => presence.leave(),
                Poll::Ready(Ok(_)) => {}
                Poll::Pending => break,
            }
        }
    };
    poll_fn(|context| {
        // The input is polled before the work. After a pause of this node, a disconnection and the result of a read can
        // be ready together, and the pop must not be committed for a client that has left.
        poll_input(context);
        let progress = work.as_mut().poll(context);
        if progress.is_pending() {
            // The work may have started the connection's first pop.
            poll_input(context);
        }
        progress
    })
    .await;
    arrived
}

/// Sends the last replies, and waits up to `limit` for the client to close its side.
async fn linger(
    mut reader: impl AsyncRead + Unpin,
    mut writer: impl AsyncWrite + Unpin,
    output: &[u8],
    limit: Duration,
) -> io::Result<u64> {
    writer.write_all(output).await?;
    writer.shutdown().await?;
    // Closing with unread input resets the connection, which can destroy the replies on their way.
    timeout(limit, tokio::io::copy(&mut reader, &mut tokio::io::sink())).await?
}

/// Sends some of `output`. Cancel-safe.
async fn send(writer: &mut (impl AsyncWrite + Unpin), output: &mut BytesMut, is_flushed: &mut bool) -> io::Result<()> {
    if !output.is_empty() {
        let count = writer.write(output).await?;
        output.advance(count);
        *is_flushed = false;
    }
    if output.is_empty() && !*is_flushed {
        writer.flush().await?;
        *is_flushed = true;
    }
    Ok(())
}

impl Peer {
    fn new(server: &Arc<Server>, link: &ClientConnection, presence: &Arc<Presence>) -> Self {
        let client = Client::new(server.clone(), link.clone(), presence.clone());
        let share = Share::new(server.clone(), presence.clone());
        if matches!(client.store.caller.credential, Credential::Certificate(_))
            && let Ok(authorizer) = client.store.caller.authorizer()
        {
            authorizer.record_sign_in();
            client_list::update(&client);
        }
        let input = BytesMut::new();
        let parser = Parser::default();
        link.account.set_sequential();
        let buffers = link.account.charge(0);
        Peer { client, share, buffers, input, parser, has_commands: false, was_large: false }
    }

    fn can_run(&self) -> bool {
        let unsent_bytes = self.client.output.buffer.len();
        // Nothing is sent while a command waits for memory. So when memory is scarce, the replies are sent first;
        // otherwise a command could wait for memory that its own connection holds.
        let has_room = unsent_bytes <= FREE_BYTES
            || (unsent_bytes < OUTPUT_BYTES_MAX && !self.share.server.frontend.memory.is_scarce());
        self.has_commands && self.client.blocked.is_none() && has_room
    }

    fn add_input(&mut self, arrived: &[u8]) {
        if !arrived.is_empty() {
            self.share.server.statistics.input_bytes.add(arrived.len());
            self.input.extend_from_slice(arrived);
            self.has_commands = true;
        }
    }

    async fn run_commands(&mut self) {
        let output_before = self.client.output.buffer.len();
        let output_max = output_before + TURN_BYTES_MAX;
        let mut count = 0;
        if self.client.is_paused() {
            Box::pin(self.client.continue_run()).await;
        }
        while count < TURN_COMMANDS_MAX && self.client.output.buffer.len() < output_max && !self.client.is_closing {
            if self.client.blocked.is_some() || self.client.is_paused() || self.client.output.first_gap.is_some() {
                break;
            }
            match self.parser.next(&mut self.input) {
                Ok(Some(args)) => self.client.execute(args).await,
                Ok(None) => {
                    self.has_commands = false;
                    break;
                }
                Err(error) => {
                    self.client.finish_run().await;
                    while self.client.is_paused() {
                        Box::pin(self.client.continue_run()).await;
                    }
                    self.close("protocol", Error::new(format!("Protocol error: {error}")));
                }
            }
            count += 1;
        }
        if !self.client.is_paused() {
            self.client.finish_run().await;
        }
        self.has_commands |= self.client.is_paused();
        tracking::trim(&mut self.client);
        self.end_turn(count, output_before);
    }

    async fn resume(&mut self, wake: Wake) {
        let output_before = self.client.output.buffer.len();
        Box::pin(blocking::resume(&mut self.client, wake)).await;
        self.has_commands = true;
        self.end_turn(0, output_before);
    }

    /// Closes the connection if the replies require that, and updates the statistics, after `count` commands whose
    /// replies start at `output_before`.
    fn end_turn(&mut self, count: usize, output_before: usize) {
        if let Some(start) = self.client.output.first_outage.take()
            && self.share.server.frontend.is_draining()
        {
            self.client.output.buffer.truncate(start);
            self.client.is_closing = true;
        }
        if let Some(start) = self.client.output.first_gap {
            metrics::counter!("kv_server_redis_closed_total", "reason" => "memory").increment(1);
            self.client.output.buffer.truncate(start);
            self.client.is_closing = true;
        }
        let server = &self.share.server;
        server.commands.increment(count as u64);
        server.statistics.commands.add(count);
        server.statistics.output_bytes.add(self.client.output.buffer.len().saturating_sub(output_before));
        self.was_large |= self.client.output.buffer.len() > FREE_BYTES;
    }

    fn deliver_messages(&mut self) {
        let output_before = self.client.output.buffer.len();
        subscribe::deliver(&mut self.client, subscribe::OUTPUT_BYTES_MAX);
        let output_bytes = self.client.output.buffer.len();
        self.share.server.statistics.output_bytes.add(output_bytes - output_before);
        self.was_large |= output_bytes > FREE_BYTES;
    }

    fn check_memory(&mut self) {
        let held_bytes = self.input.len() + self.parser.bytes() + self.client.bytes();
        if held_bytes > FREE_BYTES {
            self.was_large = true;
            if let Err(denial) = self.client.store.caller.authorizer().map(drop) {
                return self.close("unauthenticated", denial.into());
            }
        } else if self.was_large && self.client.output.buffer.is_empty() {
            // The buffers are replaced, because an empty buffer keeps its large allocation.
            self.input = BytesMut::from(&self.input[..]);
            self.client.output.buffer = BytesMut::new();
            self.was_large = false;
        }
        let charged_bytes = held_bytes.saturating_sub(FREE_BYTES);
        if self.buffers.try_resize(charged_bytes).is_err() {
            let why = "the Redis port's buffers are full: connect again later, or send shorter pipelines";
            self.close("memory", Error::fixed(why));
            // A subscriber's output is dropped at once. A message is copied for every subscriber, so keeping the copies
            // while the connections close could far exceed the limit.
            if self.client.subscriptions.is_empty() {
                self.buffers.resize(charged_bytes);
            } else {
                self.client.output.buffer = BytesMut::new();
            }
        }
    }

    /// Ends the connection after a last error.
    fn close(&mut self, reason: &'static str, error: Error) {
        if !std::mem::replace(&mut self.client.is_closing, true) {
            metrics::counter!("kv_server_redis_closed_total", "reason" => reason).increment(1);
            self.client.output.encode(&Reply::Error(error));
        }
    }
}
