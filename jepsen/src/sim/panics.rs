//! Records panics as violations, including those that the runtime catches in tasks.
//!
//! A task's panic only shows as a closed channel. The simulation is single-threaded, so any panic on this thread
//! belongs to the current run. The previous panic hook is still called.

use std::{
    cell::RefCell,
    panic::{set_hook, take_hook},
    sync::Once,
};

thread_local! {
    static SEEN: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Installs the panic hook, once per process.
pub fn install_hook() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let before = take_hook();
        set_hook(Box::new(move |panic| {
            let what = panic.payload_as_str().unwrap_or("no message");
            let at = panic.location().map(|at| format!("{}:{}", at.file(), at.line())).unwrap_or_default();
            SEEN.with_borrow_mut(|seen| seen.push(format!("panic at {at}: {what}")));
            before(panic);
        }));
    });
}

/// Returns and clears the panics recorded on this thread.
#[must_use]
pub fn take() -> Vec<String> {
    SEEN.take()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_in_task_is_recorded_once() {
        install_hook();
        let _ = take();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let mut tasks = tokio::task::JoinSet::new();
            tasks.spawn(async { assert_eq!(1, 2, "an invariant") });
            assert!(tasks.join_next().await.unwrap().is_err());
        });
        let seen = take();
        assert!(seen.len() == 1 && seen[0].contains("an invariant"), "{seen:?}");
        assert!(take().is_empty());
    }
}
