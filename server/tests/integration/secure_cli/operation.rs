//! Daily operation of a secure cluster: its console, the monitor grant, rotation of its audit log, and a new node.

use super::*;
use serde_json::Value;

#[test]
fn secure_cluster_is_watched_rotated_and_grown_as_its_commands_say() {
    let home = Home::with_prepared_cluster(1, |directory| {
        assert!(kvd().arg("--new-cluster-key").arg(directory.join("storage.key")).status().unwrap().success());
        let path = directory.join("kvd.toml");
        let more = "[encryption]\nkey_file = \"storage.key\"\n[audit]\nfile = \"log/audit.jsonl\"\n";
        fs::write(&path, fs::read_to_string(&path).unwrap() + more).unwrap();
        fs::create_dir(directory.join("log")).unwrap();
    });
    monitor_sees_health_in_kvctl_and_the_console_but_no_key(&home);
    audit_log_outlives_rotation_and_reads_as_text(&home);
    node_add_prints_all_that_a_node_needs(home);
}

fn monitor_sees_health_in_kvctl_and_the_console_but_no_key(home: &Home) {
    home.ok("keyspace create pay --split-at secret-key --columnar");
    home.ok("auth role add on-call");
    home.fails("auth grant on-call monitor -k pay", 2, "applies to the whole cluster");
    home.ok("auth grant on-call monitor --cluster");
    home.ok("auth user add vera --roles on-call");
    assert!(home.ok("auth role list").out.contains("monitor on the cluster"));
    let token = home.ok("auth token create --for vera --ttl 1h").out;
    home.write("token", &token);
    for line in ["status", "top --once", "doctor", "node list", "shard list", "keyspace describe pay", "workers"] {
        let run = home.ok(&format!("{line} --token-file token"));
        assert!(!format!("{run:?}").contains("secret-key") && !run.out.contains("not checked"), "{line}: {run:?}");
    }
    for line in ["get secret-key -k pay", "scan -k pay", "watch k", "aggregate count()", "auth role list"] {
        home.fails(&format!("{line} --token-file token"), 8, "vera");
    }

    let (host, port) = home.endpoints[0].split_once(':').unwrap();
    let console = |path: &str| {
        let mut curl = Command::new("curl");
        curl.args(["-q", "--silent", "--fail", "--noproxy", "*", "--cacert"]).arg(home.path("pki/ca.pem"));
        curl.args(["--header", &format!("Authorization: Bearer {}", token.trim())]);
        let output = curl.arg(format!("https://{host}:{}{path}", port.parse::<u16>().unwrap() + 300)).output().unwrap();
        assert!(output.status.success(), "{path}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    assert!(console("/v1/auth/whoami").contains(r#""action":"monitor""#));
    assert!(console("/v1/cluster").contains(r#""name":"pay""#));
}

fn audit_log_outlives_rotation_and_reads_as_text(home: &Home) {
    let directory = home.nodes[0].0.join("log");
    let log = directory.join("audit.jsonl");
    fs::rename(&log, directory.join("audit.jsonl.1")).unwrap();
    home.ok("quota set keyspace pay 1GiB");
    assert_eq!(home.ok(&format!("audit verify {} -o json", log.display())).json()["files"], 2);
    let mut text = fs::read_to_string(directory.join("audit.jsonl.1")).unwrap() + &fs::read_to_string(&log).unwrap();
    fs::remove_dir_all(&directory).unwrap();
    home.ok("keyspace drop pay --yes");
    text += &fs::read_to_string(&log).unwrap();
    let detail = |line| serde_json::from_str::<Value>(line).unwrap()["detail"].as_str().unwrap().to_owned();
    let details = text.lines().map(detail).collect::<Vec<_>>().join("\n");
    for expected in [
        "add role \"on-call\"",
        "spec.split_at=[(10 bytes)]",
        "the file was moved",
        "set the quota of keyspace \"pay\" to 1073741824 bytes",
        "the file was deleted",
        " name=\"pay\"",
    ] {
        assert!(details.contains(expected), "{expected}: {details}");
    }
    assert!(!details.contains("secret-key"), "{details}");
    assert!(!details.contains(['{', '}']) && !details.contains("Some("), "{details}");
}

fn node_add_prints_all_that_a_node_needs(mut home: Home) {
    let (first, _) = home.endpoints[0].split_once(':').unwrap();
    let host = format!("{}.2", first.strip_suffix(".1").unwrap());
    let advice = home.ok(&format!("node add {host} -o json")).json();
    let text = home.ok(&format!("node add {host}")).out;
    let arguments = |command: &Value, program: &str| {
        let command = command.as_str().unwrap();
        assert!(text.contains(command), "{text}");
        command.strip_prefix(program).unwrap().to_owned()
    };
    let steps = &advice["steps"];
    home.ok(&arguments(&steps[0]["command"], "kvctl "));
    let directory = home.path("pki").join(&host);
    fs::copy(home.nodes[0].0.join("cluster.key"), directory.join("cluster.key")).unwrap();
    let make_key = arguments(&steps[2]["command"], "kvd ");
    assert!(kvd().args(make_key.split(' ')).current_dir(&directory).status().unwrap().success());
    fs::write(directory.join("node.toml"), advice["config"].as_str().unwrap()).unwrap();
    home.start(directory.clone(), &arguments(&advice["command"], "kvd "));
    block_until("the new node", || (home.run("node status 2").code == 0).then_some(()));
    assert!(directory.join("data/keyring").exists(), "its data is encrypted");
}

#[test]
fn token_ends_with_the_certificate_password_or_user_that_created_it() {
    let home = Home::with_cluster(1);
    home.write("password", "correct horse\n");
    home.write("other-password", "battery staple\n");
    home.ok("auth user add shop");
    for user in ["ann", "bob"] {
        home.ok(&format!("auth user add {user} --roles admin --new-password-file password"));
        home.ok(&format!("cert issue {user} --dir pki"));
    }
    let create = |flags: &str| home.ok(&format!("auth token create --ttl 1h --for shop {flags}")).out.trim().to_owned();
    let by_certificate = create("--cert pki/ann.pem --key-file pki/ann.key");
    let by_token = create(&format!("--token {by_certificate}"));
    let by_password = create("--user ann --password-file password");
    let by_bob = create("--cert pki/bob.pem --key-file pki/bob.key");
    let tokens = [by_certificate, by_token, by_password, by_bob];
    let codes = || tokens.each_ref().map(|token| home.run(&format!("auth whoami --token {token}")).code);
    assert_eq!(codes(), [0, 0, 0, 0]);

    let revoked = home.ok("auth revoke-cert pki/ann.pem");
    assert_eq!(revoked.err.matches("of user shop has ended").count(), 2, "{revoked:?}");
    assert_eq!(codes(), [8, 8, 0, 0]);
    home.ok("auth user password ann --new-password-file other-password");
    assert_eq!(codes(), [8, 8, 8, 0]);
    home.ok("auth user remove bob");
    assert_eq!(codes(), [8, 8, 8, 8]);

    let long = home.ok("auth token create --ttl 3650d --for shop -o json");
    assert!(long.json()["expires_ms"].as_u64() > home.ok("auth whoami -o json").json()["expires_ms"].as_u64());
    let cut = home.ok(&format!("auth token create --ttl 3650d --token {}", create("--quiet")));
    assert!(cut.err.contains("with the token that created it"), "{cut:?}");
}

#[test]
fn protected_data_is_not_restored_while_access_control_is_off() {
    let home = Home::with_cluster(1);
    home.ok("put salaries/ada 90000");
    home.ok("backup create backups");
    home.ok("auth disable");
    let restore = "backup restore backups -k default --as";
    home.fails(&format!("{restore} copy"), 2, "run `kvctl auth enable` first");
    home.fails("backup restore backups", 2, "run `kvctl auth enable` first");
    let keyspaces = home.ok("keyspace list").out;
    assert!(!keyspaces.contains("copy") && !keyspaces.contains("restoring"), "{keyspaces}");

    home.ok(&format!("{restore} open --without-access-control"));
    home.ok("auth enable");
    home.ok(&format!("{restore} copy"));
    assert_eq!(home.ok("-k copy get salaries/ada").out, "90000\n");
}

#[test]
fn backup_grant_makes_a_whole_backup_and_changes_nothing() {
    let home = Home::with_cluster(1);
    home.ok("keyspace create pay --split-at m");
    home.ok("-k pay put ada 90000");
    home.ok("auth role add nightly");
    home.fails("auth grant nightly backup -k pay", 2, "applies to the whole cluster");
    home.ok("auth grant nightly backup");
    home.ok("auth user add job --roles nightly");
    home.write("token", &home.ok("auth token create --for job --ttl 1h").out);
    for line in ["backup create backups", "backup create backups --incremental"] {
        let run = home.ok(&format!("{line} --token-file token"));
        assert!(!run.err.contains("could not"), "{run:?}");
    }
    home.ok("backup verify backups");
    let restore = "backup restore backups -k pay --as copy";
    for line in ["-k pay get ada", "-k pay put ada 0", "keyspace drop pay --yes", "auth user add other", restore] {
        assert_eq!(home.run(&format!("{line} --token-file token")).code, 8, "{line}");
    }
    home.ok(restore);
    assert_eq!(home.ok("-k copy get ada").out, "90000\n");
}
