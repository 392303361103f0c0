//! Full-disk tests. A real full disk is a small tmpfs, which needs root; without it those tests print `SKIPPED`.

use crate::cluster::{
    Cluster, Kvd, calls,
    program::{self, kvctl},
    wait_until,
};
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};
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

/// A small tmpfs for the data directory only, so that the log file still has space. Unmounted on drop.
pub struct SmallDisk {
    root: tempfile::TempDir,
}

impl SmallDisk {
    /// Returns `None` if mounting is not possible.
    pub fn mount(mib: u64) -> Option<Self> {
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

    /// The node directory, whose `data` is on this file system.
    pub fn node_directory(&self) -> &Path {
        self.root.path()
    }

    /// Fills all free space with one file.
    pub fn fill(&self) -> PathBuf {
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
        // Unmount lazily; the directory underneath is removed afterwards.
        let _ = Command::new("umount").arg("-l").arg(self.node_directory().join("data")).status();
    }
}

async fn value(node: &Kvd, key: &str) -> Option<Vec<u8>> {
    calls::value(&mut node.kv(), key).await.unwrap()
}

/// Killed on a full disk with no preallocated segment left, a node restarts: it deletes the ballast before opening
/// anything, uses a shorter journal segment, and serves reads and deletes.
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
    assert_eq!(node.log_count("trying a shorter one"), 3, "34 MiB, 17 MiB and 8.5 MiB are too many");

    // With the ballast gone the node cannot start, and the error gives the reason.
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

#[tokio::test]
async fn deletes_free_a_disk_filled_by_the_nodes_own_data() {
    let Some(disk) = SmallDisk::mount(640) else { return };
    let mut node = Kvd::new(1, disk.node_directory());
    let storage =
        "journal_segment = \"34MiB\"\njournal_bytes_max = \"68MiB\"\nengine_memory = \"64MiB\"\nballast = \"8MiB\"";
    node.configure(&format!("[storage]\n{storage}\nlow_water = \"160MiB\"\n[log]\nformat = \"text\"\n"));
    node.start();
    node.ready().await;
    let mut kv = node.kv();
    let mut value = vec![0; 512 << 10];
    let mut rng = SmallRng::seed_from_u64(1);
    // Write until rejections persist; before that, compaction and journal recycling free space.
    let mut written = 0;
    let mut refused_since = None::<Instant>;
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
    program::kvctl_at(&[node.address()], &["del", "--prefix", "row", "--timeout", "60s"]).await.ok();
    for row in 0..written / 2 {
        let put = calls::put(format!("new{row}"), &value);
        wait_until("writes to resume", || async { kv.clone().put(put.clone()).await.ok() }).await;
    }
}

/// Deletes and drops commit even when a majority of the disks are full.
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
    // One follower is full and lags. It forwards writes, and is needed for the quorum of a delete once the other
    // follower is dead.
    let leader = cluster.leader().await;
    let full = leader % 3 + 1;
    let other = (leader + 1) % 3 + 1;
    set_free(full, 1);
    let node = &cluster.nodes[full as usize - 1];
    wait_until("the full disk", || async { node.status().await.degraded.concat().contains("disk_full").then_some(()) })
        .await;
    wait_until("a forwarded write", || async { node.kv().put(calls::put("late", "v")).await.ok() }).await;
    cluster.node(other).kill();
    kvctl(&cluster, &["del", "late", "--timeout", "30s"]).await.ok();
}

#[tokio::test]
#[ignore = "needs root: ./dev test runs it as root"]
async fn flush_without_space_waits_and_does_not_poison_as_root() {
    const WAITING: &str = "a flush ran out of disk space";
    let disk = SmallDisk::mount(320).expect("root can mount a tmpfs");
    let mut node = Kvd::new(1, disk.node_directory());
    // A shard is flushed before it hibernates.
    node.hibernate_after = "1s";
    let storage = "journal_segment = \"34MiB\"\nengine_memory = \"64MiB\"\nballast = \"0B\"\nlow_water = \"1MiB\"";
    node.configure(&format!("[storage]\n{storage}\n[log]\nformat = \"text\"\n"));
    node.start();
    node.ready().await;
    for key in ["kept", "first", "second"] {
        node.kv().put(calls::put(key, "v")).await.unwrap();
    }
    let filler = disk.fill();
    node.kv().delete(calls::delete("first")).await.unwrap();
    wait_until("a failed flush", || async { (node.log_count(WAITING) == 1).then_some(()) }).await;
    assert_eq!(value(&node, "kept").await.as_deref(), Some(&b"v"[..]));
    fs::remove_file(filler).unwrap();
    wait_until("writes to resume", || async { node.kv().put(calls::put("more", "v")).await.ok() }).await;
    assert_eq!(node.status().await.degraded, [""; 0]);

    // A node that is waiting for space can be stopped, and loses nothing.
    let filler = disk.fill();
    node.kv().delete(calls::delete("second")).await.unwrap();
    wait_until("another failed flush", || async { (node.log_count(WAITING) == 2).then_some(()) }).await;
    assert!(node.stop().await.success());
    fs::remove_file(filler).unwrap();
    node.start();
    node.ready().await;
    assert_eq!(value(&node, "more").await.as_deref(), Some(&b"v"[..]));
    assert_eq!(value(&node, "second").await, None);
}
