//! The tokens of a backup: a restore brings each back or names it.

use super::*;
use kvorum_client::Security;

async fn new_token(cluster: &Cluster, user: &str) -> (String, String) {
    let run = kvctl(cluster, &["auth", "token", "create", "--for", user, "--ttl", "1h"]).await.ok();
    let token = run.out.trim().to_owned();
    (token.split('_').nth(1).unwrap().to_owned(), token)
}

async fn is_accepted(cluster: &Cluster, token: &str) -> bool {
    let client = Client::new_secure(cluster.endpoints(), Options::default(), Security::default().token(token)).unwrap();
    client.auth().who_am_i().await.is_ok_and(|caller| caller.method == "token")
}

#[tokio::test]
async fn tokens_come_back_to_the_same_user_of_a_new_cluster_and_others_are_named() {
    let ((source, client), (target, restored)) = tokio::join!(start(1), start(1));
    let place = destination(&source);
    for auth in [client.auth(), restored.auth()] {
        auth.add_user("admin", &["admin"], None).await.unwrap();
    }
    client.auth().add_user("shop", &[], None).await.unwrap();
    restored.auth().add_user("shop", &["admin"], None).await.unwrap();
    let (admin_id, admin_token) = new_token(&source, "admin").await;
    let (shop_id, shop_token) = new_token(&source, "shop").await;
    kvctl(&source, &["backup", "create", &place]).await.ok();

    let run = kvctl(&target, &["backup", "restore", &place]).await.ok();
    assert!(run.out.contains("1 token") && run.err.contains(&format!("{shop_id} of user shop")), "{run:?}");
    assert!(is_accepted(&target, &admin_token).await && !is_accepted(&target, &shop_token).await);

    kvctl(&source, &["auth", "token", "revoke", &admin_id]).await.ok();
    let run = kvctl(&source, &["backup", "restore", &place]).await.ok();
    assert!(run.err.contains("may have been revoked") && run.err.contains(&admin_id), "{run:?}");
    assert!(!is_accepted(&source, &admin_token).await && is_accepted(&source, &shop_token).await);
}

#[tokio::test]
async fn removed_user_comes_back_to_its_own_cluster_only_on_request() {
    let (cluster, client) = start(1).await;
    let place = destination(&cluster);
    client.auth().add_user("former", &[], None).await.unwrap();
    let (_, token) = new_token(&cluster, "former").await;
    kvctl(&cluster, &["backup", "create", &place]).await.ok();
    client.auth().remove_user("former").await.unwrap();

    let run = kvctl(&cluster, &["backup", "restore", &place]).await.ok();
    assert!(run.err.contains("has removed them: former"), "{run:?}");
    assert!(client.auth().describe().await.unwrap().users.is_empty());
    assert!(!is_accepted(&cluster, &token).await);

    kvctl(&cluster, &["backup", "restore", &place, "--with-users", "-k", "default"]).await.refused(&["leave out -k"]);
    client.admin().drop_keyspace("default").await.unwrap();
    kvctl(&cluster, &["backup", "restore", &place, "--with-users"]).await.ok();
    assert!(is_accepted(&cluster, &token).await);
}
