//! No key, value or secret is readable in the directories, backups, logs or metrics of an encrypted cluster.

use crate::{
    cluster::{
        Cluster, FAST_ELECTIONS, Kvd,
        certificates::{TestCa, connect, write_identity},
        http, kvd,
        program::{Run, kvctl_with},
        small_config, wait_until, wait_until_settled,
    },
    flight,
};
use base64::{
    Engine as _,
    prelude::{BASE64_STANDARD, BASE64_URL_SAFE},
};
use serde_json::{Value, json};
use std::{fs, path::Path, process::Command};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

// The marks have no repetitions, so that compression would leave them visible.
const KEY: &str = "kQ7zXw4pLm9RtB2vNc5H";
const VALUE: &str = "vJ3yGd8sWq1ZfK6uTe0A";
const PASSWORD: &str = "pM5hCx2nYr7DgV4bSj9E";

/// The texts of which one appears wherever `mark` does: raw, in hex, or in base64 at any alignment.
fn encodings(mark: &str) -> Vec<String> {
    let hex = format!("{:x}", bytes::Bytes::from(mark.to_owned()));
    let mut texts = vec![mark.to_owned(), hex.to_uppercase(), hex];
    for skipped in 0..3 {
        let rest = &mark.as_bytes()[skipped..];
        let whole_groups = &rest[..rest.len() / 3 * 3];
        texts.extend([BASE64_STANDARD.encode(whole_groups), BASE64_URL_SAFE.encode(whole_groups)]);
    }
    texts
}

/// The files under `directory` that have one of the marks in their content or their path.
fn files_with(directory: &Path, marks: &[&str]) -> Vec<String> {
    let texts: Vec<String> = marks.iter().copied().flat_map(encodings).collect();
    let mut grep = Command::new("grep");
    grep.env("LC_ALL", "C").arg("-rlaF");
    for text in &texts {
        grep.arg("-e").arg(text);
    }
    let by_content = grep.arg(directory).output().unwrap();
    assert!(matches!(by_content.status.code(), Some(0 | 1)), "{by_content:?}");
    let mut files: Vec<String> = String::from_utf8(by_content.stdout).unwrap().lines().map(str::to_owned).collect();
    let paths = String::from_utf8(Command::new("find").arg(directory).output().unwrap().stdout).unwrap();
    files.extend(paths.lines().filter(|path| texts.iter().any(|text| path.contains(text.as_str()))).map(str::to_owned));
    files
}

/// A node with TLS and access control. Its keys and certificates are outside the directories that are searched.
struct Secured {
    cluster: Cluster,
    ca: TestCa,
    keys: TempDir,
    /// The sections that a further node needs too.
    settings: String,
}

impl Secured {
    async fn start(is_encrypted: bool) -> Secured {
        let ca = TestCa::new();
        let keys = tempfile::tempdir().unwrap();
        write_identity(keys.path(), "root", &ca.issue("root", &[]));
        fs::write(keys.path().join("password"), PASSWORD).unwrap();
        for name in ["storage.key", "backup.key"] {
            assert!(kvd().arg("--new-cluster-key").arg(keys.path().join(name)).status().unwrap().success());
        }
        let encryption = format!("[encryption]\nkey_file = \"{}/storage.key\"\n", keys.path().display());
        let encryption = if is_encrypted { encryption.as_str() } else { "" };
        let settings = format!("{}{FAST_ELECTIONS}{encryption}", ca.tls_config(keys.path()));
        let cluster = Cluster::start_with(1, |_| settings.clone()).await;
        let secured = Secured { cluster, ca, keys, settings };
        secured.admin("auth enable").await;
        secured
    }

    fn file(&self, name: &str) -> String {
        self.keys.path().join(name).display().to_string()
    }

    fn node(&self) -> &Kvd {
        &self.cluster.nodes[0]
    }

    async fn kvctl(&self, credentials: &[(&str, &str)], line: &str) -> Run {
        let endpoint = self.node().address();
        let ca = self.file("ca.pem");
        let mut environment = vec![("KVCTL_ENDPOINTS", endpoint.as_str()), ("KVCTL_CACERT", ca.as_str())];
        environment.extend_from_slice(credentials);
        let arguments: Vec<&str> = line.split(' ').chain(["--timeout", "30s"]).collect();
        kvctl_with(&environment, &arguments).await
    }

    async fn try_admin(&self, line: &str) -> Run {
        let certificate = self.file("root.pem");
        let key = self.file("root.key");
        self.kvctl(&[("KVCTL_CERT", certificate.as_str()), ("KVCTL_KEY_FILE", key.as_str())], line).await
    }

    /// Repeats the command until it succeeds, since a new shard may refuse a split or a conversion at first.
    async fn admin(&self, line: &str) -> String {
        wait_until_settled(line, || async {
            let run = self.try_admin(line).await;
            print!("{}", run.err);
            (run.code == 0).then_some(run.out)
        })
        .await
    }

    /// Adds a user and a role of one name, and returns a token of that user.
    async fn user(&self, name: &str, grant: &str) -> String {
        self.admin(&format!("auth role add {name}")).await;
        self.admin(&format!("auth grant {name} {grant}")).await;
        self.admin(&format!("auth user add {name} --roles {name} --new-password-file {}", self.file("password"))).await;
        self.admin(&format!("auth token create --for {name} --ttl 1h")).await.trim().to_owned()
    }

    async fn shard_of(&self, keyspace: &str) -> Value {
        let listed: Value = serde_json::from_str(&self.admin("shard list -o json").await).unwrap();
        listed["shards"].as_array().unwrap().iter().find(|shard| shard["keyspace"] == keyspace).unwrap().clone()
    }

    /// Returns the HTTP status.
    fn http_put(&self, password: &str, key: &str) -> String {
        let mut curl = Command::new("curl");
        curl.args(["-q", "-sS", "--noproxy", "*", "--max-time", "60", "-o", "/dev/null", "-w", "%{http_code}"]);
        curl.arg("--cacert").arg(self.file("ca.pem")).arg("-u").arg(format!("app:{password}"));
        curl.args(["-X", "PUT", "--data-binary", VALUE]);
        curl.arg(format!("https://{}/v1/keyspaces/default/keys/{key}", self.node().http_address()));
        String::from_utf8(curl.output().unwrap().stdout).unwrap()
    }

    /// Sends commands on one connection, and checks how each one-line reply begins.
    async fn redis(&self, commands: &[(String, &str)]) {
        let connector = self.ca.connector(None, &rustls::version::TLS13);
        let mut stream = BufReader::new(connect(&connector, self.node().ports.redis).await.unwrap());
        for (command, expected) in commands {
            let words: Vec<String> = command.split(' ').map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
            stream.write_all(format!("*{}\r\n{}", words.len(), words.concat()).as_bytes()).await.unwrap();
            stream.flush().await.unwrap();
            let mut reply = String::new();
            stream.read_line(&mut reply).await.unwrap();
            assert!(reply.starts_with(*expected), "{command}: {reply}");
        }
    }
}

/// Also sends requests that are refused. Returns the token that it has used.
async fn write_through_every_protocol(secured: &Secured) -> String {
    let token = secured.user("app", "read,write -k default --prefix app/").await;
    secured.kvctl(&[("KVCTL_TOKEN", token.as_str())], &format!("put app/grpc/{KEY} {VALUE}")).await.ok();

    assert_eq!(secured.http_put(PASSWORD, &format!("app/http/{KEY}")), "204");
    assert_eq!(secured.http_put(PASSWORD, KEY), "403");
    assert_eq!(secured.http_put(&format!("{PASSWORD}-wrong"), KEY), "401");

    let commands = [
        (format!("AUTH app {PASSWORD}-wrong"), "-WRONGPASS"),
        (format!("AUTH app {PASSWORD}"), "+OK"),
        (format!("SET app/redis/{KEY} {VALUE}"), "+OK"),
        (format!("INCR app/redis/{KEY}"), "-ERR"),
        (format!("AUTH default {token}"), "+OK"),
        (format!("HSET app/hash/{KEY} {KEY} {VALUE}"), ":1"),
        (format!("SET {KEY} {VALUE}"), "-NOPERM"),
    ];
    secured.redis(&commands).await;

    let key = format!("app/flight/{KEY}");
    let mut row = tonic::Request::new([key.as_str(), VALUE]);
    row.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
    flight::put_row(secured.ca.channel(secured.node().ports.client, None), "default", row).await.unwrap();
    token
}

async fn use_a_snapshot_an_index_a_consumer_a_split_and_a_conversion(secured: &Secured) {
    let lines = [
        "keyspace create orders --changes new_and_old --replicas 1".to_owned(),
        "index create orders email:text".to_owned(),
        format!("-k orders consumer create mailer --prefix {KEY}"),
        format!(r#"-k orders put {KEY} {{"email":"{VALUE}"}}"#),
        "keyspace create ranges --split manual".to_owned(),
        format!("-k ranges put {KEY} {VALUE}"),
        format!("keyspace create carts --split-at {KEY}"),
        format!("-k carts put {KEY} {VALUE}"),
        "keyspace convert carts --mode ap --pause-max 10s --yes".to_owned(),
        format!("-k carts put {KEY}/ap {VALUE}"),
    ];
    for line in &lines {
        secured.admin(line).await;
    }
    let snapshot = secured.admin("snapshot create -k orders").await;
    secured.admin(&format!("-k orders put {KEY} {VALUE}")).await;
    assert!(secured.admin(&format!("-k orders get {KEY} --at {}", snapshot.trim())).await.contains("email"));
    assert!(secured.admin("consumer run mailer --count 1").await.contains(VALUE));
    let shard = secured.shard_of("ranges").await;
    secured.admin(&format!("shard split ranges/{} --at {KEY}", shard["id"])).await;
}

/// Returns the token of the job, which has only the grant `backup`.
async fn back_up(secured: &Secured, destination: &Path) -> String {
    let token = secured.user("nightly", "backup --cluster").await;
    let credentials = [("KVCTL_TOKEN", token.as_str())];
    let create = format!("backup create {}", destination.display());
    secured.kvctl(&credentials, &create).await.refused(&["--unencrypted"]);
    secured.kvctl(&credentials, &format!("{create} --backup-key-file {}", secured.file("backup.key"))).await.ok();
    // Compression may hide a mark in a plain file, so each file must also say that it is encrypted.
    let backup = fs::read_dir(destination).unwrap().next().unwrap().unwrap();
    let files: Vec<_> = fs::read_dir(backup.path()).unwrap().map(|file| file.unwrap().path()).collect();
    assert!(files.len() > 1, "{files:?}");
    for file in files {
        assert!(matches!(fs::read(&file).unwrap()[..], [b'K', b'V', b'B', b'K', _, 1, ..]), "{}", file.display());
    }
    token
}

async fn rebuild_a_replica_on_a_new_node(secured: &Secured) -> Kvd {
    // A short log would be replayed to the new replica, instead of a snapshot.
    for _ in 0..3 {
        secured.admin(&format!("-k orders put {KEY}/long {}", VALUE.repeat(5_500))).await;
    }
    let mut joiner = secured.cluster.prepare_joiner();
    joiner.configure(&format!("{}{}", small_config(), secured.settings));
    joiner.start();
    joiner.ready().await;
    wait_until_settled("the shard to be on the new node", || async {
        let shard = secured.shard_of("orders").await;
        // The move is refused if the balancer was first.
        secured.try_admin(&format!("shard move orders/{} --from 1 --to 2", shard["id"])).await;
        (shard["nodes"] == json!([2])).then_some(())
    })
    .await;
    assert!(joiner.log_count("installing a snapshot") > 0);
    joiner
}

#[tokio::test]
async fn encrypted_cluster_shows_no_mark_in_its_directories_backups_logs_or_metrics() {
    let mut secured = Secured::start(true).await;
    let outputs = tempfile::tempdir().unwrap();
    let app_token = Box::pin(write_through_every_protocol(&secured)).await;
    Box::pin(use_a_snapshot_an_index_a_consumer_a_split_and_a_conversion(&secured)).await;
    let backup_token = Box::pin(back_up(&secured, &outputs.path().join("backups"))).await;
    let mut joiner = Box::pin(rebuild_a_replica_on_a_new_node(&secured)).await;

    let bundle = outputs.path().join("bundle.json");
    secured.try_admin(&format!("doctor --bundle {}", bundle.display())).await;
    assert!(bundle.exists());
    for node in [secured.node(), &joiner] {
        let (_, page) = wait_until("the metrics", || async { http(node.ports.admin, "/metrics") }).await;
        assert!(page.contains("kv_server_"), "{page}");
        fs::write(outputs.path().join(format!("metrics{}", node.id)), page).unwrap();
    }
    let audit = fs::read_to_string(secured.node().data().join("audit.jsonl")).unwrap();
    assert!(audit.contains("lacks write on (hidden) in keyspace"), "{audit}");
    // One node has its rows in table files, and the other also in its journal.
    assert!(secured.cluster.node(1).stop().await.success());
    joiner.kill();

    let cluster_key = fs::read_to_string(secured.cluster.key_file()).unwrap();
    let storage_key = fs::read_to_string(secured.file("storage.key")).unwrap();
    let mut marks = vec![KEY, VALUE, PASSWORD];
    // A token begins with its id, which is no secret.
    for secret in [app_token.as_str(), backup_token.as_str(), cluster_key.trim(), storage_key.trim()] {
        marks.push(&secret[secret.len() - 24..]);
    }
    for directory in [secured.node().directory.as_path(), joiner.directory.as_path(), outputs.path()] {
        assert_eq!(files_with(directory, &marks), Vec::<String>::new());
    }
}

#[tokio::test]
async fn search_finds_the_marks_on_a_plain_node_and_in_each_encoding() {
    let mut secured = Secured::start(false).await;
    Box::pin(write_through_every_protocol(&secured)).await;
    secured.cluster.node(1).kill();
    for mark in [KEY, VALUE] {
        assert!(!files_with(&secured.node().data().join("journal"), &[mark]).is_empty(), "{mark}");
    }
    assert_eq!(files_with(&secured.node().directory, &[PASSWORD]), Vec::<String>::new());

    let directory = tempfile::tempdir().unwrap();
    let hex = format!("{:X}", bytes::Bytes::from_static(KEY.as_bytes()));
    fs::write(directory.path().join("hex"), hex).unwrap();
    fs::write(directory.path().join(KEY), "").unwrap();
    for before in ["a", "ab", "abc"] {
        fs::write(directory.path().join(before), BASE64_STANDARD.encode(format!("{before}{KEY}z"))).unwrap();
    }
    assert_eq!(files_with(directory.path(), &[KEY]).len(), 5);
}
