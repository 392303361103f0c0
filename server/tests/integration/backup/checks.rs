//! What a backup checks before it builds on another, prunes, or reports success; and the lock of a directory.

use super::*;
use std::{fs::File, os::unix::fs::PermissionsExt as _};

fn data_file(place: &str, backup: &Value) -> PathBuf {
    files_of(place, backup).into_iter().find(|file| file.extension().is_some()).unwrap()
}

/// Flips a bit as a disk does: the size and the modification time stay.
fn rot(path: &Path) {
    let modified = fs::metadata(path).unwrap().modified().unwrap();
    let mut bytes = fs::read(path).unwrap();
    bytes[8] ^= 1;
    fs::write(path, bytes).unwrap();
    File::options().write(true).open(path).unwrap().set_modified(modified).unwrap();
}

fn empty(path: &Path) {
    fs::write(path, "").unwrap();
}

#[tokio::test]
async fn damaged_backup_is_not_built_on_and_replaces_no_good_one() {
    let (cluster, client) = start(1).await;
    let place = destination(&cluster);
    client.keyspace("default").put("a", "1").await.unwrap();
    let mut newest = kvctl_json(&cluster, &["backup", "create", &place]).await;
    for damage in [empty, rot] {
        let damaged = kvctl_json(&cluster, &["backup", "create", &place]).await;
        let file = data_file(&place, &damaged);
        damage(&file);
        let problem = format!("{} is damaged", file.display());
        assert_fails(kvctl(&cluster, &["backup", "prune", &place, "--keep", "1ms"]).await, 1, &[&problem, "kept"]);
        kvctl(&cluster, &["backup", "verify", &place, "--backup", newest["id"].as_str().unwrap()]).await.ok();

        let next = kvctl(&cluster, &["backup", "create", &place, "--incremental", "--keep", "1ms", "-o", "json"]).await;
        assert!(next.err.contains(&problem), "{next:?}");
        newest = next.ok().json();
        assert!(kvctl(&cluster, &["backup", "verify", &place]).await.ok().out.starts_with("ok: 1 backups"));
    }
    kvctl(&cluster, &["backup", "restore", &place, "--as", "copy"]).await.ok();
    assert_eq!(entries(&client, "copy").await[0].value, "1");
}

#[tokio::test]
async fn backup_whose_own_file_is_gone_writes_no_manifest() {
    let (cluster, client) = start(1).await;
    let place = destination(&cluster);
    client.admin().create_keyspace_from("orders", calls::hash(8).unwrap().into()).await.unwrap();
    fill(&client, "orders", 0..400, 1_000).await;
    let arguments = ["backup", "create", &place, "--rate", "150KiB"];
    let remove = wait_until("a data file", || async {
        let directory = fs::read_dir(&place).ok()?.flatten().map(|entry| entry.path()).find(|path| path.is_dir())?;
        let mut files = fs::read_dir(directory).ok()?.flatten().map(|entry| entry.path());
        let file = files.find(|file| file.extension().is_some_and(|extension| extension == "rows"))?;
        fs::remove_file(&file).unwrap();
        Some(file.display().to_string())
    });
    let (run, removed) = tokio::join!(kvctl(&cluster, &arguments), remove);
    assert_fails(run, 1, &[&removed]);
    assert_fails(kvctl(&cluster, &["backup", "verify", &place]).await, 3, &["no finished backup"]);
    kvctl(&cluster, &["backup", "create", &place]).await.ok();
    kvctl(&cluster, &["backup", "verify", &place]).await.ok();
}

#[tokio::test]
async fn directory_is_locked_by_a_file_or_by_itself_and_plain_backup_of_encrypted_cluster_is_refused() {
    let files = tempfile::tempdir().unwrap();
    let key = files.path().join("key").display().to_string();
    fs::write(&key, "7".repeat(64)).unwrap();
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    let cluster = Cluster::start_with(1, |_| format!("[encryption]\nkey_file = \"{key}\"\n")).await;
    let place = destination(&cluster);
    let parts = ["encrypts its data at rest", "--backup-key-file", "--unencrypted"];
    kvctl(&cluster, &["backup", "create", &place]).await.refused(&parts);
    assert_eq!(fs::read_dir(&place).unwrap().count(), 0);
    let keyed = ["backup", "create", &format!("{place}-keyed"), "--backup-key-file", &key];
    kvctl(&cluster, &[&keyed[..], &["--unencrypted"]].concat()).await.refused(&["--unencrypted"]);
    kvctl(&cluster, &keyed).await.ok();
    kvctl(&cluster, &["backup", "create", &place, "--unencrypted"]).await.ok();

    // As a kvctl on another machine does, and as a released one does.
    for held in [File::create(format!("{place}/lock")).unwrap(), File::open(&place).unwrap()] {
        held.lock().unwrap();
        assert_fails(kvctl(&cluster, &["backup", "create", &place]).await, 5, &["another backup or prune"]);
        held.unlock().unwrap();
    }

    let config = files.path().join("kvctl.toml").display().to_string();
    let run = async |arguments: &[&str]| kvctl_with(&[("KVCTL_CONFIG", &config)], arguments).await;
    run(&["context", "set", "prod", "-e", &cluster.endpoints()[0]]).await.ok();
    for command in [&["create", "--unencrypted"][..], &["list"], &["verify"], &["prune", "--keep", "1h"]] {
        run(&[&["--context", "prod", "backup"], command, &[&place]].concat()).await.ok();
    }
    run(&["--context", "other", "backup", "list", &place]).await.refused(&["no context other"]);
    assert!(!Path::new(&place).join("lock").exists());
}

#[tokio::test]
async fn backup_in_an_open_directory_is_closed_to_other_users() {
    let (cluster, client) = start(1).await;
    client.keyspace("default").put("k", "v").await.unwrap();
    let place = destination(&cluster);
    fs::create_dir_all(&place).unwrap();
    let mut shell = Command::new("sh");
    shell.args(["-c", "umask 022; exec \"$0\" \"$@\""]).arg(crate::cluster::program::program()).env_clear();
    let output =
        shell.args(["-e", &cluster.endpoints()[0], "backup", "create", &place, "-o", "json"]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let files = files_of(&place, &serde_json::from_slice::<Value>(&output.stdout).unwrap());
    assert!(files.len() > 1, "{files:?}");
    for path in files.iter().flat_map(|file| file.ancestors().take(2)) {
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o077, 0, "{}", path.display());
    }
}
