//! Locks as single calls: they need the caller's own lease and grants, also while it waits.

use super::*;
use crate::cluster::{calls::refusal, wait_until};
use kvorum_api::proto;
use kvorum_client::txn::KeyRange;

async fn lock_request(secured: &Secured, who: &Who) -> proto::LockRequest {
    let request = proto::GrantLeaseRequest { keyspace: SHOP.to_owned(), ttl_ms: 3_600_000 };
    let lease: proto::Lease = secured.call(who, "Leases/GrantLease", request).await.unwrap();
    proto::LockRequest { keyspace: SHOP.to_owned(), name: "job".into(), lease: lease.id, ..Default::default() }
}

#[tokio::test]
async fn lock_needs_an_own_lease_and_a_wait_ends_with_its_grant() {
    let secured = Secured::start(1, "").await;
    let owner = Who::token(&secured.user("owner", read_write(SHOP, "job/")).await);
    let rival = Who::token(&secured.user("rival", read_write(SHOP, "job/")).await);
    let request = lock_request(&secured, &owner).await;
    let held: proto::LockReply = secured.call(&owner, "Leases/Lock", request.clone()).await.unwrap();
    assert_eq!(refusal(secured.call::<()>(&rival, "Leases/Lock", request.clone()).await).reason, "LEASE_NOT_FOUND");
    let proto::LockRequest { keyspace, name, lease, .. } = request;
    let unlock = proto::UnlockRequest { keyspace, name, lease, token: held.token };
    assert!(!secured.call::<proto::UnlockReply>(&rival, "Leases/Unlock", unlock.clone()).await.unwrap().released);

    let request = lock_request(&secured, &rival).await;
    let (ended, ()) = tokio::join!(secured.call::<()>(&rival, "Leases/Lock", request), async {
        let waiters = || secured.admin.transaction().scan(SHOP, KeyRange::prefix("job/queue/waiting"));
        wait_until("the waiter", async || waiters().await.unwrap().results.remove(0).entries.pop()).await;
        secured.admin.auth().revoke("rival", vec![grant(Action::Write, SHOP, "job/")]).await.unwrap();
    });
    assert_eq!(refusal(ended).reason, "DENIED");
    assert!(secured.call::<proto::UnlockReply>(&owner, "Leases/Unlock", unlock).await.unwrap().released);
}
