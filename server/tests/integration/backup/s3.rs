//! Backups in S3: against MinIO, and against listeners that refuse or stay silent.

use super::*;
use crate::cluster::{Ports, http};
use std::net::TcpListener;

const SECRET: &str = "secret-of-the-test";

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

#[tokio::test]
#[ignore = "needs MinIO: ./dev s3"]
async fn backups_work_with_a_real_server() {
    let minio = crate::cluster::prerequisite("KVORUM_TEST_MINIO");
    let ((cluster, client), ports) = (start(1).await, Ports::free());
    let data = cluster.root().join("minio");
    fs::create_dir_all(data.join("bucket")).unwrap();
    let mut command = Command::new(minio);
    command.env_clear().env("HOME", cluster.root()).env("MINIO_UPDATE", "off").env("MINIO_BROWSER", "off");
    command.env("MINIO_ROOT_USER", "kvorum").env("MINIO_ROOT_PASSWORD", SECRET).env("MINIO_CALLHOME_ENABLE", "off");
    command.args(["server", "--quiet", "--address", &format!("127.0.0.1:{}", ports.http)]).arg(&data);
    let _server = Background(command.spawn().unwrap());
    wait_until("MinIO", || async { http(ports.http, "/minio/health/cluster").filter(|(code, _)| *code == 200) }).await;

    let (endpoints, endpoint) = (cluster.endpoints().join(","), format!("http://127.0.0.1:{}", ports.http));
    let (place, good) = ("s3://bucket/some/prefix", environment(&endpoints, &endpoint, SECRET));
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
