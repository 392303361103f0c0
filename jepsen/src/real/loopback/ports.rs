//! Allocates ports below the ephemeral range, so that a restarted node finds its ports still free.
//!
//! **Invariant.** This process does not reuse a port until it has tried them all: an allocated port may be bound only
//! later.

use anyhow::{Result, bail};
use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::atomic::{AtomicU32, Ordering::Relaxed},
};
use tokio::net::{TcpListener, UdpSocket};

const FIRST: u16 = 10_000;
const COUNT: u16 = 22_000;

/// Ports tried by this process, across all ranges.
static TRIED: AtomicU32 = AtomicU32::new(0);

/// Hands out ports, each once.
pub struct PortRange {
    left: u16,
}

impl Default for PortRange {
    fn default() -> Self {
        PortRange { left: COUNT }
    }
}

impl PortRange {
    fn candidate(&mut self) -> Result<SocketAddr> {
        if self.left == 0 {
            bail!("no port between {FIRST} and {} is free", FIRST + COUNT);
        }
        self.left -= 1;
        // Concurrent processes start at different ports.
        let begin = std::process::id().wrapping_mul(7_919);
        let place = begin.wrapping_add(TRIED.fetch_add(1, Relaxed)) % u32::from(COUNT);
        Ok((Ipv4Addr::LOCALHOST, FIRST + place as u16).into())
    }

    /// A port that is free now, over TCP and UDP.
    pub fn free(&mut self) -> Result<SocketAddr> {
        loop {
            let address = self.candidate()?;
            if std::net::TcpListener::bind(address).is_ok() && std::net::UdpSocket::bind(address).is_ok() {
                return Ok(address);
            }
        }
    }

    /// Binds a TCP listener on a free port.
    pub async fn listen(&mut self) -> Result<(TcpListener, SocketAddr)> {
        loop {
            let address = self.candidate()?;
            if let Ok(listener) = TcpListener::bind(address).await {
                return Ok((listener, address));
            }
        }
    }

    /// Binds a TCP listener and a UDP socket on the same free port.
    pub async fn listen_both(&mut self) -> Result<(TcpListener, UdpSocket, SocketAddr)> {
        loop {
            let address = self.candidate()?;
            if let (Ok(listener), Ok(socket)) = (TcpListener::bind(address).await, UdpSocket::bind(address).await) {
                return Ok((listener, socket, address));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn no_port_is_given_twice() {
        let mut ports = PortRange::default();
        let (_listener, _socket, taken) = ports.listen_both().await.unwrap();
        assert_ne!(ports.free().unwrap(), taken);
        assert!(PortRange { left: 0 }.free().unwrap_err().to_string().contains("is free"));
    }

    #[test]
    fn concurrent_ranges_share_no_port() {
        let mut one = PortRange::default();
        let mut other = PortRange::default();
        let ports: std::collections::BTreeSet<_> =
            (0..20).flat_map(|_| [one.free().unwrap(), other.free().unwrap()]).collect();
        assert_eq!(ports.len(), 40);
    }
}
