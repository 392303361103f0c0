//! The real `kvd` on a mock NVIDIA driver, which interprets the kernels' PTX.

use crate::cluster::{Cluster, kvd, program::kvctl};
use kvorum_analytics::kernel::cuda::MockDriver;
use std::fs;

#[test]
fn check_gpu_compares_every_kernel_and_prints_bandwidth() {
    let driver = MockDriver::new().unwrap();
    let mut command = kvd();
    command.arg("--check-gpu").env("LD_LIBRARY_PATH", driver.library_path()).env("MOCK_MEMORY_MIB", "4");
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let report = String::from_utf8(output.stdout).unwrap();
    let has_bandwidth = |case: &str| report.lines().any(|line| line.starts_with(case) && line.contains(" GB/s"));
    for case in
        ["memory    copy", "memory    upload", "embedded  10 groups", "embedded  rows, top", "embedded  correlation"]
    {
        assert!(has_bandwidth(case), "{case}: {report}");
    }
    assert_eq!(has_bandwidth("generated 10 groups"), report.contains("compiler  NVRTC"), "{report}");
    assert!(report.contains("\nshard     ") && report.contains(" ms for the whole call\n"), "{report}");
    assert!(report.ends_with("every kernel agrees with the CPU\n"), "{report}");
}

#[test]
fn check_gpu_without_a_device_says_why_and_fails() {
    // Hides the device of a machine that has one.
    let output = kvd().arg("--check-gpu").env("CUDA_VISIBLE_DEVICES", "").output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.starts_with("kvd: no usable GPU: "), "{output:?}");
    assert_eq!(output.status.code(), Some(1));
}

#[tokio::test]
async fn node_logs_a_failed_open_and_closes_an_open_device_before_it_exits() {
    let driver = MockDriver::new().unwrap();
    let path = format!("export LD_LIBRARY_PATH='{}'", driver.library_path().display());
    let mut cluster = Cluster::start(1).await;
    kvctl(&cluster, &["put", "a", r#"{"n":40}"#]).await.ok();
    kvctl(&cluster, &["put", "b", r#"{"n":2}"#]).await.ok();
    for failures in [1, 0] {
        let node = cluster.node(1);
        node.stop().await;
        node.shell_prefix = format!("{path} MOCK_INIT_FAILURES={failures}");
        node.start();
        node.ready().await;
        for _ in 0..2 {
            let run = kvctl(&cluster, &["aggregate", "sum(n)", "--executor", "cuda"]).await.ok();
            assert!(run.out.contains("42"), "{run:?}");
            assert_eq!(run.err.contains("cannot open a device: MOCK_ERROR_999"), failures > 0, "{run:?}");
            assert_eq!(run.err.contains("fell back"), failures > 0, "{run:?}");
        }
    }
    let node = cluster.node(1);
    assert_eq!(node.log_count("cannot open the GPU"), 1, "{}", node.log_tail());
    assert_eq!(node.log_count("GPU opened"), 1, "{}", node.log_tail());
    // The mock aborts a process that calls it while exiting.
    assert!(node.stop().await.success(), "{}", node.log_tail());
}

#[test]
fn systemd_drop_in_lifts_what_blocks_the_driver_and_is_in_the_manual() {
    let unit = fs::read_to_string("../deploy/systemd/kvd.service").unwrap();
    let drop_in = fs::read_to_string("../deploy/etc/kvd-gpu.conf").unwrap();
    let manual = fs::read_to_string("../docs/internals/gpu.md").unwrap();
    for setting in ["PrivateDevices", "MemoryDenyWriteExecute", "ProtectClock"] {
        assert!(unit.contains(&format!("\n{setting}=true\n")), "{setting}");
        assert!(drop_in.contains(&format!("\n{setting}=false\n")), "{setting}");
    }
    assert!(drop_in.contains("+nvidia-modprobe -u -c 0\n"));
    for line in drop_in.lines().filter(|line| !line.starts_with('#')) {
        assert!(manual.contains(line), "{line}");
    }
}
