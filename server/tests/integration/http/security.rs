//! TLS, credentials, grants and revocation on the HTTP port.

use super::*;
use crate::cluster::{
    Cluster,
    certificates::{TestCa, write_identity},
};
use serde_json::json;

#[tokio::test]
async fn credentials_and_grants_apply_as_on_the_client_port() {
    let ca = TestCa::new();
    let files = tempfile::tempdir().unwrap();
    let tls = ca.tls_config(files.path());
    let file = |name: &str| files.path().join(name).display().to_string();
    write_identity(files.path(), "root", &ca.issue("root", &[]));
    let cluster = Cluster::start_with(1, |_| tls.clone()).await;
    let plain = Curl::of(&cluster.nodes[0]);
    assert!(String::from_utf8(plain.get(KEYS).is(400).body).unwrap().contains("https://"));

    let anonymous =
        Curl { origin: plain.origin.replace("http", "https"), ..plain }.with(&["--cacert", &file("ca.pem")]);
    let root = anonymous.with(&["--cert", &file("root.pem"), "--key", &file("root.key")]);
    let change = |change: Value| drop(root.json("POST", "/v1/auth/changes", change).is(200));
    let grants = ["read", "write"].map(|action| json!({ "action": action, "keyspace": "default", "prefix": "app/" }));
    change(json!({ "enable": true }));
    change(json!({ "add_role": "app" }));
    change(json!({ "grant": { "role": "app", "grants": grants } }));
    change(json!({ "add_user": { "name": "app", "roles": ["app"], "password": "long enough" } }));
    let token = root.json("POST", "/v1/auth/tokens", json!({ "user": "app", "ttl_ms": 3_600_000 })).json();
    let bearer = anonymous.header("Authorization", &format!("Bearer {}", token["token"].as_str().unwrap()));

    every_route_needs_credentials(&anonymous);
    anonymous.with(&["-u", "app:wrong password"]).get(KEYS).fails(401, "UNAUTHENTICATED");
    let basic = anonymous.with(&["-u", "app:long enough"]);
    for (curl, method) in [(&root, "certificate"), (&bearer, "token"), (&basic, "password")] {
        assert_eq!(curl.get("/v1/auth/whoami").json()["method"], method);
        curl.put(&format!("{KEYS}/app/k"), method).is(204);
    }
    assert_eq!(bearer.get("/v1/auth/whoami").json()["grants"], json!(grants));
    assert_eq!(bearer.get(&format!("{KEYS}?prefix=app/")).json()["entries"][0]["value"], "password");
    for path in [KEYS, "/v1/keyspaces/default/keys/other", "/v1/keyspaces/default/watch", "/v1/status", "/v1/auth"] {
        bearer.get(path).fails(403, "DENIED");
    }
    bearer.put(&format!("{KEYS}/other"), "v").fails(403, "DENIED");
    bearer.json("POST", "/v1/keyspaces/default/drop", "{}").fails(403, "DENIED");
    bearer.json("POST", "/v1/transactions", r#"{"operations":[{"op":"get","key":"other"}]}"#).fails(403, "DENIED");
    bearer.json("POST", "/v1/keyspaces/default/query", r#"{"sql":"select *"}"#).fails(403, "DENIED");

    let increment =
        |curl: &Curl| curl.header("Idempotency-Key", "same").send("POST", &format!("{KEYS}/app/n?increment=1"));
    assert_eq!([&root, &bearer, &bearer].map(|curl| increment(curl).json()["number"].clone()), [1, 2, 2]);

    let [mut by_token, mut by_password] =
        [&bearer, &basic].map(|curl| curl.watch("/v1/keyspaces/default/watch?prefix=app/"));
    change(json!({ "revoke_token": token["description"]["id"] }));
    assert_eq!(by_token.next().unwrap().data["reason"], "UNAUTHENTICATED");
    change(json!({ "revoke": { "role": "app", "grants": grants } }));
    assert_eq!(by_password.next().unwrap().data["reason"], "DENIED");
    assert_eq!(by_token.count() + by_password.count(), 0);
}

fn every_route_needs_credentials(anonymous: &Curl) {
    let document = anonymous.get("/v1/openapi.json").json();
    for (path, methods) in document["paths"].as_object().unwrap().iter().filter(|(path, _)| !path.ends_with(".json")) {
        for method in methods.as_object().unwrap().keys().filter(|method| *method != "head") {
            let reply = anonymous.send(&method.to_uppercase(), &path.replace(['{', '}'], ""));
            assert!(reply.header("www-authenticate").starts_with("Bearer"), "{method} {path}");
            reply.fails(401, "UNAUTHENTICATED");
        }
    }
}
