//! The scrub, by which each node verifies the checksums of its table files.

use super::{status::broadcast, stub};
use crate::{admin::Admin, failure::Failure, kv::write::with_timeout};
use kvorum_api::proto;

/// One node's answer.
#[derive(Debug)]
#[non_exhaustive]
pub struct ScrubReport {
    /// The address the request was sent to.
    pub address: String,
    /// The node's newest pass, or why it did not answer.
    pub progress: Result<ScrubProgress, Failure>,
}

/// The progress of a pass over a node's files.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ScrubProgress {
    /// The node's id.
    pub node: u64,
    /// `none` since the node started, `running`, `done`, or `failed` if it ended with problems.
    pub state: String,
    /// The size of the files that it has read.
    pub verified_bytes: u64,
    /// The size of all files when it began.
    pub total_bytes: u64,
    /// The first files that are damaged, or could not be checked.
    pub problems: Vec<String>,
}

impl Admin {
    /// Begins a scrub on every node, in place of one that is under way. A node repairs the damage that it finds.
    pub async fn start_scrub(&self) -> Vec<ScrubReport> {
        self.scrub(proto::ScrubRequest { start: true }).await
    }

    /// The newest scrub of every node.
    pub async fn scrub_status(&self) -> Vec<ScrubReport> {
        self.scrub(proto::ScrubRequest { start: false }).await
    }

    async fn scrub(&self, request: proto::ScrubRequest) -> Vec<ScrubReport> {
        let send = async |channel, budget| stub(channel).scrub(with_timeout(request, budget)).await;
        let mut reports = Vec::new();
        for (address, reply) in broadcast(self.inner(), self.timeout(), send).await {
            let progress = reply.map(|proto::ScrubReply { node, state, verified_bytes, total_bytes, problems }| {
                ScrubProgress { node, state, verified_bytes, total_bytes, problems }
            });
            reports.push(ScrubReport { address: address.to_string(), progress });
        }
        reports
    }
}
