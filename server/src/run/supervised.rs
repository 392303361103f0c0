//! The control channel of a node that `kvd --demo` has started.
//!
//! The node's stdin is a socket to the demo. Each byte from the demo states whether the node is cut off, and the node
//! replies with one that states whether it is ready. The socket closes however the demo ends, and that ends the node.
//!
//! **Invariant.** Only `--demo-node` opens this channel; no port or configuration key leads to it.

use kvorum_api::Mode;
use kvorum_server_core::{services::ServerContext, tls::PeerTls};
use std::{
    convert::Infallible,
    fs, io,
    os::{fd::AsFd as _, unix::net},
    sync::Arc,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
};

/// Takes stdin as the channel. Fails unless it is a Unix socket.
pub fn open() -> io::Result<net::UnixStream> {
    let channel = net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    channel.local_addr()?;
    channel.set_nonblocking(true)?;
    Ok(channel)
}

/// Returns the reason when the channel has closed. Without a channel, it never returns.
pub async fn serve(channel: Option<net::UnixStream>, context: Arc<ServerContext>, tls: PeerTls) -> String {
    let Some(channel) = channel else { return std::future::pending().await };
    let Err(error) = answer(channel, &context, &tls).await;
    format!("the channel to the demo has closed: {error}")
}

async fn answer(channel: net::UnixStream, context: &ServerContext, tls: &PeerTls) -> io::Result<Infallible> {
    let mut channel = UnixStream::from_std(channel)?;
    loop {
        let is_cut = channel.read_u8().await? != 0;
        tls.set_isolated(is_cut);
        match &context.config.fault.gossip_cut_by {
            Some(switch) if is_cut => fs::write(switch, "")?,
            Some(switch) if switch.exists() => fs::remove_file(switch)?,
            _ => {}
        }
        let is_ready = context.readiness.check(&context.frontend.node.status()).of(Mode::Cp).is_empty();
        channel.write_u8(u8::from(is_ready)).await?;
    }
}
