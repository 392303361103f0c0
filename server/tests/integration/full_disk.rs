//! Nodes whose disks are full. A real one is a file system in memory, which only root can make;
//! where that cannot be had, the test says so.

use crate::cluster::{
    Cluster, Kvd, calls,
    program::{self, kvctl},
    wait_until,
};
use rand::{RngCore as _, SeedableRng as _, rngs::SmallRng};
use std::{
    fs::{self, File},
    io::Write as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};
use tokio::time::Instant;
use tonic::Code;

const MIB: u64 = 1 << 20;

/// A small file system for the data directory alone, so that the log has room; unmounted at the end.
struct SmallDisk {
    root: tempfile::TempDir,
}

impl SmallDisk {
    /// `None` = it cannot be had here.
    fn mount(mib: u64) -> Option<Self> {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("data")).unwrap();
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={mib}M"), "tmpfs"])
            .arg(root.path().join("data"))
            .output();
        match mounted {
            Ok(output) if output.status.success() => Some(SmallDisk { root }),
            Ok(output) => {
                println!("SKIPPED: {}", String::from_utf8_lossy(&output.stderr).trim());
                None
            }
            Err(error) => {
                println!("SKIPPED: mount: {error}");
                None
            }
        }
    }

    /// Where a node lives whose data directory it is.
    fn node_directory(&self) -> &Path {
        self.root.path()
    }

    /// Takes every byte there is.
    fn fill(&self) -> PathBuf {
        let path = self.node_directory().join("data/filler");
        let mut filler = File::create(&path).unwrap();
        for bytes in [MIB as usize, 4096, 1] {
            while filler.write(&vec![1; bytes]).is_ok_and(|written| written > 0) {}
        }
        path
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // The mount goes when nobody uses it any more; the directory under it is removed afterwards.
        let _ = Command::new("umount").arg("-l").arg(self.node_directory().join("data")).status();
    }
}

async fn value(node: &Kvd, key: &str) -> Option<Vec<u8>> {
    calls::value(&mut node.kv(), key).await.unwrap()
}

/// Rule S5: killed on a full disk, with every spare segment used up, a node starts again: it gives its ballast up
/// before it opens anything, needs no whole segment for the journal, serves reads and takes deletes.
#[tokio::test]
async fn node_starts_on_full_disk_and_serves_reads_and_deletes() {
    let Some(disk) = SmallDisk::mount(160) else { return };
    let mut node = Kvd::new(1, disk.node_directory());
    node.configure(
        "[storage]\njournal_segment = \"34MiB\"\nballast = \"8MiB\"\nlow_water = \"8MiB\"\n[log]\nformat = \"text\"\n",
    );
    node.start();
    node.ready().await;
    let ballast = node.data().join("ballast");
    wait_until("the ballast", || async { ballast.exists().then_some(()) }).await;
    for key in ["kept", "deleted"] {
        node.kv().put(calls::put(key, "v")).await.unwrap();
    }
    node.kill();
    for entry in fs::read_dir(node.data().join("journal")).unwrap() {
        let path = entry.unwrap().path();
        if path.file_name().unwrap().to_string_lossy().starts_with("spare-") {
            fs::remove_file(path).unwrap();
        }
    }
    disk.fill();

    node.start();
    node.ready().await;
    assert!(!ballast.exists());
    assert_eq!(value(&node, "kept").await.as_deref(), Some(&b"v"[..]));
    let refused = calls::refusal(node.kv().put(calls::put("more", "v")).await);
    assert_eq!((refused.code, refused.reason.as_str()), (Code::ResourceExhausted, "DISK_FULL"));
    assert!(node.kv().delete(calls::delete("deleted")).await.unwrap().into_inner().applied);
    assert_eq!(value(&node, "deleted").await, None);
    assert_eq!(node.log_count("a shorter one is tried"), 3, "34 MiB, 17 MiB and 8.5 MiB are too many");

    // Without the ballast there is nothing to begin with: it says what to do.
    node.kill();
    let filler = disk.fill();
    node.start();
    assert_eq!(node.exit().await.code(), Some(1));
    assert!(node.exit_message().contains("No space left on device"), "{}", node.exit_message());
    assert!(node.exit_message().contains(&node.data().display().to_string()), "{}", node.exit_message());

    fs::remove_file(filler).unwrap();
    node.start();
    node.ready().await;
    wait_until("the recovery", || async { node.kv().put(calls::put("more", "v")).await.ok() }).await;
    assert_eq!(value(&node, "kept").await.as_deref(), Some(&b"v"[..]));
}

/// Rule S5: the node's own data fills its disk.
#[tokio::test]
async fn deletes_free_a_disk_filled_by_the_nodes_own_data() {
    let Some(disk) = SmallDisk::mount(640) else { return };
    let mut node = Kvd::new(1, disk.node_directory());
    let storage =
        "journal_segment = \"34MiB\"\njournal_bytes_max = \"68MiB\"\nengine_memory = \"64MiB\"\nballast = \"8MiB\"";
    node.configure(&format!("[storage]\n{storage}\nlow_water = \"160MiB\"\n[log]\nformat = \"text\"\n"));
    node.start();
    node.ready().await;
    let (mut kv, mut value, mut rng) = (node.kv(), vec![0; 512 << 10], SmallRng::seed_from_u64(1));
    // Full for good: until then, compaction and the journal give space back.
    let (mut written, mut refused_since) = (0, None::<Instant>);
    while refused_since.is_none_or(|since| since.elapsed() < Duration::from_secs(3)) {
        rng.fill_bytes(&mut value);
        match kv.put(calls::put(format!("row{written}"), &value)).await {
            Ok(_) => (written, refused_since) = (written + 1, None),
            Err(status) => {
                assert_eq!(calls::ErrorDetails::of(&status).reason, "DISK_FULL", "{status:?}");
                refused_since.get_or_insert_with(Instant::now);
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
    assert!(self::value(&node, "row0").await.is_some());
    program::kvctl_at(&[node.address()], &["del", "--prefix", "row"]).await.ok();
    for row in 0..written / 2 {
        let put = calls::put(format!("new{row}"), &value);
        wait_until("writes to resume", || async { kv.clone().put(put.clone()).await.ok() }).await;
    }
}

/// Rule S5: deletes and drops commit although no majority has room.
#[tokio::test]
async fn cluster_with_full_disks_accepts_deletes_and_drops() {
    let root = tempfile::tempdir().unwrap();
    let set_free = |id: u64, bytes: u64| {
        fs::write(root.path().join("next"), bytes.to_string()).unwrap();
        fs::rename(root.path().join("next"), root.path().join(id.to_string())).unwrap();
    };
    (1..=3).for_each(|id| set_free(id, 1 << 40));
    let free_from = |id: u64| format!("[fault]\ndisk_free_from = \"{}/{id}\"\n", root.path().display());
    let mut cluster = Cluster::start_with(3, free_from).await;
    kvctl(&cluster, &["keyspace", "create", "spare"]).await.ok();
    for (key, full) in [("two", 1..=2), ("three", 1..=3)] {
        wait_until("a write", || async { (kvctl(&cluster, &["put", key, "v"]).await.code == 0).then_some(()) }).await;
        full.for_each(|id| set_free(id, 1));
        wait_until("the refusal", || async {
            let refused = kvctl(&cluster, &["put", "more", "v", "--timeout", "1s"]).await;
            (refused.code == 6 && refused.err.contains("disk")).then_some(())
        })
        .await;
        kvctl(&cluster, &["del", key, "--timeout", "30s"]).await.ok();
        assert_eq!(kvctl(&cluster, &["get", key, "--timeout", "30s"]).await.code, 3);
        if key == "three" {
            kvctl(&cluster, &["keyspace", "drop", "spare", "--yes", "--timeout", "30s"]).await.ok();
        }
        (1..=3).for_each(|id| set_free(id, 1 << 40));
    }
    // One follower is full and behind. It forwards writes, and is needed for a delete once the other one is dead.
    let leader = cluster.leader().await;
    let (full, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    set_free(full, 1);
    let node = &cluster.nodes[full as usize - 1];
    wait_until("the full disk", || async { node.status().await.degraded.concat().contains("disk_full").then_some(()) })
        .await;
    wait_until("a forwarded write", || async { node.kv().put(calls::put("late", "v")).await.ok() }).await;
    cluster.node(other).kill();
    kvctl(&cluster, &["del", "late", "--timeout", "30s"]).await.ok();
}
