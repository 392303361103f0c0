//! The rules of one map revision, prepared for lookup: each user and token with the grants in effect.

use super::{
    change::CLUSTER_KEY_USER,
    grant::{Need, intersection},
    quota::Usage,
    rows::{Rules, digest_id},
};
use kvorum_api::{
    Permission,
    proto::{Grant, RoleDescription},
};
use prost::Message as _;
use std::{collections::BTreeMap, sync::Arc};

/// Who a request acts as.
#[derive(Debug)]
pub struct Principal {
    /// The user's name; `None` for an anonymous caller and for a node.
    pub name: Option<Arc<str>>,
    pub grants: Vec<Grant>,
    /// Separates its request ids from those of other users and of tokens with another scope.
    pub id_space: u128,
    /// 0 = no quota.
    pub requests_per_second: u64,
    /// Shared by a user and its tokens; `None` if nothing is counted.
    pub usage: Option<Arc<Usage>>,
}

impl Principal {
    /// A principal with every right and no quota.
    pub(super) fn unrestricted(name: Option<&str>) -> Arc<Self> {
        Arc::new(Principal {
            name: name.map(Arc::from),
            grants: vec![Need::cluster(Permission::Admin).to_grant()],
            id_space: name.map_or(0, |name| id_space(name, &[])),
            requests_per_second: 0,
            usage: None,
        })
    }
}

fn id_space(name: &str, scope: &[Grant]) -> u128 {
    digest_id(&[&RoleDescription { name: name.to_owned(), grants: scope.to_vec() }.encode_to_vec()])
}

/// The rules and their principals.
pub struct Policy {
    pub rules: Rules,
    pub(super) users: BTreeMap<String, Arc<Principal>>,
    pub(super) tokens: BTreeMap<String, Arc<Principal>>,
    pub(super) unnamed: Arc<Principal>,
    pub(super) cluster_key: Arc<Principal>,
}

impl Policy {
    /// Users keep their usage from `previous`. While access control is off, every user has every right.
    pub(super) fn new(mut rules: Rules, previous: Option<&Policy>) -> Self {
        // A node of the last release revokes a certificate without its tokens.
        rules.revoke_tokens_of_revoked_certificates();
        let unnamed = Principal::unrestricted(None);
        let users = rules.users.iter().map(|(name, user)| {
            let usage = previous.and_then(|previous| previous.users.get(name)?.usage.clone());
            let principal = Principal {
                name: Some(name.as_str().into()),
                grants: if rules.enabled { rules.grants_of(name) } else { unnamed.grants.clone() },
                id_space: id_space(name, &[]),
                requests_per_second: user.description.requests_per_second,
                usage: Some(usage.unwrap_or_default()),
            };
            (name.clone(), Arc::new(principal))
        });
        let users: BTreeMap<_, _> = users.collect();
        let tokens = rules.tokens.iter().filter_map(|(id, token)| {
            let user = users.get(&token.description.user)?;
            let scope = &token.description.scope;
            let narrowed = || Principal {
                name: user.name.clone(),
                grants: intersection(&user.grants, scope),
                id_space: id_space(&token.description.user, scope),
                requests_per_second: user.requests_per_second,
                usage: user.usage.clone(),
            };
            Some((id.clone(), if scope.is_empty() { user.clone() } else { Arc::new(narrowed()) }))
        });
        let tokens = tokens.collect();
        Policy { rules, users, tokens, unnamed, cluster_key: Principal::unrestricted(Some(CLUSTER_KEY_USER)) }
    }
}
