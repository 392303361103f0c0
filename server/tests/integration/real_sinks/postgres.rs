//! A PostgreSQL server on 127.0.0.1, with passwords and TLS, in a temporary directory.

use super::{
    Contents,
    receivers::{Process, output_of, unpacked},
};
use crate::cluster::{Ports, certificates::TestCa, prerequisite, wait_until};
use rustix::process::{Signal, geteuid};
use std::{
    fs::{self, Permissions},
    os::unix::{
        fs::{PermissionsExt as _, chown},
        process::CommandExt as _,
    },
    path::{Path, PathBuf},
    process::Command,
};
use tempfile::TempDir;
use tokio::task::JoinSet;
use tokio_postgres::{Client, NoTls};

pub const PASSWORD: &str = "password-of-this-test";

/// The columns that the sink needs beside `key` and `value`.
pub const SINK_COLUMNS: &str = "kv_run bigint, kv_version bytea, kv_deleted boolean";

/// PostgreSQL does not run as root, so root starts it as this user.
const UNPRIVILEGED_ID: u32 = 65_534;

pub struct Postgres {
    process: Option<Process>,
    port: u16,
    /// The unpacked packages.
    root: PathBuf,
    directory: TempDir,
}

/// A connection as the superuser.
pub struct Session {
    pub client: Client,
    _driver: JoinSet<()>,
}

impl Postgres {
    pub async fn create() -> Postgres {
        let directory = tempfile::tempdir().unwrap();
        let home = directory.path().to_owned();
        let ca = TestCa::new();
        let (certificate, key) = ca.issue("postgres", &["127.0.0.1"]);
        let files =
            [("ca.pem", ca.pem()), ("server.pem", certificate), ("key.pem", key), ("password", PASSWORD.into())];
        for (name, text) in files {
            fs::write(home.join(name), text).unwrap();
        }
        fs::set_permissions(home.join("key.pem"), Permissions::from_mode(0o600)).unwrap();
        let mut root = prerequisite("KVORUM_TEST_POSTGRES");
        if geteuid().is_root() {
            // The other user may not be able to read the target directory.
            output_of(Command::new("cp").arg("-a").arg(&root).arg(home.join("programs")));
            root = home.join("programs");
            chown(&home, Some(UNPRIVILEGED_ID), Some(UNPRIVILEGED_ID)).unwrap();
            chown(home.join("key.pem"), Some(UNPRIVILEGED_ID), Some(UNPRIVILEGED_ID)).unwrap();
        }
        let mut server = Postgres { process: None, port: Ports::free().client, root, directory };
        let options = "-D data -U postgres -E UTF8 --no-locale --no-sync -A scram-sha-256 --pwfile password";
        output_of(server.program("initdb").args(options.split(' ')));
        server.start().await;
        server
    }

    fn program(&self, name: &str) -> Command {
        let versions = Path::new("usr/lib/postgresql");
        let version = fs::read_dir(self.root.join(versions)).unwrap().next().unwrap().unwrap().file_name();
        let mut command = unpacked(&self.root, &versions.join(version).join("bin").join(name));
        command.current_dir(self.directory.path());
        if geteuid().is_root() {
            command.uid(UNPRIVILEGED_ID).gid(UNPRIVILEGED_ID);
        }
        command
    }

    pub async fn start(&mut self) {
        let mut command = self.program("postgres");
        command.args(["-D", "data", "-h", "127.0.0.1", "-p", &self.port.to_string(), "--unix_socket_directories="]);
        command.args(["--ssl=on", "--ssl_cert_file=../server.pem", "--ssl_key_file=../key.pem", "--jit=off"]);
        let log = self.directory.path().join("postgres.log");
        self.process = Some(Process::start(command, log, "ready to accept connections", Signal::QUIT).await);
    }

    /// Ends it without a checkpoint, so the next start recovers as after a crash.
    pub fn crash(&mut self) {
        self.process = None;
    }

    /// Restarts it with a certificate that is its own CA.
    pub async fn present(&mut self, certificate: &str, key: &str) {
        self.crash();
        for (name, text) in [("ca.pem", certificate), ("server.pem", certificate), ("key.pem", key)] {
            fs::write(self.directory.path().join(name), text).unwrap();
        }
        self.start().await;
    }

    /// Starts PgBouncer in a pool mode, with one connection to the server. Returns it and its URL.
    pub async fn pooler(&self, mode: &str) -> (Process, String) {
        let home = self.directory.path();
        let port = Ports::free().client;
        let settings = format!(
            "[databases]\npostgres = host=127.0.0.1 port={} user=postgres password={PASSWORD}\n[pgbouncer]\n\
             listen_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n\
             pool_mode = {mode}\ndefault_pool_size = 1\n",
            self.port
        );
        fs::write(home.join("pool.ini"), settings).unwrap();
        let mut command = unpacked(&prerequisite("KVORUM_TEST_PGBOUNCER"), Path::new("usr/sbin/pgbouncer"));
        if geteuid().is_root() {
            command.args(["-u", "nobody"]);
        }
        command.arg(home.join("pool.ini"));
        let process = Process::start(command, home.join("pool.log"), "process up", Signal::KILL).await;
        (process, format!("postgres://postgres@127.0.0.1:{port}/postgres?sslmode=disable"))
    }

    pub fn ca_file(&self) -> PathBuf {
        self.directory.path().join("ca.pem")
    }

    pub fn url_of(&self, user: &str, sslmode: &str) -> String {
        format!("postgres://{user}:{PASSWORD}@127.0.0.1:{}/postgres?sslmode={sslmode}", self.port)
    }

    pub fn url(&self) -> String {
        self.url_of("postgres", "disable")
    }

    /// A sink, over TLS, that is named after its table.
    pub fn section(&self, table: &str) -> String {
        format!(
            "[sinks.{table}]\nkind = \"postgres\"\nurl = \"{}\"\ntable = \"{table}\"\nca_file = \"{}\"\n\
             backoff_max = \"500ms\"\n",
            self.url_of("postgres", "verify-full"),
            self.ca_file().display()
        )
    }

    pub async fn session(&self) -> Session {
        Session::open(&self.url()).await
    }
}

impl Session {
    pub async fn open(url: &str) -> Session {
        let (client, connection) = Box::pin(tokio_postgres::connect(url, NoTls)).await.unwrap();
        let mut driver = JoinSet::new();
        driver.spawn(async move { drop(connection.await) });
        Session { client, _driver: driver }
    }

    pub async fn run(&self, statements: &str) {
        self.client.batch_execute(statements).await.unwrap();
    }

    /// `SELECT count(*) FROM` this.
    pub async fn count(&self, from: &str) -> i64 {
        self.client.query_one(&format!("SELECT count(*) FROM {from}"), &[]).await.unwrap().get(0)
    }

    /// The rows that have a value.
    pub async fn contents(&self, table: &str) -> Contents {
        let select = format!("SELECT key::text, value::text FROM {table} WHERE value IS NOT NULL");
        let rows = self.client.query(&select, &[]).await.unwrap();
        rows.iter().map(|row| (row.get(0), row.get(1))).collect()
    }

    pub async fn wait_for_contents(&self, table: &str, expected: &Contents) {
        let is_equal = || async { (self.contents(table).await == *expected).then_some(()) };
        wait_until(&format!("table {table} to equal its keyspace"), is_equal).await;
    }
}
