//! Backups in S3: against MinIO, and against a mock and listeners that fail, refuse or stay silent.

use super::{
    mock_s3::{Conditions, MockS3},
    *,
};
use crate::cluster::{Ports, http};
use axum::http::Method;
use std::net::TcpListener;

const SECRET: &str = "secret-of-the-test";
const PLACE: &str = "s3://bucket/prefix";

fn environment<'a>(endpoints: &'a str, endpoint: &'a str, secret: &'a str) -> [(&'a str, &'a str); 4] {
    let credentials = [("AWS_ACCESS_KEY_ID", "kvorum"), ("AWS_SECRET_ACCESS_KEY", secret)];
    [("KVCTL_ENDPOINTS", endpoints), ("AWS_ENDPOINT", endpoint), credentials[0], credentials[1]]
}

#[tokio::test]
async fn unreachable_or_silent_destination_is_named() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    for (port, cause) in [(Ports::free().http, "cannot be reached"), (silent.local_addr().unwrap().port(), "too slow")]
    {
        let endpoint = format!("http://127.0.0.1:{port}");
        let arguments = ["backup", "list", "s3://bucket/prefix", "--timeout", "300ms"];
        assert_fails(
            kvctl_with(&environment("", &endpoint, SECRET)[1..], &arguments).await,
            1,
            &["s3://bucket", cause],
        );
    }
}

/// Runs `kvctl backup` against the mock.
async fn run_on(cluster: &Cluster, store: &MockS3, arguments: &[&str]) -> Run {
    let endpoints = cluster.endpoints().join(",");
    kvctl_with(&environment(&endpoints, &store.endpoint, SECRET), &[&["backup"], arguments].concat()).await
}

#[tokio::test]
async fn half_a_pair_of_credentials_does_not_reach_instance_metadata() {
    // Every address is the mock's, so nothing else is asked even if the refusal is missing.
    let store = MockS3::start(Conditions::Enforced).await;
    let mock = store.endpoint.as_str();
    for (half, missing) in [
        (("AWS_WEB_IDENTITY_TOKEN_FILE", "token"), "AWS_ROLE_ARN"),
        (("AWS_CONTAINER_CREDENTIALS_FULL_URI", mock), "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
    ] {
        let variables = [("AWS_ENDPOINT", mock), ("AWS_METADATA_ENDPOINT", mock), ("AWS_ENDPOINT_URL_STS", mock), half];
        kvctl_with(&variables, &["backup", "list", PLACE]).await.refused(&[missing]);
    }
    assert!(store.bucket.lock().requests.is_empty());
}

#[tokio::test]
async fn continuous_backup_outlasts_its_lock_in_a_store_that_is_overloaded_and_has_no_conditions() {
    let (cluster, client) = start(1).await;
    let store = MockS3::start(Conditions::Refused).await;
    let run = async |arguments: &[&str]| run_on(&cluster, &store, arguments).await;
    let endpoints = cluster.endpoints().join(",");
    let variables = environment(&endpoints, &store.endpoint, SECRET);
    let backup = Background::start(&cluster, &["backup", "create", PLACE, "--continuous"], &variables);
    wait_until("a manifest", || async { (store.count(Method::PUT, "manifest") > 0).then_some(()) }).await;
    assert_fails(run(&["create", PLACE]).await, 5, &["another backup or prune"]);

    store.bucket.lock().is_overloaded = true;
    client.keyspace("default").put("during", "the outage").await.unwrap();
    // Renewals are two seconds apart, and the lock lasts ten.
    let renewals = store.count(Method::GET, "lock");
    let outage = async {
        wait_until("the lock to run out", || async { (store.count(Method::GET, "lock") > renewals + 5).then_some(()) })
            .await;
        store.bucket.lock().is_overloaded = false;
    };
    let (listed, ()) = tokio::join!(run(&["list", PLACE]), outage);
    assert!(listed.ok().err.contains("still trying"));
    assert_eq!(backup.terminate().await, 0);
    assert!(!store.bucket.lock().objects.contains_key("prefix/lock"));
    assert!(run(&["verify", PLACE]).await.ok().out.starts_with("ok: 1 backups"));
    run(&["restore", PLACE, "--as", "copy"]).await.ok();
    assert_eq!(entries(&client, "copy").await[0].value, "the outage");
}

#[tokio::test]
async fn hung_requests_are_repeated_and_one_of_two_writers_wins_where_conditions_are_ignored() {
    let (cluster, client) = start(1).await;
    let store = MockS3::start(Conditions::Ignored).await;
    let run = async |arguments: &[&str]| run_on(&cluster, &store, arguments).await;
    client.keyspace("default").put("a", "1").await.unwrap();
    store.bucket.lock().hangs.push((Method::PUT, ".rows"));
    let create = ["create", PLACE, "--timeout", "5s"];
    let (first, second) = tokio::join!(run(&create), run(&create));
    assert!(matches!((first.code, second.code), (0, 5) | (5, 0)), "{first:?} {second:?}");
    store.bucket.lock().hangs.push((Method::GET, ".rows"));
    assert!(run(&["verify", PLACE, "--timeout", "2s"]).await.ok().out.starts_with("ok: 1 backups"));
    assert!(store.bucket.lock().hangs.is_empty());
}

#[tokio::test]
async fn more_shards_than_streams_are_backed_up_and_an_unchanged_chain_is_only_sampled() {
    const SHARDS: usize = 100;
    let cluster = Cluster::start_with(1, |_| "[limits]\nstreams_per_connection_max = 8\n".to_owned()).await;
    let client = connect(&cluster);
    let store = MockS3::start(Conditions::Enforced).await;
    let run = async |arguments: &[&str]| run_on(&cluster, &store, arguments).await;
    client.admin().create_keyspace_from("wide", calls::hash(SHARDS as u32).unwrap().into()).await.unwrap();
    fill(&client, "wide", 0..300, 10).await;
    run(&["create", PLACE]).await.ok();
    assert_eq!(store.count(Method::GET, ".rows"), 0);
    assert!(run(&["create", PLACE, "--incremental"]).await.ok().out.starts_with("incremental"));
    assert!((1..SHARDS).contains(&store.count(Method::GET, ".rows")));

    {
        let mut bucket = store.bucket.lock();
        let (_, file) = bucket.objects.iter_mut().find(|(key, _)| key.ends_with(".rows")).unwrap();
        let mut flipped = file.to_vec();
        flipped[8] ^= 1;
        *file = flipped.into();
    }
    let next = run(&["create", PLACE, "--incremental", "--keep", "1ms"]).await.ok();
    assert!(next.err.contains("is damaged") && next.out.starts_with("full"), "{next:?}");
    assert!(run(&["verify", PLACE]).await.ok().out.starts_with("ok: 1 backups"));
    run(&["restore", PLACE, "-k", "wide", "--as", "copy"]).await.ok();
    assert!(entries(&client, "copy").await == entries(&client, "wide").await);
}

#[tokio::test]
#[ignore = "needs MinIO: ./dev s3"]
async fn backups_work_with_a_real_server() {
    let minio = crate::cluster::prerequisite("KVORUM_TEST_MINIO");
    let (cluster, client) = start(1).await;
    let ports = Ports::free();
    let data = cluster.root().join("minio");
    fs::create_dir_all(data.join("bucket")).unwrap();
    let mut command = Command::new(minio);
    command.env_clear().env("HOME", cluster.root()).env("MINIO_UPDATE", "off").env("MINIO_BROWSER", "off");
    command.env("MINIO_ROOT_USER", "kvorum").env("MINIO_ROOT_PASSWORD", SECRET).env("MINIO_CALLHOME_ENABLE", "off");
    command.args(["server", "--quiet", "--address", &format!("127.0.0.1:{}", ports.http)]).arg(&data);
    let _server = Background(command.spawn().unwrap());
    wait_until("MinIO", || async { http(ports.http, "/minio/health/cluster").filter(|(code, _)| *code == 200) }).await;

    let endpoints = cluster.endpoints().join(",");
    let endpoint = format!("http://127.0.0.1:{}", ports.http);
    let place = "s3://bucket/some/prefix";
    let good = environment(&endpoints, &endpoint, SECRET);
    let run = async |arguments: &[&str]| kvctl_with(&good, &[&["backup"], arguments].concat()).await;
    fill(&client, "default", 0..10_000, 1_000).await;
    run(&["create", place]).await.ok();
    let refused = kvctl_with(&environment(&endpoints, &endpoint, "wrong"), &["backup", "create", place]).await;
    assert_fails(refused, 1, &["refuses the credentials"]);
    assert_fails(run(&["create", "s3://none/prefix"]).await, 1, &["no such bucket"]);

    let follower = Background::start(&cluster, &["backup", "create", place, "--continuous"], &good);
    wait_until("the continuous backup", || async {
        run(&["list", place]).await.out.contains("continuous").then_some(())
    })
    .await;
    assert_fails(run(&["create", place]).await, 5, &["another backup or prune"]);
    drop(follower);
    fill(&client, "default", 9_000..11_000, 100).await;
    let taken_over = run(&["create", place, "--incremental"]).await.ok();
    assert!(taken_over.err.contains("is locked") && taken_over.out.starts_with("incremental"), "{taken_over:?}");
    assert!(run(&["verify", place]).await.ok().out.starts_with("ok: 3 backups"));
    run(&["restore", place, "--as", "copy"]).await.ok();
    assert!(entries(&client, "copy").await == entries(&client, "default").await);

    run(&["create", place, "--keep", "1ms"]).await.ok();
    assert!(run(&["verify", place]).await.ok().out.starts_with("ok: 1 backups"));
}
