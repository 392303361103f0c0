//! Tests of configuration parsing and validation.

use super::*;
use kvorum_api::{KeyspaceId, Mode, ReadLevel, Sharding, WriteAck};
use kvorum_storage::command::ChangeImages;

const CLUSTER: &str = r#"
[cluster]
id = "000102030405060708090a0b0c0d0e0f"

[[cluster.nodes]]
id = 2
client = "127.0.0.1:7102"
peer = "127.0.0.1:7202"

[[cluster.nodes]]
id = 1
client = "127.0.0.1:7101"
peer = "127.0.0.1:7201"

[[keyspaces]]
name = "orders"
value_bytes_max = "4MiB"
read_level = "local"
changes = "new"

[[keyspaces]]
name = "carts"
"#;

fn parse(text: &str) -> Result<Config, ConfigError> {
    Config::parse(Some(text), [])
}

fn error_of(text: &str) -> String {
    parse(text).expect_err("must be refused").to_string()
}

#[test]
fn defaults_are_one_loopback_node_with_one_keyspace() {
    let config = Config::parse(None, []).unwrap();
    assert_eq!(config.cluster, None);
    assert!(config.initial_members.is_empty() && config.node.id.is_none() && config.key_file.is_none());
    assert_eq!(config.raft.hibernate_after, Some(std::time::Duration::from_secs(10)));
    assert_eq!(config.node.data, Path::new("./kvorum-data"));
    assert!(config.non_loopback_addresses().is_empty());
    assert_eq!(config.keyspaces.len(), 1);
    assert_eq!((config.keyspaces[0].name.as_str(), config.keyspaces[0].id), ("default", KeyspaceId(1)));
}

#[test]
fn static_cluster_is_parsed() {
    let config = parse(CLUSTER).unwrap();
    assert_eq!(config.cluster.unwrap().to_string(), "000102030405060708090a0b0c0d0e0f");
    assert_eq!(config.initial_members.iter().map(|member| member.id.0).collect::<Vec<_>>(), [1, 2]);
    let orders = &config.keyspaces[0];
    assert_eq!((orders.id, orders.limits.value_bytes_max), (KeyspaceId(1), 4 << 20));
    assert_eq!((orders.spec.read_level, orders.spec.images), (Some(ReadLevel::Local), Some(ChangeImages::New)));
    assert_eq!((config.keyspaces[1].id, config.keyspaces[1].spec.images), (KeyspaceId(2), None));
}

#[test]
fn keyspace_settings_are_parsed() {
    let more = "shard_by = \"hash:8\"\nreplicas = 5\nread_level = \"bounded:200ms\"\nleases = true\n";
    let config = parse(&format!("{CLUSTER}{more}")).unwrap();
    let spec = &config.keyspaces[1].spec;
    assert_eq!((spec.sharding, spec.shards, spec.replicas), (Some(Sharding::Hash), Some(8), Some(5)));
    assert_eq!(spec.read_level, Some(ReadLevel::Bounded(std::time::Duration::from_millis(200))));
    assert_eq!(spec.has_leases, Some(true));
    let split = parse(&format!("{CLUSTER}split_at = [\"g\", \"p\"]\n")).unwrap();
    let spec = &split.keyspaces[1].spec;
    assert_eq!((spec.sharding, spec.split_at.len(), spec.replicas), (Some(Sharding::Range), 2, None));
}

#[test]
fn invalid_advertised_addresses_are_rejected() {
    assert!(error_of("[node]\nadvertise_client = \"here\"\n").contains("is not host:port"));
    assert!(error_of("[node]\nadvertise_peer = \"here:0\"\n").contains("is not host:port"));
    let config = parse("[node]\nadvertise_peer = \"node-1.example:7201\"\n").unwrap();
    assert_eq!(config.node.advertise_peer.as_deref(), Some("node-1.example:7201"));
}

#[test]
fn effective_configuration_round_trips() {
    let config = parse(CLUSTER).unwrap();
    let again = parse(&config.to_toml()).unwrap();
    assert_eq!(config.to_toml(), again.to_toml());
    assert_eq!(config.keyspaces, again.keyspaces);
}

#[test]
fn non_loopback_address_requires_tls_or_insecure() {
    let refused = error_of("[node]\nlisten_client = \"0.0.0.0:7101\"\n");
    assert!(refused.starts_with("node.listen_client 0.0.0.0:7101 is not a loopback address"), "{refused}");
    assert!(refused.contains("node.insecure = true"), "{refused}");
    let config = parse("[node]\nlisten_client = \"0.0.0.0:7101\"\ninsecure = true\n").unwrap();
    assert_eq!(config.non_loopback_addresses().len(), 1);
    assert!(parse("[node]\nlisten_peer = \"0.0.0.0:7201\"\n").is_ok());
    let open = "[node]\nlisten_admin = \"0.0.0.0:7301\"\n";
    assert!(error_of(open).contains("tls.cert_file"));
    let secured = format!("{open}listen_client = \"0.0.0.0:7101\"\n[tls]\ncert_file = \"a\"\nkey_file = \"b\"\n");
    assert_eq!(parse(&secured).unwrap().non_loopback_addresses(), []);
}

#[test]
fn ap_keyspace_accepts_only_ap_read_levels() {
    let carts = "[[keyspaces]]\nname = \"carts\"\nmode = \"ap\"\n";
    let config = parse(&format!("{carts}read_level = \"quorum\"\nwrite_ack = \"one\"\n")).unwrap();
    let spec = &config.keyspaces[0].spec;
    assert_eq!((spec.mode, spec.read_level), (Some(Mode::Ap), Some(ReadLevel::Quorum)));
    assert_eq!((spec.write_ack, spec.has_leases, spec.images), (Some(WriteAck::One), None, None));
    let refused = error_of(&format!("{carts}read_level = \"local\"\n"));
    assert!(refused.contains("ap keyspaces do not have: use session, one, quorum, all"), "{refused}");
    let refused = error_of("[[keyspaces]]\nname = \"orders\"\nread_level = \"one\"\n");
    assert!(refused.contains("cp keyspaces do not have: use linearizable"), "{refused}");
}

#[test]
fn invalid_cluster_section_is_rejected() {
    assert!(error_of(&CLUSTER.replace("id = 2", "id = 1")).contains("given twice"));
    assert!(error_of(&CLUSTER.replace("7202", "7201")).contains("twice"));
    assert!(error_of(&CLUSTER.replace("0e0f", "0e")).contains("32 hexadecimal digits"));
    assert!(error_of(&CLUSTER.replace("[cluster]\nid", "[cluster]\n#")).contains("cluster.id is missing"));
    assert!(error_of(&CLUSTER.replace("127.0.0.1:7102", "localhost")).contains("not host:port"));
    assert!(error_of(&format!("{CLUSTER}\n[node]\nid = 3\n")).contains("not among [[cluster.nodes]]"));
}

#[test]
fn invalid_keyspaces_are_rejected() {
    assert!(error_of(&CLUSTER.replace("carts", "orders")).contains("given twice"));
    for name in ["9 lives", "Carts", "c_arts", "c.arts", "", &"c".repeat(65)] {
        assert!(error_of(&CLUSTER.replace("carts", name)).contains("is not a valid name"), "{name}");
    }
    assert_eq!(parse(&CLUSTER.replace("carts", "9-lives")).unwrap().keyspaces[1].name, "9-lives");
    assert!(error_of(&CLUSTER.replace("4MiB", "17MiB")).contains("16MiB"));
    assert!(error_of(&CLUSTER.replace("4MiB", "0B")).contains("1B to 16MiB"));
    assert!(error_of(&CLUSTER.replace("\"carts\"", "\"carts\"\nid = 1")).contains("unknown field keyspaces.id"));
    let with = |more: &str| error_of(&format!("{CLUSTER}{more}\n"));
    assert!(with("replicas = 2").contains("keyspaces.replicas of \"carts\" is 2: write an odd number"));
    assert!(with("replicas = 9").contains("from 1 to 7"));
    assert!(with("shard_by = \"hash\"").contains("write \"range\" or \"hash:8\""));
    assert!(with("shard_by = \"hash:0\"").contains("from 1 to 4096"));
    assert!(with("shard_by = \"hash:2\"\nsplit_at = [\"m\"]").contains("cannot be combined with hash sharding"));
    assert!(with("split_at = [\"p\", \"g\"]").contains("ascending order"));
    assert!(with("split_at = [\"\"]").contains("ascending order"));
    assert!(with("split_at = \"g\"").contains("write a list of strings"));
    assert!(with("read_level = \"bounded\"").contains("bounded:200ms"));
    assert!(with("read_level = \"bounded:200\"").contains("has no unit"));
    assert!(with("read_level = \"quorum\"").contains("cp keyspaces do not have"));
    assert!(error_of("[[keyspaces]]\nmode = \"cp\"\n").contains("keyspaces.name is missing"));
}

#[test]
fn inconsistent_timings_and_sizes_are_rejected() {
    assert!(error_of("[raft]\nheartbeat = \"900ms\"\n").contains("at most half of raft.election_min"));
    assert!(error_of("[raft]\nlazy_follower_delay_max = \"1s\"\n").starts_with("raft.lazy_follower_delay_max "));
    assert!(
        error_of("[raft]\ncross_shard_batch_delay_max = \"1s\"\n").starts_with("raft.cross_shard_batch_delay_max ")
    );
    assert!(error_of("[raft]\nelection_max = \"1s\"\n").contains("longer than raft.election_min"));
    assert!(error_of("[limits]\nrequest_timeout_default = \"2m\"\n").contains("limits.request_timeout_max"));
    assert!(error_of("[limits]\nrequest_bytes_in_flight_max = \"1MiB\"\n").contains("the largest request"));
    assert!(error_of("[storage]\njournal_bytes_max = \"64MiB\"\n").contains("twice storage.journal_segment"));
    assert!(error_of("[storage]\njournal_segment = \"1MiB\"\n").contains("between 34MiB"));
    assert!(error_of("[node]\nlisten_peer = \"7201\"\n").contains("write ip:port"));
}

#[test]
fn balance_defaults_overrides_and_validation() {
    let balance = Config::parse(None, []).unwrap().balance;
    assert!(balance.enabled);
    assert_eq!((balance.replace_after.as_secs(), balance.moves_per_node), (600, 2));
    assert_eq!(balance.move_bytes_per_second, 64 << 20);
    let written =
        "[balance]\nenabled = false\nreplace_after = \"2s\"\nmoves_per_node = 1\nmove_bytes_per_second = \"0B\"\n";
    let balance = parse(written).unwrap().balance;
    assert!(!balance.enabled);
    assert_eq!((balance.moves_per_node, balance.move_bytes_per_second), (1, 0));
    for (field, text) in [
        ("balance.replace_after", "replace_after = \"1999ms\""),
        ("balance.replace_after", "replace_after = 5"),
        ("balance.recover_after", "recover_after = \"1s\""),
        ("balance.moves_per_node", "moves_per_node = 0"),
        ("balance.load_window", "load_window = \"0s\""),
        ("balance.splits_max", "splits_max = 0"),
        ("balance.move_bytes_per_second", "move_bytes_per_second = \"4KiB\""),
        ("replace_after", "replaceafter = \"5s\""),
    ] {
        let message = error_of(&format!("[balance]\n{text}\n"));
        assert!(message.contains(field), "{text}: {message}");
    }
}

#[test]
fn leaders_default_to_auto_in_cp_while_the_balancer_runs() {
    for (text, expected) in [
        ("", Some(LeaderMode::Auto)),
        ("leaders = \"spread\"", Some(LeaderMode::Spread)),
        ("mode = \"ap\"", None),
        ("[balance]\nenabled = false", None),
    ] {
        let config = parse(&format!("[[keyspaces]]\nname = \"k\"\n{text}\n")).unwrap();
        let spec = config.with_default_placement(config.keyspaces[0].spec.clone());
        assert_eq!(spec.options.layout.leaders, expected, "{text}");
    }
}

#[test]
fn splits_default_to_auto_in_cp_ranges_while_the_balancer_runs() {
    for (text, expected) in [
        ("", Some(SplitMode::Auto)),
        ("split = \"manual\"", Some(SplitMode::Manual)),
        ("split = \"off\"", Some(SplitMode::Off)),
        ("shard_by = \"hash:2\"", None),
        ("mode = \"ap\"", None),
        ("[balance]\nenabled = false", None),
    ] {
        let config = parse(&format!("[[keyspaces]]\nname = \"k\"\n{text}\n")).unwrap();
        let spec = config.with_default_placement(config.keyspaces[0].spec.clone());
        assert_eq!(spec.options.layout.split, expected, "{text}");
    }
}
