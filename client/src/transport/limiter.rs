//! Per-node in-flight limit (bulkhead).
//!
//! **Invariant.** The operations and bytes that one slow node can tie up are bounded. An operation larger than the byte
//! limit is admitted only on its own. A repeat may exceed the limit, and then keeps new operations out.

use crate::failure::Failure;
use parking_lot::Mutex;
use std::sync::Arc;

#[derive(Debug, Default)]
struct Load {
    operations: usize,
    bytes: usize,
}

/// Admits operations to one node.
#[derive(Debug)]
pub(crate) struct InflightLimiter {
    load: Mutex<Load>,
    operations_max: usize,
    bytes_max: usize,
}

/// Capacity for one operation, released on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    limiter: Arc<InflightLimiter>,
    bytes: usize,
}

impl InflightLimiter {
    pub(crate) fn new(operations_max: usize, bytes_max: usize) -> Arc<Self> {
        Arc::new(InflightLimiter { load: Mutex::default(), operations_max, bytes_max })
    }

    /// Acquires capacity for an operation of `bytes`. Yields on rejection, so that a caller retrying in a tight loop
    /// cannot starve the operations in flight.
    ///
    /// # Errors
    /// A limit is reached; the failure names it.
    pub(crate) async fn acquire(self: &Arc<Self>, bytes: usize, node: &str) -> Result<Permit, Failure> {
        let admitted = self.try_acquire(bytes, node);
        if admitted.is_err() {
            tokio::task::yield_now().await;
        }
        admitted
    }

    /// Counts the repeat of an operation that was admitted before. Refusing it would leave its outcome unknown.
    pub(crate) fn acquire_again(self: &Arc<Self>, bytes: usize) -> Permit {
        let mut load = self.load.lock();
        load.operations += 1;
        load.bytes += bytes;
        Permit { limiter: self.clone(), bytes }
    }

    pub(crate) fn try_acquire(self: &Arc<Self>, bytes: usize, node: &str) -> Result<Permit, Failure> {
        let mut load = self.load.lock();
        if load.operations >= self.operations_max {
            return Err(Failure::overloaded("in_flight_operations_max", self.operations_max, node));
        }
        if load.bytes > 0 && load.bytes + bytes > self.bytes_max {
            return Err(Failure::overloaded("in_flight_bytes_max", self.bytes_max, node));
        }
        load.operations += 1;
        load.bytes += bytes;
        drop(load);
        Ok(Permit { limiter: self.clone(), bytes })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut load = self.limiter.load.lock();
        load.operations -= 1;
        load.bytes -= self.bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FailureKind;
    use kvorum_api::Effect;

    #[test]
    fn rejection_names_the_limit_and_capacity_is_released() {
        let limiter = InflightLimiter::new(2, 100);
        let first = limiter.try_acquire(60, "n1").unwrap();
        let refused = limiter.try_acquire(41, "n1").unwrap_err();
        assert_eq!((refused.limit.as_deref(), refused.kind), (Some("in_flight_bytes_max"), FailureKind::Throttled));
        assert_eq!(refused.effect, Effect::None);
        let second = limiter.try_acquire(40, "n1").unwrap();
        let refused = limiter.try_acquire(0, "n1").unwrap_err();
        assert_eq!(refused.limit.as_deref(), Some("in_flight_operations_max"));
        drop((first, second));
        let alone = limiter.try_acquire(1_000, "n1").unwrap();
        assert!(limiter.try_acquire(1, "n1").is_err(), "an oversized operation is admitted alone");
        drop(alone);
    }

    #[test]
    fn repeat_exceeds_the_limit_and_keeps_new_operations_out() {
        let limiter = InflightLimiter::new(1, 100);
        let first = limiter.try_acquire(1, "n1").unwrap();
        let repeat = limiter.acquire_again(1);
        drop(first);
        assert!(limiter.try_acquire(1, "n1").is_err());
        drop(repeat);
        assert!(limiter.try_acquire(1, "n1").is_ok());
    }

    /// The retrying caller and the permit holder share one thread.
    #[tokio::test]
    async fn tight_retry_loop_does_not_starve_permit_holders() {
        let limiter = InflightLimiter::new(1, 100);
        let held = limiter.try_acquire(1, "n1").unwrap();
        let mut releaser = tokio::task::JoinSet::new();
        releaser.spawn(async move { drop(held) });
        let retrying = async {
            for attempt in 0..1_000 {
                if limiter.acquire(1, "n1").await.is_ok() {
                    return attempt;
                }
            }
            panic!("the permit was never released");
        };
        assert!(retrying.await > 0);
        releaser.join_all().await;
    }
}
