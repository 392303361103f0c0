//! # Shim: disk and clock fault injection for one process
//!
//! ```text
//!   kvd ──libc──▶ shim (LD_PRELOAD) ──system call──▶ kernel
//!                  │ ▲
//!                  │ └─ control   faults to inject, written by the harness; counters, written here
//!                  └──▶ log       undo records for every unsynced change
//!                       held/     files that were removed or replaced, until their directory is synced
//! ```
//!
//! The harness preloads this library into `kvd`. It intercepts calls that change files in the data directory, and calls
//! that read the wall clock. It is configured by [`layout::HOME_VARIABLE`] (the directory with `control`, `log` and
//! `held`) and [`layout::DATA_VARIABLE`], and does nothing without them.
//!
//! **Invariant.** Each change is logged before it is made, in the same order, under one lock. Changes that cannot be
//! undone are counted ([`layout::Counter::Unmodelled`]), so that an incomplete rollback is detected.
//!
//! The harness does the rollback, in safe code, after the process has exited. Reads and the monotonic clock are not
//! affected.
//!
//! **Unsafe.** The exported functions take C pointers, and use them only as the call's contract allows and only during
//! the call. The shim makes system calls directly, because the standard library's I/O would re-enter the exported
//! symbols.

pub mod layout;
pub mod record;

mod clock;
mod exports;
mod files;
mod names;
mod state;
mod system;
