//! What processes cost, as the kernel counts it.
//!
//! **Invariant.** A process that has gone is an error, never a zero.

use anyhow::{Context as _, Result, anyhow};
use std::{fs, time::Duration};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::{Instant, sleep},
};

/// Servers that compute for less than half of so long are quiet.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(60);

/// After so many quiet looks in a row they are done: one alone may be a wait for the disk.
const IDLE_SAMPLES_MIN: u32 = 3;

/// Nor are they done before this share of the patience was quiet: long work has long waits for the disk.
const IDLE_TIMEOUT_DIVISOR: u32 = 200;

/// The unit of times in `/proc/PID/stat` (`USER_HZ`).
const TICKS_PER_SECOND: u32 = 100;

/// What some processes have used together.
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
    /// Of these processes, now, with the CPU time of their children.
    pub fn of(pids: &[u32]) -> Result<Self> {
        let mut sum = Usage::default();
        for pid in pids {
            let one =
                Usage::of_one(*pid).with_context(|| format!("process {pid} cannot be charged: is it running?"))?;
            sum.cpu += one.cpu + cpu_of_children(*pid)?;
            sum.resident_bytes += one.resident_bytes;
            sum.written_bytes += one.written_bytes;
        }
        Ok(sum)
    }

    /// Of this process alone: its children are the servers.
    pub fn of_self() -> Result<Self> {
        Usage::of_one(std::process::id())
    }

    fn of_one(pid: u32) -> Result<Self> {
        let mut cpu_ns = 0;
        for task in fs::read_dir(format!("/proc/{pid}/task"))? {
            // A thread that ended meanwhile took its share with it: pools of these servers keep their threads.
            let Ok(line) = fs::read_to_string(task?.path().join("schedstat")) else { continue };
            cpu_ns += line.split(' ').next().context("schedstat is empty")?.parse::<u64>()?;
        }
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("no VmRSS")?;
        let resident_kib: u64 = resident.trim().trim_end_matches("kB").trim().parse()?;
        // Readable for one's own processes only; elsewhere it counts as nothing written.
        let io = fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
        let written = io.lines().find_map(|line| line.strip_prefix("write_bytes: "));
        Ok(Usage {
            cpu: Duration::from_nanos(cpu_ns),
            resident_bytes: resident_kib << 10,
            written_bytes: written.and_then(|text| text.parse().ok()).unwrap_or(0),
        })
    }
}

/// CPU time of the children of a process, running or ended: Redis rewrites its log in one.
fn cpu_of_children(pid: u32) -> Result<Duration> {
    // Fields of proc(5), each followed by its counterpart in the kernel. The name is the second, and may hold spaces.
    const OWN: usize = 14;
    const EXITED_CHILDREN: usize = 16;
    let ticks = |pid: u32, field: usize| -> Result<u64> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
        let (_, fields) = stat.rsplit_once(") ").context("stat has no name")?;
        fields.split(' ').skip(field - 3).take(2).map(|ticks| Ok(ticks.parse::<u64>()?)).sum()
    };
    loop {
        let ended = ticks(pid, EXITED_CHILDREN)?;
        // Where the kernel does not list them, they count when they end.
        let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
        let running: u64 = children.split(' ').filter_map(|child| ticks(child.parse().ok()?, OWN).ok()).sum();
        // One that ended meanwhile may be in neither sum.
        if ticks(pid, EXITED_CHILDREN)? == ended {
            return Ok(Duration::from_secs(ended + running) / TICKS_PER_SECOND);
        }
    }
}

/// Waits until these processes have done what they had put off, such as merging files, or for `timeout`. Gives the CPU
/// time that it took them.
pub async fn wait_until_idle(pids: &[u32], timeout: Duration) -> Result<Duration> {
    let (started, first) = (Instant::now(), Usage::of(pids)?.cpu);
    let (mut last, mut last_busy, mut idle_samples) = (first, first, 0);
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

/// One figure of a process, as its `/metrics` has it.
pub async fn metric(address: &str, name: &str) -> Result<u64> {
    let mut stream = TcpStream::connect(address).await.with_context(|| format!("{address} does not answer"))?;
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
        assert!(alone < cpu, "as the generator is counted, children are not");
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
        assert!(error.contains("cannot be charged"), "{error}");
    }
}
