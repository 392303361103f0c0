//! Tells the Linux scheduler which threads do background work: snapshots, flushes, compactions and queries.
//!
//! Such a thread runs as `SCHED_BATCH`, so it preempts no other when it wakes. From Linux 6.12 it also has the longest
//! time slice, so any other may preempt it (`sched_setattr(2)`). Otherwise a request could wait for milliseconds behind
//! a snapshot chunk. None of this matters when every thread has its own core.
//!
//! **Invariant.** No thread's CPU share changes, so a saturated node still repairs and compacts.

/// The longest slice that Linux grants.
#[cfg(target_os = "linux")]
const SLICE_NS: u64 = 100_000_000;

/// Marks this thread as background work, so that request threads preempt it, where the system supports that.
#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "no safe wrapper sets a thread's scheduler slice")]
pub fn mark_thread_as_background() {
    // Keep the niceness that the process was started with, and a policy that its operator chose.
    let Ok(nice) = rustix::process::getpriority_process(None) else { return };
    // SAFETY: the call only reads the scheduling policy.
    let is_usual = unsafe { libc::sched_getscheduler(0) } == libc::SCHED_OTHER;
    let mut attributes = libc::sched_attr {
        size: size_of::<libc::sched_attr>() as u32,
        sched_policy: if is_usual { libc::SCHED_BATCH as u32 } else { 0 },
        sched_flags: if is_usual { 0 } else { libc::SCHED_FLAG_KEEP_POLICY as u64 },
        sched_nice: nice,
        sched_priority: 0,
        sched_runtime: SLICE_NS,
        sched_deadline: 0,
        sched_period: 0,
    };
    // SAFETY: the struct outlives the call, and states its own size. A refusal leaves the thread as it is.
    unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw mut attributes, 0) };
}

/// Does nothing on this system.
#[cfg(not(target_os = "linux"))]
pub fn mark_thread_as_background() {}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    /// This thread's policy and niceness: fields 41 and 19 in proc(5), where the name is the second.
    fn policy_and_niceness() -> (i32, String) {
        let reported = std::fs::read_to_string("/proc/thread-self/stat").expect("Linux has it");
        let fields: Vec<_> = reported.rsplit(") ").next().expect("one part at least").split(' ').collect();
        (fields[41 - 3].parse().expect("a number"), fields[19 - 3].to_owned())
    }

    #[test]
    fn background_threads_run_as_batch_and_keep_their_niceness() {
        let blocking = crate::Blocking::pool(1, 1);
        let usual = policy_and_niceness();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let (policy, nice) = runtime.block_on(blocking.background().run(policy_and_niceness));
        assert_eq!(runtime.block_on(blocking.run(policy_and_niceness)), usual);
        assert_eq!(nice, usual.1);
        assert_eq!(policy, if usual.0 == libc::SCHED_OTHER { libc::SCHED_BATCH } else { usual.0 });
    }
}
