//! Clock fault injection: shifts the wall clock that the process sees.
//!
//! ```text
//!   reported = true time + offset + (every other period: height)
//! ```
//!
//! **Invariant.** Only clocks that an administrator or NTP can set are shifted, never the monotonic clock. A wait until
//! a wall-clock time ends when it would on a machine whose clock is set that way.

use crate::{
    layout::{Counter, Word},
    state::{State, state},
};
use libc::{c_int, c_void, clockid_t, pthread_cond_t, pthread_mutex_t, time_t, timespec, timeval};
use std::{
    mem::transmute,
    ptr::null_mut,
    sync::atomic::{AtomicPtr, Ordering},
};

const SECOND_NS: i128 = 1_000_000_000;

/// Deadlines from this value on are wall-clock times: a monotonic clock needs thirty years of uptime to reach it.
const TIME_OF_DAY_SECONDS_MIN: time_t = 1_000_000_000;

type GetTime = unsafe extern "C" fn(clockid_t, *mut timespec) -> c_int;
type TimedWait = unsafe extern "C" fn(*mut pthread_cond_t, *mut pthread_mutex_t, *const timespec) -> c_int;

static GET_TIME: AtomicPtr<c_void> = AtomicPtr::new(null_mut());
static TIMED_WAIT: AtomicPtr<c_void> = AtomicPtr::new(null_mut());

/// Resolves the real libc functions that this library overrides.
pub fn load() {
    // SAFETY: the names are NUL-terminated, and `RTLD_NEXT` searches the libraries after this one.
    unsafe {
        GET_TIME.store(libc::dlsym(libc::RTLD_NEXT, c"clock_gettime".as_ptr()), Ordering::Release);
        // Older glibc has two versions of this symbol, and the unversioned one is the wrong one.
        let newer = libc::dlvsym(libc::RTLD_NEXT, c"pthread_cond_timedwait".as_ptr(), c"GLIBC_2.3.2".as_ptr());
        let found = match newer.is_null() {
            true => libc::dlsym(libc::RTLD_NEXT, c"pthread_cond_timedwait".as_ptr()),
            false => newer,
        };
        TIMED_WAIT.store(found, Ordering::Release);
    }
}

/// # Safety
/// As `clock_gettime`.
unsafe fn true_time(clock: clockid_t, time: *mut timespec) -> c_int {
    let found = GET_TIME.load(Ordering::Acquire);
    // SAFETY: the pointer is libc's `clock_gettime`, which can avoid a system call; the caller guarantees the
    // arguments.
    unsafe {
        match found.is_null() {
            true => libc::syscall(libc::SYS_clock_gettime, clock, time) as c_int,
            false => transmute::<*mut c_void, GetTime>(found)(clock, time),
        }
    }
}

/// The current shift of the wall clock, in nanoseconds.
fn shift_ns(state: &State) -> i128 {
    let period = state.signed(Word::StrobePeriod);
    let height = state.signed(Word::StrobeHeight);
    let mut shift = i128::from(state.signed(Word::ClockOffset));
    if period > 0 {
        let mut now = timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: `now` is valid for writes.
        unsafe { true_time(libc::CLOCK_MONOTONIC, &raw mut now) };
        let now = i128::from(now.tv_sec) * SECOND_NS + i128::from(now.tv_nsec);
        if (now / i128::from(period)) & 1 == 1 {
            shift += i128::from(height);
        }
    }
    shift
}

fn shifted(time: timespec, shift_ns: i128) -> timespec {
    let reported = (i128::from(time.tv_sec) * SECOND_NS + i128::from(time.tv_nsec) + shift_ns).max(0);
    timespec { tv_sec: (reported / SECOND_NS) as time_t, tv_nsec: (reported % SECOND_NS) as libc::c_long }
}

/// # Safety
/// As `clock_gettime`.
pub unsafe fn get_time(clock: clockid_t, time: *mut timespec) -> c_int {
    // SAFETY: guaranteed by the caller.
    let result = unsafe { true_time(clock, time) };
    let can_be_set = [libc::CLOCK_REALTIME, libc::CLOCK_REALTIME_COARSE, libc::CLOCK_TAI].contains(&clock);
    if result == 0
        && can_be_set
        && let Some(state) = state()
    {
        let shift = shift_ns(state);
        if shift != 0 {
            state.count(Counter::ClockReads, 1);
            // SAFETY: the call has just written to `time`.
            unsafe { *time = shifted(*time, shift) };
        }
    }
    result
}

/// The shifted wall-clock time.
fn now() -> timespec {
    let mut now = timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `now` is valid for writes.
    unsafe { get_time(libc::CLOCK_REALTIME, &raw mut now) };
    now
}

/// # Safety
/// As `gettimeofday`.
pub unsafe fn time_of_day(time: *mut timeval, zone: *mut c_void) -> c_int {
    let now = now();
    // SAFETY: the caller guarantees that non-null pointers are valid. The time zone is reported as zero.
    unsafe {
        if !time.is_null() {
            *time = timeval { tv_sec: now.tv_sec, tv_usec: now.tv_nsec / 1_000 };
        }
        if !zone.is_null() {
            zone.cast::<[c_int; 2]>().write_unaligned([0, 0]);
        }
    }
    0
}

/// # Safety
/// As `time`.
pub unsafe fn seconds(into: *mut time_t) -> time_t {
    let now = now().tv_sec;
    if !into.is_null() {
        // SAFETY: guaranteed by the caller.
        unsafe { *into = now };
    }
    now
}

/// # Safety
/// As `pthread_cond_timedwait`.
pub unsafe fn timed_wait(condition: *mut pthread_cond_t, mutex: *mut pthread_mutex_t, until: *const timespec) -> c_int {
    let found = TIMED_WAIT.load(Ordering::Acquire);
    if found.is_null() {
        return libc::EINVAL;
    }
    // SAFETY: the pointer is libc's `pthread_cond_timedwait`; the caller guarantees the arguments.
    unsafe {
        let wait = transmute::<*mut c_void, TimedWait>(found);
        let shift = state().map_or(0, shift_ns);
        if shift == 0 || until.is_null() || (*until).tv_sec < TIME_OF_DAY_SECONDS_MIN {
            return wait(condition, mutex, until);
        }
        let true_deadline = shifted(*until, -shift);
        wait(condition, mutex, &raw const true_deadline)
    }
}
