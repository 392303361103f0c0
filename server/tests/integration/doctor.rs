//! `kvctl doctor` and `kvctl top` against real nodes with real faults.

use crate::cluster::{
    Cluster,
    certificates::{TestCa, write_identity},
    program::{Run, kvctl, kvctl_json},
    wait_until,
};
use serde_json::Value;
use std::{fs, os::unix::fs::PermissionsExt as _};

/// Each finding as `severity check: message; fix`, one a line.
fn findings(run: &Run) -> String {
    let line = |it: &Value| {
        let [severity, check, message, fix] =
            ["severity", "check", "message", "fix"].map(|name| it[name].as_str().unwrap());
        format!("{severity} {check}: {message}; {fix}\n")
    };
    run.json()["findings"].as_array().unwrap().iter().map(line).collect()
}

/// Repeats `doctor` until it exits with `code` and its findings have all of `parts`.
async fn diagnosis(cluster: &Cluster, code: i32, parts: &[&str]) {
    wait_until(&format!("the findings {parts:?}"), || async {
        let run = kvctl(cluster, &["doctor", "-o", "json"]).await;
        (run.code == code && parts.iter().all(|part| findings(&run).contains(part))).then_some(())
    })
    .await;
}

#[tokio::test]
async fn doctor_and_top_name_risks_and_failures() {
    let mut cluster = Cluster::start_with(3, |node| format!("[balance]\nmoves_per_node = {}\n", node.min(2))).await;
    kvctl(&cluster, &["keyspace", "create", "alone", "--replicas", "1"]).await.ok();
    let risks = [
        "warning single_replica: keyspace alone",
        "kvctl keyspace alter alone --replicas 3",
        "warning config_drift: balance.moves_per_node is 1 on node 1, but 2 on nodes 2, 3",
        "warning backup: there is no backup of keyspaces",
        "warning access_control",
    ];
    diagnosis(&cluster, 0, &risks).await;
    assert_eq!(kvctl(&cluster, &["doctor", "--strict"]).await.code, 4);
    kvctl(&cluster, &["keyspace", "drop", "alone", "--yes"]).await.ok();

    wait_until("the rates of every node", || async {
        let top = kvctl_json(&cluster, &["top", "--interval", "100ms"]).await;
        top["nodes"].as_array().unwrap().iter().all(|node| node["rates"]["reads"].is_number()).then_some(())
    })
    .await;
    kvctl(&cluster, &["top", "--interval", "1ms"]).await.refused(&["at least 100ms"]);

    cluster.node(3).kill();
    diagnosis(&cluster, 4, &["error node_down: node 3", "error under_replicated: 1 shard", "default/1"]).await;
    let text = kvctl(&cluster, &["top", "--interval", "100ms"]).await.ok().out;
    assert!(text.contains("of 3 nodes up") && text.contains("down") && !text.contains('\u{1b}'), "{text}");
    cluster.node(2).kill();
    diagnosis(&cluster, 4, &["error no_majority: the metadata", "kvctl recover plan --lost 2,3"]).await;
    cluster.node(1).kill();
    for command in ["doctor", "top"] {
        kvctl(&cluster, &[command, "--timeout", "200ms"]).await.code_is(6);
    }
}

#[tokio::test]
async fn sink_with_another_target_on_one_node_is_an_error() {
    let files = tempfile::tempdir().unwrap();
    let cluster = Cluster::start_with(3, |node| {
        let path = files.path().join(node.min(2).to_string());
        std::fs::create_dir_all(&path).unwrap();
        format!("[sinks.lake]\nkind = \"files\"\npath = {path:?}\n")
    })
    .await;
    diagnosis(&cluster, 4, &["error config_drift: [sinks.lake] has one target on node 1, and another on nodes 2, 3"])
        .await;
}

#[tokio::test]
async fn bundle_has_no_secret_and_no_user_data_and_needs_the_cluster_grant() {
    let ca = TestCa::new();
    let files = tempfile::tempdir().unwrap();
    let file = |name: &str| files.path().join(name).display().to_string();
    let storage_key = "5a".repeat(32);
    let extra = format!(
        "{}\n[encryption]\nkey_command = \"echo {storage_key}\"\n\n\
         [[keyspaces]]\nname = \"listed\"\nsplit_at = [\"private-bound\"]\n",
        ca.tls_config(files.path())
    );
    write_identity(files.path(), "root", &ca.issue("root", &[]));
    let cluster = Cluster::start_with(1, |_| extra.clone()).await;
    let run = async |credentials: &str, line: &str| {
        let line = format!("--cacert {} {credentials} {line}", file("ca.pem"));
        kvctl(&cluster, &line.split(' ').collect::<Vec<_>>()).await
    };
    let root = format!("--cert {} --key-file {}", file("root.pem"), file("root.key"));
    fs::write(file("password"), "private-password").unwrap();
    let add_user = format!("auth user add private-user --roles private-role --new-password-file {}", file("password"));
    for line in [
        "auth enable",
        "auth role add private-role",
        "auth grant private-role read -k listed --prefix private-prefix",
        &add_user,
        // Makes the split keys differ from those of the configuration.
        "keyspace drop listed --yes",
        "keyspace create listed --split-at private-split",
        "-k listed put private-key private-value",
    ] {
        run(&root, line).await.ok();
    }
    let token = run(&root, "auth token create --for private-user --ttl 1h").await.ok().out;
    let user = format!("--token {}", token.trim());
    let doctor = format!("doctor --bundle {}", file("bundle.json"));
    run(&user, &doctor).await.code_is(8);
    run(&user, "top").await.code_is(8);
    assert!(!fs::exists(file("bundle.json")).unwrap());

    run(&root, "auth grant private-role read --cluster").await.ok();
    let report = run(&user, &format!("{doctor} --cert-ttl-min 10000000d")).await.out;
    assert!(report.contains("the certificate of the client port of node 1 expires in"), "{report}");
    assert!(report.contains("differs from the configuration: split_at"), "{report}");
    let (text, cluster_key) =
        [file("bundle.json").into(), cluster.key_file()].map(|it| fs::read_to_string(it).unwrap()).into();
    for secret in ["private", "PRIVATE", &storage_key, cluster_key.trim(), token.trim(), "argon2"] {
        assert!(!text.contains(secret), "{secret}");
    }
    let node = &serde_json::from_str::<Value>(&text).unwrap()["nodes"][0];
    assert_eq!(node["settings"]["encryption.key_command"], "(set)");
    assert!(node["metrics"].as_array().unwrap().len() > 50 && node["status"]["replicas"].is_array(), "{node}");
    assert_eq!(fs::metadata(file("bundle.json")).unwrap().permissions().mode() & 0o777, 0o600);
    run(&root, &doctor).await.refused(&["exists already"]);
}
