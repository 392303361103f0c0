//! The fake cluster's `Admin` gRPC service.

use super::{Fault, ScriptedError, recovery, service::FakeNode, unserved};
use kvorum_api::proto;
use proto::admin_server::Admin;
use tonic::{Code, Request, Response, Status};

/// The fake cluster is in the middle of a rolling upgrade, and has none of the newest features.
const FEATURE_VERSION: u32 = 6;

#[tonic::async_trait]
impl Admin for FakeNode {
    fixed_results! {
        list_torn(ListTornRequest) -> ListTornReply = Ok(proto::ListTornReply { known: true, ..Default::default() });
        scrub(ScrubRequest) -> ScrubReply = Err(unserved());
        split_shard(SplitRequest) -> SplitReply = Err(unserved());
        unpin_leader(UnpinRequest) -> UnpinReply = Err(unserved());
    }

    async fn node_status(
        &self,
        _request: Request<proto::NodeStatusRequest>,
    ) -> Result<Response<proto::NodeStatusReply>, Status> {
        let world = self.world.lock();
        let is_leader = world.leader == Some(self.node);
        let replica = proto::ReplicaStatus {
            keyspace: "default".to_owned(),
            shard: 1,
            replica: self.node as u64 + 1,
            role: if is_leader { "leader" } else { "follower" }.to_owned(),
            term: 2,
            applied_index: world.shards[0].index,
            rolling_hash: "abcdef0123456789".to_owned(),
            staleness_ms: is_leader.then_some(0),
            ..Default::default()
        };
        Ok(Response::new(proto::NodeStatusReply {
            cluster: "00112233445566778899aabbccddeeff".to_owned(),
            node: self.node as u64 + 1,
            start_count: 1,
            build: "fake".to_owned(),
            ready: true,
            workers: vec![
                proto::WorkerStatus {
                    name: "hello".to_owned(),
                    state: "idle".to_owned(),
                    runs: 7,
                    ..Default::default()
                },
                proto::WorkerStatus {
                    name: "founding".to_owned(),
                    state: "idle".to_owned(),
                    runs: 8,
                    last_error: "node 2 has not answered".to_owned(),
                    last_error_ms_ago: Some(3_600_000),
                },
            ],
            replicas: vec![replica],
            journal: Some(proto::JournalStatus {
                segments: 2,
                bytes: 128 << 20,
                last_synced_batch: 9,
                ..Default::default()
            }),
            ..Default::default()
        }))
    }

    async fn list_nodes(&self, _: Request<proto::ListNodesRequest>) -> Result<Response<proto::ListNodesReply>, Status> {
        let world = self.world.lock();
        let node = |(node, address): (usize, &String)| proto::NodeDescription {
            id: node as u64 + 1,
            client: address.clone(),
            liveness: "alive".to_owned(),
            // A node reports only its own start count.
            start_count: (node == 0).then_some(4),
            ..Default::default()
        };
        let nodes = world.addresses.iter().enumerate().map(node).collect();
        Ok(Response::new(proto::ListNodesReply {
            nodes,
            map_revision: world.revision,
            feature_version: FEATURE_VERSION,
        }))
    }

    async fn capabilities(
        &self,
        _: Request<proto::CapabilitiesRequest>,
    ) -> Result<Response<proto::CapabilitiesReply>, Status> {
        let row = proto::Capability { feature: "scan".to_owned(), cp: "yes".to_owned(), ap: "yes".to_owned() };
        Ok(Response::new(proto::CapabilitiesReply { rows: vec![row] }))
    }

    async fn list_operators(
        &self,
        request: Request<proto::ListOperatorsRequest>,
    ) -> Result<Response<proto::ListOperatorsReply>, Status> {
        let request = request.into_inner();
        let world = self.world.lock();
        let is_requested = |operator: &&proto::OperatorDescription| {
            let is_named = request.ids.is_empty() || request.ids.contains(&operator.id);
            is_named && (request.all || !request.ids.is_empty() || operator.ended_ms.is_none())
        };
        let operators = world.operators.iter().filter(is_requested).cloned().collect();
        Ok(Response::new(proto::ListOperatorsReply { operators, map_revision: world.revision }))
    }

    async fn move_replica(
        &self,
        request: Request<proto::MoveReplicaRequest>,
    ) -> Result<Response<proto::ChangeReply>, Status> {
        self.apply_fault()?;
        let request = request.into_inner();
        if request.dry_run {
            return Ok(Response::new(dry_run_reply(&request)));
        }
        // The move stays running until it is cancelled.
        Ok(Response::new(self.add_operator("move", request.shard, (Some(request.from_node), request.to_node), false)))
    }

    async fn transfer_leader(
        &self,
        request: Request<proto::TransferLeaderRequest>,
    ) -> Result<Response<proto::ChangeReply>, Status> {
        self.apply_fault()?;
        let request = request.into_inner();
        if request.dry_run {
            return Ok(Response::new(proto::ChangeReply::default()));
        }
        let to = request.to_node.max(1);
        self.world.lock().leaders.insert(request.shard, usize::try_from(to).unwrap() - 1);
        Ok(Response::new(self.add_operator("lead", request.shard, (None, to), true)))
    }

    async fn upgrade_status(
        &self,
        _: Request<proto::UpgradeStatusRequest>,
    ) -> Result<Response<proto::UpgradeReply>, Status> {
        Ok(Response::new(proto::UpgradeReply {
            behaviour: FEATURE_VERSION,
            newest: FEATURE_VERSION,
            ..Default::default()
        }))
    }

    async fn finalize_upgrade(
        &self,
        _: Request<proto::FinalizeUpgradeRequest>,
    ) -> Result<Response<proto::UpgradeReply>, Status> {
        self.apply_fault()?;
        Ok(Response::new(proto::UpgradeReply {
            behaviour: FEATURE_VERSION,
            newest: FEATURE_VERSION,
            ..Default::default()
        }))
    }

    async fn foresee_recovery(
        &self,
        request: Request<proto::ForeseeRecoveryRequest>,
    ) -> Result<Response<proto::RecoveryPlan>, Status> {
        Ok(Response::new(recovery::forecast(&request.into_inner().lost)))
    }

    async fn recover(
        &self,
        request: Request<proto::RecoverRequest>,
    ) -> Result<Response<proto::RecoveryDescription>, Status> {
        self.apply_fault()?;
        Ok(Response::new(recovery::description(request.into_inner().lost)))
    }

    async fn list_recoveries(
        &self,
        _: Request<proto::ListRecoveriesRequest>,
    ) -> Result<Response<proto::ListRecoveriesReply>, Status> {
        let recoveries = vec![recovery::description(vec![2, 3])];
        Ok(Response::new(proto::ListRecoveriesReply { recoveries, map_revision: 1 }))
    }

    async fn start_repair(
        &self,
        request: Request<proto::StartRepairRequest>,
    ) -> Result<Response<proto::StartRepairReply>, Status> {
        let request = request.into_inner();
        if !self.world.lock().is_leaderless(&request.keyspace) {
            let error = ScriptedError::new(Code::InvalidArgument, "INVALID", &[("effect", "none"), ("retry", "never")]);
            return Err(error.status());
        }
        let shards = if request.shards.is_empty() { vec![1] } else { request.shards };
        Ok(Response::new(proto::StartRepairReply { shards }))
    }

    async fn cancel_operator(
        &self,
        request: Request<proto::CancelOperatorRequest>,
    ) -> Result<Response<proto::ChangeReply>, Status> {
        let id = request.into_inner().id;
        let mut world = self.world.lock();
        let Some(operator) = world.operators.iter_mut().find(|operator| operator.id == id) else {
            return Err(
                ScriptedError::new(Code::NotFound, "NOT_FOUND", &[("effect", "none"), ("retry", "never")]).status()
            );
        };
        operator.state = "cancelled".to_owned();
        operator.ended_ms = Some(2);
        let operator = Some(operator.clone());
        Ok(Response::new(proto::ChangeReply { operator, ..proto::ChangeReply::default() }))
    }

    async fn change_node(
        &self,
        request: Request<proto::ChangeNodeRequest>,
    ) -> Result<Response<proto::ChangeReply>, Status> {
        self.apply_fault()?;
        let request = request.into_inner();
        let node = proto::NodeDescription { id: request.node, state: request.state.clone(), ..Default::default() };
        let node = (request.state != "forgotten" && !request.dry_run).then_some(node);
        Ok(Response::new(proto::ChangeReply { node, ..proto::ChangeReply::default() }))
    }
}

/// The reply to a dry run of a move.
fn dry_run_reply(request: &proto::MoveReplicaRequest) -> proto::ChangeReply {
    let one = proto::PlannedMove {
        shard: request.shard,
        keyspace: "default".to_owned(),
        task: "move".to_owned(),
        from_node: Some(request.from_node),
        to_node: Some(request.to_node),
        bytes: Some(3 << 20),
        spare_before: 1,
        spare_meanwhile: 0,
    };
    proto::ChangeReply { moves: vec![one], held_up: vec!["shard 9: waits its turn".to_owned()], ..Default::default() }
}

impl FakeNode {
    fn add_operator(&self, task: &str, shard: u64, nodes: (Option<u64>, u64), is_done: bool) -> proto::ChangeReply {
        let mut world = self.world.lock();
        let operator = proto::OperatorDescription {
            id: world.operators.len() as u64 + 1,
            shard,
            keyspace: "default".to_owned(),
            task: task.to_owned(),
            from_node: nodes.0,
            to_node: Some(nodes.1),
            origin: "user".to_owned(),
            cause: "asked for".to_owned(),
            state: if is_done { "done" } else { "running" }.to_owned(),
            created_ms: 1,
            ended_ms: is_done.then_some(2),
            waits_for: if is_done { "" } else { "replica 7 has not answered yet" }.to_owned(),
            ..proto::OperatorDescription::default()
        };
        world.operators.push(operator.clone());
        proto::ChangeReply { operator: Some(operator), ..proto::ChangeReply::default() }
    }

    /// Applies the next scripted fault to an admin request.
    pub fn apply_fault(&self) -> Result<(), Status> {
        match self.next_fault() {
            Some(Fault::Refuse(error)) => Err(error.status()),
            Some(_) => Err(Status::unavailable("connection lost by the script")),
            None => Ok(()),
        }
    }
}
