//! Tokens, passwords, and the changes that would lock every user out.

use super::*;
use crate::cluster::calls::{get_from, refusal};
use base64::{Engine as _, engine::general_purpose::STANDARD};

fn password(user: &str, password: &str) -> Who {
    Who { certificate: None, header: Some(format!("Basic {}", STANDARD.encode(format!("{user}:{password}")))) }
}

#[tokio::test]
async fn token_cannot_buy_more_than_it_has() {
    let secured = Secured::start(1, "").await;
    secured.user("app", read_write(SHOP, "")).await;
    let narrow = secured.admin.auth().create_token(Some("app"), HOUR, read_write(SHOP, "pub/")).await.unwrap();
    let auth = secured.client(&narrow.secret).auth();
    let parent = narrow.description;
    assert!(auth.create_token(None, HOUR, read_write(SHOP, "")).await.is_err());
    assert!(auth.set_password(&parent.user, Some("long enough")).await.is_err());

    let child = auth.create_token(None, 100 * HOUR, Vec::new()).await.unwrap();
    assert_eq!(child.description.expires_ms, parent.expires_ms);
    let read = async |key| secured.call::<()>(&Who::token(&child.secret), "Kv/Get", get_from(SHOP, key)).await;
    read("pub/1").await.unwrap();
    assert_eq!(refusal(read(KEY).await).reason, "DENIED");
    auth.revoke_token(&parent.id).await.unwrap();
    assert_eq!(refusal(read("pub/1").await).reason, "UNAUTHENTICATED");
}

#[tokio::test]
async fn wrong_passwords_are_bounded_and_do_not_lock_out_other_users() {
    let secured = Secured::start(1, "").await;
    let auth = secured.admin.auth();
    assert!(auth.add_user("ann", &[], Some("short")).await.unwrap_err().to_string().contains("8 to 1024 bytes"));
    for user in ["ann", "bob"] {
        auth.add_user(user, &[], Some("correct horse")).await.unwrap();
    }
    let sign_in = async |who: Who| secured.call::<proto::WhoAmIReply>(&who, "Auth/WhoAmI", ()).await;
    let attempts = (0..40).map(|_| sign_in(password("ann", "wrong horse")));
    let reasons: Vec<_> = futures::future::join_all(attempts).await.into_iter().map(|it| refusal(it).reason).collect();
    assert!(reasons.contains(&"UNAUTHENTICATED".into()) && reasons.contains(&"QUOTA_EXCEEDED".into()), "{reasons:?}");
    assert_eq!(sign_in(password("bob", "correct horse")).await.unwrap().user, "bob");
    assert_eq!(refusal(sign_in(password("eve", "")).await).reason, "UNAUTHENTICATED");

    let security = Security::default().ca_pem(secured.ca.pem()).password("bob", "correct horse");
    let bob = Client::new_secure(secured.cluster.endpoints(), options(), security).unwrap().auth();
    assert!(bob.set_password("ann", Some("taken over")).await.is_err());
    bob.set_password("bob", Some("battery staple")).await.unwrap();
    assert!(bob.who_am_i().await.is_err(), "the old password ends on its open connection too");
    sign_in(password("bob", "battery staple")).await.unwrap();
}

#[tokio::test]
async fn last_administrator_stays_and_the_rules_survive_a_kill() {
    let mut secured = Secured::start(1, "").await;
    let auth = secured.admin.auth();
    for refused in [auth.remove_user("root").await, auth.unassign_role("root", "admin").await] {
        assert!(refused.unwrap_err().to_string().contains("without an administrator"));
    }
    secured.cluster.nodes[0].kill();
    secured.cluster.nodes[0].start();
    secured.cluster.nodes[0].ready().await;
    let anonymous = async || secured.call::<()>(&Who::default(), "Kv/Get", get_from(SHOP, KEY)).await;
    assert_eq!(refusal(anonymous().await).reason, "UNAUTHENTICATED");
    auth.disable().await.unwrap();
    anonymous().await.unwrap();
    let enable = proto::ChangeAuthRequest { change: Some(proto::change_auth_request::Change::Enable(true)) };
    let status = secured.call::<()>(&Who::default(), "Auth/Change", enable).await.unwrap_err();
    assert!(status.message().contains("would lock its caller out"), "{status:?}");
}

#[cfg(feature = "rego")]
#[tokio::test]
async fn rego_policy_denies_further() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let policy = "package kvorum\ndeny if {\n input.user == \"app\"\n input.action == \"write\"\n}\n\
                  deny if input.action == \"monitor\"\n";
    std::fs::write(file.path(), policy).unwrap();
    let secured = Secured::start(1, &format!("[auth]\npolicy_file = {:?}", file.path())).await;
    let shop = secured.client(&secured.user("app", read_write(SHOP, "app/")).await).keyspace(SHOP);
    shop.get(KEY).await.unwrap();
    assert!(shop.put(KEY, "x").await.unwrap_err().to_string().contains("auth.policy_file"));
    assert!(shop.get("theirs").await.is_err(), "a policy allows nothing by itself");
    let monitor = secured.user("monitor", vec![kvorum_api::Permission::Monitor.on("", "")]).await;
    assert!(secured.client(&monitor).admin().sample(false).await.unwrap_err().to_string().contains("policy_file"));
    secured.admin.admin().sample(false).await.expect("without that grant, a policy sees the call as `read`");
}

#[cfg(feature = "rego")]
#[tokio::test]
async fn policy_denies_a_call_or_one_of_its_fields() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let policy = r#"package kvorum
        deny if { input.user == "limited"; input.call == "Keyspaces/Alter" }
        deny if input.call in {"Keyspaces/Drop.now", "Keyspaces/Alter.bound", "Keyspaces/Alter.placement"}
        deny if input.call == "Kv/Get.at""#;
    std::fs::write(file.path(), policy).unwrap();
    let secured = Secured::start(1, &format!("[auth]\npolicy_file = {:?}", file.path())).await;
    let owner = Who::token(&secured.user("owner", vec![grant(Action::Admin, SHOP, "")]).await);
    let drop = proto::DropWithRequest { name: SHOP.to_owned(), now: true, ..Default::default() };
    let bound = Some(proto::BoundOptions { max_bytes: Some(1 << 20), ..Default::default() });
    let alter = proto::ChangeKeyspaceRequest { name: SHOP.to_owned(), bound, ..Default::default() };
    let dropped = secured.call::<()>(&owner, "Keyspaces/Drop", drop).await;
    let bounded = secured.call::<()>(&owner, "Keyspaces/Alter", alter.clone()).await;
    let placement = Some(proto::Placement { split: Some("manual".to_owned()), ..Default::default() });
    let place = proto::ChangeKeyspaceRequest { bound: None, placement, ..alter.clone() };
    let placed = secured.call::<()>(&owner, "Keyspaces/Alter", place).await;
    let get = proto::GetRequest { at: Some((&kvorum_api::ReadAt::NewSnapshot).into()), ..get_from(SHOP, KEY) };
    let read = secured.call::<()>(&owner, "Kv/Get", get).await;
    secured.call::<()>(&owner, "Kv/Get", get_from(SHOP, KEY)).await.unwrap();
    let limited = Who::token(&secured.user("limited", vec![grant(Action::Admin, SHOP, "")]).await);
    let convert = proto::ConvertRequest { name: SHOP.to_owned(), ..Default::default() };
    let converted = secured.call::<()>(&limited, "Keyspaces/Convert", convert).await;
    for refused in [dropped, bounded, placed, read, converted] {
        assert!(refused.unwrap_err().message().contains("auth.policy_file"));
    }
    let protect = proto::ChangeKeyspaceRequest { bound: None, protect: Some(true), ..alter };
    secured.call::<()>(&owner, "Keyspaces/Alter", protect).await.unwrap();
}

#[cfg(feature = "rego")]
#[tokio::test]
async fn policy_against_restores_covers_one_with_default_leaders() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "package kvorum\ndeny if input.call == \"Backup/BeginRestore\"\n").unwrap();
    let secured = Secured::start(1, &format!("[auth]\npolicy_file = {:?}", file.path())).await;
    let hashed = proto::Placement { leaders: Some("auto".to_owned()), ..Default::default() };
    let ranged = proto::Placement { split: Some("auto".to_owned()), split_bytes: Some(512 << 20), ..hashed.clone() };
    for placement in [hashed, ranged] {
        let request = proto::BeginPlacedRestoreRequest { restore: None, placement: Some(placement) };
        let refused = secured.call::<()>(&secured.root(), "Restores/BeginPlaced", request).await;
        assert!(refused.unwrap_err().message().contains("auth.policy_file"));
    }
}

#[cfg(feature = "rego")]
#[tokio::test]
async fn policy_that_names_a_retired_call_is_refused_at_the_start() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "package kvorum\ndeny if input.call == \"Admin/DropKeyspace\"\n").unwrap();
    let mut cluster = crate::cluster::Cluster::prepare(tempfile::tempdir().unwrap(), 1);
    let text = cluster.configuration(&format!("[auth]\npolicy_file = {:?}", file.path()));
    let node = cluster.node(1);
    node.configure(&text);
    node.start();
    assert!(!node.exit().await.success());
    assert!(node.log_count("Keyspaces/Drop") > 0, "{}", node.log_tail());
}

#[tokio::test]
async fn change_before_the_cluster_has_formed_says_so() {
    let mut cluster = crate::cluster::Cluster::prepare(tempfile::tempdir().unwrap(), 3);
    let text = cluster.configuration("");
    let node = cluster.node(1);
    node.configure(&text);
    node.start();
    crate::cluster::wait_until("the node to listen", || node.try_status()).await;
    let change = Some(proto::change_auth_request::Change::Disable(true));
    let mut auth = proto::auth_client::AuthClient::new(node.channel());
    let status = auth.change(proto::ChangeAuthRequest { change }).await.unwrap_err();
    assert!(status.message().contains("has not formed yet"), "{status:?}");
}

#[tokio::test]
async fn flight_turns_a_password_into_a_token_that_ends_with_it() {
    let secured = Secured::start(1, "").await;
    let auth = secured.admin.auth();
    auth.add_user("ann", &["admin"], Some("correct horse")).await.unwrap();
    let handshake = async |header: &str| {
        let mut grpc = tonic::client::Grpc::new(secured.ca.channel(secured.cluster.nodes[0].ports.client, None));
        grpc.ready().await.unwrap();
        let mut request = Request::new(stream::iter([Bytes::new()]));
        request.metadata_mut().insert("authorization", header.parse().unwrap());
        let path = "/arrow.flight.protocol.FlightService/Handshake".parse().unwrap();
        let response = grpc.streaming(request, path, RawCodec).await.unwrap();
        response.metadata().get("authorization").unwrap().to_str().unwrap().to_owned()
    };
    let basic = password("ann", "correct horse").header.unwrap();
    let bearer = handshake(&basic).await;
    assert!(bearer.starts_with("Bearer "), "{bearer}");
    assert_eq!(handshake(&bearer).await, bearer, "a session does not renew itself");

    let session = Who { certificate: None, header: Some(bearer) };
    let list = "/arrow.flight.protocol.FlightService/ListFlights";
    let mut flights = secured.open(0, &session, list, Bytes::new()).await.unwrap();
    assert!(flights.message().await.unwrap().is_some());
    assert_eq!(refusal(secured.call::<()>(&session, "Auth/WhoAmI", ()).await).reason, "UNAUTHENTICATED");
    auth.set_password("ann", Some("battery staple")).await.unwrap();
    assert_eq!(refusal(secured.open(0, &session, list, Bytes::new()).await.map(drop)).reason, "UNAUTHENTICATED");
}
