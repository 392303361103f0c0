//! Hands lines to the reader of a pipe, and counts those that it has read.
//!
//! Most programs read into a buffer, so one that handles a single line would take many out of a full pipe. Each line
//! is therefore written only once the one before it is read.

use rustix::{
    event::{PollFd, PollFlags, poll},
    io::{Errno, ioctl_fionread, retry_on_intr, write},
    pipe::PIPE_BUF,
};
use std::{
    io::{self, PipeWriter},
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    thread,
    time::Duration,
};
use tokio::task::{JoinHandle, spawn_blocking};

/// How often a pipe is checked that has room although it is not empty.
const DRAIN_INTERVAL: Duration = Duration::from_micros(200);

/// Lines on their way into a pipe, which is closed after the last.
pub struct Transfer {
    task: JoinHandle<io::Result<usize>>,
    /// The task ends once this is closed.
    running: Option<PipeWriter>,
}

impl Transfer {
    pub fn start(pipe: OwnedFd, lines: Vec<String>) -> io::Result<Self> {
        // A pipe of one page has room only when it is empty, so `poll` then tells when it is read. The pipe may be
        // another program's, and too full to shrink.
        #[cfg(target_os = "linux")]
        let _ = rustix::pipe::fcntl_setpipe_size(&pipe, PIPE_BUF);
        let (stopped, running) = io::pipe()?;
        let task = spawn_blocking(move || send(pipe.as_fd(), stopped.as_fd(), &lines));
        Ok(Transfer { task, running: Some(running) })
    }

    /// Waits until all lines are read or the reader has closed the pipe, and returns how many were read. Safe to
    /// cancel.
    pub async fn wait(&mut self) -> io::Result<usize> {
        (&mut self.task).await?
    }

    /// Returns how many lines have been read, and writes no more.
    pub async fn stop(mut self) -> io::Result<usize> {
        self.running = None;
        self.wait().await
    }
}

fn send(pipe: BorrowedFd<'_>, stopped: BorrowedFd<'_>, lines: &[String]) -> io::Result<usize> {
    for (count, line) in lines.iter().enumerate() {
        for chunk in line.as_bytes().chunks(PIPE_BUF) {
            // A write of this size is whole, and into an empty pipe it does not block.
            match retry_on_intr(|| write(pipe, chunk)) {
                Err(Errno::PIPE) => return Ok(count),
                written => written?,
            };
            if !wait_until_empty(pipe, stopped)? {
                return Ok(count);
            }
        }
    }
    Ok(lines.len())
}

/// Returns false if the reader has closed the pipe with bytes left, or the transfer is stopped.
fn wait_until_empty(pipe: BorrowedFd<'_>, stopped: BorrowedFd<'_>) -> io::Result<bool> {
    loop {
        let mut polled = [PollFd::new(&pipe, PollFlags::OUT), PollFd::new(&stopped, PollFlags::IN)];
        retry_on_intr(|| poll(&mut polled, None))?;
        if ioctl_fionread(pipe)? == 0 {
            return Ok(true);
        }
        if polled[0].revents().intersects(PollFlags::ERR | PollFlags::HUP) || !polled[1].revents().is_empty() {
            return Ok(false);
        }
        #[allow(clippy::disallowed_methods, reason = "a transfer has a thread of its own")]
        thread::sleep(DRAIN_INTERVAL);
    }
}
