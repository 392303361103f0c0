//! CPU, memory and disk usage of processes, read from `/proc`.
//!
//! **Invariant.** A process that has exited is an error, never zero usage.

use anyhow::{Context as _, Result, anyhow};
use std::{fs, time::Duration};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::{Instant, sleep},
};

/// The sampling interval. Servers are idle in a sample if they use less than half of it.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(60);

/// Consecutive idle samples needed; a single one may be a wait for the disk.
const IDLE_SAMPLES_MIN: u32 = 3;

/// The idle period must also last 1/N of the timeout, because long background work has long disk waits.
const IDLE_TIMEOUT_DIVISOR: u32 = 200;

/// The unit of times in `/proc/PID/stat` (`USER_HZ`).
const TICKS_PER_SECOND: u32 = 100;

/// The combined resource usage of some processes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// CPU time, all threads.
    pub cpu: Duration,
    /// Resident bytes.
    pub resident_bytes: u64,
    /// Bytes sent to the block layer.
    pub written_bytes: u64,
}

impl Usage {
    /// The current usage of these processes, including the CPU time of their children.
    pub fn of(pids: &[u32]) -> Result<Self> {
        let mut sum = Usage::default();
        for pid in pids {
            let one = Usage::of_one(*pid)
                .with_context(|| format!("cannot read the usage of process {pid}: is it running?"))?;
            sum.cpu += one.cpu + cpu_of_children(*pid)?;
            sum.resident_bytes += one.resident_bytes;
            sum.written_bytes += one.written_bytes;
        }
        Ok(sum)
    }

    /// The usage of this process without its children, which are the servers.
    pub fn of_self() -> Result<Self> {
        Usage::of_one(std::process::id())
    }

    fn of_one(pid: u32) -> Result<Self> {
        let mut cpu_ns = 0;
        for task in fs::read_dir(format!("/proc/{pid}/task"))? {
            // The CPU time of an exited thread is lost, but these servers' pools keep their threads.
            let Ok(line) = fs::read_to_string(task?.path().join("schedstat")) else { continue };
            cpu_ns += line.split(' ').next().context("schedstat is empty")?.parse::<u64>()?;
        }
        // Readable only for the user's own processes; otherwise counted as zero.
        let io = fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
        let written = io.lines().find_map(|line| line.strip_prefix("write_bytes: "));
        Ok(Usage {
            cpu: Duration::from_nanos(cpu_ns),
            resident_bytes: status_bytes(pid, "VmRSS:")?,
            written_bytes: written.and_then(|text| text.parse().ok()).unwrap_or(0),
        })
    }
}

/// The most memory that a process has had resident.
pub fn peak_resident_bytes(pid: u32) -> Result<u64> {
    status_bytes(pid, "VmHWM:")
}

fn status_bytes(pid: u32, field: &str) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let size = status.lines().find_map(|line| line.strip_prefix(field)).with_context(|| format!("no {field}"))?;
    Ok(size.trim().trim_end_matches("kB").trim().parse::<u64>()? << 10)
}

/// CPU time of the running and exited children of a process. Redis rewrites its log in a child.
fn cpu_of_children(pid: u32) -> Result<Duration> {
    // Field numbers in proc(5): user time, each followed by system time. Field 2, the name, may contain spaces.
    const OWN: usize = 14;
    const EXITED_CHILDREN: usize = 16;
    let ticks = |pid: u32, field: usize| -> Result<u64> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
        let (_, fields) = stat.rsplit_once(") ").context("stat has no name")?;
        fields.split(' ').skip(field - 3).take(2).map(|ticks| Ok(ticks.parse::<u64>()?)).sum()
    };
    loop {
        let ended = ticks(pid, EXITED_CHILDREN)?;
        // If the kernel does not list children, they are counted once they exit.
        let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
        let running: u64 = children.split(' ').filter_map(|child| ticks(child.parse().ok()?, OWN).ok()).sum();
        // A child that exited in between may be in neither sum, so retry.
        if ticks(pid, EXITED_CHILDREN)? == ended {
            return Ok(Duration::from_secs(ended + running) / TICKS_PER_SECOND);
        }
    }
}

/// Waits up to `timeout` for these processes to finish deferred work such as compaction. Returns the CPU time that it
/// used.
pub async fn wait_until_idle(pids: &[u32], timeout: Duration) -> Result<Duration> {
    let started = Instant::now();
    let first = Usage::of(pids)?.cpu;
    let mut last = first;
    let mut last_busy = first;
    let mut idle_samples = 0;
    while !pids.is_empty()
        && (idle_samples < IDLE_SAMPLES_MIN || SAMPLE_INTERVAL * idle_samples < timeout / IDLE_TIMEOUT_DIVISOR)
        && started.elapsed() < timeout
    {
        sleep(SAMPLE_INTERVAL).await;
        let now = Usage::of(pids)?.cpu;
        (last_busy, idle_samples) =
            if now > last + SAMPLE_INTERVAL / 2 { (now, 0) } else { (last_busy, idle_samples + 1) };
        last = now;
    }
    Ok(last_busy.saturating_sub(first))
}

/// Reads one metric from a server's `/metrics`.
pub async fn metric(address: &str, name: &str) -> Result<u64> {
    let mut stream = TcpStream::connect(address).await.with_context(|| format!("cannot connect to {address}"))?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await?;
    let mut page = Vec::new();
    stream.read_to_end(&mut page).await?;
    let page = String::from_utf8_lossy(&page);
    let value = page.lines().find_map(|line| line.strip_prefix(name)).with_context(|| format!("no {name}"))?;
    let value: f64 = value.trim().parse().map_err(|error| anyhow!("{name} is {value}: {error}"))?;
    Ok(value as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Stdio;

    #[tokio::test]
    async fn child_cpu_time_is_charged_to_the_parent() {
        // The kernel ends the child after a second of CPU time, however long that takes.
        let script = "(ulimit -t 1; while :; do :; done); echo; read never";
        let mut command = tokio::process::Command::new("sh");
        command.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut parent = command.kill_on_drop(true).spawn().unwrap();
        parent.stdout.take().unwrap().read_u8().await.unwrap();
        let cpu = Usage::of(&[parent.id().unwrap()]).unwrap().cpu;
        assert!(cpu > Duration::from_millis(100), "{cpu:?}");
        let alone = Usage::of_one(parent.id().unwrap()).unwrap().cpu;
        assert!(alone < cpu, "`of_one` excludes children");
    }

    #[tokio::test(start_paused = true)]
    async fn required_idle_period_scales_with_the_timeout() {
        let idle = tokio::process::Command::new("sleep").arg("600").kill_on_drop(true).spawn().unwrap();
        for (timeout, expected_ms) in [(30, 180..500), (1_200, 6_000..12_500)] {
            let started = Instant::now();
            wait_until_idle(&[idle.id().unwrap()], Duration::from_secs(timeout)).await.unwrap();
            assert!(expected_ms.contains(&started.elapsed().as_millis()), "{:?}", started.elapsed());
        }
    }

    #[test]
    fn usage_of_an_exited_process_is_an_error() {
        let mine = Usage::of(&[std::process::id()]).unwrap();
        assert!(mine.cpu > Duration::ZERO && mine.resident_bytes > 1 << 20);
        let error = Usage::of(&[u32::MAX - 7]).unwrap_err().to_string();
        assert!(error.contains("cannot read the usage"), "{error}");
    }
}
