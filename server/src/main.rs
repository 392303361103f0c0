//! `kvd`: one node of a Kvorum cluster.
//!
//! This crate holds the command line, `demo`, and `run`, which starts the node and its listeners. The rest is in
//! `server/core`, `server/adapters` and `server/resp`.
//!
//! Exit codes: 0 after a clean shutdown; 1 for a startup or runtime failure; 2 for a usage or configuration error. A
//! failure is reported as one line on stderr.

// Proving that a listener's future is `Send` descends through every layer.
#![recursion_limit = "256"]

mod demo;
mod run;

use clap::{CommandFactory as _, Parser, builder::NonEmptyStringValueParser, value_parser};
use demo::layout::{BASE_PORT_DEFAULT, Layout};
use kvorum_analytics::executor::check_device;
use kvorum_server_core::{
    access::token::admin_token,
    build,
    cluster_key::{self, ClusterKeys, KeyError},
    config::{self, Config, ConfigError},
    datadir::{small_files::SmallFiles, storage_key::StorageKeys},
    observability::{logging::Logger, metrics},
    os::open_files,
};
use kvorum_storage::planted;
use run::{
    reload,
    startup::{self, Fatal, Options},
};
use std::{
    io::{self, Write as _},
    net::SocketAddr,
    path::PathBuf,
    process::ExitCode,
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Exit code of a usage or configuration error.
const EXIT_USAGE: u8 = 2;

/// Runs one node of a Kvorum cluster. Without arguments: a single node on loopback, with data in ./kvorum-data.
#[derive(Parser)]
#[command(name = "kvd", version = build::version())]
struct Arguments {
    /// Try Kvorum: run three nodes with sample data in a temporary directory, and stop or cut them off from this
    /// terminal. Ctrl-C removes everything.
    #[arg(long, conflicts_with_all = [
        "config", "data_dir", "listen_client", "listen_peer", "listen_admin", "listen_http", "listen_redis", "peers",
        "join", "new_cluster", "cluster_key", "admin_token", "print_config", "demo_node",
    ])]
    demo: bool,

    /// Node N of the demo listens on PORT + N, and on the ports 100, 200, 300 and 400 above that (default: 7100).
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1_024..=65_000))]
    base_port: Option<u16>,

    /// Run as a node of the demo, which controls it through stdin.
    #[arg(long, hide = true)]
    demo_node: bool,

    /// For `./dev up`: check the ports of a node, and write its configuration into --data-dir.
    #[arg(long, hide = true, requires = "data_dir", action = clap::ArgAction::Set)]
    #[arg(num_args = 2, value_names = ["NODE", "INITIAL_MEMBERS"], value_parser = value_parser!(u16).range(1..100))]
    write_local_config: Vec<u16>,

    /// The configuration file (TOML); every field can be overridden by KV__SECTION__FIELD.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,

    /// The data directory (overrides node.data; default: ./kvorum-data).
    #[arg(long, value_name = "DIRECTORY", value_parser = NonEmptyStringValueParser::new())]
    data_dir: Option<String>,

    /// The address for gRPC clients (overrides node.listen_client; default: 127.0.0.1:7101).
    #[arg(long, value_name = "IP:PORT", value_parser = listen_address)]
    listen_client: Option<String>,

    /// The address for other nodes, over TCP and UDP (overrides node.listen_peer; default: 127.0.0.1:7201).
    #[arg(long, value_name = "IP:PORT", value_parser = listen_address)]
    listen_peer: Option<String>,

    /// The address for metrics and health checks (overrides node.listen_admin; default: 127.0.0.1:7301).
    #[arg(long, value_name = "IP:PORT", value_parser = listen_address)]
    listen_admin: Option<String>,

    /// The address for HTTP and the web console (overrides node.listen_http; default: off).
    #[arg(long, value_name = "IP:PORT", value_parser = listen_address)]
    listen_http: Option<String>,

    /// The address for the Redis protocol (overrides node.listen_redis; default: off).
    #[arg(long, value_name = "IP:PORT", value_parser = listen_address)]
    listen_redis: Option<String>,

    /// Form a cluster of these 1, 3 or 5 nodes, or join theirs (overrides cluster.peers). Give every node the same list
    /// and the same cluster key.
    #[arg(long, value_name = "HOST[:PORT]", value_delimiter = ',')]
    peers: Vec<String>,

    /// Join an existing cluster through these peer addresses. Requires the cluster key. Not needed after the node has
    /// joined.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = peer_address)]
    join: Vec<String>,

    /// With an empty data directory, found a cluster also beyond loopback without a cluster key, or while nodes without
    /// a majority dial this address. Pass it once: a node that has lost its disk must not found another.
    #[arg(long, conflicts_with = "join")]
    new_cluster: bool,

    /// The cluster key file (overrides cluster.key_file).
    #[arg(long, value_name = "FILE")]
    cluster_key: Option<PathBuf>,

    /// Generate a cluster key, write it to a new file, and exit.
    #[arg(long, value_name = "FILE", exclusive = true)]
    new_cluster_key: Option<PathBuf>,

    /// Print a token with every right, valid for 15 minutes, and exit. It is made from the cluster key, so it works
    /// when all other credentials are lost.
    #[arg(long, conflicts_with_all = ["join", "print_config"])]
    admin_token: bool,

    /// Print the cluster key that this node uses, and exit. It decrypts a copy in an encrypted data directory.
    #[arg(long, conflicts_with_all = ["join", "print_config", "admin_token"])]
    print_cluster_key: bool,

    /// Print the effective configuration and exit.
    #[arg(long)]
    print_config: bool,

    /// Run every GPU kernel, compare its results with the CPU's, print the bandwidth, and exit. Fails if there is no
    /// usable GPU or a result differs.
    #[arg(long, exclusive = true)]
    check_gpu: bool,

    /// Write the manual page into a directory, and exit.
    #[arg(long, value_name = "DIRECTORY", exclusive = true)]
    manual: Option<PathBuf>,
}

fn main() -> ExitCode {
    if let Some(commit) = option_env!("KVORUM_COMMIT") {
        build::set_commit(commit);
    }
    let arguments = Arguments::parse();
    let bugs = match planted::active() {
        Ok(bugs) => bugs,
        Err(unknown) => return fail(EXIT_USAGE, &unknown),
    };
    if let Some(file) = arguments.new_cluster_key {
        return match startup::new_key().map(|key| key.write_new(&file)) {
            Ok(Ok(())) => ExitCode::SUCCESS,
            Ok(Err(error)) => fail(1, &error),
            Err(error) => fail(1, &error),
        };
    }
    if arguments.check_gpu {
        return match check_device(&mut io::stdout()) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => fail(1, &error),
        };
    }
    if let Some(directory) = arguments.manual {
        return match clap_mangen::Man::new(Arguments::command()).section("8").generate_to(&directory) {
            Ok(_) => ExitCode::SUCCESS,
            Err(error) => fail(1, &format!("cannot write into {}: {error}", directory.display())),
        };
    }
    let base_port = arguments.base_port.unwrap_or(BASE_PORT_DEFAULT);
    if arguments.demo {
        return exit_code(demo::run(base_port));
    }
    if let [node, initial_members] = arguments.write_local_config[..]
        && let Some(directory) = &arguments.data_dir
    {
        let layout = Layout { directory: directory.into(), base_port, initial_members };
        return exit_code(layout.check_ports(node).and_then(|()| layout.write_config(node, "")));
    }
    if arguments.base_port.is_some() {
        return fail(EXIT_USAGE, &"--base-port needs --demo; a single node takes --listen-client and the like");
    }
    let config = match load_config(&arguments) {
        Ok(config) => config,
        Err(error) => return fail(EXIT_USAGE, &error),
    };
    if arguments.print_config {
        return print(&config.to_toml());
    }
    if arguments.admin_token {
        return match keys_of(&arguments, &config) {
            Ok(keys) => print(&format!("{}\n", admin_token(&keys.current(), run::wall_clock(0).now_ms()))),
            Err(error) => fail(1, &format!("{error}; --admin-token needs a node's --config, or --cluster-key FILE")),
        };
    }
    if arguments.print_cluster_key {
        return keys_of(&arguments, &config).map_or_else(|error| fail(1, &error), |keys| print(&keys.to_text()));
    }
    let logger = match Logger::start(&config.log) {
        Ok(logger) => logger,
        Err(error) => return fail(EXIT_USAGE, &error),
    };
    if !bugs.is_empty() {
        tracing::warn!(?bugs, "planted bugs are active: do not store real data on this node");
    }
    match serve(arguments, config, &logger) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            logger.write_line(&format!("kvd: {error}"));
            ExitCode::FAILURE
        }
    }
}

fn load_config(arguments: &Arguments) -> Result<Config, ConfigError> {
    let flags = [
        ("KV__NODE__DATA", &arguments.data_dir),
        ("KV__NODE__LISTEN_CLIENT", &arguments.listen_client),
        ("KV__NODE__LISTEN_PEER", &arguments.listen_peer),
        ("KV__NODE__LISTEN_ADMIN", &arguments.listen_admin),
        ("KV__NODE__LISTEN_HTTP", &arguments.listen_http),
        ("KV__NODE__LISTEN_REDIS", &arguments.listen_redis),
    ];
    let overrides: Vec<(String, String)> =
        flags.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value.clone()?))).collect();
    let config = Config::load(arguments.config.as_deref(), &overrides)?;
    let config = if arguments.peers.is_empty() { config } else { config.with_peers(&arguments.peers)? };
    match config.peers.is_empty() || arguments.join.is_empty() {
        true => Ok(config),
        false => Err(ConfigError::invalid("cluster.peers", "replaces --join: leave one of them out")),
    }
}

#[allow(unexpected_cfgs, reason = "tokio's own switch, which .cargo/config.toml sets")]
fn serve(arguments: Arguments, mut config: Config, logger: &Logger) -> Result<(), Fatal> {
    let mut control = None;
    if arguments.demo_node {
        control = Some(run::supervised::open().map_err(|_| Fatal::of("--demo-node is only for kvd --demo"))?);
        config.fault.gossip_cut_by = Some(config.node.data.with_file_name("gossip-is-cut"));
    }
    let recorder = metrics::install().map_err(Fatal::of)?;
    open_files::raise_limit();
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.thread_name("kvd").enable_all();
    // Without the LIFO slot, the task that writes replies runs after all that are ready and batches them. A build
    // outside the checkout lacks `tokio_unstable` and batches less.
    #[cfg(tokio_unstable)]
    runtime.disable_lifo_slot();
    let options = Options {
        join: arguments.join.clone(),
        new_cluster: arguments.new_cluster,
        cluster_key: arguments.cluster_key.clone(),
    };
    runtime.build().map_err(Fatal::of)?.block_on(async {
        tokio::select! {
            biased;
            error = reload::on_hangup(|| load_config(&arguments), &config, logger) => Err(Fatal::of(error)),
            outcome = Box::pin(run::run(config.clone(), options, recorder, control)) => outcome,
        }
    })
}

fn keys_of(arguments: &Arguments, config: &Config) -> Result<ClusterKeys, Fatal> {
    let stored = config.node.data.join(cluster_key::FILE);
    let file = arguments.cluster_key.as_ref().or(config.key_file.as_ref()).unwrap_or(&stored);
    match ClusterKeys::read(file) {
        // The command that gives the storage key may need credentials, so it runs only if it must.
        Err(KeyError::Encrypted { .. }) => {
            let files = SmallFiles::new(&config.node.data, StorageKeys::read(config).map_err(Fatal::of)?);
            ClusterKeys::read_with(file, &files).map_err(Fatal::of)
        }
        keys => keys.map_err(Fatal::of),
    }
}

fn print(text: &str) -> ExitCode {
    io::stdout().write_all(text.as_bytes()).map_or_else(|error| fail(1, &error), |()| ExitCode::SUCCESS)
}

fn peer_address(text: &str) -> Result<String, String> {
    match config::is_host_and_port(text) {
        true => Ok(text.to_owned()),
        false => Err("write host:port, the peer address of an existing member".to_owned()),
    }
}

fn listen_address(text: &str) -> Result<String, String> {
    match text.parse::<SocketAddr>() {
        Ok(_) => Ok(text.to_owned()),
        Err(_) => Err("write ip:port, such as 127.0.0.1:7101".to_owned()),
    }
}

fn exit_code(outcome: anyhow::Result<()>) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(1, &format!("{error:#}")),
    }
}

fn fail(code: u8, error: &dyn std::fmt::Display) -> ExitCode {
    // If stderr is closed, the error cannot be reported.
    let _ = writeln!(io::stderr(), "kvd: {error}");
    ExitCode::from(code)
}
