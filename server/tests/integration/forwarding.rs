//! Any node answers any request: plain gRPC clients that know one address, and the library behind a NAT.

use crate::cluster::{
    Cluster, WAIT_TIMEOUT,
    calls::{self, ErrorDetails},
    http,
    program::kvctl,
    wait_until,
};
use bytes::Bytes;
use futures::TryStreamExt as _;
use kvorum_api::proto::{self, kv_client::KvClient};
use kvorum_client::{Client, Options, Routing, watch::Event};
use std::{net::TcpListener, time::Duration};
use tokio::time::timeout;
use tonic::transport::Channel;

/// Eight shards with one replica each, so that no node holds all of them.
async fn create(cluster: &Cluster, name: &str, mode: &str) {
    kvctl(cluster, &["keyspace", "create", name, "--mode", mode, "--shard-by", "hash:8", "--replicas", "1"]).await.ok();
}

async fn scan(kv: &mut KvClient<Channel>, request: proto::ScanRequest) -> Vec<Bytes> {
    let replies: Vec<_> = kv.scan(request).await.unwrap().into_inner().try_collect().await.unwrap();
    replies.into_iter().flat_map(|reply| reply.entries).map(|entry| entry.key).collect()
}

#[tokio::test]
async fn plain_client_puts_gets_and_scans_through_every_node() {
    let cluster = Cluster::start(3).await;
    for mode in ["cp", "ap"] {
        create(&cluster, mode, mode).await;
        let header = calls::header_of(mode);
        for number in 0..60 {
            let key = format!("k{number}");
            let node = |shift: usize| cluster.nodes[(number + shift) % 3].kv();
            let receipt = node(0).put(calls::put_in(mode, &key, "blue")).await.unwrap().into_inner().receipt.unwrap();
            let header = header.clone().map(|header| proto::RequestHeader {
                session_token: receipt.session_token,
                traceparent: if number % 2 == 0 { String::new() } else { "00-1-2-01".to_owned() },
                ..header
            });
            let get = proto::GetRequest { header, ..calls::get_at(&key, proto::read_level::Kind::Session) };
            let entry = node(1).get(get).await.unwrap().into_inner().entry.unwrap();
            assert_eq!((entry.key, entry.value, entry.version), (key.into(), "blue".into(), receipt.version));
        }
        let all = proto::ScanRequest { header, ..calls::scan() };
        let keys = scan(&mut cluster.nodes[0].kv(), all.clone()).await;
        assert_eq!(keys.len(), 60);
        for node in &cluster.nodes {
            let middle = proto::ScanRequest { after: keys[9].clone(), limit: 25, ..all.clone() };
            assert_eq!(scan(&mut node.kv(), middle).await, keys[10..35]);
            let reversed = scan(&mut node.kv(), proto::ScanRequest { reverse: true, ..all.clone() }).await;
            assert!(reversed.iter().rev().eq(&keys));
            assert!(http(node.ports.admin, "/metrics").unwrap().1.contains("kv_server_forwarded_total{op=\"scan\"}"));
        }
    }
}

#[tokio::test]
async fn forwarded_writes_keep_their_request_id_and_report_a_true_effect() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let mut kv = cluster.node(leader % 3 + 1).kv();
    let first_sent = kv.handshake(proto::HandshakeRequest::default()).await.unwrap().into_inner().stamp;
    let id = proto::RequestId { client: vec![7; 16].into(), sequence: 1, first_sent, lowest_unanswered: 1 };
    for is_repeated in [false, true] {
        let request = proto::IncrementRequest { request_id: Some(id.clone()), ..calls::increment("n", 1) };
        let reply = kv.increment(request).await.unwrap().into_inner();
        assert_eq!((reply.repeated_request, reply.results[0].number), (is_repeated, Some(1)));
    }
    let mut routed = calls::put("k", "v");
    routed.header.as_mut().unwrap().epoch = 1;
    assert_eq!(calls::refusal(kv.put(routed).await).reason, "NOT_LEADER", "a client that routes is redirected");

    // Increments without an id, many of them in flight while the leader is killed.
    let count = |mut kv: KvClient<Channel>| async move {
        let mut acknowledged = 0;
        let mut unknown = 0;
        while acknowledged < 40 {
            match kv.increment(calls::increment("n", 1)).await {
                Ok(_) => acknowledged += 1,
                Err(status) => unknown += i64::from(ErrorDetails::of(&status).effect() == "unknown"),
            }
        }
        (acknowledged, unknown)
    };
    let counters: tokio::task::JoinSet<_> = (0..16).map(|_| count(kv.clone())).collect();
    let number =
        |mut kv| async move { String::from_utf8(calls::value(&mut kv, "n").await.ok()??).ok()?.parse::<i64>().ok() };
    wait_until("the first increments", || async { number(kv.clone()).await.filter(|number| *number > 20) }).await;
    cluster.node(leader).kill();
    let counted = timeout(WAIT_TIMEOUT, counters.join_all()).await.unwrap();
    let (acknowledged, unknown) = counted.iter().fold((1, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
    let total = wait_until("the count", || number(kv.clone())).await;
    assert!((acknowledged..=acknowledged + unknown).contains(&total), "{total}: {acknowledged} and {unknown} unknown");
}

#[tokio::test]
async fn library_falls_back_to_forwarding_when_advertised_addresses_are_out_of_reach() {
    let cluster = Cluster::start(3).await;
    create(&cluster, "far", "cp").await;
    // Accepts connections and never answers, like an address behind a firewall.
    let black_hole = TcpListener::bind("127.0.0.1:0").unwrap();
    let gateway = nat::start(cluster.nodes[0].channel(), black_hole.local_addr().unwrap().to_string()).await;
    for routing in [Routing::Auto, Routing::Endpoints] {
        let client = Client::new([gateway.address.clone()], Options::default()).unwrap().with_routing(routing);
        let far = client.keyspace("far");
        for number in 0..16 {
            far.put(format!("{routing:?}{number}"), "blue").await.unwrap();
            assert_eq!(far.get(format!("{routing:?}{number}")).await.unwrap().values(), ["blue"]);
        }
        // The gateway has only the key-value service, and so no snapshots.
        let rows = far.scan().per_shard().prefix(format!("{routing:?}")).full_scan().await.unwrap();
        assert_eq!(rows.into_stream().try_collect::<Vec<_>>().await.unwrap().len(), 16);
    }
    let direct = Options { timeout: Duration::from_millis(500), ..Options::default() };
    let direct = Client::new([gateway.address.clone()], direct).unwrap().with_routing(Routing::Direct);
    assert!(direct.keyspace("far").put("k", "v").await.is_err());
}

#[tokio::test]
async fn watch_through_one_endpoint_follows_shards_on_other_nodes() {
    let cluster = Cluster::start(3).await;
    create(&cluster, "far", "cp").await;
    let client =
        Client::new([cluster.nodes[0].address()], Options::default()).unwrap().with_routing(Routing::Endpoints);
    let mut watch = client.keyspace("far").watch_prefix("").await.unwrap();
    let mut keys: Vec<Bytes> = (0..32).map(|number| format!("k{number}").into()).collect();
    for key in &keys {
        client.keyspace("far").put(key.clone(), "blue").await.unwrap();
    }
    while !keys.is_empty() {
        if let Event::Change(change) = timeout(WAIT_TIMEOUT, watch.try_next()).await.unwrap().unwrap().unwrap() {
            keys.remove(keys.iter().position(|key| *key == change.key).expect("each change arrives once"));
        }
    }
}

/// A proxy for one node whose handshakes advertise an address that does not work.
mod nat {
    use super::*;
    use tonic::{Request, Response, Status, Streaming, transport::server::TcpIncoming};

    pub struct Gateway {
        pub address: String,
        _server: tokio::task::JoinSet<Result<(), tonic::transport::Error>>,
    }

    struct Proxy(KvClient<Channel>, String);

    pub async fn start(node: Channel, advertised: String) -> Gateway {
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = incoming.local_addr().unwrap().to_string();
        let mut server = tokio::task::JoinSet::new();
        let proxy = proto::kv_server::KvServer::new(Proxy(KvClient::new(node), advertised));
        server.spawn(tonic::transport::Server::builder().add_service(proxy).serve_with_incoming(incoming));
        Gateway { address, _server: server }
    }

    type Reply<T> = Result<Response<T>, Status>;

    #[tonic::async_trait]
    impl proto::kv_server::Kv for Proxy {
        type ScanStream = Streaming<proto::ScanReply>;

        async fn handshake(&self, request: Request<proto::HandshakeRequest>) -> Reply<proto::HandshakeReply> {
            let mut reply = self.0.clone().handshake(request.into_inner()).await?.into_inner();
            let shards = reply.keyspaces.iter_mut().flat_map(|keyspace| &mut keyspace.shards);
            let replicas = shards.flat_map(|shard| &mut shard.replicas).map(|replica| &mut replica.address);
            replicas.chain(reply.nodes.iter_mut().map(|node| &mut node.address)).for_each(|to| to.clone_from(&self.1));
            Ok(Response::new(reply))
        }

        async fn get(&self, request: Request<proto::GetRequest>) -> Reply<proto::GetReply> {
            assert_eq!(request.get_ref().header.as_ref().unwrap().epoch, 0);
            self.0.clone().get(request.into_inner()).await
        }

        async fn put(&self, request: Request<proto::PutRequest>) -> Reply<proto::WriteReply> {
            match request.get_ref().header.as_ref().unwrap().epoch {
                0 => self.0.clone().put(request.into_inner()).await,
                _ => Err(Status::permission_denied("a redirect would name the real address")),
            }
        }

        async fn scan(&self, request: Request<proto::ScanRequest>) -> Reply<Self::ScanStream> {
            self.0.clone().scan(request.into_inner()).await
        }

        async fn delete(&self, _: Request<proto::DeleteRequest>) -> Reply<proto::WriteReply> {
            Err(Status::unimplemented("not used"))
        }

        async fn increment(&self, _: Request<proto::IncrementRequest>) -> Reply<proto::WriteReply> {
            Err(Status::unimplemented("not used"))
        }

        async fn touch(&self, _: Request<proto::TouchRequest>) -> Reply<proto::WriteReply> {
            Err(Status::unimplemented("not used"))
        }

        async fn batch(&self, _: Request<proto::BatchRequest>) -> Reply<proto::WriteReply> {
            Err(Status::unimplemented("not used"))
        }
    }
}
