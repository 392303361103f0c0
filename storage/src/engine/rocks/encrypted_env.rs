//! The RocksDB `Env` that encrypts every file with a [`FileCipher`], through the adapter in `encrypted_env.cc`.
//!
//! **Invariant.** The adapter owns one `FileCipher`, and frees it once neither the `Env` nor an open file uses it.

#![expect(unsafe_code, reason = "RocksDB's encrypted file system exists in C++ only")]

use super::file_cipher::{FileCipher, HEADER_BYTES};
use librocksdb_sys as ffi;
use rocksdb::Env;
use std::{
    ffi::{CStr, c_char, c_void},
    ptr, slice,
};

type Header = [u8; HEADER_BYTES];

/// The layout is that of `Callbacks` in `encrypted_env.cc`. A function returns null, or a static message.
#[repr(C)]
struct Callbacks {
    cipher: *mut c_void,
    header_bytes: usize,
    write_header: unsafe extern "C" fn(*mut c_void, *mut Header) -> *const c_char,
    apply_keystream: unsafe extern "C" fn(*mut c_void, *const Header, u64, *mut u8, usize) -> *const c_char,
    release: unsafe extern "C" fn(*mut c_void),
}

unsafe extern "C" {
    fn kvorum_create_encrypted_env(callbacks: *const Callbacks) -> *mut ffi::rocksdb_env_t;
}

pub(super) fn create(cipher: FileCipher) -> Env {
    let cipher = Box::into_raw(Box::new(cipher)).cast();
    let callbacks = Callbacks { cipher, header_bytes: HEADER_BYTES, write_header, apply_keystream, release };
    // SAFETY: the adapter copies `callbacks`, and returns a new `rocksdb_env_t`, which the `Env` alone owns.
    unsafe { Env::from_raw(kvorum_create_encrypted_env(&raw const callbacks)) }
}

fn message(result: Result<(), &'static CStr>) -> *const c_char {
    result.err().map_or(ptr::null(), CStr::as_ptr)
}

unsafe extern "C" fn write_header(cipher: *mut c_void, header: *mut Header) -> *const c_char {
    // SAFETY: `cipher` is the one from `create`, which is `Sync`. RocksDB's buffer has `header_bytes` bytes.
    unsafe { message((*cipher.cast::<FileCipher>()).new_header().map(|new| header.write(new))) }
}

unsafe extern "C" fn apply_keystream(
    cipher: *mut c_void,
    header: *const Header,
    offset: u64,
    data: *mut u8,
    bytes: usize,
) -> *const c_char {
    // SAFETY: `cipher` is the one from `create`, which is `Sync`. The adapter pads the header to `header_bytes`, and
    // passes no empty buffer. The calling thread has just filled `data`, and no other uses it.
    let (cipher, header, data) =
        unsafe { (&*cipher.cast::<FileCipher>(), &*header, slice::from_raw_parts_mut(data, bytes)) };
    message(cipher.apply_keystream(header, offset, data))
}

unsafe extern "C" fn release(cipher: *mut c_void) {
    // SAFETY: `cipher` came from `Box::into_raw` in `create`, and the adapter releases it once.
    drop(unsafe { Box::from_raw(cipher.cast::<FileCipher>()) });
}
