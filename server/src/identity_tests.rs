//! Tests of the identity file and directory lock.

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
        role: StartupRole::InitialMember { cluster_if_new: ClusterId([9; 16]), node: NodeId(2), members: members() },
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
    }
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
