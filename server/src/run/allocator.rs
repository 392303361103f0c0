//! Returns the allocator's free pages to the system. By itself mimalloc keeps them for a second or longer.

#[expect(unsafe_code, reason = "the mimalloc crate has no interface to mi_collect")]
pub fn release_freed() {
    unsafe extern "C" {
        fn mi_collect(force: bool);
    }
    // SAFETY: this is the signature in `mimalloc.h`, and any thread may call it at any time.
    unsafe { mi_collect(true) }
}
