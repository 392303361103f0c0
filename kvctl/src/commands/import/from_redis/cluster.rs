//! Finds the primaries of a source in cluster mode, which together hold its keys.

use super::connection::{Connection, Server};
use anyhow::ensure;

const SLOTS: u32 = 16_384;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Primary {
    /// Empty if the node does not know its own address.
    pub host: String,
    pub port: u16,
    /// The first and last of each range.
    slots: Vec<(u32, u32)>,
}

/// `None` if the server is not in cluster mode.
pub async fn primaries(connection: &mut Connection) -> anyhow::Result<Option<Vec<Primary>>> {
    if !connection.text(&["INFO", "cluster"]).await?.contains("cluster_enabled:1") {
        return Ok(None);
    }
    let nodes = connection.text(&["CLUSTER", "NODES"]).await?;
    ensure!(!nodes.contains(" ["), "the Redis cluster is moving slots: repeat the command when that has finished");
    let mut primaries: Vec<Primary> = nodes.lines().filter_map(parse).collect();
    primaries.sort();
    let ranges = primaries.iter().flat_map(|primary| &primary.slots);
    let slots: u64 = ranges.map(|(first, last)| u64::from(last.saturating_sub(*first)) + 1).sum();
    ensure!(
        slots == u64::from(SLOTS),
        "the primaries of the Redis cluster serve {slots} of {SLOTS} slots: repair it with `redis-cli --cluster fix`"
    );
    Ok(Some(primaries))
}

/// Fails if keys may have moved from a node that was not yet read to one that was.
pub async fn check_unchanged(server: &Server, before: Option<Vec<Primary>>) -> anyhow::Result<()> {
    if before.is_some() {
        let now = primaries(&mut Connection::open(server).await?).await?;
        ensure!(now == before, "slots of the Redis cluster moved during the copy, so keys may be missing: repeat it");
    }
    Ok(())
}

/// A line of `CLUSTER NODES`: id, `ip:port@bus[,hostname]`, flags, five more fields, and the slots. `None` for a node
/// without slots.
fn parse(line: &str) -> Option<Primary> {
    let fields: Vec<&str> = line.split(' ').collect();
    let mut names = fields.get(1)?.split(',');
    let (ip, port) = names.next()?.split('@').next()?.rsplit_once(':')?;
    // A certificate usually names the hostname.
    let host = names.next().filter(|hostname| !hostname.is_empty()).unwrap_or(ip);
    let mut slots = Vec::new();
    for range in fields.get(8..).filter(|ranges| !ranges.is_empty())? {
        let (first, last) = range.split_once('-').unwrap_or((*range, *range));
        slots.push((first.parse().ok()?, last.parse().ok()?));
    }
    Some(Primary { host: host.to_owned(), port: port.parse().ok()?, slots })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_nodes_with_slots_are_primaries() {
        let primary = |host: &str, slots| Some(Primary { host: host.to_owned(), port: 7001, slots });
        assert_eq!(parse("a ::1:7001@17001 master - 0 1 2 connected 0-9 12"), primary("::1", vec![(0, 9), (12, 12)]));
        assert_eq!(parse("a 10.0.0.1:7001@17001,one myself,master - 0 1 2 connected 5"), primary("one", vec![(5, 5)]));
        assert_eq!(parse("b 10.0.0.2:7001@17001 slave a 0 1 2 connected"), None);
        assert_eq!(parse(""), None);
    }
}
