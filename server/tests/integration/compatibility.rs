//! The two compatibility promises, against what the releases left in `tests/released`.

#[rustfmt::skip]
#[path = "../released/6dbf6f1.rs"]
#[allow(dead_code, reason = "its `main` is not run")]
mod released_program;

#[path = "../released/carts.rs"]
#[allow(dead_code, reason = "its `main` is not run")]
mod carts_program;

use crate::cluster::{
    CLUSTER, Cluster, Kvd, http, kvd,
    program::{self, Run, kvctl},
    wait_until,
};
use crate::resp::{Redis, strings};
use crate::{backup::connect, conversion::convert_now};
use kvorum_api::{feature::FEATURE_VERSION_MIN, proto};
use kvorum_client::{Client, FailureKind, Options, Transport};
use prost::Message as _;
use prost_types::FileDescriptorSet;
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

pub(crate) const FIRST: &str = "6dbf6f1";
pub(crate) const SECOND: &str = "b1764067";
pub(crate) const THIRD: &str = "79f1e03a";
pub(crate) const FOURTH: &str = "91a38849";
/// The releases whose interfaces are recorded too.
const RELEASES: [&str; 3] = [FIRST, SECOND, THIRD];

fn released(release: &str, extension: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/released/{release}.{extension}"))
}

pub(crate) fn released_text(release: &str, extension: &str) -> String {
    fs::read_to_string(released(release, extension)).unwrap()
}

#[test]
fn released_configuration_keys_are_known() {
    for release in [SECOND, THIRD] {
        let output = kvd().arg("--config").arg(released(release, "toml")).arg("--print-config").output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
}

/// The file sets every key that the first release has.
#[tokio::test]
async fn released_configuration_starts_a_node_with_the_released_metrics() {
    let root = tempfile::tempdir().unwrap();
    let mut node = Kvd::new(1, root.path());
    fs::write(root.path().join("free"), (1_u64 << 40).to_string()).unwrap();
    crate::cluster::key_file(root.path());
    let ports = [("7101", node.ports.client), ("7201", node.ports.peer), ("7301", node.ports.admin)];
    let text = ports.iter().fold(released_text(FIRST, "toml"), |text, (from, to)| {
        text.replace(&format!(":{from}\""), &format!(":{to}\""))
    });
    fs::write(root.path().join("node.toml"), text.replace("\"./", &format!("\"{}/", root.path().display()))).unwrap();
    node.start();
    node.ready().await;
    for keyspace in ["orders", "carts"] {
        program::kvctl_at(&[node.address()], &["-k", keyspace, "put", "boat", "blue"]).await.ok();
        program::kvctl_at(&[node.address()], &["-k", keyspace, "scan"]).await.ok();
    }
    let names = RELEASES.map(|release| released_text(release, "metrics")).concat();
    let missing = || {
        let (_, page) = http(node.ports.admin, "/metrics").unwrap();
        names.lines().filter(|name| !page.contains(&format!("# TYPE {name}"))).collect::<Vec<_>>()
    };
    let all = wait_until("the released metrics", || async { missing().is_empty().then_some(()) });
    assert!(tokio::time::timeout(Duration::from_secs(20), all).await.is_ok(), "{:?}", missing());
}

/// Each line of the file is a program with a command, a colon, and its flags.
#[test]
fn released_flags_are_known() {
    let lines = RELEASES.map(|release| released_text(release, "flags")).concat();
    let mut checked = BTreeSet::new();
    for line in lines.lines() {
        let (command, flags) = line.split_once(':').unwrap();
        let (name, command) = command.split_once(' ').unwrap_or((command, ""));
        for flag in flags.split_whitespace() {
            if !checked.insert((name, command, flag)) {
                continue;
            }
            let mut program = if name == "kvd" { kvd() } else { Command::new(program::program()) };
            // Parsing ends at the last argument, so nothing runs, and the error names the first unknown one.
            let output = program.args(command.split_whitespace()).args([flag, "--not-a-flag"]).output().unwrap();
            let error = String::from_utf8_lossy(&output.stderr);
            let is_unknown = error.contains(&format!("unexpected argument '{flag}'")) || error.contains("unrecognized");
            assert!(!is_unknown && output.status.code() == Some(2), "{line}: {flag}: {error}");
        }
    }
}

/// Each line of the file is an exit code, a command line and, after ` => `, what the output contains. `./dev compat`
/// runs this with the released `kvctl` too.
#[tokio::test]
async fn released_command_lines_work() {
    let cluster = Cluster::start(3).await;
    for line in released_text(FIRST, "commands").lines() {
        let (command, expected) = line.split_once(" => ").unwrap_or((line, ""));
        let words: Vec<&str> = command.split(' ').collect();
        let run = kvctl(&cluster, &words[1..]).await;
        assert!(run.code.to_string() == words[0] && run.out.contains(expected), "{line}: {run:?}");
    }
    // The first two releases have no such flag.
    if kvctl(&cluster, &["keyspace", "create", "--help"]).await.out.contains("--leaders") {
        kvctl(&cluster, &["keyspace", "create", "apart", "--leaders", "spread"]).await.ok();
        assert_eq!(leaders_of(&cluster, "apart").await, "spread");
    }
}

/// `./dev compat` names a build of the program with a released client. Otherwise it runs with this build's.
#[tokio::test]
async fn gets_and_puts_go_on_through_conversions() {
    let cluster = Cluster::start(3).await;
    kvctl(&cluster, &["keyspace", "create", "carts", "--shard-by", "range"]).await.ok();
    let client = connect(&cluster);
    let load = async {
        if let Some(path) = std::env::var_os("KVORUM_TEST_RELEASED_CARTS") {
            let mut command = Command::new(path);
            command.args(cluster.endpoints());
            let status = tokio::task::spawn_blocking(move || command.status()).await.unwrap().unwrap();
            assert!(status.success(), "the released client failed: see its output");
        } else {
            Box::pin(carts_program::run(cluster.endpoints())).await;
        }
    };
    let convert = async {
        wait_for_more_rounds(&client).await;
        for change in ["--shard-by hash:2", "--mode ap", "--shard-by hash:3", "--mode cp"] {
            println!("converting with {change}");
            convert_now(&cluster, &format!("carts {change}")).await;
            wait_for_more_rounds(&client).await;
        }
        client.keyspace("default").put("stop", "now").await.unwrap();
    };
    tokio::join!(Box::pin(load), Box::pin(convert));
}

async fn wait_for_more_rounds(client: &Client) {
    for worker in 0..carts_program::WORKERS {
        let before = rounds_of(client, worker).await;
        wait_until("more rounds", || async { (rounds_of(client, worker).await > before + 2).then_some(()) }).await;
    }
}

async fn rounds_of(client: &Client, worker: usize) -> u64 {
    let reply = client.keyspace("carts").get(worker.to_string()).await.unwrap();
    reply.entry.map_or(0, |entry| String::from_utf8_lossy(&entry.value).parse().unwrap())
}

/// Generated Rust types are public and exhaustive, so a released message cannot even gain a field.
#[test]
fn released_protobuf_messages_and_methods_are_unchanged() {
    let old_files = RELEASES.map(|release| {
        FileDescriptorSet::decode(&fs::read(released(release, "descriptors")).unwrap()[..]).unwrap().file
    });
    let new = FileDescriptorSet::decode(proto::DESCRIPTORS).unwrap();
    assert!(old_files[0].len() == 3 && old_files[1].len() > 3);
    for old in old_files.iter().flatten() {
        let new = new.file.iter().find(|new| (&new.name, &new.package) == (&old.name, &old.package)).unwrap();
        assert!(old.enum_type.iter().all(|old| new.enum_type.contains(old)));
        for message in &old.message_type {
            assert!(new.message_type.contains(message), "message {} has changed", message.name());
        }
        for service in &old.service {
            assert!(new.service.contains(service), "service {} has changed", service.name());
        }
    }
}

#[test]
fn live_protocol_only_adds_to_the_released_one() {
    let live = FileDescriptorSet::decode(kvorum_api::live::DESCRIPTORS).unwrap();
    let file = |name: &str| live.file.iter().find(|file| file.name() == name).unwrap();
    for old in FileDescriptorSet::decode(proto::DESCRIPTORS).unwrap().file {
        // Nothing moves to another file, because generated code is named after that.
        let new = file(old.name());
        assert!(old.enum_type.iter().all(|old| new.enum_type.contains(old)));
        for old in &old.message_type {
            let new = new.message_type.iter().find(|new| new.name == old.name);
            let new = new.unwrap_or_else(|| panic!("message {} has moved", old.name()));
            let keeps_types =
                new.nested_type.starts_with(&old.nested_type) && new.enum_type.starts_with(&old.enum_type);
            assert!(new.field.starts_with(&old.field) && keeps_types, "message {} has changed", old.name());
        }
        for old in &old.service {
            let new = new.service.iter().find(|new| new.name == old.name).unwrap();
            let signature = |it: &prost_types::MethodDescriptorProto| prost_types::MethodDescriptorProto {
                options: None,
                ..it.clone()
            };
            let keeps = |old| new.method.iter().any(|new| signature(new) == signature(old));
            assert!(old.method.iter().all(keeps), "service {} has changed", old.name());
        }
    }
}

#[tokio::test]
async fn released_program_compiles_and_runs() {
    // Written out without `..` and `_`, as a program may: these stop compiling when a field or variant is added.
    let Options {
        timeout: _,
        attempt_timeout: _,
        connect_timeout: _,
        backoff_min: _,
        backoff_max: _,
        avoid: _,
        slow: _,
        traceparent: _,
        transport: Transport::Stream | Transport::Unary,
        in_flight_operations_max: _,
        in_flight_bytes_max: _,
    } = Options::default();
    use FailureKind::{Conflict, Denied, Request, Throttled, Unavailable};
    let (Request | Denied | Throttled | Conflict | Unavailable) = Request;
    released_program::tour(Cluster::start(1).await.endpoints()).await.unwrap();
}

/// Starts a cluster on a release's archive: the directories of three nodes, two of which were killed.
pub(crate) fn start_on_released_data(release: &str) -> Cluster {
    let mut cluster = prepare_released_data(release);
    cluster.nodes.iter_mut().for_each(Kvd::start);
    cluster
}

/// As [`start_on_released_data`], but starts no node.
pub(crate) fn prepare_released_data(release: &str) -> Cluster {
    let root = tempfile::tempdir().unwrap();
    let mut tar = Command::new("tar");
    assert!(tar.arg("-xzf").arg(released(release, "tar.gz")).current_dir(root.path()).status().unwrap().success());
    let id = fs::read_to_string(root.path().join("cluster.id")).unwrap();
    let cluster = Cluster::prepare(root, 3);
    let storage_key = cluster.root().join("storage.key");
    for node in &cluster.nodes {
        fs::rename(cluster.root().join(format!("data{}", node.id)), node.data()).unwrap();
        // The text continues the section `[node]`.
        let zone = if release == FOURTH { format!("zone = \"z{}\"\n", node.id) } else { String::new() };
        let is_encrypted = node.data().join("keyring").exists();
        let mut extra =
            if is_encrypted { format!("[encryption]\nkey_file = {storage_key:?}\n") } else { String::new() };
        if [THIRD, FOURTH].contains(&release) {
            extra.push_str("[redis]\ndatabases = [\"jobs\", \"cache\"]\n");
        }
        node.configure(&(zone + &cluster.configuration(&extra).replace(CLUSTER, id.trim())));
    }
    cluster
}

/// Repeats a command until it succeeds, with the archive's administrator token if it has one.
pub(crate) async fn read_with(cluster: &Cluster, arguments: &[&str]) -> Run {
    let token = cluster.root().join("admin.token");
    let mut arguments = arguments.to_vec();
    if token.exists() {
        arguments.extend(["--token-file", token.to_str().unwrap()]);
    }
    let succeeded = || async { Some(kvctl(cluster, &arguments).await).filter(|run| run.code == 0) };
    wait_until(&arguments.join(" "), succeeded).await
}

pub(crate) async fn read(cluster: &Cluster, command: &str) -> Run {
    read_with(cluster, &command.split(' ').collect::<Vec<_>>()).await
}

async fn leaders_of(cluster: &Cluster, keyspace: &str) -> Value {
    let described = read(cluster, &format!("keyspace describe {keyspace} -o json")).await.json();
    described["placement"]["leaders"].clone()
}

pub(crate) fn sorted(run: Run) -> String {
    let mut lines: Vec<&str> = run.out.split_inclusive('\n').collect();
    lines.sort_unstable();
    lines.concat()
}

/// Prints the keyspaces that both archives have.
async fn print_plain_keyspaces(cluster: &Cluster) -> String {
    let printed = [
        read(cluster, "-k ranged export").await.out,
        read(cluster, "-k hashed export").await.out,
        format!("{{\"version\":{}}}\n", read(cluster, "-k ranged get greeting -o json").await.json()["version"]),
        read(cluster, "-k carts export --level all").await.out,
        read(cluster, "-k fast export --level all").await.out,
        read(cluster, "-k likes get article -o raw --level all").await.out + "\n",
        sorted(read(cluster, "-k tags set list article -o raw --level all").await),
        sorted(read(cluster, "-k drafts get page -o raw --level all").await),
    ];
    printed.concat()
}

/// Fails unless the cluster has raised itself to exactly the minimum feature version: only `finalize` goes further.
pub(crate) async fn assert_at_minimum_version(cluster: &Cluster) {
    let version = wait_until("the raise", || async {
        let status = read(cluster, "cluster upgrade status -o json").await.json();
        status["behaviour"].as_u64().filter(|version| *version >= u64::from(FEATURE_VERSION_MIN))
    });
    assert_eq!(version.await, u64::from(FEATURE_VERSION_MIN));
}

#[tokio::test]
async fn released_data_directories_open_whole() {
    Box::pin(assert_first_is_whole(&start_on_released_data(FIRST))).await;
}

/// The expected text is what that release printed.
pub(crate) async fn assert_first_is_whole(cluster: &Cluster) {
    let printed = print_plain_keyspaces(cluster).await;
    assert!(printed == released_text(FIRST, "expected"), "{printed}");
    assert_at_minimum_version(cluster).await;
}

#[tokio::test]
async fn released_data_of_feature_version_4_and_its_backup_open_whole() {
    Box::pin(assert_second_is_whole(&start_on_released_data(SECOND))).await;
}

/// Adds transactions, a mirror, an AP changelog, access control, quotas, a node encrypted at rest, and a backup.
pub(crate) async fn assert_second_is_whole(cluster: &Cluster) {
    let expected = released_text(SECOND, "expected");
    let (before_roles, rest) = expected.split_once("[{\"name\":\"admin\"").unwrap();
    let (roles, after_roles) = rest.split_once('\n').unwrap();

    let mut printed = print_plain_keyspaces(cluster).await;
    printed += &sorted(read(cluster, "-k bank export").await);
    let query = "SELECT region, count(*), sum(total) FROM orders GROUP BY 1 ORDER BY 1";
    printed += &read_with(cluster, &["query", query, "--as", "csv"]).await.out;
    printed += &read(cluster, "-k feed export --level all").await.out;
    assert!(printed == before_roles, "{printed}");

    let roles: Vec<Value> = serde_json::from_str(&format!("[{{\"name\":\"admin\"{roles}")).unwrap();
    let listed = read(cluster, "auth role list -o json").await.json();
    let summary = |role: &Value| {
        let grants = role["grants"].as_array().unwrap().iter();
        let grants: Vec<Value> = grants.map(|it| json!([it["action"], it["keyspace"], it["prefix"]])).collect();
        json!([role["name"], grants])
    };
    assert!(listed["roles"].as_array().unwrap().iter().map(summary).eq(roles.iter().map(summary)), "{listed}");

    assert!(read(cluster, "quota list -o json").await.out.contains("1073741824"));
    let file = |name: &str| cluster.root().join(name).display().to_string();
    let get = async |credentials: &[&str], key: &str| {
        kvctl(cluster, &[credentials, &["-k", "bank", "get", key, "-o", "raw"]].concat()).await
    };
    let token = file("shop.token");
    let by_token = get(&["--token-file", &token], "shop/note").await.ok().out;
    let outside = get(&["--token-file", &token], "alice").await.code;
    let by_password = get(&["--user", "shop", "--password-file", &file("shop.password")], "shop/note").await.ok().out;
    let key = file("backup.key");
    let restore = ["backup", "restore", &file("backup"), "--backup-key-file", &key, "-k", "bank", "--as", "restored"];
    read_with(cluster, &restore).await;
    let restored = sorted(read(cluster, "-k restored export").await);
    assert_eq!(
        format!("1073741824\n{by_token}\noutside its prefix: {outside}\n{by_password}\n{restored}"),
        after_roles
    );
    assert_at_minimum_version(cluster).await;
}

/// What `valkey-cli` prints of the third release's collections and bounded keyspace.
fn print_redis_keys(node: &Kvd) -> String {
    let mut printed = String::new();
    for (database, command) in [
        (0, "LRANGE queue 0 -1"),
        (0, "ZRANGE ranking 0 -1 WITHSCORES"),
        (0, "SMEMBERS members"),
        (0, "HGETALL fields"),
        (0, "LRANGE small-list 0 -1"),
        (0, "HGET small-hash a"),
        (0, "ZSCORE small-zset a"),
        (0, "SMEMBERS small-set"),
        (1, "GET page"),
        (1, "CONFIG GET maxmemory"),
    ] {
        let reply = Redis::connect(node, database).call(command);
        assert!(!reply.starts_with('-'), "{command}: {reply}");
        let is_hash = command.starts_with("HGETALL");
        let per_line = if is_hash { 2 } else { 1 };
        let mut lines: Vec<String> = strings(&reply).chunks(per_line).map(|words| words.join("\t") + "\n").collect();
        if is_hash || command.starts_with("SMEMBERS") {
            lines.sort();
        }
        printed.extend(lines);
    }
    printed
}

#[tokio::test]
async fn released_data_of_feature_version_5_and_its_files_open_whole() {
    let cluster = start_on_released_data(THIRD);
    Box::pin(assert_third_is_whole(&cluster)).await;
    Box::pin(only_new_keyspaces_get_auto_leaders(&cluster)).await;
}

/// Adds a split shard with a history, an index and a consumer's backlog, collections, a bounded keyspace, backups from
/// before and after the split, and an export.
pub(crate) async fn assert_third_is_whole(cluster: &Cluster) {
    /// A day before the history in the archive ends.
    const HISTORY_END: Duration = Duration::from_secs(1_830_211_200);
    let file = |name: &str| cluster.root().join(name).display().to_string();
    let expected = released_text(THIRD, "expected");
    let mut expected: Vec<&str> = expected.lines().collect();
    // The checksums of two copies of `jobs`, which are compared with the original instead.
    expected.truncate(expected.len() - 2);

    let mut printed = sorted(read(cluster, "-k events export").await);
    let overwritten = expected.remove(printed.lines().count());
    if std::time::UNIX_EPOCH.elapsed().unwrap() < HISTORY_END {
        let at = fs::read_to_string(file("before-overwrite")).unwrap();
        assert_eq!(read(cluster, &format!("-k events get e0001 -o raw --at {}", at.trim())).await.out, overwritten);
    }
    let query = "SELECT _key FROM events WHERE kind = 'k3' ORDER BY 1";
    printed += &read_with(cluster, &["query", query, "--as", "csv"]).await.out;
    let mut events = Vec::new();
    for line in read(cluster, "consumer run mailer --count 403").await.out.lines() {
        let event: Value = serde_json::from_str(line).unwrap();
        let text = |name: &str| event[name].as_str().map_or_else(|| event[name].to_string(), str::to_owned);
        events.push(["key", "kind", "value"].map(text).join(" ") + "\n");
    }
    events.sort();
    printed.extend(events);
    let jobs = sorted(read(cluster, "-k jobs export").await);
    read(cluster, "-k cache scan").await;
    printed += &print_redis_keys(&cluster.nodes[0]);
    printed += &(read(cluster, "-k likes get article -o raw --level all").await.out + "\n");
    for (keyspace, copy) in [("events", "events-restored"), ("jobs", "jobs-restored")] {
        read_with(cluster, &["backup", "restore", &file("backup"), "-k", keyspace, "--as", copy]).await;
    }
    printed += &sorted(read(cluster, "-k events-restored export").await);
    for (number, (printed, expected)) in printed.lines().zip(&expected).enumerate() {
        assert_eq!(printed, *expected, "line {number}");
    }
    assert_eq!(printed.lines().count(), expected.len());

    read(cluster, "keyspace create imported").await;
    read_with(cluster, &["-k", "imported", "import", &file("jobs.jsonl")]).await;
    for copy in ["jobs-restored", "imported"] {
        assert!(sorted(read(cluster, &format!("-k {copy} export")).await) == jobs, "{copy}");
    }
    assert_at_minimum_version(cluster).await;
}

async fn only_new_keyspaces_get_auto_leaders(cluster: &Cluster) {
    let path = |name: &str| cluster.root().join(name).display().to_string();
    read(cluster, "cluster upgrade finalize").await;
    for node in &cluster.nodes {
        wait_until("the node to learn the version", || async {
            let status = node.admin().upgrade_status(proto::UpgradeStatusRequest {}).await.ok()?;
            (status.get_ref().behaviour > FEATURE_VERSION_MIN).then_some(())
        })
        .await;
    }
    fs::write(path("cluster.yaml"), "keyspaces: {events: {}, jobs: {row-cache: write-around}, fresh: {}}").unwrap();
    read_with(cluster, &["apply", "-f", &path("cluster.yaml")]).await;
    read_with(cluster, &["backup", "restore", &path("backup"), "-k", "events", "--as", "late"]).await;
    assert_eq!(leaders_of(cluster, "fresh").await, "auto");
    for (keyspace, leaders) in [("events", "together"), ("late", "together"), ("jobs", "spread"), ("imported", "auto")]
    {
        assert_eq!(leaders_of(cluster, keyspace).await, leaders, "{keyspace}");
    }
}
