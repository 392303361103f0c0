//! Creating, renewing, releasing and listing snapshots.
//!
//! | call | needs |
//! |---|---|
//! | create; renew one without a name | the right to read some key of each of its keyspaces |
//! | renew or release a named one | that, and to be its owner or an administrator of all its keyspaces |
//! | list | shows the caller's own, and those of the keyspaces that it administers |
//!
//! **Invariant.** An id can be made up, so no reply names a keyspace of it that the caller may not list.

use super::AdminCall;
use crate::{
    access::{Authorizer, Need},
    error::Error,
    frontend::{Cost, Deadline, Frontend, Intent, Pass, convert::malformed, router::Keyspace},
    observability::metrics::Op,
    services::snapshot::{
        moment::{check_cluster, check_moment, not_found, parse_id, refresh_map},
        read_at,
    },
    text::quoted,
};
use kvorum_api::{
    KeyspaceId, Mode, Permission, ReadAt, Refused, SnapshotId, Stamp, proto,
    snapshot::{SNAPSHOT_KEEP_DEFAULT, SNAPSHOT_KEYSPACES_MAX},
};
use kvorum_consensus::snapshot::{OpenRequest, SnapshotError, SnapshotInfo};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// A call that has passed the gate.
struct OpenCall<'a> {
    frontend: &'a Frontend,
    authorizer: Authorizer<'a>,
    deadline: Deadline,
    _pass: Pass,
}

pub async fn create(call: &AdminCall, request: proto::CreateSnapshotRequest) -> Result<proto::SnapshotInfo, Error> {
    counted(call, async { OpenCall::admit(call, &request.keyspaces)?.create(&request).await }).await
}

pub async fn renew(call: &AdminCall, request: proto::RenewSnapshotRequest) -> Result<proto::SnapshotInfo, Error> {
    counted(call, async { OpenCall::admit(call, &[])?.renew(&request).await }).await
}

pub async fn release(
    call: &AdminCall,
    request: proto::ReleaseSnapshotRequest,
) -> Result<proto::ReleaseSnapshotReply, Error> {
    let existed = counted(call, async { OpenCall::admit(call, &[])?.release(&request.id).await }).await?;
    Ok(proto::ReleaseSnapshotReply { existed })
}

pub async fn list(call: &AdminCall, request: proto::ListSnapshotsRequest) -> Result<proto::ListSnapshotsReply, Error> {
    counted(call, async { OpenCall::admit(call, &request.keyspaces)?.list(&request.keyspaces).await }).await
}

async fn counted<T>(call: &AdminCall, work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let started = Instant::now();
    let result = Box::pin(work).await;
    call.frontend().metrics.record_result(Op::Snapshot, started, &result);
    result
}

impl<'a> OpenCall<'a> {
    /// An id states no names, so the gate has nothing to judge for it, and `authorize_id` does that.
    fn admit(call: &'a AdminCall, names: &[String]) -> Result<Self, Error> {
        check_count(names.len())?;
        let frontend = call.frontend();
        let authorizer = call.caller.authorizer()?;
        let cost = Cost::request(names.iter().map(String::len).sum());
        let pass = frontend.admit(&authorizer, names.iter().map(|name| Intent::ReadSome(name)), cost)?;
        Ok(OpenCall { frontend, authorizer, deadline: call.deadline(), _pass: pass })
    }

    async fn create(&self, request: &proto::CreateSnapshotRequest) -> Result<proto::SnapshotInfo, Error> {
        let frontend = self.frontend;
        let at = read_at(request.at.as_ref())?.unwrap_or(ReadAt::NewSnapshot);
        let mut keyspaces = self.keyspaces(&request.keyspaces).await?;
        if let ReadAt::Snapshot(id) = &at
            && request.keyspaces.is_empty()
        {
            check_cluster(frontend, id)?;
            keyspaces.retain(|keyspace| id.keyspaces.contains(&keyspace.row.id));
        }
        if keyspaces.is_empty() {
            let problem =
                "is empty, and there is no CP keyspace for it that the caller may read: see `kvctl keyspace list`";
            return Err(malformed("keyspaces", problem).into());
        }
        check_moment(frontend, &at, &keyspaces)?;
        let time_left = self.deadline.time_left();
        frontend.advance_clock(Stamp(request.stamp))?;
        let owner = if request.transient { None } else { Some(self.user().to_owned()) };
        let open = OpenRequest { keyspaces: ids_of(&keyspaces), at, keep: keep(request.keep_ms), owner };
        Ok(self.describe(frontend.node.snapshots().open(open, time_left).await?))
    }

    async fn renew(&self, request: &proto::RenewSnapshotRequest) -> Result<proto::SnapshotInfo, Error> {
        let id = parse_id("id", &request.id)?;
        self.authorize_id(&id).await?;
        let snapshots = self.frontend.node.snapshots();
        if id.hold.is_some() {
            self.authorize_change(&snapshots.describe(&id, self.deadline.time_left()).await?, "renew").await?;
        }
        Ok(self.describe(snapshots.renew(&id, keep(request.keep_ms), self.deadline.time_left()).await?))
    }

    async fn release(&self, id: &str) -> Result<bool, Error> {
        let id = parse_id("id", id)?;
        self.authorize_id(&id).await?;
        let snapshots = self.frontend.node.snapshots();
        match snapshots.describe(&id, self.deadline.time_left()).await {
            Ok(info) => self.authorize_change(&info, "release").await?,
            Err(SnapshotError::NotFound { .. }) => return Ok(false),
            Err(error) => return Err(error.into()),
        }
        Ok(snapshots.release(&id, self.deadline.time_left()).await?)
    }

    async fn list(&self, names: &[String]) -> Result<proto::ListSnapshotsReply, Error> {
        let keyspaces = ids_of(&self.keyspaces(names).await?);
        let list = self.frontend.node.snapshots().list(&keyspaces, self.deadline.time_left()).await?;
        let is_shown = |info: &SnapshotInfo| {
            info.owner == self.user() || self.names(&info.id).iter().any(|name| self.administers(name))
        };
        Ok(proto::ListSnapshotsReply {
            snapshots: list.snapshots.into_iter().filter(is_shown).map(|info| self.describe(info)).collect(),
            unreachable_shards: list.unreachable.iter().map(|shard| shard.0).collect(),
        })
    }

    /// The named keyspaces, each once; without names, every CP keyspace in which the caller may read.
    async fn keyspaces(&self, names: &[String]) -> Result<Vec<Arc<Keyspace>>, Error> {
        if names.is_empty() {
            refresh_map(self.frontend, self.deadline.time_left()).await;
            let table = self.frontend.router.table();
            let all = table.keyspaces().filter(|it| it.row.mode == Mode::Cp && self.authorizer.reads_in(&it.row.name));
            return Ok(all.cloned().collect());
        }
        let mut keyspaces = BTreeMap::new();
        for name in names {
            let table = self.frontend.table_with(name, self.deadline.time_left()).await?;
            keyspaces.insert(name, table.keyspace(name)?.clone());
        }
        Ok(keyspaces.into_values().collect())
    }

    /// Refuses an id of a keyspace in which the caller may read nothing.
    async fn authorize_id(&self, id: &SnapshotId) -> Result<(), Error> {
        check_cluster(self.frontend, id)?;
        if self.names(id).len() < id.keyspaces.len() {
            refresh_map(self.frontend, self.deadline.time_left()).await;
        }
        let names = self.names(id);
        if names.is_empty() {
            return Err(not_found("the keyspaces of the snapshot were dropped: take a new one"));
        }
        if !names.iter().all(|name| self.authorizer.reads_in(name)) {
            let what = "may not read in every keyspace of this snapshot: `kvctl auth whoami` lists its grants";
            return Err(self.authorizer.forbid(what).into());
        }
        Ok(())
    }

    /// Lets the owner change a named snapshot, or an administrator, whose act is audited.
    async fn authorize_change(&self, info: &SnapshotInfo, verb: &str) -> Result<(), Error> {
        if info.owner == self.user() {
            return Ok(());
        }
        if !self.names(&info.id).iter().all(|name| self.administers(name)) {
            let what =
                format!("may not {verb} this snapshot: only its owner may, or an administrator of its keyspaces");
            return Err(self.authorizer.forbid(&what).into());
        }
        self.authorizer.admit_change()?;
        let detail = format!("{verb} snapshot {} of user {}", info.id, quoted(&info.owner));
        self.authorizer.record_change(detail, false).await;
        Ok(())
    }

    fn user(&self) -> &str {
        self.authorizer.user().unwrap_or_default()
    }

    fn administers(&self, keyspace: &str) -> bool {
        self.authorizer.allows(Need::keyspace(Permission::Admin, keyspace))
    }

    /// The names of a snapshot's keyspaces, without those that are purged.
    fn names(&self, id: &SnapshotId) -> Vec<String> {
        let map = self.frontend.node.map();
        id.keyspaces.iter().filter_map(|keyspace| map.keyspaces.get(keyspace)).map(|row| row.name.clone()).collect()
    }

    fn describe(&self, info: SnapshotInfo) -> proto::SnapshotInfo {
        let mut keyspaces = self.names(&info.id);
        keyspaces.retain(|name| self.authorizer.lists(name));
        keyspaces.sort();
        proto::SnapshotInfo {
            id: info.id.to_string(),
            keyspaces,
            time_ms: info.id.stamp.ms(),
            expires_ms: info.expires_ms,
            owner: info.owner,
        }
    }
}

fn ids_of(keyspaces: &[Arc<Keyspace>]) -> Vec<KeyspaceId> {
    keyspaces.iter().map(|keyspace| keyspace.row.id).collect()
}

fn check_count(keyspaces: usize) -> Result<(), Refused> {
    if keyspaces <= SNAPSHOT_KEYSPACES_MAX {
        return Ok(());
    }
    Err(Refused::OverLimit {
        field: "keyspaces",
        actual: keyspaces as u64,
        limit: "snapshot_keyspaces_max",
        max: SNAPSHOT_KEYSPACES_MAX as u64,
        fix: "name the keyspaces that must be read together",
    })
}

fn keep(keep_ms: u64) -> Duration {
    if keep_ms == 0 { SNAPSHOT_KEEP_DEFAULT } else { Duration::from_millis(keep_ms) }
}
