//! A request that fails is reported in one sentence, with its cause and the remedy.

use crate::{
    cluster::{
        program::{kvctl, kvctl_at},
        wait_until,
    },
    txn_library::start,
};
use kvorum_api::proto::{self, txn_client::TxnClient};
use std::time::Duration;
use tokio::time::sleep;

#[tokio::test]
async fn lost_majority_is_named_and_attempts_are_listed_only_on_request() {
    let (mut cluster, client) = start(3).await;
    let leader = client.keyspace("default").put("greeting", "hello").await.unwrap().receipt.node.0;
    let survivor = leader % 3 + 1;
    for node in (1..=3).filter(|node| *node != survivor) {
        cluster.node(node).kill();
    }
    let commands = [&["put", "greeting", "again"][..], &["get", "greeting"], &["scan"], &["lock", "job"]];
    for command in commands {
        let run = kvctl(&cluster, &[command, &["--timeout", "2s"]].concat()).await;
        let errors: Vec<_> = run.err.lines().filter(|line| !line.starts_with("hint: ")).collect();
        assert!([6, 7].contains(&run.code) && errors.len() == 1 && errors[0].len() < 330, "{run:?}");
        assert!(errors[0].contains("majority") && errors[0].contains("kvctl cluster status"), "{run:?}");
    }
    let dead = cluster.node(leader).address();
    let verbose = kvctl(&cluster, &["get", "greeting", "--timeout", "2s", "--verbose"]).await;
    assert!(verbose.err.lines().any(|line| line.starts_with("attempt: ") && line.contains(&dead)), "{verbose:?}");
    let unreachable = kvctl_at(&[dead], &["put", "a", "1", "--timeout", "500ms"]).await;
    assert!(unreachable.err.starts_with("error: no node answered within 500ms"), "{unreachable:?}");
}

#[tokio::test]
async fn put_that_waits_for_a_reservation_names_it_and_is_not_applied() {
    let (mut cluster, client) = start(3).await;
    let mut transactions = TxnClient::new(cluster.node(1).channel());
    let kind = Some(proto::reserved_keys::Kind::Key("held".into()));
    let request = proto::ReserveRequest { keys: vec![proto::ReservedKeys { keyspace: "default".to_owned(), kind }] };
    let reservation = transactions.reserve(request).await.unwrap().into_inner();
    let renew = async {
        loop {
            transactions.renew(reservation.clone()).await.unwrap();
            sleep(Duration::from_millis(200)).await;
        }
    };
    let put = async {
        // On a busy machine the last answer can come too late, which leaves the outcome unknown.
        let run = wait_until("a put that is not applied", async || {
            Some(kvctl(&cluster, &["put", "held", "1", "--timeout", "3s"]).await).filter(|run| run.code != 7)
        });
        run.await
    };
    let run = tokio::select! {
        run = put => run,
        () = renew => unreachable!("it renews for ever"),
    };
    assert!(run.code == 6 && run.err.contains("a transaction holds the key"), "{run:?}");
    assert!(client.keyspace("default").get("held").await.unwrap().entry.is_none());
}
