//! Allocates loopback ports below the ephemeral range, so that a restarted node finds its ports still free.
//!
//! **Invariant.** This process does not reuse a port until it has tried them all: an allocated port may be bound only
//! later.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    ops::Range,
    sync::atomic::{AtomicU32, Ordering::Relaxed},
};
use tokio::net::{TcpListener, UdpSocket};

/// All ports that are allocated.
pub const PORTS: Range<u16> = 10_000..32_000;

/// Ports tried by this process, across all ranges.
static TRIED: AtomicU32 = AtomicU32::new(0);

/// Hands out ports, each once.
pub struct PortRange {
    ports: Range<u16>,
    left: usize,
}

impl PortRange {
    pub fn new(ports: Range<u16>) -> Self {
        PortRange { left: ports.len(), ports }
    }

    fn candidate(&mut self) -> io::Result<SocketAddr> {
        let Range { start, end } = self.ports;
        if self.left == 0 {
            return Err(io::Error::other(format!("no port between {start} and {end} is free")));
        }
        self.left -= 1;
        // Concurrent processes start at different ports.
        let begin = std::process::id().wrapping_mul(7_919);
        let place = begin.wrapping_add(TRIED.fetch_add(1, Relaxed)) % u32::from(end - start);
        Ok((Ipv4Addr::LOCALHOST, start + place as u16).into())
    }

    /// A port that is free now, over TCP and UDP.
    pub fn free(&mut self) -> io::Result<SocketAddr> {
        loop {
            let address = self.candidate()?;
            if std::net::TcpListener::bind(address).is_ok() && std::net::UdpSocket::bind(address).is_ok() {
                return Ok(address);
            }
        }
    }

    /// Binds a TCP listener on a free port.
    pub async fn listen(&mut self) -> io::Result<(TcpListener, SocketAddr)> {
        loop {
            let address = self.candidate()?;
            if let Ok(listener) = TcpListener::bind(address).await {
                return Ok((listener, address));
            }
        }
    }

    /// Binds a TCP listener and a UDP socket on the same free port.
    pub async fn listen_both(&mut self) -> io::Result<(TcpListener, UdpSocket, SocketAddr)> {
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
        let mut ports = PortRange::new(PORTS);
        let (_listener, _socket, taken) = ports.listen_both().await.unwrap();
        assert_ne!(ports.free().unwrap(), taken);
        assert!(PortRange::new(0..0).free().unwrap_err().to_string().contains("is free"));
    }

    #[test]
    fn concurrent_ranges_share_no_port() {
        let mut one = PortRange::new(PORTS);
        let mut other = PortRange::new(PORTS);
        let ports: std::collections::BTreeSet<_> =
            (0..20).flat_map(|_| [one.free().unwrap(), other.free().unwrap()]).collect();
        assert_eq!(ports.len(), 40);
    }
}
