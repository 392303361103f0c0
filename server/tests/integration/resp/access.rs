//! TLS, `AUTH` and grants on the Redis port.

use super::{Redis, tcp};
use crate::cluster::{
    Cluster,
    certificates::{Identity, TestCa},
};
use kvorum_api::proto::Action;
use kvorum_client::{Client, Options, Security, auth::grant};
use std::time::Duration;

#[tokio::test]
async fn grants_apply_and_a_revocation_ends_tracking() {
    let ca = TestCa::new();
    let files = tempfile::tempdir().unwrap();
    let tls = ca.tls_config(files.path());
    let cluster = Cluster::start_with(1, |_| tls.clone()).await;
    let root = ca.issue("root", &[]);
    let security = Security::default().ca_pem(ca.pem()).identity_pem(root.0.clone(), root.1.clone());
    let options = Options { timeout: Duration::from_secs(30), ..Options::default() };
    let admin = Client::new_secure(cluster.endpoints(), options, security).unwrap();
    let auth = admin.auth();
    let reads = vec![grant(Action::Read, "default", "app/")];
    auth.enable().await.unwrap();
    auth.add_role("app").await.unwrap();
    auth.grant("app", [reads.clone(), vec![grant(Action::Write, "default", "app/")]].concat()).await.unwrap();
    auth.grant("app", vec![grant(Action::Read, "default", "news")]).await.unwrap();
    auth.add_user("app", &["app"], Some("a-long-password")).await.unwrap();
    let token = auth.create_token(Some("app"), Duration::from_secs(3_600), Vec::new()).await.unwrap().secret;
    let connect = |identity: Option<&Identity>| {
        let config = ca.connector(identity, &rustls::version::TLS13).config().clone();
        let session = rustls::ClientConnection::new(config, "127.0.0.1".try_into().unwrap()).unwrap();
        Redis::over(rustls::StreamOwned::new(session, tcp(&cluster.nodes[0])))
    };

    Redis::over(tcp(&cluster.nodes[0])).expect("PING", "-ERR this node requires TLS");
    let mut operator = connect(Some(&root));
    assert_eq!(operator.pipeline(&["SET secret 1", "ACL WHOAMI"]), ["+OK", "$4 root"]);
    let mut flooder = connect(None);
    flooder.send(format!("*2\r\n$4\r\nECHO\r\n$9000000\r\n{}", "x".repeat(200_000)));
    assert_eq!([flooder.read(), flooder.read()], ["-NOAUTH Authentication required.", ""]);

    let mut app = connect(None);
    for command in ["PING", "GET secret", "SET app/a 1", "KEYS *", "INFO", "HELLO 3", "MULTI", "CLIENT ID"] {
        app.expect(command, "-NOAUTH");
    }
    for command in ["AUTH app wrong-password", "AUTH nonsense", &format!("AUTH root {token}")] {
        app.expect(command, "-WRONGPASS");
    }
    app.expect("AUTH app a-long-password", "+OK");
    let replies = app.pipeline(&["SET app/a 1", "SET secret 2", "INCR app/a", "GET secret", "GET app/a", "KEYS app/*"]);
    let codes: Vec<&str> = replies.iter().filter_map(|reply| reply.split(' ').next()).collect();
    assert_eq!(codes, ["+OK", "-NOPERM", ":2", "-NOPERM", "$1", "*1"]);
    for command in ["KEYS *", "DBSIZE", "RANDOMKEY", "FLUSHDB", "COPY secret app/b", "RENAME app/a b", "WATCH secret"] {
        app.expect(command, "-NOPERM");
    }
    operator.pipeline(&["XADD news 1 f v", "XGROUP CREATE news g 0"]);
    app.expect("XREAD BLOCK 1 STREAMS app/s news $ $", "*-1");
    app.expect("XINFO GROUPS news", "*1");
    for command in [
        "XADD news * f v",
        "XREADGROUP GROUP g c STREAMS news >",
        "XGROUP DESTROY news g",
        "XREAD STREAMS news secret 0 0",
        "XREAD BLOCK 0 STREAMS secret $",
        "XINFO STREAM secret",
    ] {
        app.expect(command, "-NOPERM");
    }
    assert!(!app.call("INFO keyspace").contains("db0"), "the count includes keys that it may not read");
    let redirect = format!("CLIENT TRACKING ON REDIRECT {}", &operator.call("CLIENT ID")[1..]);
    app.expect(&redirect, "-ERR The client ID you want redirect to does not exist");
    app.expect("CLIENT SETNAME worker", "+OK");
    let own = app.call("CLIENT LIST");
    assert!(own.matches("addr=").count() == 1 && own.ends_with(" user=app\n"), "{own}");
    let all = operator.call("CLIENT LIST");
    assert!(all.contains(" name=worker ") && all.contains(" user=root\n"), "{all}");
    assert_eq!(app.pipeline(&["RESET", "GET app/a"]), ["+RESET", "-NOAUTH Authentication required."]);
    app.expect("CLIENT LIST", "-NOAUTH");
    assert!(!operator.call("CLIENT LIST").contains("user=app"));

    app.expect(&format!("HELLO 3 AUTH default {token}"), "%7");
    app.expect("CLIENT TRACKING ON BCAST", "-NOPERM");
    app.pipeline(&["CLIENT TRACKING ON", "GET secret", "GET app/a"]);
    operator.pipeline(&["SET secret 3", "SET app/a 3"]);
    assert_eq!(app.read(), ">2 $10 invalidate *1 $5 app/a");
    auth.revoke("app", reads).await.unwrap();
    assert_eq!(app.read(), ">2 $10 invalidate _");
    assert!(app.read().starts_with("-NOPERM"));
    assert_eq!(app.read(), "");
    drop(app);
    operator.wait_until("CLIENT LIST", |reply| reply.matches("addr=").count() == 1);
}
