//! The signals that ask a holder of a lock to stop.

use futures::future::select_all;
use rustix::process::Signal;
use std::{fs, io};
use tokio::signal::unix::{self, SignalKind};

pub struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    pub fn listen() -> io::Result<Self> {
        let mut signals = vec![Signal::INT, Signal::TERM, Signal::QUIT];
        if !is_hangup_ignored() {
            signals.push(Signal::HUP);
        }
        let listen = |signal: Signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        signals.into_iter().map(listen).collect::<io::Result<_>>().map(Signals)
    }

    pub async fn next(&mut self) -> Signal {
        let (_, index, _) = select_all(self.0.iter_mut().map(|(_, stream)| Box::pin(stream.recv()))).await;
        self.0[index].0
    }
}

/// The exit code that a shell gives a process that this signal ended.
pub fn exit_code(signal: i32) -> u8 {
    128_u8.wrapping_add(signal as u8)
}

/// True under `nohup`, which a handler would undo, for the command too.
fn is_hangup_ignored() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (Signal::HUP.as_raw() - 1)) != 0)
}
