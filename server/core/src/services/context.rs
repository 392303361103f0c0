//! The components of a running node, as the adapters and the admin services receive them.

use super::{events::EventLog, query::Queries, readiness::Readiness, sinks::Sinks, watch::Watches};
use crate::{config::Config, frontend::Frontend};
use kvorum_api::StartCount;
use kvorum_consensus::node::NodeStatus;
use kvorum_storage::{Blocking, Engine, Journal};
use metrics_exporter_prometheus::PrometheusHandle;
use std::sync::Arc;
use tokio::time::Instant;

pub struct ServerContext {
    pub config: Config,
    pub frontend: Arc<Frontend>,
    pub journal: Arc<dyn Journal>,
    pub engine: Arc<dyn Engine>,
    /// The pool for blocking disk I/O.
    pub blocking: Blocking,
    pub watches: Arc<Watches>,
    pub events: Arc<EventLog>,
    /// Queries and columnar mirrors.
    pub queries: Arc<Queries>,
    pub readiness: Arc<Readiness>,
    pub sinks: Arc<Sinks>,
    pub recorder: PrometheusHandle,
    /// The start count of this boot.
    pub start: StartCount,
    pub started: Instant,
}

impl ServerContext {
    /// Returns the reasons why the node is not ready; empty if it is.
    #[must_use]
    pub fn unready_reasons(&self, status: &NodeStatus) -> Vec<String> {
        self.readiness.check(status).cp
    }
}
