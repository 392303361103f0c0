//! Finds the process that opened a loopback connection.
//!
//! `/proc/net/tcp` maps the address pair to a socket inode, and `/proc/<pid>/fd` shows which process holds that inode.
//! There is no guessing: if no known process holds it, the result is `None`.

use std::{fs, net::SocketAddr};

/// The process among `known` that connected from `from` to `to`.
pub fn find_process(from: SocketAddr, to: SocketAddr, known: &[u32]) -> Option<u32> {
    let inode = inode(&fs::read_to_string("/proc/net/tcp").ok()?, from, to)?;
    let wanted = format!("socket:[{inode}]");
    known.iter().copied().find(|process| holds(*process, &wanted))
}

fn holds(process: u32, socket: &str) -> bool {
    let Ok(entries) = fs::read_dir(format!("/proc/{process}/fd")) else { return false };
    entries.flatten().any(|entry| fs::read_link(entry.path()).is_ok_and(|target| target.as_os_str() == socket))
}

/// The inode of the connecting side's socket in `/proc/net/tcp`.
fn inode(table: &str, local: SocketAddr, remote: SocketAddr) -> Option<u64> {
    let local = format_address(local)?;
    let remote = format_address(remote)?;
    let row = table.lines().skip(1).find(|row| {
        let mut columns = row.split_ascii_whitespace().skip(1);
        columns.next() == Some(&local) && columns.next() == Some(&remote)
    })?;
    row.split_ascii_whitespace().nth(9)?.parse().ok().filter(|inode| *inode > 0)
}

/// Formats an address like `/proc/net/tcp`: the IP as a native-endian number, in hexadecimal.
fn format_address(address: SocketAddr) -> Option<String> {
    match address {
        SocketAddr::V4(address) => {
            Some(format!("{:08X}:{:04X}", u32::from_ne_bytes(address.ip().octets()), address.port()))
        }
        SocketAddr::V6(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn inode_of_connecting_socket_is_found() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n\
                     0: 0100007F:1F90 0100007F:C350 01 00000000:00000000 00:00000000 00000000     0        0 11 1\n\
                     1: 0100007F:C350 0100007F:1F90 01 00000000:00000000 00:00000000 00000000     0        0 12 1\n";
        let listener_address: SocketAddr = "127.0.0.1:8080".parse().unwrap();
        let from: SocketAddr = "127.0.0.1:50000".parse().unwrap();
        assert_eq!(inode(table, from, listener_address), Some(12));
        assert_eq!(inode(table, "127.0.0.1:50001".parse().unwrap(), listener_address), None);
    }

    #[test]
    fn only_known_process_is_found() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let listener_address = listener.local_addr().unwrap();
        let _dialled = TcpStream::connect(listener_address).unwrap();
        let (_, from) = listener.accept().unwrap();
        assert_eq!(find_process(from, listener_address, &[1, std::process::id()]), Some(std::process::id()));
        assert_eq!(find_process(from, listener_address, &[]), None);
    }
}
