//! The exported symbols that override libc's.
//!
//! **Invariant.** Every function has libc's signature and only delegates to the shim's implementation.

use crate::{clock, files, layout::Unmodelled, names, state::state, system};
use libc::{
    AT_FDCWD, AT_REMOVEDIR, FILE, c_char, c_int, c_uint, c_void, clockid_t, iovec, mode_t, off_t, pthread_cond_t,
    pthread_mutex_t, size_t, ssize_t, time_t, timespec, timeval,
};

/// Defines exported C functions.
macro_rules! exported {
    ($($(#[$attribute:meta])* fn $name:ident($($argument:ident: $kind:ty),* $(,)?) -> $answer:ty $body:block)*) => {$(
        #[unsafe(no_mangle)]
        $(#[$attribute])*
        #[allow(unused_unsafe, reason = "some bodies have no unsafe operation")]
        pub unsafe extern "C" fn $name($($argument: $kind),*) -> $answer {
            // SAFETY: the caller upholds the contract of the libc function of this name.
            unsafe { $body }
        }
    )*};
}

/// Defines the variadic functions that open a file, whose caller passes a mode only if the file may be created.
macro_rules! exported_open {
    ($(fn $name:ident($($argument:ident: $kind:ty)?) in $directory:expr;)*) => {$(
        #[unsafe(no_mangle)]
        pub unsafe extern "C" fn $name(
            $($argument: $kind,)? path: *const c_char, flags: c_int, mut rest: ...
        ) -> c_int {
            let has_mode = flags & libc::O_CREAT != 0 || flags & libc::O_TMPFILE == libc::O_TMPFILE;
            // SAFETY: the caller upholds the contract of the libc function of this name.
            unsafe { files::open($directory, path, flags, if has_mode { rest.next_arg::<mode_t>() } else { 0 }) }
        }
    )*};
}

exported_open! {
    fn open() in AT_FDCWD;
    fn open64() in AT_FDCWD;
    fn openat(directory: c_int) in directory;
    fn openat64(directory: c_int) in directory;
}

exported! {
    fn creat(path: *const c_char, mode: mode_t) -> c_int {
        files::open(AT_FDCWD, path, libc::O_CREAT | libc::O_WRONLY | libc::O_TRUNC, mode)
    }
    fn creat64(path: *const c_char, mode: mode_t) -> c_int {
        files::open(AT_FDCWD, path, libc::O_CREAT | libc::O_WRONLY | libc::O_TRUNC, mode)
    }

    fn write(file: c_int, bytes: *const c_void, count: size_t) -> ssize_t {
        let part = iovec { iov_base: bytes.cast_mut(), iov_len: count };
        files::write(file, &raw const part, 1, None)
    }
    fn pwrite(file: c_int, bytes: *const c_void, count: size_t, offset: off_t) -> ssize_t {
        let part = iovec { iov_base: bytes.cast_mut(), iov_len: count };
        files::write(file, &raw const part, 1, Some(offset))
    }
    fn pwrite64(file: c_int, bytes: *const c_void, count: size_t, offset: off_t) -> ssize_t {
        let part = iovec { iov_base: bytes.cast_mut(), iov_len: count };
        files::write(file, &raw const part, 1, Some(offset))
    }
    fn writev(file: c_int, parts: *const iovec, count: c_int) -> ssize_t { files::write(file, parts, count, None) }
    fn pwritev(file: c_int, parts: *const iovec, count: c_int, offset: off_t) -> ssize_t {
        files::write(file, parts, count, Some(offset))
    }
    fn pwritev64(file: c_int, parts: *const iovec, count: c_int, offset: off_t) -> ssize_t {
        files::write(file, parts, count, Some(offset))
    }
    fn pwritev2(file: c_int, parts: *const iovec, count: c_int, offset: off_t, flags: c_int) -> ssize_t {
        write_with_flags(file, parts, count, offset, flags)
    }
    fn pwritev64v2(file: c_int, parts: *const iovec, count: c_int, offset: off_t, flags: c_int) -> ssize_t {
        write_with_flags(file, parts, count, offset, flags)
    }
    // On this error, callers fall back to reading and writing.
    fn copy_file_range(
        from: c_int, from_offset: *mut off_t, to: c_int, to_offset: *mut off_t, count: size_t, flags: c_uint,
    ) -> ssize_t {
        match is_tracked(to) {
            true => system::fail(libc::ENOSYS) as ssize_t,
            false => {
                let call = libc::SYS_copy_file_range;
                libc::syscall(call, from, from_offset, to, to_offset, count, flags) as ssize_t
            }
        }
    }
    fn sendfile(to: c_int, from: c_int, offset: *mut off_t, count: size_t) -> ssize_t {
        match is_tracked(to) {
            true => system::fail(libc::EINVAL) as ssize_t,
            false => libc::syscall(libc::SYS_sendfile, to, from, offset, count) as ssize_t,
        }
    }
    fn sendfile64(to: c_int, from: c_int, offset: *mut off_t, count: size_t) -> ssize_t {
        sendfile(to, from, offset, count)
    }

    fn ftruncate(file: c_int, length: off_t) -> c_int { files::set_length(file, length) }
    fn ftruncate64(file: c_int, length: off_t) -> c_int { files::set_length(file, length) }
    fn truncate(path: *const c_char, length: off_t) -> c_int {
        count_if_in_data_dir(AT_FDCWD, path, Unmodelled::TruncateByName);
        libc::syscall(libc::SYS_truncate, path, length) as c_int
    }
    fn truncate64(path: *const c_char, length: off_t) -> c_int { truncate(path, length) }
    fn fallocate(file: c_int, mode: c_int, offset: off_t, bytes: off_t) -> c_int {
        files::allocate(file, mode, offset, bytes)
    }
    fn fallocate64(file: c_int, mode: c_int, offset: off_t, bytes: off_t) -> c_int {
        files::allocate(file, mode, offset, bytes)
    }
    // These return the error number instead of setting `errno`.
    fn posix_fallocate(file: c_int, offset: off_t, bytes: off_t) -> c_int {
        if files::allocate(file, 0, offset, bytes) == 0 { 0 } else { system::errno() }
    }
    fn posix_fallocate64(file: c_int, offset: off_t, bytes: off_t) -> c_int { posix_fallocate(file, offset, bytes) }

    fn fsync(file: c_int) -> c_int { files::sync(file, libc::SYS_fsync) }
    fn fdatasync(file: c_int) -> c_int { files::sync(file, libc::SYS_fdatasync) }

    fn rename(from: *const c_char, to: *const c_char) -> c_int { names::rename(AT_FDCWD, from, AT_FDCWD, to, 0) }
    fn renameat(from_directory: c_int, from: *const c_char, to_directory: c_int, to: *const c_char) -> c_int {
        names::rename(from_directory, from, to_directory, to, 0)
    }
    fn renameat2(
        from_directory: c_int, from: *const c_char, to_directory: c_int, to: *const c_char, flags: c_uint,
    ) -> c_int {
        names::rename(from_directory, from, to_directory, to, flags)
    }
    fn unlink(path: *const c_char) -> c_int { names::remove(AT_FDCWD, path, 0) }
    fn unlinkat(directory: c_int, path: *const c_char, flags: c_int) -> c_int { names::remove(directory, path, flags) }
    fn rmdir(path: *const c_char) -> c_int { names::remove(AT_FDCWD, path, AT_REMOVEDIR) }
    fn link(from: *const c_char, to: *const c_char) -> c_int { names::link(AT_FDCWD, from, AT_FDCWD, to, 0) }
    fn linkat(
        from_directory: c_int, from: *const c_char, to_directory: c_int, to: *const c_char, flags: c_int,
    ) -> c_int {
        names::link(from_directory, from, to_directory, to, flags)
    }
    fn symlink(target: *const c_char, path: *const c_char) -> c_int {
        symlinkat(target, AT_FDCWD, path)
    }
    fn symlinkat(target: *const c_char, directory: c_int, path: *const c_char) -> c_int {
        count_if_in_data_dir(directory, path, Unmodelled::Link);
        libc::syscall(libc::SYS_symlinkat, target, directory, path) as c_int
    }
    fn mkdir(path: *const c_char, mode: mode_t) -> c_int { names::make_directory(AT_FDCWD, path, mode) }
    fn mkdirat(directory: c_int, path: *const c_char, mode: mode_t) -> c_int {
        names::make_directory(directory, path, mode)
    }

    fn fopen(path: *const c_char, mode: *const c_char) -> *mut FILE { open_stream(path, mode, c"fopen") }
    fn fopen64(path: *const c_char, mode: *const c_char) -> *mut FILE { open_stream(path, mode, c"fopen64") }
    fn fdopen(file: c_int, mode: *const c_char) -> *mut FILE { open_fd_stream(file, mode) }
    fn mmap(
        address: *mut c_void, length: size_t, protection: c_int, flags: c_int, file: c_int, offset: off_t,
    ) -> *mut c_void {
        let is_written = flags & libc::MAP_SHARED != 0 && protection & libc::PROT_WRITE != 0;
        if file >= 0 && is_written && is_tracked(file) {
            state().inspect(|state| state.unmodelled(Unmodelled::Mapping));
        }
        libc::syscall(libc::SYS_mmap, address, length, protection, flags, file, offset) as *mut c_void
    }
    fn mmap64(
        address: *mut c_void, length: size_t, protection: c_int, flags: c_int, file: c_int, offset: off_t,
    ) -> *mut c_void {
        mmap(address, length, protection, flags, file, offset)
    }

    fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int { clock::get_time(clock, time) }
    fn gettimeofday(time: *mut timeval, zone: *mut c_void) -> c_int { clock::time_of_day(time, zone) }
    fn time(into: *mut time_t) -> time_t { clock::seconds(into) }
    fn pthread_cond_timedwait(
        condition: *mut pthread_cond_t, mutex: *mut pthread_mutex_t, until: *const timespec,
    ) -> c_int {
        clock::timed_wait(condition, mutex, until)
    }
}

fn is_tracked(file: c_int) -> bool {
    state().is_some_and(|state| state.tracked(file).is_some())
}

/// # Safety
/// `path` is NUL-terminated.
unsafe fn count_if_in_data_dir(directory: c_int, path: *const c_char, kind: Unmodelled) {
    if let Some(state) = state() {
        // SAFETY: guaranteed by the caller.
        if unsafe { state.resolve(directory, path) }.is_some() {
            state.unmodelled(kind);
        }
    }
}

/// # Safety
/// As `pwritev2`.
unsafe fn write_with_flags(file: c_int, parts: *const iovec, count: c_int, offset: off_t, flags: c_int) -> ssize_t {
    if flags != 0 && is_tracked(file) {
        state().inspect(|state| state.unmodelled(Unmodelled::SyncedWrites));
    }
    // SAFETY: guaranteed by the caller. The flags are dropped: they are only hints, apart from those counted above.
    unsafe { files::write(file, parts, count, (offset >= 0).then_some(offset)) }
}

/// # Safety
/// As `fopen`; `name` is `fopen` or an alias of it.
unsafe fn open_stream(path: *const c_char, mode: *const c_char, name: &std::ffi::CStr) -> *mut FILE {
    // SAFETY: the caller guarantees the arguments, and the symbol of that name has this type.
    unsafe {
        if is_write_mode(mode) {
            count_if_in_data_dir(AT_FDCWD, path, Unmodelled::Stream);
        }
        let found = libc::dlsym(libc::RTLD_NEXT, name.as_ptr());
        if found.is_null() {
            system::fail(libc::ENOSYS);
            return std::ptr::null_mut();
        }
        type Open = unsafe extern "C" fn(*const c_char, *const c_char) -> *mut FILE;
        std::mem::transmute::<*mut c_void, Open>(found)(path, mode)
    }
}

/// The shim cannot see writes through a stdio stream. RocksDB's `LOG` uses one, but is never read back.
///
/// # Safety
/// As `fdopen`.
unsafe fn open_fd_stream(file: c_int, mode: *const c_char) -> *mut FILE {
    // SAFETY: the caller guarantees the arguments, and the symbol of that name has this type.
    unsafe {
        if is_write_mode(mode) && is_tracked(file) {
            let is_log = system::directory_path(file).is_some_and(|path| path.ends_with(b"/LOG"));
            state().filter(|_| !is_log).inspect(|state| state.unmodelled(Unmodelled::Stream));
        }
        let found = libc::dlsym(libc::RTLD_NEXT, c"fdopen".as_ptr());
        if found.is_null() {
            system::fail(libc::ENOSYS);
            return std::ptr::null_mut();
        }
        type Open = unsafe extern "C" fn(c_int, *const c_char) -> *mut FILE;
        std::mem::transmute::<*mut c_void, Open>(found)(file, mode)
    }
}

/// # Safety
/// `mode` is NUL-terminated.
unsafe fn is_write_mode(mode: *const c_char) -> bool {
    // SAFETY: guaranteed by the caller.
    unsafe { std::ffi::CStr::from_ptr(mode) }.to_bytes().iter().any(|letter| b"wa+".contains(letter))
}
