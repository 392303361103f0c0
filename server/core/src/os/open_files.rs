//! The budget of file descriptors. Connections are capped so that they leave room for the files of storage.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// More than a node needs, and what Linux allows by default.
const LIMIT_MAX: u64 = 1 << 20;

/// Descriptors for incoming connections. The rest stay free for the engine, the journal and outgoing connections.
#[derive(Clone, Copy, Debug)]
pub struct OpenFiles {
    /// The limit of the process.
    pub limit: usize,
    /// Connections to one of the client, HTTP and Redis ports.
    pub clients: usize,
    /// The part of `clients` that those ports share. The rest is reserved, so that full ports do not close another.
    pub clients_shared: usize,
    /// Connections to the peer port.
    pub peers: usize,
    /// Connections to the admin port.
    pub admins: usize,
    /// Table files of the engine; `None` = the limit is high enough to keep all open, which is faster.
    pub tables: Option<u32>,
}

impl OpenFiles {
    /// The budget under the current limit.
    #[must_use]
    pub fn of_process() -> Self {
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(LIMIT_MAX).min(LIMIT_MAX) as usize;
        let tables = (limit < LIMIT_MAX as usize / 4).then_some(limit as u32 / 4);
        OpenFiles {
            limit,
            clients: limit * 3 / 8,
            clients_shared: limit * 5 / 16,
            peers: limit / 8,
            admins: limit / 32,
            tables,
        }
    }
}

/// Raises the soft limit to the hard one, which service managers leave to the service.
pub fn raise_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.unwrap_or(LIMIT_MAX).min(LIMIT_MAX);
    if current.is_some_and(|current| current < wanted)
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum })
    {
        tracing::warn!(%error, "could not raise the limit of open files");
    }
}
