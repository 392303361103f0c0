//! `kvctl apply`, `diff` and `dump` against real nodes.

use crate::cluster::{
    Cluster,
    program::{Run, kvctl, kvctl_at, kvctl_json, program},
};
use serde_json::json;
use std::{
    fs::{self, File},
    io::{BufRead as _, BufReader},
    process::{Command, Stdio},
};

const FILE: &str = "\
keyspaces:
  orders:
    shard-by: hash:2
    read-level: bounded:2s
    value-bytes-max: 65536
    changes: new
    leases: true
    columnar: true
    schema: 'zip:text, total:f64'
    row-cache: off
    protect: true
    quota: 10GB
  no: {mode: ap, merge: siblings, durability: 'interval:10ms', write-ack: all}
  010: {split-at: [g, {b64: /wA=}]}
roles:
  shop:
    grants:
      - {actions: [read, write], keyspace: orders, prefix: 'eu: #1/'}
      - {actions: monitor, cluster: true}
users:
  app: {roles: [shop], quota: 500}
";

/// Runs `command` with a file that holds `text`.
async fn with_file(cluster: &Cluster, command: &[&str], text: &str) -> Run {
    let path = cluster.root().join("cluster.yaml");
    fs::write(&path, text).unwrap();
    kvctl(cluster, &[command, &["-f", path.to_str().unwrap()]].concat()).await
}

async fn dump(cluster: &Cluster) -> String {
    kvctl(cluster, &["dump"]).await.ok().out
}

#[tokio::test]
async fn cluster_follows_its_file() {
    let cluster = Cluster::start(1).await;
    killed_apply_is_finished_by_the_next(&cluster).await;
    dump_changes_nothing(&cluster).await;
    every_impossible_change_is_listed_and_nothing_is_done(&cluster).await;
    diff_refuses_what_the_cluster_refuses(&cluster).await;
    only_prune_removes(&cluster).await;
}

async fn killed_apply_is_finished_by_the_next(cluster: &Cluster) {
    let before = dump(cluster).await;
    let plan = with_file(cluster, &["diff", "--exit-code"], FILE).await;
    assert!(plan.code == 4 && plan.out.ends_with("9 changes to apply\n"), "{plan:?}");
    assert_eq!(dump(cluster).await, before);

    let mut command = Command::new(program());
    command.env_clear().args(["apply", "-f", "-", "-e", &cluster.endpoints()[0]]);
    command.stdin(File::open(cluster.root().join("cluster.yaml")).unwrap()).stdout(Stdio::piped());
    let mut apply = command.spawn().unwrap();
    let first = BufReader::new(apply.stdout.take().unwrap()).lines().next();
    apply.kill().unwrap();
    apply.wait().unwrap();
    assert_eq!(first.unwrap().unwrap(), plan.out.lines().next().unwrap());

    let rest = with_file(cluster, &["apply"], FILE).await.ok().out;
    assert!(!rest.contains("create keyspace \"010\""), "{rest}");
    assert_eq!(with_file(cluster, &["apply"], FILE).await.ok().out, "no changes\n");
    let orders = kvctl_json(cluster, &["keyspace", "describe", "orders"]).await;
    assert_eq!(orders["protected"], true);
    let options = json!({"columnar": true, "schema": "zip:text, total:f64", "row_cache": "off", "redis_db": "off"});
    assert_eq!(orders["options"], options);
    assert_eq!(orders["wish"]["read_level"], "bounded:2000ms");
    assert_eq!(kvctl_json(cluster, &["quota", "list"]).await["keyspaces"][0]["bytes_max"], 10_000_000_000_u64);
    let roles = kvctl(cluster, &["auth", "role", "list"]).await.ok().out;
    assert!(roles.contains("read,write on orders prefix \"eu: #1/\"; monitor on the cluster"), "{roles}");
    kvctl(cluster, &["-k", "010", "put", "a", "b"]).await.ok();
}

async fn dump_changes_nothing(cluster: &Cluster) {
    kvctl(cluster, &["keyspace", "create", "restoring-carts-4e004aac"]).await.ok();
    with_file(cluster, &["apply"], "keyspaces: {carts: {}}").await.refused(&["its restore has not finished"]);
    let yaml = dump(cluster).await;
    assert!(yaml.contains("\n  \"010\":\n") && !yaml.contains("restoring"), "{yaml}");
    let json = kvctl_json(cluster, &["dump"]).await.to_string();
    for text in [&yaml, &json] {
        assert_eq!(with_file(cluster, &["apply", "--prune"], text).await.ok().out, "no changes\n");
    }
    let cut_off = &yaml[..yaml.find("  orders:").unwrap()];
    with_file(cluster, &["apply", "--prune", "--yes"], cut_off).await.refused(&["cut off"]);
    with_file(cluster, &["apply", "--prune", "--yes"], "").await.refused(&["is empty"]);
    kvctl(cluster, &["diff", "-f", "/dev/zero"]).await.refused(&["larger than 4MiB"]);
}

async fn every_impossible_change_is_listed_and_nothing_is_done(cluster: &Cluster) {
    let before = dump(cluster).await;
    let text = "keyspaces:\n  a-new-one: {}\n  orders: {mode: ap, shard-by: 'hash:4'}\n  no: {merge: lww}\n  \
                010: {replicas: 3}\nusers:\n  app: {roles: [shpo]}\n";
    with_file(cluster, &["apply"], text).await.refused(&[
        "line 3: keyspace orders: mode is cp and cannot become ap",
        "line 3: keyspace orders: shard-by is hash:2 and cannot become hash:4",
        "line 4: keyspace \"no\": merge is siblings and cannot become lww",
        "line 5: keyspace \"010\": replicas: 3 need as many nodes",
        "line 7: user app: unknown role shpo",
    ]);
    assert_eq!(dump(cluster).await, before);
}

async fn diff_refuses_what_the_cluster_refuses(cluster: &Cluster) {
    for (verb, name, settings) in [
        ("create", "new", "replicas=2"),
        ("create", "new", "value-bytes-max=17MiB"),
        ("create", "new", "changes=off"),
        ("create", "new", "schema=a:colour"),
        ("create", "new", "columnar=true schema=a:colour"),
        ("create", "new", "mode=ap leases=true"),
        ("create", "new", "mode=ap merge=set durability=interval:5ms"),
        ("alter", "no", "write-ack=one"),
        ("alter", "no", "columnar=true"),
        ("alter", "orders", "read-level=quorum"),
        ("alter", "orders", "columnar=false schema=a:colour"),
    ] {
        let flags: Vec<String> = settings.split(' ').map(|setting| format!("--{setting}")).collect();
        let flags = flags.iter().map(String::as_str);
        kvctl(cluster, &["keyspace", verb, name].into_iter().chain(flags).collect::<Vec<_>>()).await.code_is(2);
        let text = format!("keyspaces:\n  {name}: {{{}}}\n", settings.replace(' ', ", ").replace('=', ": "));
        with_file(cluster, &["diff"], &text).await.refused(&["line 2: keyspace "]);
    }
}

async fn only_prune_removes(cluster: &Cluster) {
    let text = "keyspaces:\n  no: {read-level: session}\nroles:\n  shop:\n";
    let run = with_file(cluster, &["apply"], text).await.ok();
    assert_eq!(run.out, "~ alter keyspace \"no\": read-level quorum -> session\n1 change applied\n");
    assert!(run.err.contains("- drop keyspace orders") && run.err.contains("- revoke from role shop"), "{run:?}");

    let before = dump(cluster).await;
    with_file(cluster, &["apply", "--prune", "--yes"], text).await.refused(&["orders, which is protected"]);
    let text = text.replace("roles:", "  orders:\nroles:");
    with_file(cluster, &["apply", "--prune"], &text).await.refused(&["dropping 010", "pass --yes"]);
    assert_eq!(dump(cluster).await, before);

    let done = with_file(cluster, &["apply", "--prune", "--yes", "-o", "json"], &text).await.ok().json();
    let actions: Vec<_> = done["changes"].as_array().unwrap().iter().map(|change| &change["action"]).collect();
    assert_eq!(actions, ["set_keyspace_quota", "revoke", "drop_keyspace"]);
    let left = kvctl(cluster, &["keyspace", "list"]).await.ok().out;
    assert!(left.contains("default") && left.contains("restoring-") && !left.contains("010"), "{left}");
    assert!(dump(cluster).await.contains("  app:\n    roles: [shop]\n    quota: 500\n"));

    let again = with_file(cluster, &["diff"], FILE).await.ok();
    assert!(again.err.contains("`kvctl keyspace undrop 010` brings the data back"), "{again:?}");
}

#[tokio::test]
async fn outages_stop_an_apply_and_leave_the_dump() {
    let mut cluster = Cluster::start(3).await;
    with_file(&cluster, &["apply"], "keyspaces: {spread: {shard-by: 'hash:3', replicas: 1}}").await.ok();
    cluster.node(3).kill();
    let text = "keyspaces: {default: {changes: new}}\n# end of file\n";
    let stopped = with_file(&cluster, &["apply", "--prune", "--yes", "-o", "json"], text).await;
    assert!(matches!(stopped.code, 5..=7) && stopped.err.contains("could not drop keyspace spread"), "{stopped:?}");
    assert_eq!(stopped.json()["changes"][0]["action"], "alter_keyspace");
    assert_eq!(stopped.json()["pending"], json!([{"action": "drop_keyspace", "name": "spread"}]));

    let path = cluster.root().join("cluster.yaml");
    fs::write(&path, kvctl_at(&cluster.endpoints()[..1], &["dump"]).await.ok().out).unwrap();
    cluster.node(2).kill();
    let survivor = &cluster.endpoints()[..1];
    let apply = ["apply", "-f", path.to_str().unwrap(), "--timeout", "2s"];
    let (applied, refused, dumped) = tokio::join!(
        kvctl_at(survivor, &apply),
        kvctl_at(survivor, &["dump", "--timeout", "2s"]),
        kvctl_at(survivor, &["dump", "--timeout", "2s", "--allow-stale"]),
    );
    applied.code_is(6);
    assert!(refused.code == 6 && refused.out.is_empty() && refused.err.contains("--allow-stale"), "{refused:?}");
    assert!(dumped.err.contains("may lack recent changes"), "{dumped:?}");
    assert_eq!(dumped.ok().out, fs::read_to_string(&path).unwrap());
}
