//! Tests that the data which each release has stored opens whole. The archives are in `tests/released`.

use crate::cluster::{
    CLUSTER, Cluster, Kvd,
    program::{Run, kvctl},
    wait_until,
};
use crate::resp::{Redis, strings};
use kvorum_api::{feature::FEATURE_VERSION_MIN, proto};
use serde_json::{Value, json};
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

pub(crate) const FIRST: &str = "6dbf6f1";
pub(crate) const SECOND: &str = "b1764067";
pub(crate) const THIRD: &str = "79f1e03a";
pub(crate) const FOURTH: &str = "91a38849";

fn released(release: &str, extension: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/released/{release}.{extension}"))
}

pub(crate) fn released_text(release: &str, extension: &str) -> String {
    fs::read_to_string(released(release, extension)).unwrap()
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

/// Creates a keyspace on nodes that are still starting. An attempt that fails may have created it.
pub(crate) async fn create_keyspace(cluster: &Cluster, name: &str, flags: &[&str]) {
    wait_until("the new keyspace", || async {
        let run = kvctl(cluster, &[&["keyspace", "create", name], flags].concat()).await;
        (run.code == 0 || run.err.contains("already exists")).then_some(())
    })
    .await;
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

/// Prints the keyspaces that the first two archives have.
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
    let selected = read_with(cluster, &["query", query, "--as", "csv"]).await.out;
    wait_until("the index to be built again", || async {
        let run = read_with(cluster, &["query", query, "--as", "csv", "--explain"]).await;
        assert_eq!(run.out, selected);
        (run.err.contains(" index ") && !run.err.contains(" scan ")).then_some(())
    })
    .await;
    printed += &selected;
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

    create_keyspace(cluster, "imported", &[]).await;
    read_with(cluster, &["-k", "imported", "import", &file("jobs.jsonl")]).await;
    for copy in ["jobs-restored", "imported"] {
        assert!(sorted(read(cluster, &format!("-k {copy} export")).await) == jobs, "{copy}");
    }
    assert_at_minimum_version(cluster).await;
}

async fn only_new_keyspaces_get_auto_leaders(cluster: &Cluster) {
    let path = |name: &str| cluster.root().join(name).display().to_string();
    kvctl(cluster, &["keyspace", "alter", "events", "--schema", "kind:text"]).await.refused(&["finalize"]);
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
