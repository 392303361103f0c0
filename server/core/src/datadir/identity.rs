//! The data directory's lock and identity file: its cluster, node id and start count.
//!
//! ```text
//!   kvorum identity 3        format; 1 and 2 lack `directory` and are upgraded; 4 is 3 with encrypted data
//!   directory <32 hex>       random, generated once; identifies a joining node
//!   cluster <32 hex>         never changes; absent until the node has joined
//!   node <id>                never changes; absent until the node has joined
//!   start <count>            grows by one per start, synced before anything is served
//!   created <unix ms>
//!   member <id>              one line each: the initial members, if this node is one of them
//!   crc <8 hex>              CRC-32 of every byte before this line
//! ```
//!
//! **Invariant.** A start count is durable before it is used and is never reused; the file is replaced atomically. The
//! directory number is durable before the first join request, so a repeated request gets the same node id.
//!
//! Copied directories are detected by the peers, in `consensus`. Membership changes after bootstrap are recorded in the
//! cluster map.

use super::{atomic_file, small_files::SmallFiles, storage_key::StorageKeys};
use kvorum_api::{ClusterId, NodeId, StartCount};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, TryLockError},
    io,
    path::{Path, PathBuf},
};
use thiserror::Error;

const FILE: &str = "identity";
const LOCK: &str = "lock";
const HEADER: &str = "kvorum identity 3";
/// The stored header of an encrypted data directory.
const HEADER_ENCRYPTED: &str = "kvorum identity 4 (encrypted data)";
const HEADER_WITHOUT_DIRECTORY: &str = "kvorum identity 2";
const HEADER_WITHOUT_MEMBERS: &str = "kvorum identity 1";

/// Why a data directory cannot be used.
#[derive(Debug, Error)]
pub enum IdentityError {
    #[error(
        "data directory {}: cannot {operation}: {why}; check its permissions and its disk, or correct --data-dir \
         (node.data)",
        .directory.display()
    )]
    Io { directory: PathBuf, operation: &'static str, why: io::Error },
    #[error("data directory {} is in use by another process: stop that process, or use another directory", .0.display())]
    Locked(PathBuf),
    /// The identity file is corrupt or has an unknown format.
    #[error("{} cannot be parsed ({why}); replicas on other nodes are not affected", .file.display())]
    Corrupt { file: PathBuf, why: Corruption },
    /// The configuration names another cluster.
    #[error("data directory {} belongs to cluster {found}, and the configuration says {expected}: correct cluster.id or node.data", .directory.display())]
    ClusterMismatch { directory: PathBuf, found: ClusterId, expected: ClusterId },
    /// The configuration names another node.
    #[error("data directory {} belongs to node {found}, and the configuration says {expected}: correct node.id or node.data", .directory.display())]
    NodeMismatch { directory: PathBuf, found: NodeId, expected: NodeId },
    /// The configuration lists different initial members.
    #[error(
        "data directory {} was bootstrapped with the nodes {}, but the configuration lists {}: the initial members \
         cannot change, correct cluster.nodes (addresses may change, ids may not); add further nodes with --join",
        .directory.display(), list(.found), list(.expected)
    )]
    MembersMismatch { directory: PathBuf, found: BTreeSet<NodeId>, expected: BTreeSet<NodeId> },
    /// A directory with an unfinished join was started without `--join`.
    #[error(
        "data directory {} has not finished joining a cluster: start it with --join and the peer address of any \
         member, or with cluster.peers",
        .0.display()
    )]
    JoinIncomplete(PathBuf),
}

fn list(nodes: &BTreeSet<NodeId>) -> String {
    let nodes: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
    nodes.join(", ")
}

/// The identity of a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// A random number generated once.
    pub directory: u128,
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The start count of this boot.
    pub start: StartCount,
    /// When it was first started, Unix milliseconds.
    pub created_ms: u64,
    /// The cluster's initial members, if this node is one of them.
    pub members: BTreeSet<NodeId>,
}

/// The contents of the identity file. `member` is `None` until the node has joined.
#[derive(Clone, Debug, PartialEq, Eq)]
struct IdentityRecord {
    directory: Option<u128>,
    member: Option<(ClusterId, NodeId)>,
    start: StartCount,
    created_ms: u64,
    members: BTreeSet<NodeId>,
    is_encrypted: bool,
}

/// The membership state of a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DirectoryState {
    /// Never started.
    Empty,
    /// A join was started but not completed.
    Joining,
    /// Belongs to a cluster.
    Member {
        cluster: ClusterId,
        node: NodeId,
        /// The number of initial members if this node is one of them, else 0.
        initial_member_count: usize,
    },
}

/// How the node becomes a member of its cluster.
#[derive(Clone, Debug)]
pub enum StartupRole {
    /// Takes part in the bootstrap.
    InitialMember {
        /// A random id, used if there is no cluster id yet.
        cluster_if_new: ClusterId,
        node: NodeId,
        /// All initial members. Empty if the configuration lists none: then the recorded ones apply, or this node
        /// alone.
        members: BTreeSet<NodeId>,
    },
    /// Was added to an existing cluster.
    Joined {
        cluster: ClusterId,
        /// The id it was assigned.
        node: NodeId,
    },
}

/// The identity to give a new directory, or to check an existing one against.
#[derive(Clone, Debug)]
pub struct IdentityClaim {
    /// The cluster, if the configuration names one.
    pub cluster: Option<ClusterId>,
    /// The node, if the configuration names one.
    pub node: Option<NodeId>,
    pub role: StartupRole,
    /// A random number, used if the directory has none yet.
    pub directory_if_new: u128,
    /// Now, Unix milliseconds.
    pub now_ms: u64,
}

/// A data directory, locked by this process until dropped.
#[derive(Debug)]
pub struct DataDirectory {
    path: PathBuf,
    storage_keys: StorageKeys,
    // Locked as long as it is open.
    _lock: File,
}

impl DataDirectory {
    /// Creates the directory if it is missing, closes it to other users, and locks it.
    ///
    /// # Errors
    /// It cannot be created or written, or another process holds the lock.
    pub fn open(path: &Path) -> Result<Self, IdentityError> {
        let failed = |operation| move |why| IdentityError::Io { directory: path.to_owned(), operation, why };
        atomic_file::create_directory(path).map_err(failed("create it"))?;
        let lock = File::options().create(true).truncate(false).write(true).open(path.join(LOCK));
        let lock = lock.map_err(failed("write in it"))?;
        match lock.try_lock() {
            Ok(()) => Ok(DataDirectory { path: path.to_owned(), storage_keys: StorageKeys::default(), _lock: lock }),
            Err(TryLockError::WouldBlock) => Err(IdentityError::Locked(path.to_owned())),
            Err(TryLockError::Error(why)) => Err(failed("lock it")(why)),
        }
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn with_storage_keys(self, storage_keys: StorageKeys) -> Self {
        DataDirectory { storage_keys, ..self }
    }

    #[must_use]
    pub fn files(&self) -> SmallFiles {
        SmallFiles::new(&self.path, self.storage_keys.clone())
    }

    /// Reads the directory's membership state.
    ///
    /// # Errors
    /// The identity file is corrupt or unreadable.
    pub fn state(&self) -> Result<DirectoryState, IdentityError> {
        Ok(match read(&self.path)? {
            None => DirectoryState::Empty,
            Some(IdentityRecord { member: None, .. }) => DirectoryState::Joining,
            // Formats 1 and 2 have no join, so their node is always an initial member.
            Some(IdentityRecord { member: Some((cluster, node)), directory, members, .. }) => DirectoryState::Member {
                cluster,
                node,
                initial_member_count: members.len().max(directory.is_none().into()),
            },
        })
    }

    /// Returns the number that identifies this directory in join requests, persisting `if_new` if it has none.
    ///
    /// # Errors
    /// The identity file is corrupt, or cannot be read or written.
    pub fn directory_number(&self, if_new: u128, now_ms: u64) -> Result<u128, IdentityError> {
        let mut record = read(&self.path)?.unwrap_or(IdentityRecord {
            directory: None,
            member: None,
            start: StartCount(0),
            created_ms: now_ms,
            members: BTreeSet::new(),
            is_encrypted: false,
        });
        if let Some(directory) = record.directory {
            return Ok(directory);
        }
        record.directory = Some(if_new);
        write(&self.path, &record)?;
        Ok(if_new)
    }

    /// Durably makes a directory that has a number, and no id yet, an initial member.
    ///
    /// # Errors
    /// The identity file is missing or corrupt, or cannot be read or written.
    pub fn record_initial_member(
        &self,
        cluster: ClusterId,
        node: NodeId,
        members: BTreeSet<NodeId>,
    ) -> Result<(), IdentityError> {
        let missing = || IdentityError::Corrupt { file: self.path.join(FILE), why: Corruption::Missing("directory") };
        let record = read(&self.path)?.ok_or_else(missing)?;
        write(&self.path, &IdentityRecord { member: Some((cluster, node)), members, ..record })
    }

    /// Checks the claim against the stored identity, then durably advances the start count.
    ///
    /// # Errors
    /// The directory belongs to another cluster or node, or its identity is corrupt or cannot be written.
    pub fn record_start(&self, claim: &IdentityClaim) -> Result<Identity, IdentityError> {
        let found = read(&self.path)?;
        let is_encrypted = found.as_ref().is_some_and(|found| found.is_encrypted);
        let (cluster, node, members) = match &claim.role {
            StartupRole::InitialMember { cluster_if_new, node, members } if members.is_empty() => {
                (claim.cluster.unwrap_or(*cluster_if_new), *node, BTreeSet::from([*node]))
            }
            StartupRole::InitialMember { cluster_if_new, node, members } => {
                (claim.cluster.unwrap_or(*cluster_if_new), *node, members.clone())
            }
            StartupRole::Joined { cluster, node } => (*cluster, *node, BTreeSet::new()),
        };
        let mut identity = Identity {
            directory: found.as_ref().and_then(|found| found.directory).unwrap_or(claim.directory_if_new),
            cluster,
            node,
            start: StartCount(found.as_ref().map_or(0, |found| found.start.0)),
            created_ms: found.as_ref().map_or(claim.now_ms, |found| found.created_ms),
            members,
        };
        if let Some(IdentityRecord { member: Some((cluster, node)), members, .. }) = found {
            identity.cluster = cluster;
            identity.node = node;
            if !members.is_empty() {
                identity.members = members;
            }
        } else if found.is_some() && matches!(claim.role, StartupRole::InitialMember { .. }) {
            return Err(IdentityError::JoinIncomplete(self.path.clone()));
        }
        self.check(&identity, claim)?;
        identity.start = identity.start.next(claim.now_ms);
        write(
            &self.path,
            &IdentityRecord {
                directory: Some(identity.directory),
                member: Some((identity.cluster, identity.node)),
                start: identity.start,
                created_ms: identity.created_ms,
                members: identity.members.clone(),
                is_encrypted,
            },
        )?;
        Ok(identity)
    }

    fn check(&self, identity: &Identity, claim: &IdentityClaim) -> Result<(), IdentityError> {
        let directory = self.path.clone();
        let expected = match &claim.role {
            StartupRole::Joined { cluster, .. } => Some(*cluster),
            StartupRole::InitialMember { .. } => claim.cluster,
        };
        let others = claim.cluster.into_iter().chain(expected);
        if let Some(expected) = others.into_iter().find(|expected| *expected != identity.cluster) {
            return Err(IdentityError::ClusterMismatch { directory, found: identity.cluster, expected });
        }
        let given = match &claim.role {
            StartupRole::Joined { node, .. } => Some(*node),
            StartupRole::InitialMember { .. } => None,
        };
        if let Some(expected) = claim.node.or(given).filter(|expected| *expected != identity.node) {
            return Err(IdentityError::NodeMismatch { directory, found: identity.node, expected });
        }
        if let StartupRole::InitialMember { members, .. } = &claim.role
            && !members.is_empty()
            && *members != identity.members
        {
            let found = identity.members.clone();
            let expected = members.clone();
            return Err(IdentityError::MembersMismatch { directory, found, expected });
        }
        Ok(())
    }
}

pub(super) fn is_encrypted(directory: &Path) -> Result<bool, IdentityError> {
    Ok(read(directory)?.is_some_and(|record| record.is_encrypted))
}

/// Durably marks or unmarks a directory whose start is recorded. Builds that cannot decrypt refuse a marked one.
pub(super) fn set_encrypted(directory: &Path, is_encrypted: bool) -> Result<(), IdentityError> {
    match read(directory)?.filter(|record| record.is_encrypted != is_encrypted) {
        Some(record) => write(directory, &IdentityRecord { is_encrypted, ..record }),
        None => Ok(()),
    }
}

fn read(directory: &Path) -> Result<Option<IdentityRecord>, IdentityError> {
    let file = directory.join(FILE);
    match fs::read(&file) {
        Ok(bytes) => decode(&bytes).map(Some).map_err(|why| IdentityError::Corrupt { file, why }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(why) => Err(IdentityError::Io { directory: directory.to_owned(), operation: "read its identity", why }),
    }
}

fn write(directory: &Path, record: &IdentityRecord) -> Result<(), IdentityError> {
    let written = atomic_file::replace(directory, FILE, encode(record).as_bytes());
    written.map_err(|why| IdentityError::Io { directory: directory.to_owned(), operation: "write its identity", why })
}

fn encode(record: &IdentityRecord) -> String {
    let mut text = format!("{}\n", if record.is_encrypted { HEADER_ENCRYPTED } else { HEADER });
    if let Some(directory) = record.directory {
        text.push_str(&format!("directory {directory:032x}\n"));
    }
    if let Some((cluster, node)) = record.member {
        text.push_str(&format!("cluster {cluster}\nnode {node}\n"));
    }
    text.push_str(&format!("start {}\ncreated {}\n", record.start, record.created_ms));
    for member in &record.members {
        text.push_str(&format!("member {member}\n"));
    }
    let crc = crc32fast::hash(text.as_bytes());
    text.push_str(&format!("crc {crc:08x}\n"));
    text
}

/// Why an identity file cannot be parsed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Corruption {
    #[error("it is not UTF-8")]
    NotUtf8,
    #[error("it begins with {0:?}, expected {HEADER:?}")]
    Header(String),
    #[error("its checksum is missing")]
    NoChecksum,
    #[error("checksum mismatch")]
    Checksum,
    #[error("line {0:?}")]
    Line(String),
    #[error("{0} is missing")]
    Missing(&'static str),
    #[error("{0} is {1:?}")]
    NotANumber(&'static str, String),
    #[error("invalid cluster id")]
    ClusterId,
    #[error("it names a cluster without a node, or a node without a cluster")]
    HalfMember,
    #[error("invalid directory number")]
    DirectoryNumber,
    #[error("the directory line does not match format {0:?}")]
    DirectoryLine(String),
}

fn decode(bytes: &[u8]) -> Result<IdentityRecord, Corruption> {
    let text = std::str::from_utf8(bytes).map_err(|_| Corruption::NotUtf8)?;
    let first = text.lines().next().unwrap_or_default();
    let has_directory = [HEADER, HEADER_ENCRYPTED].contains(&first);
    if !has_directory && ![HEADER_WITHOUT_DIRECTORY, HEADER_WITHOUT_MEMBERS].contains(&first) {
        return Err(Corruption::Header(first.to_owned()));
    }
    let body = text.rfind("crc ").map(|at| text.split_at(at)).ok_or(Corruption::NoChecksum)?;
    if body.1 != format!("crc {:08x}\n", crc32fast::hash(body.0.as_bytes())) {
        return Err(Corruption::Checksum);
    }
    let mut fields: BTreeMap<&str, &str> = BTreeMap::new();
    let mut members = BTreeSet::new();
    for line in body.0.lines().skip(1) {
        let (name, value) = line.split_once(' ').ok_or_else(|| Corruption::Line(line.to_owned()))?;
        match name {
            "member" => drop(members.insert(NodeId(value.parse().map_err(|_| Corruption::Line(line.to_owned()))?))),
            // Older formats list keyspaces; the cluster map supersedes them.
            "keyspace" if !has_directory => {}
            "directory" | "cluster" | "node" | "start" | "created" if fields.insert(name, value).is_none() => {}
            _ => return Err(Corruption::Line(line.to_owned())),
        }
    }
    let number = |name: &'static str| {
        let text = fields.get(name).ok_or(Corruption::Missing(name))?;
        text.parse::<u64>().map_err(|_| Corruption::NotANumber(name, (*text).to_owned()))
    };
    let member = match (fields.get("cluster"), fields.get("node")) {
        (None, None) if has_directory => None,
        (Some(cluster), Some(_)) => {
            Some((ClusterId::parse(cluster).ok_or(Corruption::ClusterId)?, NodeId(number("node")?)))
        }
        _ => return Err(Corruption::HalfMember),
    };
    let directory = match fields.get("directory") {
        Some(text) => Some(u128::from_str_radix(text, 16).map_err(|_| Corruption::DirectoryNumber)?),
        None => None,
    };
    if directory.is_some() != has_directory {
        return Err(Corruption::DirectoryLine(first.to_owned()));
    }
    Ok(IdentityRecord {
        directory,
        member,
        start: StartCount(number("start")?),
        created_ms: number("created")?,
        members,
        is_encrypted: first == HEADER_ENCRYPTED,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::mutate::mutate;

    const CLUSTER: ClusterId = ClusterId(*b"0123456789abcdef");
    const DIRECTORY: u128 = 0x0011_2233_4455_6677_8899_aabb_ccdd_eeff;

    /// Format 3, byte for byte.
    const FIXTURE: &str = "kvorum identity 3\ndirectory 00112233445566778899aabbccddeeff\n\
                       cluster 30313233343536373839616263646566\nnode 2\nstart 7\ncreated 1700000000000\n\
                       member 1\nmember 2\nmember 3\ncrc 6ac6cbb1\n";

    /// Format 3 of a node that has not finished joining.
    const FIXTURE_JOINING: &str = "kvorum identity 3\ndirectory 00112233445566778899aabbccddeeff\nstart 0\n\
                       created 1700000000000\ncrc c754d558\n";

    /// Format 2, byte for byte.
    const FIXTURE_2: &str = "kvorum identity 2\ncluster 30313233343536373839616263646566\nnode 2\nstart 7\n\
                       created 1700000000000\nmember 1\nmember 2\nmember 3\nkeyspace 1 default\ncrc 1da02f5a\n";

    /// Format 1, which has no members.
    const FIXTURE_1: &str = "kvorum identity 1\ncluster 30313233343536373839616263646566\nnode 2\nstart 7\n\
                       created 1700000000000\nkeyspace 1 default\ncrc 1608646b\n";

    fn members() -> BTreeSet<NodeId> {
        BTreeSet::from([NodeId(1), NodeId(2), NodeId(3)])
    }

    fn claim() -> IdentityClaim {
        IdentityClaim {
            cluster: Some(CLUSTER),
            node: Some(NodeId(2)),
            role: StartupRole::InitialMember {
                cluster_if_new: ClusterId([9; 16]),
                node: NodeId(2),
                members: members(),
            },
            directory_if_new: DIRECTORY,
            now_ms: 1_700_000_000_000,
        }
    }

    fn joined(node: u64) -> IdentityClaim {
        IdentityClaim {
            cluster: None,
            node: None,
            role: StartupRole::Joined { cluster: CLUSTER, node: NodeId(node) },
            ..claim()
        }
    }

    fn record() -> IdentityRecord {
        IdentityRecord {
            directory: Some(DIRECTORY),
            member: Some((CLUSTER, NodeId(2))),
            start: StartCount(7),
            created_ms: 1_700_000_000_000,
            members: members(),
            is_encrypted: false,
        }
    }

    #[test]
    fn format_4_golden_bytes() {
        let fixture = FIXTURE.replace("identity 3", "identity 4 (encrypted data)").replace("6ac6cbb1", "da905096");
        let encrypted = IdentityRecord { is_encrypted: true, ..record() };
        assert_eq!(encode(&encrypted), fixture);
        assert_eq!(decode(fixture.as_bytes()), Ok(encrypted));
    }

    fn upgraded(fixture: &str) -> Identity {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join(FILE), fixture).unwrap();
        DataDirectory::open(root.path()).unwrap().record_start(&claim()).unwrap()
    }

    #[test]
    fn format_3_golden_bytes() {
        assert_eq!(encode(&record()), FIXTURE);
        assert_eq!(decode(FIXTURE.as_bytes()), Ok(record()));
        let joining = IdentityRecord { member: None, start: StartCount(0), members: BTreeSet::new(), ..record() };
        assert_eq!(encode(&joining), FIXTURE_JOINING);
        assert_eq!(decode(FIXTURE_JOINING.as_bytes()), Ok(joining));
    }

    #[test]
    fn formats_1_and_2_are_read_and_upgraded() {
        assert_eq!(decode(FIXTURE_2.as_bytes()), Ok(IdentityRecord { directory: None, ..record() }));
        let without = IdentityRecord { directory: None, members: BTreeSet::new(), ..record() };
        assert_eq!(decode(FIXTURE_1.as_bytes()), Ok(without));
        for fixture in [FIXTURE_1, FIXTURE_2] {
            let identity = upgraded(fixture);
            assert_eq!((identity.directory, identity.start, identity.members), (DIRECTORY, StartCount(8), members()));
        }
    }

    #[test]
    fn every_bit_flip_is_detected() {
        for fixture in [FIXTURE, FIXTURE_JOINING] {
            for index in 0..fixture.len() {
                for bit in 0..8 {
                    let mut bytes = fixture.as_bytes().to_vec();
                    bytes[index] ^= 1 << bit;
                    assert!(decode(&bytes).is_err(), "bit {bit} of byte {index}");
                }
            }
        }
    }

    /// Also mutates the body under a valid checksum.
    #[test]
    fn fuzz_input_is_rejected_or_round_trips() {
        bolero::check!().with_iterations(2_000).with_max_len(300).for_each(|input: &[u8]| {
            assert!(decode(input).is_err(), "random input has no valid checksum");
            for fixture in [FIXTURE, FIXTURE_JOINING, FIXTURE_2, FIXTURE_1] {
                let (body, _) = fixture.split_at(fixture.len() - "crc 12345678\n".len());
                let mut bytes = mutate(body.as_bytes(), input);
                bytes.extend_from_slice(format!("crc {:08x}\n", crc32fast::hash(&bytes)).as_bytes());
                if let Ok(record) = decode(&bytes)
                    && record.directory.is_some()
                {
                    assert_eq!(decode(encode(&record).as_bytes()), Ok(record));
                }
            }
        });
    }

    #[test]
    fn start_count_increases_on_every_start() {
        let root = tempfile::tempdir().unwrap();
        for start in 1..4 {
            let directory = DataDirectory::open(&root.path().join("data")).unwrap();
            assert_eq!(directory.record_start(&claim()).unwrap().start, StartCount(start));
        }
    }

    #[test]
    fn generated_cluster_id_is_kept() {
        let root = tempfile::tempdir().unwrap();
        let directory = DataDirectory::open(root.path()).unwrap();
        let alone = |fresh| IdentityClaim {
            cluster: None,
            role: StartupRole::InitialMember {
                cluster_if_new: ClusterId([fresh; 16]),
                node: NodeId(2),
                members: BTreeSet::new(),
            },
            ..claim()
        };
        let identity = directory.record_start(&alone(9)).unwrap();
        assert_eq!((identity.cluster, identity.members), (ClusterId([9; 16]), BTreeSet::from([NodeId(2)])));
        assert_eq!(directory.record_start(&alone(1)).unwrap().cluster, ClusterId([9; 16]));
    }

    #[test]
    fn mismatched_identity_is_rejected() {
        let root = tempfile::tempdir().unwrap();
        let directory = DataDirectory::open(root.path()).unwrap();
        directory.record_start(&claim()).unwrap();
        let cluster = IdentityClaim { cluster: Some(ClusterId([7; 16])), ..claim() };
        assert!(matches!(directory.record_start(&cluster), Err(IdentityError::ClusterMismatch { .. })));
        let node = IdentityClaim { node: Some(NodeId(3)), ..claim() };
        assert!(matches!(directory.record_start(&node), Err(IdentityError::NodeMismatch { .. })));
        let others = BTreeSet::from([NodeId(1), NodeId(2), NodeId(4)]);
        let role = StartupRole::InitialMember { cluster_if_new: CLUSTER, node: NodeId(2), members: others };
        let why = directory.record_start(&IdentityClaim { role, ..claim() }).unwrap_err().to_string();
        assert!(why.contains("bootstrapped with the nodes 1, 2, 3, but the configuration lists 1, 2, 4"), "{why}");
        assert_eq!(directory.record_start(&claim()).unwrap().start, StartCount(2), "rejected starts are not counted");
    }

    /// The number is durable before the join request, so a repeated request gets the same node id.
    #[test]
    fn directory_number_survives_interrupted_join() {
        let root = tempfile::tempdir().unwrap();
        let directory = DataDirectory::open(root.path()).unwrap();
        assert_eq!(directory.state().unwrap(), DirectoryState::Empty);
        assert_eq!(directory.directory_number(5, 1).unwrap(), 5);
        drop(directory);
        let directory = DataDirectory::open(root.path()).unwrap();
        assert_eq!(directory.state().unwrap(), DirectoryState::Joining);
        assert_eq!(directory.directory_number(6, 2).unwrap(), 5, "the number of the start that was interrupted");
        let why = directory.record_start(&claim()).unwrap_err().to_string();
        assert!(why.contains("start it with --join"), "{why}");
        let identity = directory.record_start(&joined(4)).unwrap();
        assert_eq!((identity.directory, identity.node, identity.start), (5, NodeId(4), StartCount(1)));
        let state = DirectoryState::Member { cluster: CLUSTER, node: NodeId(4), initial_member_count: 0 };
        assert_eq!(directory.state().unwrap(), state);
        assert!(matches!(directory.record_start(&joined(5)), Err(IdentityError::NodeMismatch { .. })));
        assert_eq!(directory.record_start(&joined(4)).unwrap().start, StartCount(2));
    }

    #[test]
    fn locked_directory_cannot_be_opened_twice() {
        let root = tempfile::tempdir().unwrap();
        let first = DataDirectory::open(root.path()).unwrap();
        assert!(matches!(DataDirectory::open(root.path()), Err(IdentityError::Locked(_))));
        drop(first);
        assert!(DataDirectory::open(root.path()).is_ok());
    }

    #[test]
    fn failure_to_create_directory_is_a_one_line_error() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("file"), b"").unwrap();
        let error = DataDirectory::open(&root.path().join("file/data")).unwrap_err().to_string();
        assert!(error.contains("cannot create it"), "{error}");
        assert!(!error.contains('\n'));
    }
}
