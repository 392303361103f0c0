//! Process lifecycle: startup, signal handling and shutdown.
//!
//! ```text
//!   lock directory ─▶ bind ports ─▶ resolve identity (may join) ─▶ server ─▶ listeners
//!                                                                 │
//!   first signal:  readiness off ─▶ close HTTP and Redis ─▶ finish requests ─▶ transfer leadership
//!                  ─▶ close the other listeners ─▶ flush, stop
//!   second signal: exit immediately
//! ```
//!
//! **Invariant.** Nothing is served before the start count is durable; nothing is acknowledged after the journal
//! stopped.

mod allocator;
mod claims;
mod listen;
pub mod reload;
mod server;
pub mod startup;
pub mod supervised;

use claims::Claims;
use futures::FutureExt as _;
use kvorum_consensus::Clock;
use kvorum_server_core::{
    build,
    cluster_key::KeyFile,
    config::Config,
    datadir::{
        disk_monitor::DiskMonitor,
        displaced, encryption,
        identity::{DataDirectory, Identity},
    },
    observability::otlp,
    os::open_files::OpenFiles,
    services::sinks::Sinks,
};
use listen::{ListenError, ListenerContext, ListenerGroup, Listeners};
use metrics_exporter_prometheus::PrometheusHandle;
use server::{Host, Server};
use startup::{
    Fatal, Options,
    discovery::{self, DiscoveryService},
};
use std::{
    io::IsTerminal as _,
    os::unix::net::UnixStream,
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::{Semaphore, watch},
    time::timeout,
};
use tonic_health::{ServingStatus, server::HealthReporter};

/// Runs a node until SIGTERM or SIGINT. Only a node of the demo has a `control` channel.
///
/// # Errors
/// The node cannot start or cannot continue.
pub async fn run(
    config: Config,
    options: Options,
    recorder: PrometheusHandle,
    control: Option<UnixStream>,
) -> Result<(), Fatal> {
    let mut terminate = signal(SignalKind::terminate()).map_err(Fatal::of)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(Fatal::of)?;
    let sinks = Sinks::open(&config.sinks, &config.node.data).map_err(Fatal::of)?;
    let directory = DataDirectory::open(&config.node.data).map_err(Fatal::of)?;
    if let Some(why) = displaced::reason(directory.path()) {
        return Err(Fatal::of(why));
    }
    let directory = encryption::unlock(directory, &config).map_err(Fatal::of)?;
    let listeners = Listeners::bind(&config).await.map_err(Fatal::of)?;
    let gossip_port = listen::bind_gossip(config.node.listen_peer).await.map_err(Fatal::of)?;
    let clock = wall_clock(config.fault.clock_offset_ms);
    let disk = disk_monitor(&config, &directory);
    // Not fatal: the first disk check reports unknown free space.
    if let Err(error) = disk.release_ballast_if_low() {
        tracing::warn!(%error, "disk check for the ballast file failed");
    }
    let starting = async {
        let (config, options) = discovery::complete(config, options, &directory, &listeners.peer, &clock).await?;
        startup::resolve(&config, &options, &directory, &clock).await.map(|startup| (config, options, startup))
    };
    let (config, options, startup) = tokio::select! {
        biased;
        () = any_signal(&mut terminate, &mut interrupt) => return Ok(()),
        started = Box::pin(starting) => started?,
    };
    let identity = startup.identity.clone();
    log_startup(&config, &identity);
    let _exporter = otlp::start(&config.tracing, identity.cluster, identity.node).map_err(Fatal::of)?;
    let key_file = KeyFile::new(startup.keys.clone(), options.key_file(&config), directory.files());
    let tls = startup.tls.clone();
    let hangups = signal(SignalKind::hangup()).map_err(Fatal::of)?;

    let host = Host { directory: &directory, disk, gossip_port, clock, recorder: recorder.clone(), sinks };
    let server = Server::build(config.clone(), startup, host).await?;
    let health = unready_health().await;
    let mut ports = ListenerGroup::default();
    let mut adapter_ports = ListenerGroup::default();
    let with = ListenerContext {
        context: server.context(),
        tls: tls.clone(),
        stop: ports.stop.subscribe(),
        client_slots: Arc::new(Semaphore::new(OpenFiles::of_process().clients_shared)),
    };
    ports.tasks.spawn(listen::serve_clients(listeners.client, with.clone(), health.clone()));
    let (claim_sender, received_claims) = watch::channel(None);
    let discovery = DiscoveryService::of_member(&config, &identity, with.context.frontend.node.clone(), claim_sender);
    ports.tasks.spawn(listen::serve_peers(listeners.peer, with.clone(), discovery, server.join_handler.clone()));
    let for_adapters = ListenerContext { stop: adapter_ports.stop.subscribe(), ..with.clone() };
    if let Some(listener) = listeners.redis {
        adapter_ports.tasks.spawn(listen::serve_redis(listener, for_adapters.clone()).map(Ok));
    }
    if let Some(listener) = listeners.http {
        adapter_ports.tasks.spawn(listen::serve_http(listener, for_adapters.clone()).map(Ok));
    }
    ports.tasks.spawn(listen::serve_admin(listeners.admin, with));

    let supervision = supervised::serve(control, server.context(), tls.peer.clone());
    let claims = Claims { context: server.context(), identity, tls: tls.peer.clone() };
    if let Some(what) = claims.context.readiness.unfinished_replacement() {
        tracing::warn!(%what, "this node has taken the address of a lost member");
    }

    // Signals take priority: a requested stop is graceful even if the node has also failed.
    let failure = tokio::select! {
        biased;
        () = any_signal(&mut terminate, &mut interrupt) => None,
        Some(result) = ports.tasks.join_next() => Some(listener_exit_reason(result)),
        Some(result) = adapter_ports.tasks.join_next() => Some(listener_exit_reason(result)),
        why = reload::follow_credentials(key_file, tls, hangups) => Some(why),
        why = supervision => Some(why),
        why = claims.run(received_claims) => Some(why),
        why = server.monitor(&health, &recorder) => Some(why),
    };
    if let Some(why) = failure {
        tracing::error!(%why, "the node cannot continue");
        // Stop without transferring leadership, and leave the data in place for inspection.
        let _ = timeout(config.limits.drain_timeout, server.stop_immediately()).await;
        return Err(Fatal::of(why));
    }
    tokio::select! {
        biased;
        () = any_signal(&mut terminate, &mut interrupt) => Err(Fatal::of("stopped immediately by a second signal")),
        () = server.shutdown(&health, adapter_ports, ports) => Ok(()),
    }
}

/// A new reporter says that the server is serving.
async fn unready_health() -> HealthReporter {
    let health = HealthReporter::new();
    health.set_service_status("", ServingStatus::NotServing).await;
    health
}

fn disk_monitor(config: &Config, directory: &DataDirectory) -> Arc<DiskMonitor> {
    let free_from = config.fault.disk_free_from.clone();
    let storage = &config.storage;
    Arc::new(DiskMonitor::new(directory.path(), free_from, storage.low_water, storage.ballast))
}

async fn any_signal(terminate: &mut Signal, interrupt: &mut Signal) {
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
}

fn listener_exit_reason(result: Result<Result<(), ListenError>, tokio::task::JoinError>) -> String {
    match result {
        Ok(Err(error)) => error.to_string(),
        Ok(Ok(())) => "a listener closed unexpectedly".to_owned(),
        Err(error) => format!("a listener failed: {error}"),
    }
}

/// The system wall clock, shifted by `fault.clock_offset`.
#[must_use]
pub fn wall_clock(offset_ms: i64) -> Clock {
    Clock::new(move || {
        #[expect(clippy::disallowed_methods, reason = "the one place where the process reads the wall clock")]
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        (since.as_millis() as u64).saturating_add_signed(offset_ms)
    })
}

fn log_startup(config: &Config, identity: &Identity) {
    let node = &config.node;
    tracing::info!(
        build = build::name(), cluster = %identity.cluster, node = %identity.node, start = identity.start.count(),
        data = %node.data.display(), client = %node.listen_client, peer = %node.listen_peer, admin = %node.listen_admin,
        http = node.listen_http.map(tracing::field::display), redis = node.listen_redis.map(tracing::field::display),
        zone = %node.zone, "node starts"
    );
    let scheme = if config.tls.client.is_some() { "https" } else { "http" };
    match node.listen_http {
        Some(address) => tracing::info!("the web console is at {scheme}://{address}/console/"),
        None => tracing::info!("HTTP and the web console are off: to open them, pass --listen-http 127.0.0.1:7401"),
    }
    // One long line, which would fill a terminal.
    if !std::io::stderr().is_terminal() {
        tracing::info!(config = config.to_toml_for_log(), "effective configuration");
    }
    let files = OpenFiles::of_process();
    let mib = |bytes: u64| bytes >> 20;
    tracing::info!(
        memory_limit_mib = config.limits.memory.map(mib),
        engine_mib = mib(config.storage.engine_memory),
        queries_mib = mib(config.query.memory_max),
        mirrors_mib = mib(config.query.mirror_bytes_max),
        requests_mib = mib(config.limits.request_bytes_in_flight_max),
        // Both default to the cores that the cgroup's quota and the CPU affinity allow.
        worker_threads = tokio::runtime::Handle::current().metrics().num_workers(),
        query_threads = config.query.threads,
        open_files_limit = files.limit,
        client_connections_max = files.clients,
        "budgets and threads"
    );
    for (field, address) in config.non_loopback_addresses() {
        tracing::warn!(%address, field, "open to the network without encryption: node.insecure is set");
    }
    let fault = &config.fault;
    if fault.clock_offset_ms != 0 || fault.disk_free_from.is_some() || fault.gossip_cut_by.is_some() {
        tracing::warn!("the section [fault] is set: this node is under test");
    }
}
