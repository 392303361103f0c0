//! Damaged backups, interruptions, and wrong arguments.

use super::*;
use crate::full_disk::SmallDisk;

#[tokio::test]
async fn damaged_or_missing_file_is_named_and_leaves_no_keyspace() {
    let (cluster, client) = start(1).await;
    let place = destination(&cluster);
    client.admin().create_keyspace_from("orders", calls::hash(2).unwrap().into()).await.unwrap();
    fill(&client, "orders", 0..100, 100).await;
    let full = kvctl_json(&cluster, &["backup", "create", &place, "-k", "orders"]).await;
    fill(&client, "orders", 0..1, 100).await;
    let incremental = kvctl_json(&cluster, &["backup", "create", &place, "-k", "orders", "--incremental"]).await;
    let files = [files_of(&place, &full), files_of(&place, &incremental)].concat();
    assert_eq!(files.len(), 5, "{files:?}");
    for (file, is_flipped) in files.iter().flat_map(|file| [(file, true), (file, false)]) {
        let name = file.display().to_string();
        let stored = fs::read(file).unwrap();
        let mut flipped = stored.clone();
        flipped[stored.len() / 2] ^= 1;
        if is_flipped { fs::write(file, flipped) } else { fs::remove_file(file) }.unwrap();
        let problem = format!("{name} is {}", if is_flipped { "damaged" } else { "missing" });
        assert_fails(kvctl(&cluster, &["backup", "verify", &place]).await, 1, &[&problem]);
        assert_fails(kvctl(&cluster, &["backup", "restore", &place, "--as", "copy"]).await, 1, &[&problem]);
        assert_eq!(keyspace_names(&client).await, ["default", "orders"]);
        fs::write(file, stored).unwrap();
    }
    fs::remove_file(files.iter().find(|file| file.extension().is_some()).unwrap()).unwrap();
    let next = kvctl(&cluster, &["backup", "create", &place, "-k", "orders", "--incremental"]).await.ok();
    assert!(next.err.contains("is missing") && next.out.starts_with("full backup"), "{next:?}");
    kvctl(&cluster, &["backup", "restore", &place, "--as", "copy"]).await.ok();
    assert_eq!(entries(&client, "copy").await, entries(&client, "orders").await);
}

#[tokio::test]
async fn killed_backup_is_continued_and_killed_restore_leaves_nothing_under_its_name() {
    let (cluster, client) = start(1).await;
    let place = destination(&cluster);
    client.admin().create_keyspace_from("carts", KeyspaceSpec { shards: 1, ..ap("lww") }.into()).await.unwrap();
    for name in ["default", "carts"] {
        fill(&client, name, 0..2_000, 1_000).await;
    }
    let backup = Background::start(&cluster, &["backup", "create", &place, "--rate", "200KiB"], &[]);
    // The first files come with the first checkpoint.
    wait_until("data files", || async {
        let directory = fs::read_dir(&place).ok()?.flatten().map(|entry| entry.path()).find(|path| path.is_dir())?;
        let written = |path: PathBuf| fs::metadata(path).and_then(|it| it.modified()).ok();
        let mut files = fs::read_dir(&directory).ok()?.flatten().map(|file| file.path());
        let first = written(files.find(|file| file.extension().is_some_and(|it| it == "rows"))?)?;
        (written(directory.join("unfinished"))? >= first).then_some(())
    })
    .await;
    assert_fails(kvctl(&cluster, &["backup", "create", &place]).await, 5, &["another backup or prune"]);
    assert_fails(kvctl(&cluster, &["backup", "prune", &place, "--keep", "1s"]).await, 5, &["another backup"]);
    drop(backup);
    assert_fails(kvctl(&cluster, &["backup", "restore", &place]).await, 3, &["no finished backup"]);
    client.keyspace("default").delete("key/000000").await.unwrap();
    client.keyspace("carts").leaderless().delete("key/000000").await.unwrap();
    let continued = kvctl(&cluster, &["backup", "create", &place]).await.ok();
    assert!(continued.err.contains("continuing the interrupted backup"), "{continued:?}");

    let restore = |name| ["backup", "restore", &place, "-k", name, "--as", "copy"];
    let slow = Background::start(&cluster, &[&restore("default")[..], &["--rate", "10KiB"]].concat(), &[]);
    wait_until("the restore to begin", || async { (keyspace_names(&client).await.len() == 3).then_some(()) }).await;
    drop(slow);
    assert!(!keyspace_names(&client).await.contains(&"copy".to_owned()));
    for name in ["default", "carts"] {
        kvctl(&cluster, &restore(name)).await.ok();
        assert_eq!(keyspace_names(&client).await, ["carts", "copy", "default"]);
        assert!(content(&client, "copy").await == content(&client, name).await, "{name}");
        client.admin().drop_keyspace("copy").await.unwrap();
    }
}

#[tokio::test]
async fn rebuilt_cluster_with_the_same_ids_neither_builds_on_nor_hides_nor_prunes_the_old_backup() {
    let ((old, old_client), (new, client)) = tokio::join!(start(1), start(1));
    let place = destination(&old);
    old_client.keyspace("default").put("old", "1").await.unwrap();
    client.keyspace("default").put("new", "1").await.unwrap();
    let first = kvctl_json(&old, &["backup", "create", &place]).await;
    let second = kvctl(&new, &["backup", "create", &place, "--incremental", "--keep", "1ms"]).await.ok();
    assert!(second.out.starts_with("full") && second.err.contains("another cluster"), "{second:?}");
    kvctl(&new, &["backup", "restore", &place, "--as", "copy"]).await.refused(&["more than one cluster"]);
    kvctl(&new, &["backup", "restore", &place, "--as", "copy", "--backup", first["id"].as_str().unwrap()]).await.ok();
    assert_eq!(entries(&client, "copy").await, entries(&old_client, "default").await);
}

#[tokio::test]
async fn wrong_keys_and_arguments_and_a_full_disk_harm_no_backup() {
    let (cluster, client) = start(1).await;
    let disk = SmallDisk::mount(1);
    let place =
        disk.as_ref().map_or(destination(&cluster), |it| it.node_directory().join("data").display().to_string());
    let [key, other, short] = [("key", 64), ("other", 65), ("short", 8)].map(|(name, bytes)| {
        let path = cluster.root().join(name);
        fs::write(&path, "7".repeat(bytes)).unwrap();
        path.display().to_string()
    });
    let run = async |arguments: &[&str]| kvctl(&cluster, &[&["backup"], arguments].concat()).await;
    client.keyspace("default").put("a", "marker-7f3a91").await.unwrap();
    let made = run(&["create", &place, "--backup-key-file", &key, "-o", "json"]).await.ok().json();
    for file in files_of(&place, &made) {
        assert!(!String::from_utf8_lossy(&fs::read(file).unwrap()).contains("marker"));
    }
    for command in ["create", "list", "verify", "restore"] {
        run(&[command, &place]).await.refused(&["is encrypted", "--backup-key-file"]);
        run(&[command, &place, "--backup-key-file", &other]).await.refused(&["cannot be decrypted"]);
    }
    run(&["create", &place, "--backup-key-file", &short]).await.refused(&["32 to 4096 bytes"]);
    run(&["create", "ftp://host/path"]).await.refused(&["s3://BUCKET/PREFIX"]);
    run(&["create", &place, "--full-every", "1d"]).await.refused(&["--incremental"]);
    run(&["restore", &place, "--at", "yesterday"]).await.refused(&["2026-03-01T14:05:09Z"]);
    run(&["list", &place, "-k", "default"]).await.refused(&["--keyspace"]);
    run(&["restore", &place, "--backup-key-file", &key, "--as", "No Name"]).await.refused(&["not a valid name"]);
    assert_fails(run(&["list", &format!("{place}/none")]).await, 3, &["there is no directory"]);
    assert_fails(run(&["create", &place, "--backup-key-file", &key, "-k", "none"]).await, 3, &["no keyspace"]);
    if disk.is_some() {
        fill(&client, "default", 0..200, 10_000).await;
        assert_fails(run(&["create", &place, "--backup-key-file", &key]).await, 1, &["the destination is full"]);
    }
    run(&["verify", &place, "--backup-key-file", &key]).await.ok();
    run(&["restore", &place, "--backup-key-file", &key, "--as", "copy"]).await.ok();
    assert_eq!(entries(&client, "copy").await[0].value, "marker-7f3a91");
}
