//! # Turns: when a thread gets a processor that others want, too
//!
//! ```text
//!   the journal, few records a batch   short turns: whoever runs is interrupted as soon as the disk has answered
//!   the journal, many                  usual turns, and others first: whoever is about to append shares the batch
//!   snapshots, flushes, compactions    long turns: they interrupt nobody, and everybody may interrupt them
//! ```
//!
//! The journal's thread computes for some microseconds and waits for the disk, several times a sync, and somebody waits
//! for it. With turns as long as everybody's it stands behind each thread that has just begun one, for milliseconds; so
//! does a request behind a chunk of a snapshot. Linux lets a thread ask for the length of its turns, and prefers the
//! shorter ones (`sched_setattr(2)`, from 6.12 on). Where it does not, the journal always lets others go first. Where
//! every thread has a processor of its own, none of this matters.
//!
//! **Invariant.** No thread's share of a processor changes: a node that is busy all the time still heals and compacts.

use std::thread;

/// Records in a batch from which on it is worth waiting for more.
const LARGE_BATCH_RECORDS: usize = 4;

/// The shortest turn that Linux grants, in nanoseconds.
const SHORT_NS: u64 = 100_000;

/// The longest.
const LONG_NS: u64 = 100_000_000;

/// Lets those who serve requests go before this thread from now on, as far as the system can.
pub fn mark_thread_as_background() {
    request_slice(LONG_NS);
}

/// The turns of the journal's thread.
#[derive(Debug, Default)]
pub(crate) enum SchedSlice {
    /// As everybody's, and nothing else was asked for yet.
    #[default]
    Normal,
    /// Short ones.
    Short,
    /// As everybody's: there are no others here.
    Unsupported,
}

impl SchedSlice {
    /// To be called before a batch is written, with the number of records in the last one.
    pub(crate) fn before_batch(&mut self, records: usize) {
        match self {
            SchedSlice::Normal if records < LARGE_BATCH_RECORDS => {
                *self = if request_slice(SHORT_NS) { SchedSlice::Short } else { SchedSlice::Unsupported };
            }
            SchedSlice::Short if records >= LARGE_BATCH_RECORDS => {
                request_slice(0);
                *self = SchedSlice::Normal;
            }
            SchedSlice::Normal | SchedSlice::Short | SchedSlice::Unsupported => {}
        }
        if !matches!(self, SchedSlice::Short) {
            thread::yield_now();
        }
    }
}

/// Asks for turns of so many nanoseconds for this thread; 0 = the usual ones. Whether it has them now.
#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "no library asks for the turns of a thread")]
fn request_slice(nanoseconds: u64) -> bool {
    // What the operator has chosen for the process stays.
    let Ok(nice) = rustix::process::getpriority_process(None) else { return false };
    // SAFETY: it only asks.
    let is_usual = unsafe { libc::sched_getscheduler(0) } == libc::SCHED_OTHER;
    // A thread of this policy interrupts nobody when it wakes.
    let becomes_batch = is_usual && nanoseconds == LONG_NS;
    let size = size_of::<libc::sched_attr>() as u32;
    let mut attributes = libc::sched_attr {
        size,
        sched_policy: if becomes_batch { libc::SCHED_BATCH as u32 } else { 0 },
        sched_flags: if becomes_batch { 0 } else { libc::SCHED_FLAG_KEEP_POLICY as u64 },
        sched_nice: nice,
        sched_priority: 0,
        sched_runtime: nanoseconds,
        sched_deadline: 0,
        sched_period: 0,
    };
    let pointer = &raw mut attributes;
    // SAFETY: the structure lives through both calls, which write at most the size that they are told. What an older
    // kernel ignores, or a filter refuses, is found out by the second one.
    let is_read = unsafe {
        libc::syscall(libc::SYS_sched_setattr, 0, pointer, 0);
        libc::syscall(libc::SYS_sched_getattr, 0, pointer, size, 0) == 0
    };
    is_read && attributes.sched_runtime == nanoseconds
}

#[cfg(not(target_os = "linux"))]
fn request_slice(_: u64) -> bool {
    false
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    /// What the kernel says of this thread, where it says it.
    fn slice_ns() -> Option<u64> {
        let reported = std::fs::read_to_string("/proc/thread-self/sched").ok()?;
        let line = reported.lines().find(|line| line.starts_with("se.slice"))?;
        line.split(':').nth(1)?.trim().parse().ok()
    }

    #[test]
    fn background_threads_get_long_slices_and_keep_their_niceness() {
        let rank = || {
            let reported = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
            let fields: Vec<_> = reported.rsplit(") ").next().unwrap().split(' ').collect();
            // Policy and niceness: fields 41 and 19 in proc(5), where the name is the second.
            (fields[41 - 3].parse::<i32>().unwrap(), fields[19 - 3].to_owned(), slice_ns())
        };
        let (blocking, usual) = (crate::Blocking::pool(1, 1), rank());
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let (policy, nice, slice) = runtime.block_on(blocking.background().run(rank));
        assert_eq!(runtime.block_on(blocking.run(rank)), usual);
        assert_eq!(nice, usual.1);
        if usual.0 == libc::SCHED_OTHER && request_slice(SHORT_NS) {
            assert_eq!((policy, slice), (libc::SCHED_BATCH, Some(LONG_NS)));
        }
    }

    #[test]
    fn slices_are_short_while_batches_are_small() {
        let (usual, nice) = (slice_ns(), rustix::process::getpriority_process(None).unwrap());
        let mut sched = SchedSlice::default();
        sched.before_batch(0);
        if let SchedSlice::Unsupported = sched {
            assert_eq!(slice_ns(), usual, "what was refused has no effect");
            return;
        }
        assert_eq!(slice_ns(), Some(SHORT_NS));
        let reported = [1, LARGE_BATCH_RECORDS, LARGE_BATCH_RECORDS - 1, 100].map(|records| {
            sched.before_batch(records);
            slice_ns()
        });
        assert_eq!(reported, [Some(SHORT_NS), usual, Some(SHORT_NS), usual]);
        assert_eq!(rustix::process::getpriority_process(None).unwrap(), nice);
    }
}
