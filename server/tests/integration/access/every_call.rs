//! Every method that reflection lists, against every kind of caller.

use super::*;
use crate::cluster::{
    CLUSTER,
    calls::{get_from, header_of, put_in, refusal},
};
use kvorum_api::{
    ClusterId, KeyspaceId, ReadAt, SnapshotId, Stamp, consumer::BatchToken, frame, proto::txn_operation::Kind as Step,
};
use prost::Message;
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use tonic::Code;
use tonic_reflection::pb::v1::{
    ServerReflectionRequest, ServerReflectionResponse, server_reflection_request::MessageRequest,
    server_reflection_response::MessageResponse,
};

/// What any user may call. The replies name only keyspaces that it has a grant on.
const FOR_ANY_USER: [&str; 10] = [
    "Consumers/List",
    "Keyspaces/ListPlacements",
    "Kv/Handshake",
    "Keyspaces/List",
    "Admin/ListNodes",
    "Admin/Capabilities",
    "Keyspaces/ListOptions",
    "Keyspaces/ListDrops",
    "Auth/WhoAmI",
    "Auth/CanI",
];

/// What a user may call that can write some key of the keyspace.
const FOR_ANY_WRITER: [&str; 6] = [
    "Txn/Renew",
    "Txn/Release",
    "Leases/GrantLease",
    "Leases/KeepLeaseAlive",
    "Leases/RevokeLease",
    "Leases/ListLeases",
];

/// What a user may call that can read some key of the keyspace.
const FOR_ANY_READER: [&str; 10] = [
    "Keyspaces/DescribeConversion",
    "Consumers/Describe",
    "Diagnostics/ListHot",
    "Keyspaces/DescribeBound",
    "Keyspaces/ListIndexes",
    "Snapshots/CreateSnapshot",
    "Snapshots/RenewSnapshot",
    "Snapshots/ReleaseSnapshot",
    "Snapshots/ListSnapshots",
    "Keyspaces/DescribeHistory",
];

const READS: &[&str] = &[
    "Leases/GetLeader",
    "Kv/Get.at",
    "Kv/Scan.at",
    "Txn/Transact.at",
    "Sql/Select.at",
    "Sql/FilterRows.at",
    "Sql/Select",
    "Sql/FilterRows",
    "Snapshots/KeyHistory",
    "Collections/ReadCollection",
    "Kv/Get",
    "Kv/Scan",
    "KvStream/Exchange",
    "Watch/Watch",
    "Watch/WatchTransactions",
    "ShardWatch/Follow",
    "Keyspaces/Mirrors",
];

/// The methods whose first field is the keyspace's name.
const NAMES_A_KEYSPACE: &[&str] = &[
    "Diagnostics/ListHot",
    "Keyspaces/Mirrors",
    "Txn/ListTransactions",
    "Leases/GrantLease",
    "Leases/KeepLeaseAlive",
    "Leases/RevokeLease",
    "Leases/ListLeases",
    "Keyspaces/Create",
    "Keyspaces/Alter",
    "Keyspaces/Convert",
    "Keyspaces/CancelConversion",
    "Keyspaces/DescribeConversion",
    "Keyspaces/Drop",
    "Keyspaces/Undrop",
    "Keyspaces/Purge",
    "Snapshots/CreateSnapshot",
    "Snapshots/ListSnapshots",
    "Keyspaces/CreateIndex",
    "Keyspaces/DropIndex",
    "Keyspaces/ListIndexes",
    "Keyspaces/DescribeHistory",
    "Keyspaces/DescribeBound",
];

/// Requests with a field that changes what a method does. They are tried like methods of their own.
const VARIANTS: [&str; 12] = [
    "Kv/Get.at",
    "Kv/Scan.at",
    "Txn/Transact.at",
    "Sql/Select.at",
    "Sql/FilterRows.at",
    "Keyspaces/Create.placement",
    "Keyspaces/Alter.placement",
    "Keyspaces/Alter.history",
    "Keyspaces/Alter.bound",
    "Keyspaces/Alter.protect",
    "Keyspaces/Drop.now",
    "Keyspaces/Drop.force",
];

/// Arrow Flight, which reflection does not list.
const FLIGHT: [&str; 10] = [
    "Flight/Handshake",
    "Flight/ListFlights",
    "Flight/GetFlightInfo",
    "Flight/PollFlightInfo",
    "Flight/GetSchema",
    "Flight/DoGet",
    "Flight/DoPut",
    "Flight/DoExchange",
    "Flight/DoAction",
    "Flight/ListActions",
];

impl Secured {
    async fn reflect(&self, request: MessageRequest) -> MessageResponse {
        let request = ServerReflectionRequest { host: String::new(), message_request: Some(request) };
        let path = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
        let mut replies = self.open(0, &Who::default(), path, request.encode_to_vec().into()).await.unwrap();
        ServerReflectionResponse::decode(replies.message().await.unwrap().unwrap()).unwrap().message_response.unwrap()
    }

    /// The methods of `kv.v1`, as `Service/Method`, and the `VARIANTS`.
    async fn methods(&self) -> Vec<String> {
        let MessageResponse::ListServicesResponse(listed) = self.reflect(MessageRequest::ListServices("".into())).await
        else {
            panic!("no list of services")
        };
        let mut methods = VARIANTS.map(str::to_owned).to_vec();
        for service in listed.service.iter().filter(|service| !service.name.starts_with("grpc.")) {
            let found = self.reflect(MessageRequest::FileContainingSymbol(service.name.clone())).await;
            let MessageResponse::FileDescriptorResponse(files) = found else { panic!("no file of {}", service.name) };
            let file = prost_types::FileDescriptorProto::decode(&files.file_descriptor_proto[0][..]).unwrap();
            let name = service.name.strip_prefix("kv.v1.").unwrap();
            let service = file.service.iter().find(|service| service.name() == name).unwrap();
            methods.extend(service.method.iter().map(|method| format!("{name}/{}", method.name())));
        }
        methods
    }

    /// The first reply, undecoded.
    async fn try_method(&self, who: &Who, method: &str, request: Vec<u8>) -> Result<Bytes, Status> {
        let path = match method.strip_prefix("Flight/") {
            Some(method) => format!("/arrow.flight.protocol.FlightService/{method}"),
            None => format!("/kv.v1.{}", method.split('.').next().unwrap()),
        };
        let mut replies = self.open(0, who, &path, request.into()).await?;
        Ok(replies.message().await?.unwrap_or_default())
    }

    async fn is_denied(&self, who: &Who, method: &str, request: Vec<u8>) -> bool {
        match self.try_method(who, method, request).await {
            // Streams of many requests deny each in a reply.
            Ok(reply) => contains(&reply, "DENIED") && !contains(&reply, MARKER),
            Err(status) => status.code() == Code::PermissionDenied && !status.message().contains(MARKER),
        }
    }
}

pub(super) fn scan(start: &'static str, end: &'static str) -> proto::ScanRequest {
    proto::ScanRequest { header: header_of(SHOP), start: start.into(), end: end.into(), ..Default::default() }
}

fn put_step(key: &'static str) -> Step {
    Step::Put(proto::Put { key: key.into(), value: "changed".into(), ..Default::default() })
}

fn transact<const N: usize>(steps: [Step; N]) -> proto::TransactRequest {
    let operation = |step| proto::TxnOperation { keyspace: SHOP.to_owned(), kind: Some(step), lease: 0 };
    proto::TransactRequest { operations: steps.map(operation).into(), ..Default::default() }
}

pub(super) fn exchange(body: frame::Body) -> Vec<u8> {
    let calls = vec![frame::Call { id: 1, deadline_ms: 0, epoch: 0, ack: None, body }];
    let request = frame::Request { keyspace: SHOP.to_owned(), calls, ..Default::default() };
    proto::StreamFrame { body: request.encode() }.encode_to_vec()
}

/// A protobuf field of bytes.
pub(super) fn field(tag: u32, bytes: impl Into<Vec<u8>>) -> Vec<u8> {
    let mut message = Vec::new();
    prost::encoding::bytes::encode(tag, &bytes.into(), &mut message);
    message
}

/// Adds a moment to a read, whose field `at` has the number `tag`.
fn at_present(tag: u32, read: Vec<u8>) -> Vec<u8> {
    [read, field(tag, proto::PointInTime::from(&ReadAt::NewSnapshot).encode_to_vec())].concat()
}

fn filter_of(scan: proto::ScanRequest) -> Vec<u8> {
    let filter = Some(proto::FilterRequest { scan: Some(scan), ..Default::default() });
    proto::FilterRowsRequest { filter, ..Default::default() }.encode_to_vec()
}

fn protect(name: String) -> proto::ChangeKeyspaceRequest {
    proto::ChangeKeyspaceRequest { name, protect: Some(true), ..Default::default() }
}

fn touch(key: Bytes) -> proto::TouchRequest {
    let touch = Some(proto::Touch { key, ttl_ms: Some(3_600_000), if_version: None });
    proto::TouchRequest { header: header_of(SHOP), request_id: None, touch }
}

/// A request that reads or changes `KEY`, its keyspace or the cluster. A new method gets the empty message.
fn request(method: &str) -> Vec<u8> {
    let header = header_of(SHOP);
    let key = Bytes::from(KEY);
    let keyspace = SHOP.to_owned();
    let delete = proto::Delete { key: key.clone(), ..Default::default() };
    // A descriptor of the kind `PATH`.
    let descriptor = [vec![8, 1], field(3, SHOP)].concat();
    match method {
        "Flight/GetFlightInfo" | "Flight/GetSchema" => descriptor,
        "Flight/DoPut" => field(1, descriptor),
        "Flight/DoGet" => field(
            1,
            r#"{"shard": 2, "read": {"keyspace": "shop", "raw": true, "per_shard": true},
                "filter_types": [], "columns": [],
                "bindings": {"now_micros": 0, "indexes": [], "is_version_6": true}}"#,
        ),
        "Kv/Get" => get_from(SHOP, KEY).encode_to_vec(),
        "Kv/Put" => put_in(SHOP, KEY, "changed").encode_to_vec(),
        "Kv/Delete" => proto::DeleteRequest { header, request_id: None, delete: Some(delete) }.encode_to_vec(),
        "Kv/Increment" => {
            let increment = Some(proto::Increment { key, delta: 1, return_previous: true });
            proto::IncrementRequest { header, request_id: None, increment }.encode_to_vec()
        }
        "Kv/Touch" => touch(key).encode_to_vec(),
        "Kv/Batch" => {
            let allowed = proto::operation::Kind::Put(proto::Put { key: "app0/x".into(), ..Default::default() });
            let operations = [allowed, proto::operation::Kind::Delete(delete)];
            let operations = operations.map(|kind| proto::Operation { kind: Some(kind) }).into();
            proto::BatchRequest { header, request_id: None, operations }.encode_to_vec()
        }
        "Txn/Transact" => transact([put_step("app0/x"), put_step(KEY)]).encode_to_vec(),
        "Txn/Reserve" => {
            let keys = vec![proto::ReservedKeys { keyspace, kind: Some(proto::reserved_keys::Kind::Key(key)) }];
            proto::ReserveRequest { keys }.encode_to_vec()
        }
        "Txn/Renew" | "Txn/Release" => {
            // Any id, in shard 2.
            let token = [&[1; 25][..], &1u32.to_be_bytes(), &2u64.to_be_bytes()].concat().into();
            proto::Reservation { token }.encode_to_vec()
        }
        "Leases/Lock" | "Leases/Unlock" | "Leases/Campaign" | "Leases/Proclaim" | "Leases/GetLeader"
        | "Leases/Resign" => [field(1, SHOP), field(2, "app")].concat(),
        "Collections/ReadCollection" => {
            proto::ReadCollectionRequest { keyspace, key, ..Default::default() }.encode_to_vec()
        }
        "Collections/WriteCollections" => {
            let elements = vec![proto::CollectionElement::default()];
            let parts = vec![proto::CollectionPart { key, r#type: "set".into(), elements, ..Default::default() }];
            proto::WriteCollectionsRequest { keyspace, parts, ..Default::default() }.encode_to_vec()
        }
        "Kv/Scan" => scan("app/", "app0").encode_to_vec(),
        "KvStream/Exchange" => exchange(frame::Body::Get { key, level: None }),
        "Watch/Watch" => proto::WatchRequest { keyspace, key, initial: true, ..Default::default() }.encode_to_vec(),
        "Watch/WatchTransactions" => {
            let watch = Some(proto::WatchRequest { keyspace, key, initial: true, ..Default::default() });
            proto::TransactionsRequest { watch, resolved_every_ms: None }.encode_to_vec()
        }
        "ShardWatch/Follow" => {
            let subscribe = proto::ShardSubscribe { keyspace, key, shard: 2, initial: true, ..Default::default() };
            proto::FollowRequest { id: 1, kind: Some(proto::follow_request::Kind::Subscribe(subscribe)) }
                .encode_to_vec()
        }
        "Sql/Select" => {
            let query = proto::AggregateRequest { header, aggregates: "count()".into(), ..Default::default() };
            field(1, query.encode_to_vec())
        }
        "Sql/FilterRows" => filter_of(scan("app/", "app0")),
        "Kv/Get.at" => at_present(4, request("Kv/Get")),
        "Kv/Scan.at" => at_present(11, request("Kv/Scan")),
        "Txn/Transact.at" => at_present(5, transact([Step::Get(proto::TxnGet { key })]).encode_to_vec()),
        "Sql/Select.at" => at_present(2, request("Sql/Select")),
        "Sql/FilterRows.at" => at_present(2, request("Sql/FilterRows")),
        "Keyspaces/Create.placement" | "Keyspaces/Alter.placement" => [field(1, SHOP), field(4, "")].concat(),
        "Keyspaces/Alter.history" => [field(1, SHOP), field(5, "")].concat(),
        "Keyspaces/Alter.bound" => [field(1, SHOP), field(6, "")].concat(),
        "Keyspaces/Alter.protect" => protect(keyspace).encode_to_vec(),
        "Keyspaces/Drop.now" => proto::DropWithRequest { name: keyspace, now: true, force: false }.encode_to_vec(),
        "Keyspaces/Drop.force" => proto::DropWithRequest { name: keyspace, now: false, force: true }.encode_to_vec(),
        "Snapshots/KeyHistory" => proto::KeyHistoryRequest { header, key, ..Default::default() }.encode_to_vec(),
        "Snapshots/RenewSnapshot" | "Snapshots/ReleaseSnapshot" => {
            // A moment of the second keyspace, which is `SHOP`.
            field(
                1,
                SnapshotId::new(ClusterId::parse(CLUSTER).unwrap(), Stamp(1), None, vec![KeyspaceId(2)]).to_string(),
            )
        }
        "Auth/CanI" => {
            proto::CanIRequest { grant: Some(grant(Action::Read, "x", "")), user: "".into() }.encode_to_vec()
        }
        "Auth/CreateToken" => {
            proto::CreateTokenRequest { user: "another".into(), ttl_ms: 9_999, scope: vec![] }.encode_to_vec()
        }
        "Auth/Change" => {
            proto::ChangeAuthRequest { change: Some(proto::change_auth_request::Change::Disable(true)) }.encode_to_vec()
        }
        "Consumers/Create" => [field(1, "another"), field(2, SHOP)].concat(),
        "Consumers/List" => Vec::new(),
        "Consumers/Ack" | "Consumers/Nack" | "Consumers/Extend" => {
            [field(1, CONSUMER), field(2, BatchToken::default().to_string())].concat()
        }
        _ if method.starts_with("Consumers/") => field(1, CONSUMER),
        _ if NAMES_A_KEYSPACE.contains(&method) => field(1, keyspace),
        _ => Vec::new(),
    }
}

#[tokio::test]
async fn no_method_lets_a_caller_without_a_valid_credential_through() {
    let secured = Secured::start(1, "").await;
    let auth = secured.admin.auth();
    let expired = auth.create_token(None, Duration::from_millis(1), Vec::new()).await.unwrap().secret;
    let revoked = auth.create_token(None, HOUR, Vec::new()).await.unwrap();
    auth.revoke_token(&revoked.description.id).await.unwrap();
    let valid = auth.create_token(None, HOUR, Vec::new()).await.unwrap().secret;
    let revoked_certificate = secured.ca.issue("root", &[]);
    let der = CertificateDer::from_pem_slice(revoked_certificate.0.as_bytes()).unwrap();
    let signed = x509_parser::parse_x509_certificate(&der).unwrap().1.tbs_certificate;
    auth.revoke_certificate(<sha2::Sha256 as sha2::Digest>::digest(signed).into(), u64::MAX).await.unwrap();
    let other_key = kvorum_server_core::cluster_key::ClusterKey::new([9; 32]);
    let unauthenticated = [
        ("anonymous", Who::default()),
        ("expired token", Who::token(&expired)),
        ("revoked token", Who::token(&revoked.secret)),
        ("wrong secret", Who::token(&format!("{}x", &valid[..valid.len() - 1]))),
        ("other cluster's key", Who::token(&kvorum_server_core::access::token::admin_token(&other_key, u64::MAX / 2))),
        ("revoked certificate", Who::certificate(revoked_certificate)),
        ("certificate of no user", Who::certificate(secured.ca.issue("stranger", &[]))),
    ];
    let no_connection = [
        ("wrong CA", Who::certificate(TestCa::new().issue("root", &[]))),
        ("expired certificate", Who::certificate(secured.ca.issue_expired("root"))),
    ];
    let methods = [secured.methods().await, FLIGHT.map(str::to_owned).into()].concat();
    assert!(methods.len() > 40, "{methods:?}");
    for method in &methods {
        for (name, who) in &unauthenticated {
            let status = secured.try_method(who, method, request(method)).await.expect_err(method);
            assert_eq!(status.code(), Code::Unauthenticated, "{method} as {name}: {status:?}");
        }
        for (name, who) in &no_connection {
            assert!(secured.try_method(who, method, request(method)).await.is_err(), "{method} as {name}");
        }
    }
    assert_eq!(secured.client(&valid).keyspace(SHOP).get(KEY).await.unwrap().entry.unwrap().value, MARKER);
}

#[tokio::test]
async fn no_method_lets_a_user_past_its_grants() {
    let secured = Secured::start(1, "").await;
    secured.create_consumer().await;
    let narrowed = secured.admin.auth().create_token(None, HOUR, read_write(SHOP, "app0")).await.unwrap().secret;
    let callers = [
        ("wrong keyspace", secured.user("other", vec![grant(Action::Admin, "default", "")]).await),
        ("neighbouring prefix", secured.user("next", read_write(SHOP, "app0")).await),
        ("longer prefix", secured.user("longer", read_write(SHOP, "app/secret/")).await),
        ("narrowed token", narrowed),
        ("read-only", secured.user("reader", vec![grant(Action::Read, SHOP, "")]).await),
    ];
    for method in &secured.methods().await {
        for (name, token) in &callers {
            let who = Who::token(token);
            let is_read = READS.contains(&method.as_str());
            let is_for_writer =
                FOR_ANY_WRITER.contains(&method.as_str()) && !["wrong keyspace", "read-only"].contains(name);
            let is_for_reader = FOR_ANY_READER.contains(&method.as_str()) && *name != "wrong keyspace";
            if FOR_ANY_USER.contains(&method.as_str()) {
                let reply = secured.try_method(&who, method, request(method)).await.expect(method);
                assert!(*name != "wrong keyspace" || !contains(&reply, SHOP), "{method} names the keyspace");
            } else if is_for_writer || is_for_reader {
                assert!(!secured.is_denied(&who, method, request(method)).await, "{method} as {name}");
            } else if *name == "read-only" && is_read {
                let reply = secured.try_method(&who, method, request(method)).await.expect(method);
                assert!(!contains(&reply, "DENIED"), "{method} as {name}");
            } else {
                assert!(secured.is_denied(&who, method, request(method)).await, "{method} as {name}");
            }
        }
    }
    let shop = secured.admin.keyspace(SHOP);
    assert_eq!(shop.get(KEY).await.unwrap().entry.unwrap().value, MARKER);
    assert!(shop.get("app0/x").await.unwrap().entry.is_none(), "a denied batch changes nothing");

    let who = Who::token(&callers[1].1);
    let mut messages = Vec::new();
    for (keyspace, key) in [(SHOP, KEY), (SHOP, "app/absent"), ("none", KEY)] {
        let status = secured.call::<()>(&who, "Kv/Get", get_from(keyspace, key)).await.unwrap_err();
        messages.push((status.code(), status.message().replace(key, "KEY").replace(keyspace, "KEYSPACE")));
    }
    assert!(messages.iter().all(|message| *message == messages[0]), "{messages:?}");
}

#[tokio::test]
async fn calls_for_the_rolling_upgrade_are_refused_to_all_but_nodes() {
    let secured = Secured::start(1, "").await;
    for (method, current) in [
        ("SnapshotReads/GetAt", "Kv/Get"),
        ("SnapshotReads/ScanAt", "Kv/Scan"),
        ("History/KeyHistory", "Snapshots/KeyHistory"),
        ("Locks/ClaimLock", "Leases/Lock"),
        ("Monitor/Sample", "Diagnostics/Sample"),
    ] {
        let denial = refusal(secured.try_method(&secured.root(), method, Vec::new()).await);
        assert!(denial.reason == "DENIED" && denial.message.contains(current), "{denial:?}");
    }
}

#[tokio::test]
async fn no_flight_method_lets_a_user_past_its_grants() {
    let secured = Secured::start(1, "").await;
    let other = Who::token(&secured.user("other", vec![grant(Action::Admin, "default", "")]).await);
    let part = Who::token(&secured.user("part", vec![grant(Action::Read, SHOP, "app0")]).await);
    let reader = Who::token(&secured.user("reader", vec![grant(Action::Read, SHOP, "")]).await);
    for method in FLIGHT {
        for (name, who) in [("other", &other), ("part", &part), ("reader", &reader)] {
            let reply = secured.try_method(who, method, request(method)).await;
            match (method, name) {
                ("Flight/Handshake", _) => assert!(reply.unwrap().is_empty()),
                ("Flight/DoAction", _) => assert_eq!(reply.unwrap_err().code(), Code::Unimplemented),
                ("Flight/ListFlights", _) => assert_eq!(contains(&reply.unwrap(), SHOP), name != "other"),
                ("Flight/GetFlightInfo" | "Flight/GetSchema" | "Flight/DoGet", "reader") => drop(reply.expect(method)),
                _ => assert_eq!(reply.expect_err(method).code(), Code::PermissionDenied, "{method} as {name}"),
            }
        }
    }
}

#[tokio::test]
async fn ranges_are_judged_whole_and_positions_name_no_other_key() {
    let secured = Secured::start(1, "").await;
    let token = secured.user("app", [read_write(SHOP, "app/"), read_write("hashed", "app/")].concat()).await;
    let who = Who::token(&token);
    assert!(contains(
        &secured.try_method(&who, "Kv/Scan", scan("app/", "app0").encode_to_vec()).await.unwrap(),
        MARKER
    ));
    for (start, end) in [("", ""), ("app/", ""), ("app", "app0"), ("app/", "app0\0"), ("", "app/z")] {
        assert!(secured.is_denied(&who, "Kv/Scan", scan(start, end).encode_to_vec()).await, "{start}..{end}");
        assert!(secured.is_denied(&who, "Kv/Scan", at_present(11, scan(start, end).encode_to_vec())).await);
        let filter = filter_of(scan(start, end));
        assert!(secured.is_denied(&who, "Sql/FilterRows", filter.clone()).await, "{start}..{end}");
        assert!(secured.is_denied(&who, "Sql/FilterRows", at_present(2, filter)).await);
    }
    for method in ["Sql/Select", "Sql/Select.at"] {
        assert!(secured.is_denied(&who, method, request(method)).await, "{method}");
    }

    // A snapshot of a hash-sharded keyspace reads the rows of other prefixes too.
    secured.create_keyspace("hashed", crate::cluster::calls::hash(1)).await;
    for number in 0..50 {
        secured.admin.keyspace("hashed").put(format!("theirs/{number}"), "x").await.unwrap();
    }
    let subscribe = proto::ShardSubscribe {
        keyspace: "hashed".into(),
        shard: 3,
        key: "app/".into(),
        prefix: true,
        initial: true,
        ..Default::default()
    };
    let follow = proto::FollowRequest { id: 1, kind: Some(proto::follow_request::Kind::Subscribe(subscribe)) };
    let mut updates = secured.open(0, &who, "/kv.v1.ShardWatch/Follow", follow.encode_to_vec().into()).await.unwrap();
    loop {
        let update = updates.message().await.unwrap().unwrap();
        assert!(!contains(&update, "theirs"));
        if proto::ShardUpdate::decode(update).unwrap().position.unwrap().snapshot_after.is_none() {
            break;
        }
    }
}

#[tokio::test]
async fn writer_learns_no_value_from_previous_conditions_or_replays() {
    let secured = Secured::start(3, "").await;
    let writer = Who::token(&secured.user("writer", vec![grant(Action::Write, SHOP, "")]).await);
    let owner = Who::token(&secured.user("owner", read_write(SHOP, "")).await);
    let put = proto::Put { key: KEY.into(), value: MARKER.into(), ..Default::default() };
    let absent = proto::Condition { kind: Some(proto::condition::Kind::Absent(Default::default())) };
    let with_previous = proto::Put { return_previous: true, ..put.clone() };
    for put in [with_previous.clone(), proto::Put { condition: Some(absent), ..put.clone() }] {
        let request = proto::PutRequest { header: header_of(SHOP), request_id: None, put: Some(put) };
        assert_eq!(refusal(secured.call::<()>(&writer, "Kv/Put", request).await).reason, "DENIED");
    }
    let operation = frame::Operation::Increment { key: KEY.into(), delta: 0, return_previous: false };
    let increment = exchange(frame::Body::Single { request: None, operation });
    assert!(secured.is_denied(&writer, "KvStream/Exchange", increment).await);

    let hello: proto::HandshakeReply = secured.call(&owner, "Kv/Handshake", ()).await.unwrap();
    let id =
        proto::RequestId { client: vec![7; 16].into(), sequence: 1, first_sent: hello.stamp, lowest_unanswered: 1 };
    let send = async |node, who: &Who, put: &proto::Put| -> proto::WriteReply {
        let request =
            proto::PutRequest { header: header_of(SHOP), request_id: Some(id.clone()), put: Some(put.clone()) };
        secured.call_on(node, who, "Kv/Put", request).await.unwrap()
    };
    // Two of the three nodes forward it.
    for node in 0..3 {
        let reply = send(node, &owner, &with_previous).await;
        assert_eq!(reply.repeated_request, node > 0);
        assert_eq!(reply.results[0].previous.as_ref().unwrap().value, MARKER);
    }
    secured.admin.auth().revoke("owner", vec![grant(Action::Read, SHOP, "")]).await.unwrap();
    for who in [&writer, &owner] {
        let reply = send(0, who, &put).await;
        assert!(!reply.repeated_request && !contains(&reply.encode_to_vec(), MARKER), "{reply:?}");
    }
}

#[tokio::test]
async fn transactions_and_leases_reach_nothing_past_the_grants() {
    let secured = Secured::start(1, "").await;
    let owner = Who::token(&secured.user("owner", read_write(SHOP, "app/")).await);
    let writer = Who::token(&secured.user("writer", vec![grant(Action::Write, SHOP, "")]).await);
    let range = |end: &'static str| Some(proto::KeyRange { start: "app/".into(), end: end.into() });
    let present = Some(proto::Condition { kind: Some(proto::condition::Kind::Present(Default::default())) });
    let reads = |end| {
        [
            Step::Scan(proto::TxnScan { range: range(end), limit: 0 }),
            Step::RangeCheck(proto::TxnRangeCheck { range: range(end), fingerprint: Bytes::new() }),
            Step::Get(proto::TxnGet { key: KEY.into() }),
            Step::Check(proto::TxnCheck { key: KEY.into(), condition: present.clone() }),
        ]
    };
    for step in reads("app0") {
        assert!(secured.is_denied(&writer, "Txn/Transact", transact([step.clone()]).encode_to_vec()).await);
        secured.call::<proto::TransactReply>(&owner, "Txn/Transact", transact([step])).await.unwrap();
    }
    for step in reads("b").into_iter().take(2) {
        assert!(secured.is_denied(&owner, "Txn/Transact", transact([step]).encode_to_vec()).await);
    }

    let grant = proto::GrantLeaseRequest { keyspace: SHOP.to_owned(), ttl_ms: 60_000 };
    let lease: proto::Lease = secured.call(&owner, "Leases/GrantLease", grant).await.unwrap();
    let named = proto::LeaseRequest { keyspace: SHOP.to_owned(), id: lease.id };
    for method in ["Leases/KeepLeaseAlive", "Leases/RevokeLease"] {
        assert_eq!(refusal(secured.call::<()>(&writer, method, named.clone()).await).reason, "LEASE_NOT_FOUND");
    }
    let mut attach = transact([put_step("app/held")]);
    attach.operations[0].lease = lease.id;
    assert_eq!(refusal(secured.call::<()>(&writer, "Txn/Transact", attach.clone()).await).reason, "LEASE_NOT_FOUND");
    secured.call::<()>(&owner, "Txn/Transact", attach).await.unwrap();
    for (who, count) in [(&writer, 0), (&owner, 1)] {
        let list = proto::ListLeasesRequest { keyspace: SHOP.to_owned() };
        let listed: proto::ListLeasesReply = secured.call(who, "Leases/ListLeases", list).await.unwrap();
        assert_eq!(listed.leases.len(), count);
    }
    let revoked: proto::Lease = secured.call(&owner, "Leases/RevokeLease", named).await.unwrap();
    assert_eq!(revoked.owner, "owner");
}

#[tokio::test]
async fn monitor_has_the_calls_of_a_cluster_reader_except_those_for_data() {
    let secured = Secured::start(1, "").await;
    secured.create_consumer().await;
    let split = proto::KeyspaceSpec { split_at: vec![KEY.into()], ..Default::default() };
    secured.create_keyspace("split", Some(split)).await;
    let grants = vec![kvorum_api::Permission::Monitor.on("", "")];
    let monitor = Who::token(&secured.user("monitor", grants.clone()).await);
    let reader = Who::token(&secured.user("reader", vec![grant(Action::Read, "", "")]).await);
    for method in &[secured.methods().await, FLIGHT.map(str::to_owned).into()].concat() {
        let reads_flight = ["Flight/GetFlightInfo", "Flight/GetSchema", "Flight/DoGet"].contains(&method.as_str());
        let name = method.as_str();
        let reads_data = reads_flight || READS.contains(&name) && name != "Keyspaces/Mirrors";
        let expected =
            reads_data || name.starts_with("Snapshots/") || secured.is_denied(&reader, method, request(method)).await;
        assert_eq!(secured.is_denied(&monitor, method, request(method)).await, expected, "{method}");
        if !expected && let Ok(reply) = secured.try_method(&monitor, method, request(method)).await {
            assert!(!contains(&reply, KEY) && !contains(&reply, MARKER), "{method} shows data");
        }
    }
    let details = proto::SampleRequest { local: false, details: true }.encode_to_vec();
    let sample = secured.try_method(&monitor, "Diagnostics/Sample", details).await.unwrap();
    assert!(contains(&sample, "kv_server_") && !contains(&sample, KEY));
    assert!(contains(&secured.try_method(&monitor, "Keyspaces/List", Vec::new()).await.unwrap(), "split"));
    assert!(contains(&secured.try_method(&reader, "Keyspaces/List", Vec::new()).await.unwrap(), KEY));

    let narrowed = secured.admin.auth().create_token(Some("reader"), HOUR, grants).await.unwrap().secret;
    secured.client(&narrowed).admin().sample(false).await.unwrap();
    let denial = refusal(secured.call::<()>(&Who::token(&narrowed), "Kv/Get", get_from(SHOP, KEY)).await);
    assert!(denial.message.contains("token whose scope does not cover read"), "{denial:?}");

    let catalog: proto::BackupCatalog = secured.call(&secured.root(), "Backup/Catalog", ()).await.unwrap();
    secured.admin.auth().remove_user("monitor").await.unwrap();
    secured.admin.auth().remove_role("monitor").await.unwrap();
    let restore = proto::RestoreAccessRequest { access: catalog.access };
    secured.call::<()>(&secured.root(), "Backup/RestoreAccess", restore).await.unwrap();
    secured.call::<()>(&monitor, "Admin/NodeStatus", ()).await.unwrap();
}

#[tokio::test]
async fn backup_grant_has_the_calls_of_a_monitor_and_those_that_make_a_backup() {
    let secured = Secured::start(1, "").await;
    secured.create_consumer().await;
    let token = secured.user("nightly", vec![kvorum_api::Permission::Backup.on("", "")]).await;
    let nightly = Who::token(&token);
    let monitor = Who::token(&secured.user("monitor", vec![kvorum_api::Permission::Monitor.on("", "")]).await);
    for method in &[secured.methods().await, FLIGHT.map(str::to_owned).into()].concat() {
        let makes_backup = ["Backup/Catalog", "Backup/Read", "Backup/Record"].contains(&method.as_str());
        let expected = !makes_backup && secured.is_denied(&monitor, method, request(method)).await;
        assert_eq!(secured.is_denied(&nightly, method, request(method)).await, expected, "{method}");
    }
    let consumers = secured.client(&token).admin().consumer_definitions().await.unwrap();
    assert_eq!(consumers[0].spec.prefix, KEY);
}
