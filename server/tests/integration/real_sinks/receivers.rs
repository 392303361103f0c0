//! The receivers of events other than PostgreSQL. Each can go down, come back, and list what it got, in order.
//!
//! **Invariant.** Every listener is on 127.0.0.1, and no process outlives its test.

use crate::cluster::{
    Ports,
    certificates::{TestCa, write_identity},
    http, prerequisite, wait_until,
};
use amqprs::{
    channel::{BasicGetArguments, Channel, QueueBindArguments, QueueDeclareArguments},
    connection::{Connection, OpenConnectionArguments},
};
use axum::{Router, routing::post};
use bytes::Bytes;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::{
    env,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::Arc,
};
use tempfile::TempDir;
use tokio::{net::TcpListener, task::JoinSet};

pub const SECRET: &str = "the-secret-of-this-test";

/// A child that gets `last_signal` when it is dropped.
pub struct Process {
    child: Child,
    log: PathBuf,
    last_signal: Signal,
}

impl Process {
    /// Starts it, and waits until its output, which goes to `log`, has the text `ready`.
    pub async fn start(mut command: Command, log: PathBuf, ready: &str, last_signal: Signal) -> Process {
        let file = File::create(&log).unwrap();
        command.stdin(Stdio::null()).stdout(file.try_clone().unwrap()).stderr(file);
        let process = Process { child: command.spawn().unwrap(), log, last_signal };
        wait_until(ready, || async { process.log().contains(ready).then_some(()) }).await;
        process
    }

    fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.signal(self.last_signal);
        self.child.wait().unwrap();
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<&str> = log.lines().collect();
            println!("--- end of {}:\n{}", self.log.display(), lines[lines.len().saturating_sub(8)..].join("\n"));
        }
    }
}

/// A program of the packages that are unpacked in `root`, with their libraries and an otherwise empty environment.
pub fn unpacked(root: &Path, program: &Path) -> Command {
    let mut command = Command::new(root.join(program));
    command.env_clear().env("LD_LIBRARY_PATH", root.join(format!("usr/lib/{}-linux-gnu", env::consts::ARCH)));
    command
}

pub fn output_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn json_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

pub struct Webhook {
    port: u16,
    events: Arc<Mutex<Vec<Value>>>,
    server: JoinSet<()>,
}

impl Webhook {
    /// It is down until it is started.
    pub fn new() -> Webhook {
        Webhook { port: Ports::free().http, events: Arc::default(), server: JoinSet::new() }
    }

    pub fn section(&self) -> String {
        let url = format!("http://127.0.0.1:{}/", self.port);
        format!("[sinks.webhook]\nkind = \"webhook\"\nurl = \"{url}\"\nsecret = \"whsec_MDEyMzQ1Njc4OWFiY2RlZg==\"\n")
    }

    pub async fn start(&mut self) {
        let events = self.events.clone();
        let receive = move |body: Bytes| async move {
            let body: Value = serde_json::from_slice(&body).unwrap();
            events.lock().extend(body["events"].as_array().unwrap().iter().cloned());
        };
        let listener = TcpListener::bind(("127.0.0.1", self.port)).await.unwrap();
        self.server.spawn(async move { axum::serve(listener, Router::new().route("/", post(receive))).await.unwrap() });
    }

    pub fn events(&self) -> Vec<Value> {
        self.events.lock().clone()
    }
}

/// librdkafka's mock broker, inside a `kcat` that consumes the topic `orders` and so creates it.
pub struct KafkaMock {
    process: Process,
    pub address: String,
    _directory: TempDir,
}

impl KafkaMock {
    fn kcat() -> Command {
        unpacked(&prerequisite("KVORUM_TEST_KCAT"), Path::new("usr/bin/kcat"))
    }

    pub async fn start() -> KafkaMock {
        let directory = tempfile::tempdir().unwrap();
        let mut command = KafkaMock::kcat();
        // The mock replaces this address with one of its own choice on 127.0.0.1.
        command.args(["-b", &format!("127.0.0.1:{}", Ports::free().client)]);
        // Without -E it exits after a pause, when its own fetch has timed out.
        command.args(["-C", "-E", "-X", "test.mock.num.brokers=1", "-t", "orders", "-f", ""]);
        let process = Process::start(command, directory.path().join("kcat.log"), "Reached end", Signal::KILL).await;
        let log = process.log();
        let port: String = log.rsplit("127.0.0.1:").next().unwrap().chars().take_while(char::is_ascii_digit).collect();
        KafkaMock { process, address: format!("127.0.0.1:{port}"), _directory: directory }
    }

    pub fn section(&self) -> String {
        format!("[sinks.kafka]\nkind = \"kafka\"\nbrokers = [\"{}\"]\ntopic = \"orders\"\n", self.address)
    }

    /// It has its records and its port only in memory, so it hangs instead of ending.
    pub fn pause(&self) {
        self.process.signal(Signal::STOP);
    }

    pub fn resume(&self) {
        self.process.signal(Signal::CONT);
    }

    pub fn events(&self) -> Vec<Value> {
        let arguments = ["-C", "-b", &self.address, "-t", "orders", "-e", "-q", "-X", "check.crcs=true"];
        json_lines(&output_of(KafkaMock::kcat().args(arguments)))
    }
}

/// A broker with the durable queue `orders`, which gets every message of the exchange `amq.fanout`. Its user is
/// `kvorum`, and it listens with and without TLS.
pub struct RabbitMq {
    process: Option<Process>,
    ports: Ports,
    directory: TempDir,
}

impl RabbitMq {
    pub async fn create() -> RabbitMq {
        RabbitMq::create_with("").await
    }

    /// With more lines of `rabbitmq.conf`.
    pub async fn create_with(more: &str) -> RabbitMq {
        let mut broker = RabbitMq { process: None, ports: Ports::free(), directory: tempfile::tempdir().unwrap() };
        let home = broker.directory.path();
        let ca = TestCa::new();
        write_identity(home, "broker", &ca.issue("broker", &["127.0.0.1"]));
        fs::write(broker.ca_file(), ca.pem()).unwrap();
        let settings = format!(
            "listeners.tcp.1 = 127.0.0.1:{}\nlisteners.ssl.1 = 127.0.0.1:{}\n\
             ssl_options.cacertfile = {at}/ca.pem\nssl_options.certfile = {at}/broker.pem\n\
             ssl_options.keyfile = {at}/broker.key\nssl_options.verify = verify_none\n\
             ssl_options.fail_if_no_peer_cert = false\ndefault_user = kvorum\ndefault_pass = {SECRET}\n{more}",
            broker.ports.client,
            broker.ports.http,
            at = home.display()
        );
        fs::write(home.join("rabbitmq.conf"), settings).unwrap();
        broker.start().await;
        let (_connection, channel) = broker.connect().await;
        channel.queue_declare(QueueDeclareArguments::durable_client_named("orders")).await.unwrap();
        channel.queue_bind(QueueBindArguments::new("orders", "amq.fanout", "")).await.unwrap();
        broker
    }

    pub fn ca_file(&self) -> PathBuf {
        self.directory.path().join("ca.pem")
    }

    pub fn port(&self) -> u16 {
        self.ports.client
    }

    pub fn logins(&self) -> usize {
        self.process.as_ref().unwrap().log().matches("authenticated and granted access").count()
    }

    pub fn tls_url(&self) -> String {
        format!("amqps://127.0.0.1:{}", self.ports.http)
    }

    pub fn section(&self) -> String {
        let url = format!("amqp://kvorum:{SECRET}@127.0.0.1:{}", self.ports.client);
        format!("[sinks.rabbitmq]\nkind = \"amqp\"\nurl = \"{url}\"\nexchange = \"amq.fanout\"\n")
    }

    pub async fn start(&mut self) {
        let root = prerequisite("KVORUM_TEST_RABBITMQ");
        let home = self.directory.path();
        let mut command = Command::new(root.join("lib/rabbitmq/sbin/rabbitmq-server"));
        command.env_clear().env("PATH", format!("{}/bin:/usr/bin:/bin", root.display()));
        command.env("HOME", home).env("LANG", "C.UTF-8").env("RABBITMQ_LOGS", "-").env("RABBITMQ_LOG_BASE", home);
        command.env("RABBITMQ_CONFIG_FILE", home.join("rabbitmq.conf")).env("RABBITMQ_MNESIA_BASE", home.join("data"));
        command.env("RABBITMQ_ENABLED_PLUGINS_FILE", home.join("plugins"));
        // With this, the script becomes the broker instead of starting it as a child.
        command.env("RUNNING_UNDER_SYSTEMD", "true");
        // A node that is given its name and its distribution port needs no epmd, which would outlive it.
        let distribution = self.ports.peer.to_string();
        command.env("RABBITMQ_NODENAME", "rabbit@localhost").env("RABBITMQ_DIST_PORT", &distribution);
        command.env("ERL_EPMD_ADDRESS", "127.0.0.1").env("ERL_EPMD_PORT", self.ports.admin.to_string());
        command.env("ERL_FLAGS", "-start_epmd false -kernel inet_dist_use_interface {127,0,0,1}");
        command.args(["-sname", "rabbit@localhost", "-erl_epmd_port", &distribution, "+S", "1", "+sbwt", "none"]);
        self.process = Some(Process::start(command, home.join("rabbitmq.log"), "startup complete", Signal::TERM).await);
    }

    pub fn stop(&mut self) {
        self.process = None;
    }

    pub fn pause(&self) {
        self.process.as_ref().unwrap().signal(Signal::STOP);
    }

    pub fn resume(&self) {
        self.process.as_ref().unwrap().signal(Signal::CONT);
    }

    pub async fn connect(&self) -> (Connection, Channel) {
        let arguments = OpenConnectionArguments::new("127.0.0.1", self.ports.client, "kvorum", SECRET);
        let connection = Box::pin(Connection::open(&arguments)).await.unwrap();
        let channel = connection.open_channel(None).await.unwrap();
        (connection, channel)
    }

    /// Empties the queue.
    pub async fn take_events(&self) -> Vec<Value> {
        let (_connection, channel) = self.connect().await;
        let mut arguments = BasicGetArguments::new("orders");
        arguments.no_ack = true;
        let mut events = Vec::new();
        while let Some((_, _, body)) = channel.basic_get(arguments.clone()).await.unwrap() {
            events.push(serde_json::from_slice(&body).unwrap());
        }
        events
    }
}

/// A server with the bucket `bucket`.
pub struct Minio {
    process: Option<Process>,
    port: u16,
    directory: TempDir,
}

impl Minio {
    pub async fn create() -> Minio {
        let mut minio = Minio { process: None, port: Ports::free().http, directory: tempfile::tempdir().unwrap() };
        fs::create_dir_all(minio.directory.path().join("data/bucket")).unwrap();
        minio.start().await;
        minio
    }

    pub fn section(&self) -> String {
        format!(
            "[sinks.s3]\nkind = \"files\"\nurl = \"s3://bucket/events\"\nendpoint = \"http://127.0.0.1:{}\"\n\
             region = \"us-east-1\"\nuser = \"kvorum\"\nsecret = \"{SECRET}\"\n",
            self.port
        )
    }

    pub async fn start(&mut self) {
        let home = self.directory.path();
        let mut command = Command::new(prerequisite("KVORUM_TEST_MINIO"));
        command.env_clear().env("HOME", home).env("MINIO_UPDATE", "off").env("MINIO_BROWSER", "off");
        command.env("MINIO_ROOT_USER", "kvorum").env("MINIO_ROOT_PASSWORD", SECRET).env("MINIO_CALLHOME_ENABLE", "off");
        command.args(["server", "--address", &format!("127.0.0.1:{}", self.port)]).arg(home.join("data"));
        self.process = Some(Process::start(command, home.join("minio.log"), "API:", Signal::KILL).await);
        let health = || async { http(self.port, "/minio/health/cluster").filter(|(code, _)| *code == 200) };
        wait_until("MinIO", health).await;
    }

    pub fn stop(&mut self) {
        self.process = None;
    }

    fn get(&self, path: &str) -> String {
        let mut curl = Command::new("curl");
        curl.env_clear().args(["-q", "--fail", "--silent", "--show-error", "--aws-sigv4", "aws:amz:us-east-1:s3"]);
        curl.args(["--user", &format!("kvorum:{SECRET}"), "--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
        output_of(curl.arg(format!("http://127.0.0.1:{}/bucket{path}", self.port)))
    }

    /// In the order of the files' names.
    pub fn events(&self) -> Vec<Value> {
        let listing = self.get("");
        assert!(listing.contains("<IsTruncated>false"), "more files than one listing has");
        let mut events = Vec::new();
        for entry in listing.split("<Key>").skip(1) {
            let (name, _) = entry.split_once("</Key>").unwrap();
            events.extend(json_lines(&self.get(&format!("/{name}"))));
        }
        events
    }
}
