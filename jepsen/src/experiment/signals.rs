//! The signals that end a run: Ctrl-C, `SIGTERM`, `SIGQUIT` and the closing of its terminal.

use futures::future::select_all;
use std::{fs, io};
use tokio::signal::unix::{SignalKind, signal};

/// A run was ended from outside.
#[derive(Debug, thiserror::Error)]
#[error("interrupted by {0}: everything was stopped, there is no verdict")]
pub struct Interruption(&'static str);

/// Installs the handlers now, and returns a future that waits for the first signal.
pub fn interruption() -> io::Result<impl Future<Output = Interruption>> {
    let mut kinds = vec![
        (SignalKind::interrupt(), "Ctrl-C"),
        (SignalKind::terminate(), "a signal"),
        (SignalKind::quit(), "a signal"),
    ];
    // Under `nohup` a run is meant to outlive its terminal.
    if !is_ignored(SignalKind::hangup()) {
        kinds.push((SignalKind::hangup(), "a hangup"));
    }
    let mut waits = Vec::new();
    for (kind, name) in kinds {
        let mut signal = signal(kind)?;
        waits.push(Box::pin(async move {
            signal.recv().await;
            Interruption(name)
        }));
    }
    Ok(async move { select_all(waits).await.0 })
}

fn is_ignored(kind: SignalKind) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let Some(mask) = status.lines().find_map(|line| line.strip_prefix("SigIgn:")) else { return false };
    u64::from_str_radix(mask.trim(), 16).is_ok_and(|mask| mask & (1 << (kind.as_raw_value() - 1)) != 0)
}
