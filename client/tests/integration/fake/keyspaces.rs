//! The fake cluster's `Keyspaces` gRPC service. Its keyspaces have a name and no further settings.

use super::{FakeState, ScriptedError, service::FakeNode, unserved};
use kvorum_api::proto;
use proto::keyspaces_server::Keyspaces;
use tonic::{Code, Request, Response, Status};

#[tonic::async_trait]
impl Keyspaces for FakeNode {
    fixed_results! {
        describe_bound(DescribeBoundRequest) -> BoundDescription = Ok(proto::BoundDescription::default());
        describe_history(DescribeHistoryRequest) -> HistoryDescription = Ok(proto::HistoryDescription::default());
        list_drops(ListDropsRequest) -> ListDropsReply = Ok(proto::ListDropsReply::default());
        list_indexes(ListIndexesRequest) -> ListIndexesReply = Ok(proto::ListIndexesReply::default());
        list_options(ListOptionsRequest) -> ListOptionsReply = Ok(proto::ListOptionsReply::default());
        list_placements(PlacementsRequest) -> PlacementsReply = Ok(proto::PlacementsReply::default());
        zone_lag(ZoneLagRequest) -> ZoneLagReply = Ok(proto::ZoneLagReply::default());
        cancel_conversion(ConversionRequest) -> ConversionStatus = Err(unserved());
        convert(ConvertRequest) -> ConvertReply = Err(unserved());
        create_index(CreateIndexRequest) -> IndexDescription = Err(unserved());
        describe_conversion(ConversionRequest) -> ConversionStatus = Err(unserved());
        drop_index(DropIndexRequest) -> DropIndexReply = Err(unserved());
        mirrors(MirrorsRequest) -> MirrorsReply = Err(unserved());
        purge(PurgeRequest) -> PurgeReply = Err(unserved());
        row_cache_stats(RowCacheStatsRequest) -> RowCacheStatsReply = Err(unserved());
        undrop(UndropRequest) -> KeyspaceDescription = Err(unserved());
    }

    async fn list(
        &self,
        request: Request<proto::ListKeyspacesRequest>,
    ) -> Result<Response<proto::ListKeyspacesReply>, Status> {
        let names = request.into_inner().names;
        // Commands look up their keyspace first. Faults are meant for the request after that.
        if names.is_empty() {
            self.apply_fault()?;
        }
        let world = self.world.lock();
        let is_requested = |name: &str| names.is_empty() || names.iter().any(|requested| requested == name);
        let keyspaces = world.keyspaces.iter().filter(|(name, _)| is_requested(name));
        let keyspaces = keyspaces.map(|(name, _)| describe(&world, name)).collect();
        Ok(Response::new(proto::ListKeyspacesReply { keyspaces, map_revision: world.revision }))
    }

    async fn create(
        &self,
        request: Request<proto::ChangeKeyspaceRequest>,
    ) -> Result<Response<proto::KeyspaceDescription>, Status> {
        let request = request.into_inner();
        self.world.lock().changes += 1;
        self.apply_fault()?;
        let mut world = self.world.lock();
        if world.keyspaces.iter().any(|(name, _)| *name == request.name) {
            return Err(
                ScriptedError::new(Code::AlreadyExists, "EXISTS", &[("effect", "none"), ("retry", "never")]).status()
            );
        }
        world.keyspaces.push((request.name.clone().leak(), "cp"));
        world.revision += 1;
        Ok(Response::new(proto::KeyspaceDescription { spec: request.spec, ..describe(&world, &request.name) }))
    }

    async fn alter(
        &self,
        request: Request<proto::ChangeKeyspaceRequest>,
    ) -> Result<Response<proto::KeyspaceDescription>, Status> {
        let request = request.into_inner();
        let world = self.world.lock();
        require_keyspace(&world, &request.name)?;
        Ok(Response::new(proto::KeyspaceDescription { spec: request.spec, ..describe(&world, &request.name) }))
    }

    async fn drop(&self, request: Request<proto::DropWithRequest>) -> Result<Response<proto::DropWithReply>, Status> {
        let request = request.into_inner();
        let mut world = self.world.lock();
        require_keyspace(&world, &request.name)?;
        world.keyspaces.retain(|(name, _)| *name != request.name);
        world.revision += 1;
        Ok(Response::new(proto::DropWithReply {
            id: world.keyspace,
            map_revision: world.revision,
            ..Default::default()
        }))
    }
}

fn require_keyspace(world: &FakeState, name: &str) -> Result<(), Status> {
    if world.keyspaces.iter().any(|(known, _)| *known == name) {
        return Ok(());
    }
    Err(ScriptedError::new(Code::NotFound, "NOT_FOUND", &[("effect", "none"), ("retry", "never")]).status())
}

fn describe(world: &FakeState, name: &str) -> proto::KeyspaceDescription {
    proto::KeyspaceDescription {
        name: name.to_owned(),
        id: world.keyspace,
        map_revision: world.revision,
        ..Default::default()
    }
}
