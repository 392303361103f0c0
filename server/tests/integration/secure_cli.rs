//! kvctl and the client library against clusters that `kvctl cert init` sets up.

mod certificates;
mod operation;

mod cluster_file;

use crate::cluster::{
    Cluster, Ports,
    certificates::{Identity, TestCa},
    kvd,
    program::{Run, program},
    wait_until,
};
use futures::StreamExt as _;
use kvorum_client::{
    Client, ClientError, Effect, FailureKind, Options, Security,
    auth::{Action, grant},
    cache::{CacheOptions, Source, Strategy},
    watch::{Change, Event, WatchError, WatchStream},
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use serde_json::json;
use sha2::{Digest as _, Sha256};
use std::{
    fs::{self, File},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::Arc,
    time::Duration,
};
use tempfile::TempDir;
use tokio::{net::TcpListener, task::JoinSet};

/// A directory that is the working directory and the home of kvctl, and the nodes started from it.
struct Home {
    root: TempDir,
    endpoints: Vec<String>,
    nodes: Vec<(PathBuf, Child)>,
}

impl Drop for Home {
    fn drop(&mut self) {
        for (directory, node) in &mut self.nodes {
            let _ = node.kill().and_then(|()| node.wait());
            if std::thread::panicking() {
                println!("{}", fs::read_to_string(directory.join("kvd.log")).unwrap_or_default());
            }
        }
    }
}

impl Home {
    fn new() -> Home {
        Home { root: TempDir::new().unwrap(), endpoints: Vec::new(), nodes: Vec::new() }
    }

    /// What `cert init` prints. Each node has a loopback address of its own, so the ports above its own are free.
    fn with_cluster(count: usize) -> Home {
        Home::with_prepared_cluster(count, |_| {})
    }

    /// `prepare` gets each node's directory before the node starts.
    fn with_prepared_cluster(count: usize, prepare: fn(&Path)) -> Home {
        let mut home = Home::new();
        let port = Ports::free().client;
        let [high, low] = port.to_be_bytes();
        home.endpoints = (1..=count).map(|id| format!("127.{high}.{low}.{id}:{port}")).collect();
        let made = home.ok(&format!("cert init pki --hosts {} --context admin -o json", home.endpoints.join(",")));
        for directory in made.json()["directories"].as_array().unwrap() {
            let directory = home.path(directory.as_str().unwrap());
            prepare(&directory);
            home.start(directory, "--config kvd.toml");
        }
        home.ok("--context admin auth enable");
        home.ok("context use admin");
        home
    }

    fn start(&mut self, directory: PathBuf, arguments: &str) {
        let log = File::create(directory.join("kvd.log")).unwrap();
        let mut command = kvd();
        command.args(arguments.split(' ')).current_dir(&directory).stdout(Stdio::null()).stderr(log);
        command.env("KV__STORAGE__BALLAST", "0B").env("KV__STORAGE__LOW_WATER", "1MiB");
        self.nodes.push((directory, command.spawn().unwrap()));
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    /// Runs kvctl. As in a shell, leading words such as `KVCTL_TOKEN=t` are variables.
    fn run(&self, line: &str) -> Run {
        self.run_with_input(line, Stdio::null())
    }

    fn run_with_input(&self, line: &str, input: Stdio) -> Run {
        let is_variable = |word: &&str| word.starts_with("KVCTL_");
        let mut command = Command::new(program());
        command.env_clear().env("HOME", self.root.path()).current_dir(self.root.path()).stdin(input);
        command.envs(line.split(' ').take_while(is_variable).filter_map(|word| word.split_once('=')));
        let output = command.args(line.split(' ').skip_while(is_variable)).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        Run { code: output.status.code().unwrap(), out: text(output.stdout), err: text(output.stderr) }
    }

    #[track_caller]
    fn ok(&self, line: &str) -> Run {
        let run = self.run(line);
        assert_eq!(run.code, 0, "{line}: {run:?}");
        run
    }

    #[track_caller]
    fn fails(&self, line: &str, code: i32, cause: &str) {
        let run = self.run(line);
        assert!(run.code == code && run.err.contains(cause) && !run.err.contains("gave up"), "{line}: {run:?}");
    }

    fn client(&self, security: Security) -> Client {
        let security = security.ca_file(self.path("pki/ca.pem")).unwrap();
        let options = Options { timeout: Duration::from_secs(30), ..Options::default() };
        Client::new_secure(self.endpoints.clone(), options, security).unwrap()
    }
}

fn block_until<T>(what: &str, probe: impl Fn() -> Option<T>) -> T {
    tokio::runtime::Runtime::new().unwrap().block_on(wait_until(what, || std::future::ready(probe())))
}

#[test]
fn five_commands_give_a_cluster_whose_token_opens_one_prefix() {
    let home = Home::with_cluster(3);
    assert_eq!(home.ok("auth whoami -o json").json()["user"], "admin");
    home.ok("put other secret --timeout 30s");
    home.write("app.token", &home.ok("auth token create --ttl 1h -k default --prefix app/").out);
    home.ok(&format!("context set app -e {} --cacert pki/ca.pem --token-file app.token", home.endpoints.join(",")));
    home.write("batch", r#"{"op":"put","key":"app/b","value":"{\"n\":2}"}"#);
    home.write("rows", r#"{"key":"app/c","value":"{\"n\":3}","expires_ms":4000000000000}"#);
    let allowed = [
        r#"put app/a {"n":1}"#,
        "get app/a",
        "get app/a --transport unary",
        "batch batch",
        "import rows",
        "scan --prefix app/",
        "scan --prefix app/ --where n>1",
        "export --prefix app/ exported",
        "watch --prefix app/ --initial --count 3",
        "del --prefix app/c",
        "auth can-i write -k default --prefix app/x",
    ];
    allowed.iter().for_each(|line| drop(home.ok(&format!("--context app {line}"))));
    let audit = || home.nodes.iter().map(|(it, _)| fs::read_to_string(it.join("data/audit.jsonl")).unwrap_or_default());
    assert!(audit().all(|log| !log.contains("\"denial\"")), "a command needs more than its grant");
    let denied = [
        "get other",
        "put app 1",
        "scan",
        "export all",
        "watch other",
        "aggregate count()",
        "status",
        "node status",
        "keyspace drop default --yes",
        "auth user list",
        "auth can-i read -k default",
    ];
    denied.iter().for_each(|line| home.fails(&format!("--context app {line}"), 8, ""));
    let change = home.ok("watch app/a --from begin --count 1 -o json").json();
    assert_eq!(change["principal"], "admin");

    let id = home.ok("auth token list -o json").json()["tokens"][0]["id"].as_str().unwrap().to_owned();
    home.ok(&format!("auth token revoke {id}"));
    home.fails("--context app get app/a", 8, "token");
    one_bad_certificate_fails_no_call(&home);
    let log = home.nodes[0].0.join("data/audit.jsonl");
    assert!(home.ok(&format!("audit verify {} -o json", log.display())).json()["records"].as_u64() > Some(0));
}

fn one_bad_certificate_fails_no_call(home: &Home) {
    let first = &home.endpoints[0];
    let host = home.nodes[0].0.file_name().unwrap().display();
    home.ok(&format!("cert issue {host} --dir pki --hosts elsewhere.invalid"));
    let status = || home.run(&format!("-e {first} auth status"));
    block_until("the new certificate", || status().err.contains("for another host").then_some(()));
    for line in ["put k v", "get k", "scan", "watch k --initial --count 1", "keyspace list"] {
        home.ok(&format!("{line} --timeout 30s"));
    }
}

#[test]
fn shell_passes_its_credentials_on_and_shows_none_to_ps() {
    let home = Home::with_cluster(1);
    home.write("password", "correct-horse\n");
    home.ok("auth role add shop");
    home.ok("auth grant shop read,write -k default");
    home.ok("auth user add alice --roles shop --new-password-file password");
    let token = home.ok("auth token create --for alice --ttl 1h").out.trim().to_owned();
    let shell = |flags: &str, script: &str| {
        home.write("script", script);
        home.run_with_input(&format!("{flags} shell --timeout 30s"), File::open(home.path("script")).unwrap().into())
    };
    let with_token = format!("--token {token}");
    for (flags, own_flags, user) in [
        ("--context admin", "", "admin"),
        ("--context admin", with_token.as_str(), "alice"),
        ("--user alice --password-file password", "", "alice"),
        ("KVCTL_PASSWORD=correct-horse --user alice", "", "alice"),
        (with_token.as_str(), "", "alice"),
        (with_token.as_str(), "--context admin", "admin"),
    ] {
        let who = shell(flags, &format!("{own_flags} auth whoami -o json")).ok().json();
        assert_eq!(who["user"], user, "{flags}; {own_flags}");
    }
    shell(&with_token, "auth user list").code_is(8);

    // The command stores its own command line.
    shell("-q", &format!("put line @/proc/self/cmdline {with_token}")).ok();
    let line = home.ok("get line -o raw").out;
    assert!(line.starts_with("kvctl") && !line.contains(&token), "{line}");
}

#[test]
fn users_sign_in_by_certificate_or_password_within_their_quotas() {
    let home = Home::with_cluster(1);
    home.write("password", "correct horse\n");
    home.ok("auth role add shop");
    home.fails("KVCTL_KEYSPACE=default auth grant shop read", 2, "either -k KEYSPACE or --cluster");
    home.fails("auth grant shop read -k default --prefix=", 2, "--prefix is empty");
    home.fails("auth token create --ttl 1h --prefix a", 2, "also give -k");
    home.ok("auth grant shop read,write -k default");
    home.ok("auth user add alice --roles shop --new-password-file password");
    home.ok("cert issue alice --dir pki");
    let certificate = "--cert pki/alice.pem --key-file pki/alice.key";
    let password = "--user alice --password-file password";
    for (flags, method) in [(certificate, "certificate"), (password, "password")] {
        let who = home.ok(&format!("KVCTL_TOKEN=overridden auth whoami -o json {flags}")).json();
        assert_eq!((&who["user"], &who["method"]), (&json!("alice"), &json!(method)));
    }
    home.ok(&format!("aggregate count() {certificate} --timeout 30s"));
    home.ok("auth revoke-cert pki/alice.pem");
    home.fails(&format!("get k {certificate}"), 8, "revoked");

    home.ok("quota set user alice 1");
    let get = || home.run(&format!("get k --timeout 300ms {password}"));
    let throttled = block_until("the quota", || Some(get()).filter(|run| run.code == 9));
    assert!(throttled.err.contains("retry after"), "{throttled:?}");
    assert_eq!(home.ok("quota list -o json").json()["users"], json!([{ "name": "alice", "requests_per_second": 1 }]));
    home.ok("auth revoke shop write -k default");
    home.fails("auth can-i write -k default --as alice", 8, "");
    home.fails("KVCTL_PASSWORD=wrong get k --user alice", 8, "password");

    home.ok("cert init other --hosts a");
    home.fails("get k --cacert other/ca.pem", 8, "signed by an unknown CA");
    home.fails("put k v --cert other/admin.pem --key-file other/admin.key", 8, "rejected the client certificate");
    home.fails("get k --cert pki/admin.pem --key-file other/admin.key", 8, "does not match");
    let node = home.nodes[0].0.display();
    home.fails(
        &format!("get k --cert {node}/node.pem --key-file {node}/node.key"),
        8,
        "rejected the client certificate",
    );
    for command in ["put k v", "scan", "watch k", "status", "keyspace list"] {
        home.fails(&format!("KVCTL_CONFIG=none -e {} {command}", home.endpoints[0]), 8, "requires TLS");
    }
    // The same node, spelled as no endpoint of the current context.
    let other = format!("http://{}", home.endpoints[0]);
    home.fails(&format!("-e {other} --cacert pki/ca.pem get k"), 8, "credential");
    home.fails(&format!("--context admin -e {other} get k"), 2, "is no endpoint of context admin");
}

async fn next_change(watch: &mut WatchStream) -> Result<Change, WatchError> {
    loop {
        if let Event::Change(change) = watch.next().await.unwrap()? {
            return Ok(change);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_and_cache_outlive_a_replaced_token_and_end_with_a_revocation() {
    let home = Home::with_cluster(1);
    let admin = Security::default().identity_files(home.path("pki/admin.pem"), home.path("pki/admin.key")).unwrap();
    let admin = home.client(admin);
    let auth = admin.auth();
    let writer = admin.keyspace("default");
    let read = vec![grant(Action::Read, "default", "app/")];
    let spare = vec![grant(Action::Read, "default", "spare/")];
    auth.add_role("app").await.unwrap();
    auth.grant("app", [read.clone(), spare.clone()].concat()).await.unwrap();
    auth.add_user("app", &["app"], None).await.unwrap();
    let token = async || auth.create_token(Some("app"), Duration::from_secs(600), Vec::new()).await.unwrap();
    let old = token().await;
    let new = token().await;
    let app = home.client(Security::default().token(old.secret));
    let keyspace = app.keyspace("default");
    let mut watch = keyspace.watch_prefix("app/").await.unwrap();
    let options = CacheOptions::new(Strategy::ReadThrough, Duration::from_secs(600));
    let cache = keyspace.near_cache_of_prefix("app/", options).await.unwrap();
    keyspace.get("app/1").await.unwrap();

    auth.revoke("app", spare).await.unwrap();
    writer.put("app/1", "v").await.unwrap();
    app.set_token(new.secret).unwrap();
    auth.revoke_token(&old.description.id).await.unwrap();
    writer.put("app/2", "v").await.unwrap();
    for key in ["app/1", "app/2"] {
        assert_eq!(next_change(&mut watch).await.unwrap().key, key);
        assert!(keyspace.get(key).await.unwrap().entry.is_some());
    }
    wait_until("a hit", async || (cache.get("app/1").await.unwrap().source != Source::Backend).then_some(())).await;

    auth.revoke("app", read).await.unwrap();
    let Err(WatchError::Client(ended)) = next_change(&mut watch).await else { panic!("the watch went on") };
    assert_eq!(ended.failure().unwrap().kind, FailureKind::Denied, "{ended}");
    wait_until("the end of hits", async || cache.get("app/1").await.err()).await;
}

/// A server that does nothing but TLS handshakes, because kvd does not start with a bad certificate.
async fn serve((certificate, key): Identity, tasks: &mut JoinSet<()>) -> String {
    let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
    #[allow(deprecated, reason = "ring is the only provider")]
    let config = rustls::ServerConfig::builder().with_no_client_auth().with_single_cert(chain, key).unwrap();
    let tls = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tasks.spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            drop(tls.accept(socket).await);
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_failures_name_their_cause_without_waiting_for_the_timeout() {
    let ca = TestCa::new();
    let mut tasks = JoinSet::new();
    let mut plaintext = Cluster::start(1).await;
    let cases = [
        (serve(ca.issue_for_years("n", &["127.0.0.1"], 2001, 2002), &mut tasks).await, "has expired"),
        (serve(ca.issue_for_years("n", &["127.0.0.1"], 2201, 2202), &mut tasks).await, "not yet valid"),
        (serve(ca.issue("n", &["elsewhere.invalid"]), &mut tasks).await, "for another host than 127.0.0.1"),
        (plaintext.node(1).address(), "does not speak TLS"),
    ];
    for (address, cause) in cases {
        let options = Options { timeout: Duration::from_secs(60), ..Options::default() };
        let client = Client::new_secure([address], options, Security::default().ca_pem(ca.pem())).unwrap();
        let error = tokio::time::timeout(Duration::from_secs(30), client.keyspace("default").put("k", "v")).await;
        let Ok(Err(ClientError::Failed(failure))) = error else { panic!("{cause}: {error:?}") };
        assert_eq!((failure.kind, failure.effect), (FailureKind::Denied, Effect::None), "{failure}");
        assert!(failure.message.contains(cause), "{failure}");
    }
}

#[test]
fn certificates_and_contexts_refuse_bad_input_and_keep_secrets() {
    let home = Home::new();
    home.fails("cert init pki --hosts a,../b", 2, "is no host");
    home.fails("cert init pki --hosts a --ttl 9999d", 2, "when the CA expires");
    assert!(!home.path("pki").exists());
    home.ok("cert init pki --hosts a,b --context one");
    let key = home.read("pki/ca.key");
    home.fails("cert init pki --hosts c", 2, "never overwritten");
    home.fails("cert init again --hosts c --context one", 2, "context one exists");
    home.fails("cert issue ca --dir pki", 2, "never overwritten");
    home.fails("cert issue ../out --dir pki", 2, "a name is");
    home.fails("cert issue bob --dir nowhere", 1, "nowhere/ca.pem");
    assert_eq!((home.read("pki/ca.key"), home.read("pki/a/cluster.key")), (key, home.read("pki/b/cluster.key")));
    let contexts = ".config/kvorum/kvctl.toml";
    for secret in ["pki/ca.key", "pki/admin.key", "pki/a/node.key", "pki/a/cluster.key", contexts] {
        assert_eq!(fs::metadata(home.path(secret)).unwrap().permissions().mode() & 0o777, 0o600, "{secret}");
    }

    home.fails("context set two --cacert pki/ca.pem", 2, "give --endpoints");
    home.fails("context set one --cert pki/admin.pem", 2, "give both");
    home.ok("context set one --token hunter2");
    let shown = home.ok("context show one -o json").json();
    assert_eq!((&shown["cert"], &shown["endpoints"]), (&json!(null), &json!(["a:7101", "b:7101"])));
    assert!(shown["cacert"].as_str().unwrap().starts_with('/'));
    for line in ["context list", "context list -o json", "KVCTL_TOKEN=hunter2 --help"] {
        assert!(!home.ok(line).out.contains("hunter2"), "{line}");
    }
    home.fails("context use two", 3, "no context two");
    home.write(contexts, &home.read(contexts).replace("\"hunter2\"", "hunter2"));
    let damaged = home.run("context list");
    assert!(damaged.code == 1 && !damaged.err.contains("hunter2"), "{damaged:?}");
}

#[test]
fn audit_verify_follows_rotated_files_and_names_the_first_bad_line() {
    let home = Home::new();
    let mut hashes = vec!["0".repeat(64)];
    let mut lines = Vec::new();
    for seq in 1..=5 {
        let start = format!(r#"{{"seq":{seq},"user":"alice","prev":"{}""#, hashes[seq - 1]);
        hashes.push(format!("{:x}", bytes::Bytes::from(Sha256::digest(&start).to_vec())));
        lines.push(format!("{start},\"hash\":\"{}\"}}\n", hashes[seq]));
    }
    home.write("log.2", &lines[0]);
    home.write("log.1", &lines[1]);
    home.write("log", &(lines[2..].concat() + "{\"torn"));
    let expected = json!({ "records": 5, "files": 3, "first_seq": 1, "head": hashes[5] });
    assert_eq!(home.ok(&format!("audit verify log --head {} -o json", hashes[4])).json(), expected);
    fs::remove_file(home.path("log.2")).unwrap();
    let tampered = [
        ([&lines[2], &lines[3].replace("alice", "carol")], "log line 2: it does not match its hash"),
        ([&lines[2], &lines[4]], "log line 2: seq 5 follows 3"),
        ([&lines[3], &lines[4]], "log line 1: seq 4 follows 2"),
        ([&lines[2], &"{}\n".to_owned()], "log line 2: it is no audit record"),
        ([&lines[2], &lines[3]], "cut off"),
    ];
    for ([first, second], cause) in tampered {
        home.write("log", &format!("{first}{second}"));
        home.fails(&format!("audit verify log --head {}", hashes[5]), 1, cause);
    }
}
