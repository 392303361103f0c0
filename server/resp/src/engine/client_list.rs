//! The node's open connections, for `CLIENT LIST`. It keeps only the fields that few commands change.
//!
//! **Invariant.** Only an administrator sees the connections of another user, or of a token with another scope.

use super::{blocking::Presence, client::Client};
use crate::reply::{Error, Reply, Result};
use bytes::Bytes;
use kvorum_api::Permission;
use kvorum_server_core::{
    access::{Credential, Need},
    tls::ClientConnection,
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};
use tokio::time::Instant;

/// What Redis calls the user of a connection that names none.
pub const DEFAULT_USER: &str = "default";

struct ListedClient {
    address: String,
    opened: Instant,
    name: String,
    user: Option<String>,
    /// The id space of the connection's user; 0 without a valid credential.
    id_space: u128,
    presence: Arc<Presence>,
}

/// The open connections, by connection id.
#[derive(Default)]
pub struct ClientList(Mutex<BTreeMap<u64, ListedClient>>);

/// Keeps a connection in the list until it is dropped.
pub struct Registration<'a> {
    list: &'a ClientList,
    id: u64,
}

impl ClientList {
    pub fn register(&self, link: &ClientConnection, presence: Arc<Presence>) -> Registration<'_> {
        let address = link.remote.map(|remote| remote.to_string()).unwrap_or_default();
        let listed =
            ListedClient { address, opened: Instant::now(), name: String::new(), user: None, id_space: 0, presence };
        self.0.lock().insert(link.id, listed);
        Registration { list: self, id: link.id }
    }

    /// Has every connection check its state again.
    pub fn wake_all(&self) {
        for listed in self.0.lock().values() {
            listed.presence.wake();
        }
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.list.0.lock().remove(&self.id);
    }
}

/// Updates a connection's entry. Must be called after each change of its name or credential.
pub fn update(client: &Client) {
    let store = &client.store;
    // An anonymous connection is not checked, because a check without a credential would be recorded as a denial.
    let is_anonymous = matches!(store.caller.credential, Credential::Anonymous);
    let mut user = None;
    let mut id_space = 0;
    if !is_anonymous && let Ok(authorizer) = store.caller.authorizer() {
        user = authorizer.user().map(str::to_owned);
        id_space = authorizer.id_space();
    }
    if let Some(listed) = store.server.clients.0.lock().get_mut(&store.link.id) {
        listed.name.clone_from(&client.name);
        listed.user = user;
        listed.id_space = id_space;
    }
}

pub fn list(client: &mut Client, args: &[Bytes]) -> Result {
    if args.len() > 2 {
        return Err(Error::fixed("the filters of CLIENT LIST are not supported: send it without arguments"));
    }
    let authorizer = client.store.caller.authorizer()?;
    let sees_all = authorizer.allows(Need::cluster(Permission::Admin));
    let clients = client.store.server.clients.0.lock();
    let mut lines = Vec::new();
    for (id, ListedClient { address, opened, name, user, id_space, .. }) in &*clients {
        if sees_all || *id_space == authorizer.id_space() {
            let age = opened.elapsed().as_secs();
            let user = user.as_deref().unwrap_or(DEFAULT_USER).escape_debug();
            lines.push(format!("id={id} addr={address} name={name} age={age} user={user}\n"));
        }
    }
    Ok(Reply::Verbatim(lines.concat()))
}
