//! Intercepts calls that change directory entries: mkdir, link, rename and unlink.
//!
//! **Invariant.** A file that loses its last name in the data directory keeps a link in `held` until the directory is
//! synced, so that its contents can be restored and its inode is not reused.

use crate::{
    layout::{Counter, Fault, Unmodelled},
    record::Record,
    state::{State, state},
    system,
};
use libc::{c_char, c_int, c_uint, mode_t};

/// # Safety
/// As `unlinkat`.
pub unsafe fn remove(directory: c_int, path: *const c_char, flags: c_int) -> c_int {
    // SAFETY: guaranteed by the caller, here and below.
    let passthrough = || unsafe { libc::syscall(libc::SYS_unlinkat, directory, path, flags) as c_int };
    let found = state().and_then(|state| unsafe { Some((state, state.resolve(directory, path)?)) });
    let Some((state, data_path)) = found else { return passthrough() };
    let mut inner = state.lock();
    if let Some(found) = system::stat_at(&data_path.path).filter(|_| state.is_recording()) {
        let of = data_path.directory();
        let file = found.st_ino;
        let is_directory = flags & libc::AT_REMOVEDIR != 0;
        if !is_directory {
            state.hold(&mut inner, &data_path.path, file, of);
        }
        state.record(&mut inner, &Record::Removed { directory: of, name: data_path.name(), file, is_directory });
        let done = passthrough();
        if done == 0 && is_directory {
            // A new directory may reuse the inode, and its sync must not release the files held for this one.
            State::reassign_held(&mut inner, file, of);
        }
        return done;
    }
    passthrough()
}

/// # Safety
/// As `renameat2`.
pub unsafe fn rename(
    from_directory: c_int,
    from: *const c_char,
    to_directory: c_int,
    to: *const c_char,
    flags: c_uint,
) -> c_int {
    // SAFETY: guaranteed by the caller, here and below.
    let passthrough =
        || unsafe { libc::syscall(libc::SYS_renameat2, from_directory, from, to_directory, to, flags) as c_int };
    let found = state().and_then(|state| unsafe {
        Some((state, state.resolve(from_directory, from)?, state.resolve(to_directory, to)?))
    });
    let Some((state, old, new)) = found else { return passthrough() };
    if flags & libc::RENAME_EXCHANGE != 0 {
        state.unmodelled(Unmodelled::Exchange);
        return passthrough();
    }
    let mut inner = state.lock();
    let existing = system::stat_at(&new.path);
    if existing.is_some() && flags & libc::RENAME_NOREPLACE != 0 {
        return passthrough();
    }
    if let Some(found) = system::stat_at(&old.path).filter(|_| state.is_recording()) {
        let replaced = existing.map_or(0, |existing| existing.st_ino);
        let is_file = existing.is_some_and(|existing| existing.st_mode & libc::S_IFMT == libc::S_IFREG);
        if is_file {
            state.hold(&mut inner, &new.path, replaced, new.directory());
        }
        let record = Record::Renamed {
            from: (old.directory(), old.name()),
            to: (new.directory(), new.name()),
            file: found.st_ino,
            replaced,
        };
        state.record(&mut inner, &record);
    }
    passthrough()
}

/// # Safety
/// As `linkat`.
pub unsafe fn link(
    from_directory: c_int,
    from: *const c_char,
    to_directory: c_int,
    to: *const c_char,
    flags: c_int,
) -> c_int {
    // SAFETY: guaranteed by the caller, here and below.
    let passthrough =
        || unsafe { libc::syscall(libc::SYS_linkat, from_directory, from, to_directory, to, flags) as c_int };
    let found = state().and_then(|state| unsafe {
        Some((state, state.resolve(from_directory, from)?, state.resolve(to_directory, to)?))
    });
    let Some((state, old, new)) = found else { return passthrough() };
    let mut inner = state.lock();
    let file = system::stat_at(&old.path).map(|found| found.st_ino);
    if let (Some(file), None) = (file, system::stat_at(&new.path)) {
        state.record(&mut inner, &Record::Linked { directory: new.directory(), name: new.name(), file });
    }
    passthrough()
}

/// # Safety
/// As `mkdirat`.
pub unsafe fn make_directory(directory: c_int, path: *const c_char, mode: mode_t) -> c_int {
    // SAFETY: guaranteed by the caller, here and below.
    let passthrough = || unsafe { libc::syscall(libc::SYS_mkdirat, directory, path, mode) as c_int };
    let found = state().and_then(|state| unsafe { Some((state, state.resolve(directory, path)?)) });
    let Some((state, data_path)) = found else { return passthrough() };
    let mut inner = state.lock();
    if system::stat_at(&data_path.path).is_some() {
        return passthrough();
    }
    if state.fires(Fault::DiskFull, data_path.part).is_some() {
        state.count(Counter::RoomRefused, 1);
        return system::fail(libc::ENOSPC);
    }
    // The data directory's own entry is in a parent that is never rolled back.
    if data_path.directory() != 0 && !state.is_data(&data_path) {
        let directory = data_path.directory();
        let name = data_path.name();
        state.record(&mut inner, &Record::Created { directory, name, is_directory: true });
        let done = passthrough();
        if let Some(created) = system::stat_at(&data_path.path).filter(|_| done == 0) {
            // From here on the inode refers to this directory, whatever used it before.
            state.record(&mut inner, &Record::Born { file: created.st_ino });
        }
        return done;
    }
    passthrough()
}
