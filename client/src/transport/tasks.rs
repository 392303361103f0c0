//! The client's background tasks: streams, probes and clean-ups. They end with the client.

use parking_lot::Mutex;
use std::sync::Arc;
use tokio::task::JoinSet;

/// A handle to the tasks, which are aborted when the last handle is dropped. A task must not hold one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tasks {
    running: Arc<Mutex<JoinSet<()>>>,
}

impl Tasks {
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut running = self.running.lock();
        while running.try_join_next().is_some() {}
        running.spawn(task);
    }
}
