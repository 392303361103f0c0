//! Linux scheduler time-slice tuning for the journal thread and background work.
//!
//! ```text
//!   the journal, small batches         short slices: it preempts others as soon as its I/O completes
//!   the journal, large batches         default slices, and it yields first so that more appends join the batch
//!   snapshots, flushes, compactions    long slices: they never preempt, and any thread may preempt them
//! ```
//!
//! The journal thread alternates between microseconds of CPU and disk waits, several times per sync, while callers wait
//! for it. With the default slice it can queue for milliseconds behind a thread that just started its own, as can a
//! request behind a snapshot chunk. Linux 6.12 and later let a thread choose its slice length and prefer shorter ones
//! (`sched_setattr(2)`). Without that, the journal thread always yields. None of this matters when every thread has its
//! own core.
//!
//! **Invariant.** No thread's CPU share changes, so a saturated node still repairs and compacts.

use std::thread;

/// From this many records per batch on, it pays to wait for more.
const LARGE_BATCH_RECORDS: usize = 4;

/// The shortest slice that Linux grants.
const SHORT_NS: u64 = 100_000;

/// The longest slice that Linux grants.
const LONG_NS: u64 = 100_000_000;

/// Marks this thread as background work, so that request threads preempt it, where the system supports that.
pub fn mark_thread_as_background() {
    request_slice(LONG_NS);
}

/// The journal thread's slice setting.
#[derive(Debug, Default)]
pub(crate) enum SchedSlice {
    /// The default slice.
    #[default]
    Normal,
    Short,
    /// The default slice, because the system does not support others.
    Unsupported,
}

impl SchedSlice {
    /// Call before writing a batch, with the number of records in the previous one.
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

/// Requests a slice of this length for the current thread (0 = default). Returns whether it took effect.
#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "no safe wrapper sets a thread's scheduler slice")]
fn request_slice(nanoseconds: u64) -> bool {
    // Keep the niceness that the process was started with.
    let Ok(nice) = rustix::process::getpriority_process(None) else { return false };
    // SAFETY: the call only reads the scheduling policy.
    let is_usual = unsafe { libc::sched_getscheduler(0) } == libc::SCHED_OTHER;
    // A `SCHED_BATCH` thread does not preempt others when it wakes.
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
    // SAFETY: the struct outlives both calls, which write at most the given size. The second call reveals whether an
    // older kernel ignored the request or a filter refused it.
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

    /// This thread's slice, if the kernel reports it.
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
        let blocking = crate::Blocking::pool(1, 1);
        let usual = rank();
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
        let usual = slice_ns();
        let nice = rustix::process::getpriority_process(None).unwrap();
        let mut sched = SchedSlice::default();
        sched.before_batch(0);
        if let SchedSlice::Unsupported = sched {
            assert_eq!(slice_ns(), usual, "an unsupported request has no effect");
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
