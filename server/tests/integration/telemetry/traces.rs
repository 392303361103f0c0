//! Traces of real nodes, received by an OTLP collector in the test.

use super::{connect, load, page, start, sum};
use crate::cluster::{Cluster, calls, kvd, program::program, wait_until};
use futures::future::join_all;
use kvorum_client::{ReadLevel, with_traceparent};
use opentelemetry_proto::tonic::{
    collector::trace::v1::{
        ExportTraceServiceRequest, ExportTraceServiceResponse,
        trace_service_server::{TraceService, TraceServiceServer},
    },
    trace::v1::Span,
};
use parking_lot::Mutex;
use prost::Message as _;
use std::{
    io::{Read as _, Write as _},
    net::TcpStream,
    process::{Command, Output},
    sync::Arc,
};
use tokio::{net::TcpListener, task::JoinSet};
use tonic::{Request, Response, Status, transport::server::TcpIncoming};

#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<Span>>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let scopes = request.into_inner().resource_spans.into_iter().flat_map(|resource| resource.scope_spans);
        self.0.lock().extend(scopes.flat_map(|scope| scope.spans));
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Collector {
    /// Serves until the set is dropped.
    fn serve(&self, listener: TcpListener) -> JoinSet<Result<(), tonic::transport::Error>> {
        let mut task = JoinSet::new();
        let service = TraceServiceServer::new(self.clone());
        task.spawn(tonic::transport::Server::builder().serve_with_incoming(service, TcpIncoming::from(listener)));
        task
    }

    /// The names from the root to each span of a trace, or of all traces.
    fn paths(&self, trace: Option<u128>) -> Vec<String> {
        let spans = self.0.lock();
        let path = |span: &Span| {
            let parent = |child: &&Span| {
                spans.iter().find(|it| it.span_id == child.parent_span_id && it.trace_id == child.trace_id)
            };
            let mut names: Vec<_> = std::iter::successors(Some(span), parent).map(|span| span.name.as_str()).collect();
            names.reverse();
            names.join(" > ")
        };
        spans.iter().filter(|span| trace.is_none_or(|id| span.trace_id == id.to_be_bytes())).map(path).collect()
    }

    async fn expect(&self, trace: Option<u128>, path: &str, count: usize) {
        let has_all = || self.paths(trace).iter().filter(|found| *found == path).count() >= count;
        wait_until(path, || async { has_all().then_some(()) }).await;
    }
}

async fn bind() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    (listener, endpoint)
}

fn context(trace: u128, flags: &str) -> String {
    format!("00-{trace:032x}-b7ad6b7169203331-{flags}")
}

async fn traced_kvctl_put(cluster: &Cluster, endpoint: &str) -> Output {
    let mut command = Command::new(program());
    command.env_clear().env("KVCTL_ENDPOINTS", cluster.endpoints().join(",")).env("TRACEPARENT", context(1, "01"));
    command.env("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint).args(["put", "secret-key", "secret-value"]);
    let output = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
    assert!(output.status.success(), "{output:?}");
    output
}

#[tokio::test]
async fn one_trace_reaches_from_the_client_to_every_journal() {
    let (listener, endpoint) = bind().await;
    let collector = Collector::default();
    let _serving = collector.serve(listener);
    let config = format!("[tracing]\nendpoint = \"{endpoint}\"\nsample_one_in = 0\n");
    let cluster = start(&config).await;
    let client = connect(&cluster).await;
    load(&client, "untraced").await;
    with_traceparent(context(9, "00"), load(&client, "unsampled")).await;
    let written = async |trace, replication: &str| {
        collector.expect(Some(trace), &format!("{replication} > journal.sync"), 1).await;
        collector.expect(Some(trace), &format!("{replication} > peer.call > peer.handle > journal.sync"), 2).await;
    };

    traced_kvctl_put(&cluster, &endpoint).await;
    written(1, "kvctl put > put > cp.replicate").await;

    let follower = &cluster.nodes[cluster.leader().await as usize % 3];
    let mut socket = TcpStream::connect(follower.http_address()).unwrap();
    let head =
        format!("Host: localhost\r\nConnection: close\r\nContent-Length: 12\r\ntraceparent: {}", context(2, "01"));
    write!(socket, "PUT /v1/keyspaces/default/keys/secret-key HTTP/1.1\r\n{head}\r\n\r\nsecret-value").unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 20"), "{response}");
    written(2, "put > forward > batch > cp.replicate").await;

    let ap = client.keyspace("ap").leaderless().with_level(ReadLevel::All);
    with_traceparent(context(3, "01"), ap.put("secret-key", "secret-value")).await.unwrap();
    written(3, "put > ap.replicate").await;
    with_traceparent(context(4, "01"), ap.get("secret-key")).await.unwrap();
    let transaction = client.transaction().put("default", "secret-key", "secret-value");
    with_traceparent(context(5, "01"), transaction).await.unwrap();
    collector.expect(Some(4), "get > peer.call > peer.handle", 2).await;
    written(5, "txn > cp.replicate").await;

    for span in collector.0.lock().iter() {
        assert!((1..=5).any(|trace: u128| span.trace_id == trace.to_be_bytes()), "not sampled: {span:?}");
        assert!(0 < span.start_time_unix_nano && span.start_time_unix_nano <= span.end_time_unix_nano, "{span:?}");
        assert!(!String::from_utf8_lossy(&span.encode_to_vec()).contains("secret"), "{span:?}");
    }
}

#[tokio::test]
async fn stalled_collector_costs_spans_but_no_requests() {
    // The kernel accepts connections, and nothing answers.
    let (listener, endpoint) = bind().await;
    let collector = Collector::default();
    let config = format!("[tracing]\nendpoint = \"{endpoint}\"\nsample_one_in = 1\ntraces_per_second_max = 1000000\n");
    let cluster = Cluster::start_with(1, |_| config.clone()).await;
    let client = connect(&cluster).await;
    let node = &cluster.nodes[0];
    let keyspace = client.keyspace("default");
    let overflow = async {
        while sum(&page(node), "kv_server_spans_total{result=\"dropped\"}") == 0.0 {
            join_all((0..1_000).map(|_| async { keyspace.get("k").await.unwrap() })).await;
        }
    };
    let (_, output) = tokio::join!(overflow, traced_kvctl_put(&cluster, &endpoint));
    assert!(String::from_utf8_lossy(&output.stderr).contains("warning: no span was sent"), "{output:?}");

    let _serving = collector.serve(listener);
    let has_recovered = || async {
        node.kv().put(calls::put("k", "v")).await.unwrap();
        let is_root = |span: &Span| span.name == "put" && span.parent_span_id.is_empty();
        collector.0.lock().iter().any(is_root).then_some(())
    };
    wait_until("a trace that the node began", has_recovered).await;
}

#[tokio::test]
async fn clients_cannot_have_more_traced_than_the_limit() {
    let (listener, endpoint) = bind().await;
    let collector = Collector::default();
    let _serving = collector.serve(listener);
    let config = format!("[tracing]\nendpoint = \"{endpoint}\"\nsample_one_in = 0\ntraces_per_second_max = 1\n");
    let cluster = Cluster::start_with(1, |_| config.clone()).await;
    let keyspace = connect(&cluster).await.keyspace("default");
    let put = async |trace| with_traceparent(context(trace, "01"), keyspace.put("k", "v")).await.unwrap();
    join_all((1..=200).map(put)).await;
    collector.expect(None, "put > cp.replicate > journal.sync", 1).await;
    let seconds = sum(&page(&cluster.nodes[0]), "kv_server_uptime_seconds").ceil() as usize;
    assert!(collector.paths(None).len() <= 3 * (seconds + 1), "{:?}", collector.paths(None));
}

#[test]
fn unusable_endpoint_is_refused_without_quoting_it() {
    for endpoint in ["127.0.0.1:4317", "https://127.0.0.1:4317", "http://127.0.0.1", "http://me:secret@127.0.0.1:1"] {
        let output = kvd().env("KV__TRACING__ENDPOINT", endpoint).arg("--print-config").output().unwrap();
        let message = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{message}");
        assert!(message.contains("tracing.endpoint") && !message.contains("secret"), "{message}");
    }
}
