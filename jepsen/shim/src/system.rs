//! Direct system calls, which bypass the symbols that the shim exports.
//!
//! **Invariant.** A failed call leaves its error in `errno`, as the intercepted program expects.

use libc::{AT_FDCWD, c_char, c_int, c_long, c_void, iovec, mode_t, off_t, ssize_t, stat};
use std::{ffi::CStr, mem::MaybeUninit};

/// Sets `errno` and returns -1.
pub fn fail(errno: c_int) -> c_int {
    // SAFETY: libc keeps a valid `errno` location for each thread.
    unsafe { *libc::__errno_location() = errno };
    -1
}

pub fn errno() -> c_int {
    // SAFETY: as above.
    unsafe { *libc::__errno_location() }
}

/// # Safety
/// `path` is NUL-terminated.
pub unsafe fn openat(directory: c_int, path: *const c_char, flags: c_int, mode: mode_t) -> c_int {
    // SAFETY: guaranteed by the caller.
    unsafe { libc::syscall(libc::SYS_openat, directory, path, flags, mode) as c_int }
}

/// Closes what the shim opened.
pub fn close(file: c_int) {
    // SAFETY: `close` is memory-safe for any descriptor, and only the shim uses this one.
    unsafe { libc::syscall(libc::SYS_close, file) };
}

/// `fstat`.
pub fn stat_of(file: c_int) -> Option<stat> {
    let mut found = MaybeUninit::<stat>::zeroed();
    // SAFETY: the buffer is large enough, and is initialized if the call succeeds.
    unsafe { (libc::fstat(file, found.as_mut_ptr()) == 0).then(|| found.assume_init()) }
}

/// `lstat`: does not follow symbolic links.
pub fn stat_at(path: &CStr) -> Option<stat> {
    let mut found = MaybeUninit::<stat>::zeroed();
    // SAFETY: as above; the path is NUL-terminated.
    unsafe { (libc::lstat(path.as_ptr(), found.as_mut_ptr()) == 0).then(|| found.assume_init()) }
}

/// The descriptor's file offset.
pub fn position(file: c_int) -> off_t {
    // SAFETY: no pointers are passed.
    unsafe { libc::lseek(file, 0, libc::SEEK_CUR) }
}

/// Whether the descriptor has `O_APPEND`.
pub fn appends(file: c_int) -> bool {
    // SAFETY: no pointers are passed.
    unsafe { libc::fcntl(file, libc::F_GETFL) & libc::O_APPEND != 0 }
}

/// Reads up to `bytes` bytes at `offset`, even from a write-only descriptor. Returns `None` on failure.
pub fn read_at(file: c_int, offset: u64, bytes: usize) -> Option<Vec<u8>> {
    let mut reopened = None;
    let mut read = vec![0; bytes];
    let mut filled = 0;
    while filled < bytes {
        let into = read[filled..].as_mut_ptr().cast::<c_void>();
        let at = (offset + filled as u64) as off_t;
        // SAFETY: `into` has `bytes - filled` bytes.
        let count = unsafe { libc::syscall(libc::SYS_pread64, reopened.unwrap_or(file), into, bytes - filled, at) };
        match count {
            0 => break,
            -1 if errno() == libc::EINTR => {}
            -1 if reopened.is_none() => reopened = Some(reopen(file)?),
            -1 => {
                reopened.inspect(|file| close(*file));
                return None;
            }
            count => filled += count as usize,
        }
    }
    reopened.inspect(|file| close(*file));
    read.truncate(filled);
    Some(read)
}

/// Opens the same file for reading.
fn reopen(file: c_int) -> Option<c_int> {
    let path = format!("/proc/self/fd/{file}\0");
    // SAFETY: the path is NUL-terminated.
    let opened = unsafe { openat(AT_FDCWD, path.as_ptr().cast(), libc::O_RDONLY | libc::O_CLOEXEC, 0) };
    (opened >= 0).then_some(opened)
}

/// Writes all of `bytes` to a file opened for appending.
pub fn append(file: c_int, mut bytes: &[u8]) -> bool {
    while !bytes.is_empty() {
        // SAFETY: the pointer and length come from a valid slice.
        let count = unsafe { libc::syscall(libc::SYS_write, file, bytes.as_ptr(), bytes.len()) };
        match count {
            count if count > 0 => bytes = &bytes[count as usize..],
            -1 if errno() == libc::EINTR => {}
            _ => return false,
        }
    }
    true
}

/// The path of a descriptor, or of the current directory for `AT_FDCWD`.
pub fn directory_path(directory: c_int) -> Option<Vec<u8>> {
    let link = match directory {
        AT_FDCWD => c"/proc/self/cwd".to_owned(),
        directory => std::ffi::CString::new(format!("/proc/self/fd/{directory}")).ok()?,
    };
    let mut path = vec![0_u8; libc::PATH_MAX as usize];
    // SAFETY: the length passed is the buffer's.
    let length = unsafe { libc::readlink(link.as_ptr(), path.as_mut_ptr().cast(), path.len()) };
    path.truncate(usize::try_from(length).ok()?);
    Some(path)
}

/// Creates a hard link. Returns `false` on failure.
pub fn link(from: &CStr, to: &CStr) -> bool {
    // SAFETY: both paths are NUL-terminated.
    let done = unsafe { libc::syscall(libc::SYS_linkat, AT_FDCWD, from.as_ptr(), AT_FDCWD, to.as_ptr(), 0 as c_int) };
    done == 0
}

pub fn unlink(path: &CStr) {
    // SAFETY: the path is NUL-terminated.
    unsafe { libc::syscall(libc::SYS_unlinkat, AT_FDCWD, path.as_ptr(), 0 as c_int) };
}

/// Sleeps; a signal may end it early.
pub fn sleep_ns(nanoseconds: u64) {
    let time = libc::timespec {
        tv_sec: (nanoseconds / 1_000_000_000) as libc::time_t,
        tv_nsec: (nanoseconds % 1_000_000_000) as c_long,
    };
    // SAFETY: `time` is valid, and the remainder pointer may be null.
    unsafe { libc::syscall(libc::SYS_nanosleep, &raw const time, std::ptr::null_mut::<libc::timespec>()) };
}

/// # Safety
/// As `pwritev` and `writev`: `parts` points to `count` valid buffers. Without `offset`, writes at the file offset.
pub unsafe fn write(file: c_int, parts: *const iovec, count: c_int, offset: Option<off_t>) -> ssize_t {
    // SAFETY: guaranteed by the caller.
    let written = unsafe {
        match offset {
            // The offset's upper half is a separate argument, zero on 64-bit platforms.
            Some(offset) => libc::syscall(libc::SYS_pwritev, file, parts, c_long::from(count), offset, 0 as c_long),
            None => libc::syscall(libc::SYS_writev, file, parts, c_long::from(count)),
        }
    };
    written as ssize_t
}
