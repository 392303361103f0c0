//! The state of the model: three replicas of one key, and a fourth that may join.
//!
//! One key is enough, because a version vector's claims hold for each key separately. A write's index also serves as
//! its dot, since dots are unique and the model need not prove that.

/// Three initial nodes, and one that may replace node 0.
pub const NODES: usize = 4;

/// A bit set of nodes, writes or dots.
pub type Set = u16;

pub fn has(set: Set, one: usize) -> bool {
    set >> one & 1 == 1
}

/// A coordinated write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Write {
    pub stamp: u8,
    pub node: usize,
    pub start: u8,
    pub is_tombstone: bool,
    /// The coordinator's entry, vector and hints before the write.
    pub before: (Option<usize>, Set, [u8; NODES]),
    /// The epoch in which it was coordinated.
    pub epoch: u8,
    /// The replicas whose acknowledgement the coordinator has counted in that epoch.
    pub stored_by: Set,
    /// Whether it was acknowledged to the client at quorum.
    pub is_acknowledged: bool,
}

/// Whether a replica counts towards quorums.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mode {
    /// It counts.
    Eligible,
    /// It is wiped or new and does not count. Holds the nodes that have repaired it so far.
    Rebuilding(Set),
    /// The node has no replica.
    Absent,
}

/// One replica. All its state is durable, except where a crash step discards it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Replica {
    pub mode: Mode,
    /// The node's start count, which with the node forms the actor.
    pub start: u8,
    /// Dots that it coordinated and that are still in its log.
    pub logged: Set,
    /// New stamps are above this.
    pub clock: u8,
    /// Its newest entry.
    pub held: Option<usize>,
    /// The dots in its version vector.
    pub covered: Set,
    /// Per peer, `own_writes` at the time of the hint; 0 = no hint.
    pub hints: [u8; NODES],
    /// Number of writes it has coordinated.
    pub own_writes: u8,
    pub gc_fence: u8,
    pub has_reported: bool,
    /// The dots it reported when it set the GC fence.
    pub reported: Set,
    pub has_confirmed: bool,
    pub watermark: u8,
    pub epoch: u8,
}

/// A message in flight. Messages are never removed, so each may arrive late, twice or never.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Message {
    /// A write from its coordinator to a peer. Like every message, it is addressed to one boot of a node.
    Replicate { write: usize, to: usize, to_start: u8 },
    /// A hint replay of the sender's current entry. The response is for the sending boot.
    Replay { from: usize, from_start: u8, to: usize, to_start: u8, held: usize, hints: u8 },
    /// No hints are pending, so the receiver may add these dots to its vector.
    HandOver { to: usize, to_start: u8, dots: Set },
    /// A replica's whole entry and version vector.
    FullRepair { from: usize, to: usize, to_start: u8, held: Option<usize>, dots: Set, watermark: u8, gc_fence: u8 },
}

/// One global state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct World {
    pub replicas: [Replica; NODES],
    pub writes: Vec<Write>,
    pub messages: Vec<Message>,
    /// The stamp to which the GC watermark should be raised; 0 = no round yet.
    pub watermark_target: u8,
    /// Whether all replicas have confirmed at some point.
    pub is_round_over: bool,
    /// The newest tombstone that any replica has collected.
    pub collected: Option<usize>,
    /// The epoch in the metadata: 0 = nodes 0 to 2, 1 = joint with nodes 1 to 3, 2 = nodes 1 to 3.
    pub epoch: u8,
    pub crashes: u8,
    /// Crashes that lost an unsynced write.
    pub power_cuts: u8,
    pub wipes: u8,
    pub replays: u8,
    pub hand_overs: u8,
    pub full_repairs: u8,
    /// Lost responses.
    pub losses: u8,
}

impl World {
    /// The initial state.
    pub fn new() -> Self {
        let replica = |mode| Replica {
            mode,
            start: 1,
            logged: 0,
            clock: 0,
            held: None,
            covered: 0,
            hints: [0; NODES],
            own_writes: 0,
            gc_fence: 0,
            has_reported: false,
            reported: 0,
            has_confirmed: false,
            watermark: 0,
            epoch: 0,
        };
        World {
            replicas: [
                replica(Mode::Eligible),
                replica(Mode::Eligible),
                replica(Mode::Eligible),
                replica(Mode::Absent),
            ],
            writes: Vec::new(),
            messages: Vec::new(),
            watermark_target: 0,
            is_round_over: false,
            collected: None,
            epoch: 0,
            crashes: 0,
            power_cuts: 0,
            wipes: 0,
            replays: 0,
            hand_overs: 0,
            full_repairs: 0,
            losses: 0,
        }
    }

    /// The replica sets of which a quorum is needed in an epoch.
    pub fn sets(epoch: u8) -> &'static [Set] {
        match epoch {
            0 => &[0b0111],
            1 => &[0b0111, 0b1110],
            _ => &[0b1110],
        }
    }

    /// Whether these are a quorum in that epoch.
    pub fn is_quorum(nodes: Set, epoch: u8) -> bool {
        World::sets(epoch).iter().all(|set| (nodes & set).count_ones() >= 2)
    }

    /// All replicas of an epoch.
    pub fn members(epoch: u8) -> impl Iterator<Item = usize> {
        let all = World::sets(epoch).iter().fold(0, |all, set| all | set);
        (0..NODES).filter(move |node| has(all, *node))
    }
}
