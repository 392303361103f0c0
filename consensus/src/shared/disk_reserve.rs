//! The part of a full disk's remaining space that followers may use to catch up with deletes.

use std::sync::atomic::{AtomicU64, Ordering};

/// What may be used however little space is left, once each time that the disk fills. It fits into the journal's
/// preallocated segments and the write buffer.
const RESERVE_BYTES_MIN: u64 = 1 << 20;

/// Bytes that all followers of a node may still write although the disk counts as full.
pub(crate) struct DiskReserve(AtomicU64);

impl Default for DiskReserve {
    fn default() -> Self {
        DiskReserve(AtomicU64::new(RESERVE_BYTES_MIN))
    }
}

impl DiskReserve {
    /// Sets the reserve from a new measurement of the disk.
    pub(crate) fn set(&self, bytes: u64) {
        let renew = |left: u64| Some(bytes.max(left.min(RESERVE_BYTES_MIN)));
        let _ = self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, renew);
    }

    /// Takes `bytes` from the reserve. Returns false, and takes nothing, if it has less.
    pub(crate) fn take(&self, bytes: u64) -> bool {
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(bytes)).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minimum_is_renewed_only_after_the_disk_had_space() {
        let reserve = DiskReserve::default();
        reserve.set(1 << 30);
        reserve.set(0);
        assert!(!reserve.take(RESERVE_BYTES_MIN + 1));
        assert!(reserve.take(RESERVE_BYTES_MIN));
        reserve.set(0);
        assert!(!reserve.take(1));
        reserve.set(1 << 30);
        reserve.set(0);
        assert!(reserve.take(RESERVE_BYTES_MIN));
    }
}
