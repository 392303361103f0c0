//! Backups that keep running: they follow renewed credentials, repair their chain, and exit when they cannot go on.

use super::*;
use crate::cluster::certificates::{TestCa, write_identity};
use kvorum_client::{Security, admin::UndropOptions};

/// Waits for a backup that restores to a time after the cluster's present.
async fn covers_the_present(client: &Client, place: &str) {
    let now = time_text(client.stamp().await.unwrap().ms());
    wait_until("a backup of the present", || async {
        let newest = finished(place, 1).await.pop()?;
        let to = newest["times"].as_array()?.last()?["to"].as_str()?;
        (to > now.as_str()).then_some(())
    })
    .await;
}

#[tokio::test]
async fn schedules_take_up_renewed_credentials_and_exit_when_they_are_refused() {
    let ca = TestCa::new();
    let files = tempfile::tempdir().unwrap();
    let path = |name: &str| files.path().join(name).display().to_string();
    let tls = ca.tls_config(files.path());
    let cluster = Cluster::start_with(1, |_| tls.clone()).await;
    let (certificate, key) = ca.issue("root", &[]);
    let security = Security::default().ca_pem(ca.pem()).identity_pem(certificate, key);
    let options = Options { timeout: Duration::from_secs(30), ..Options::default() };
    let client = Client::new_secure(cluster.endpoints(), options, security).unwrap();
    let auth = client.auth();
    auth.enable().await.unwrap();
    let sign_in_as = async |user: &str| {
        auth.add_user(user, &["admin"], None).await.unwrap();
        fs::write(path("token"), auth.create_token(Some(user), HOUR, Vec::new()).await.unwrap().secret).unwrap();
        write_identity(files.path(), "user", &ca.issue(user, &[]));
    };
    sign_in_as("first").await;
    let [ca_file, token, cert, key_file] = ["ca.pem", "token", "user.pem", "user.key"].map(path);
    let [every, continuous] = ["every", "continuous"].map(path);
    let mut backups = [
        Background::start(
            &cluster,
            &["backup", "create", &every, "--every", "500ms", "--incremental", "--retry-for", "2s"],
            &[("KVCTL_CACERT", &ca_file), ("KVCTL_TOKEN_FILE", &token)],
        ),
        Background::start(
            &cluster,
            &["backup", "create", &continuous, "--continuous", "--retry-for", "2s"],
            &[("KVCTL_CACERT", &ca_file), ("KVCTL_CERT", &cert), ("KVCTL_KEY_FILE", &key_file)],
        ),
    ];
    for place in [&every, &continuous] {
        covers_the_present(&client, place).await;
    }
    sign_in_as("second").await;
    auth.remove_user("first").await.unwrap();
    for place in [&every, &continuous] {
        covers_the_present(&client, place).await;
    }
    auth.remove_user("second").await.unwrap();
    for backup in &mut backups {
        assert_eq!(backup.exit_code().await, 8);
    }
}

#[tokio::test]
async fn continuous_backup_replaces_a_lost_file_follows_an_undrop_and_exits_without_its_cluster() {
    let (mut cluster, client) = start(1).await;
    let place = destination(&cluster);
    client.admin().create_keyspace_from("orders", calls::hash(1).unwrap().into()).await.unwrap();
    client.keyspace("orders").put("a", "1").await.unwrap();
    let arguments = ["backup", "create", &place, "--continuous", "--retry-for", "3s", "--timeout", "3s"];
    let mut backup = Background::start(&cluster, &arguments, &[]);
    let other = format!("{place}-orders");
    let arguments = ["backup", "create", &other, "--continuous", "-k", "orders", "--retry-for", "1s"];
    let mut single = Background::start(&cluster, &arguments, &[]);
    finished(&other, 1).await;
    let first = finished(&place, 1).await.remove(0);
    for file in files_of(&place, &first).iter().filter(|file| file.extension().is_some_and(|it| it == "rows")) {
        fs::remove_file(file).unwrap();
    }
    assert_eq!(finished(&place, 2).await[1]["parent"], Value::Null);

    client.admin().drop_keyspace("orders").await.unwrap();
    let is_dropped = |keyspace: &Value| keyspace["dropped"] == true;
    wait_until("the drop to be noted", || async {
        finished(&place, 2).await[1]["keyspaces"].as_array()?.iter().any(is_dropped).then_some(())
    })
    .await;
    client.admin().undrop_keyspace("orders", UndropOptions::default().new_name("back")).await.unwrap();
    wait_until("the undropped keyspace to be stored", || async {
        let keyspaces = finished(&place, 3).await[2]["keyspaces"].as_array()?.clone();
        keyspaces.iter().any(|keyspace| keyspace["name"] == "back" && keyspace["times"][0].is_object()).then_some(())
    })
    .await;
    assert_eq!(single.exit_code().await, 3);
    kvctl(&cluster, &["backup", "restore", &place, "-k", "orders", "--as", "before"]).await.ok();
    kvctl(&cluster, &["backup", "restore", &place, "-k", "back", "--as", "copy"]).await.ok();
    assert_eq!(entries(&client, "copy").await[0].value, "1");

    cluster.node(1).kill();
    assert!(matches!(backup.exit_code().await, 6 | 7));
}

#[tokio::test]
async fn doctor_reports_a_continuous_backup_that_has_stopped() {
    let (cluster, client) = start(1).await;
    let place = destination(&cluster);
    let is_reported = async |lag: &str| {
        let doctor = kvctl(&cluster, &["doctor", "--backup-lag-max", lag]).await;
        doctor.out.contains("the continuous backup of keyspace default (")
    };
    let backup = Background::start(&cluster, &["backup", "create", &place, "--continuous"], &[]);
    wait_until("a recorded backup", || async { client.backups().last().await.ok()?.remove("default") }).await;
    assert!(!is_reported("5m").await);
    assert_eq!(backup.terminate().await, 0);
    wait_until("the finding", || async { is_reported("2s").await.then_some(()) }).await;

    kvctl(&cluster, &["backup", "create", &place]).await.ok();
    assert!(!is_reported("1ms").await);
}
