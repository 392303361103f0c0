//! Access control against real nodes with TLS: a cluster with users, and calls of any method as any caller.

mod consumers;
mod credentials;
mod every_call;
mod flight_sql;
mod locks;
mod quotas;
mod revocation;
mod snapshots;
mod splits;

use crate::cluster::{Cluster, certificates::TestCa};
use bytes::{Buf as _, BufMut as _, Bytes};
use futures::{StreamExt as _, stream};
use kvorum_api::proto::{self, Action, Grant};
use kvorum_client::{Client, Options, Security, auth::grant};
use std::time::Duration;
use tempfile::TempDir;
use tonic::{
    Request, Status, Streaming,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};

const SHOP: &str = "shop";
const KEY: &str = "app/secret";
const MARKER: &str = "marker-7f3a91";
const CONSUMER: &str = "mailer";
const HOUR: Duration = Duration::from_secs(3_600);

/// What a caller presents: a certificate with its key, and an `authorization` header.
#[derive(Clone, Default)]
struct Who {
    certificate: Option<(String, String)>,
    header: Option<String>,
}

impl Who {
    fn token(token: &str) -> Who {
        Who { certificate: None, header: Some(format!("Bearer {token}")) }
    }

    fn certificate(pems: (String, String)) -> Who {
        Who { certificate: Some(pems), header: None }
    }
}

/// A cluster with access control on, and `MARKER` stored under `KEY` in `SHOP`.
struct Secured {
    cluster: Cluster,
    ca: TestCa,
    admin: Client,
    _files: TempDir,
}

impl Secured {
    async fn start(nodes: u64, extra: &str) -> Secured {
        let ca = TestCa::new();
        let files = tempfile::tempdir().unwrap();
        let tls = ca.tls_config(files.path());
        let cluster = Cluster::start_with(nodes, |_| format!("{tls}\n{extra}")).await;
        let (certificate, key) = ca.issue("root", &[]);
        let security = Security::default().ca_pem(ca.pem()).identity_pem(certificate, key);
        let admin = Client::new_secure(cluster.endpoints(), options(), security).unwrap();
        admin.auth().enable().await.unwrap();
        let this = Secured { cluster, ca, admin, _files: files };
        this.create_keyspace(SHOP, None).await;
        this.admin.keyspace(SHOP).put(KEY, MARKER).await.unwrap();
        this
    }

    fn root(&self) -> Who {
        Who::certificate(self.ca.issue("root", &[]))
    }

    async fn create_keyspace(&self, name: &str, spec: Option<proto::KeyspaceSpec>) {
        let request = crate::cluster::calls::spread_keyspace(name, spec);
        self.call::<()>(&self.root(), "Keyspaces/Create", request).await.unwrap();
    }

    /// Creates `CONSUMER`, which gets the later changes of `KEY`.
    async fn create_consumer(&self) {
        let spec = Some(proto::KeyspaceSpec { changes: "new".to_owned(), ..Default::default() });
        let alter = crate::cluster::calls::keyspace_change(SHOP, spec);
        self.call::<()>(&self.root(), "Keyspaces/Alter", alter).await.unwrap();
        let mut spec = kvorum_api::consumer::ConsumerSpec::new(CONSUMER, SHOP);
        spec.prefix = KEY.into();
        self.admin.admin().create_consumer(spec).await.unwrap();
    }

    /// Adds a user and a role of one name, and returns a token of that user.
    async fn user(&self, name: &str, grants: Vec<Grant>) -> String {
        let auth = self.admin.auth();
        auth.add_role(name).await.unwrap();
        auth.grant(name, grants).await.unwrap();
        auth.add_user(name, &[name], None).await.unwrap();
        auth.create_token(Some(name), HOUR, Vec::new()).await.unwrap().secret
    }

    fn client(&self, token: &str) -> Client {
        let security = Security::default().ca_pem(self.ca.pem()).token(token);
        Client::new_secure(self.cluster.endpoints(), options(), security).unwrap()
    }

    /// The first reply of a method of `kv.v1` on the first node.
    async fn call<R: prost::Message + Default>(
        &self,
        who: &Who,
        method: &str,
        request: impl prost::Message,
    ) -> Result<R, Status> {
        self.call_on(0, who, method, request).await
    }

    async fn call_on<R: prost::Message + Default>(
        &self,
        node: usize,
        who: &Who,
        method: &str,
        request: impl prost::Message,
    ) -> Result<R, Status> {
        let mut replies = self.open(node, who, &format!("/kv.v1.{method}"), request.encode_to_vec().into()).await?;
        Ok(R::decode(replies.message().await?.expect("a reply")).unwrap())
    }

    /// Sends one message on a new connection. The request stays open if the method takes a stream.
    async fn open(&self, node: usize, who: &Who, path: &str, message: Bytes) -> Result<Streaming<Bytes>, Status> {
        let channel = self.ca.channel(self.cluster.nodes[node].ports.client, who.certificate.as_ref());
        let mut grpc = tonic::client::Grpc::new(channel);
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let stays_open = path.ends_with("/Exchange") || path.ends_with("/Follow");
        let mut request = Request::new(stream::iter([message]).chain(stream::pending().take(stays_open.into())));
        if let Some(header) = &who.header {
            request.metadata_mut().insert("authorization", header.parse().unwrap());
        }
        Ok(grpc.streaming(request, path.parse().unwrap(), RawCodec).await?.into_inner())
    }
}

fn options() -> Options {
    Options { timeout: Duration::from_secs(30), ..Options::default() }
}

fn read_write(keyspace: &str, prefix: &'static str) -> Vec<Grant> {
    vec![grant(Action::Read, keyspace, prefix), grant(Action::Write, keyspace, prefix)]
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|window| window == text.as_bytes())
}

/// Passes messages through as bytes.
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = RawCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
