//! A command's keyspace handle, with an optional session kept in the `--session` file.
//!
//! ```text
//!   FILE ─ token ─▶ session ─▶ requests ─▶ token, merged with what FILE holds by then ─▶ FILE
//! ```
//!
//! A token of another or a dropped keyspace is rejected before anything is written.
//!
//! **Invariant.** A later command with the same file sees what this one read or wrote, on any node. The file is
//! replaced atomically, and is checked to be writable before anything is sent.

use crate::{TIMEOUT_DEFAULT, args::Globals, client, exit::print_stderr};
use anyhow::Context as _;
use base64::{Engine as _, prelude::BASE64_STANDARD};
use kvorum_api::SessionToken;
use kvorum_client::{Client, ClientError, Cp, Keyspace, Session};
use std::{
    fs,
    io::ErrorKind,
    ops::Deref,
    path::{Path, PathBuf},
};

/// A keyspace, and the session it is used in.
pub struct KeyspaceAccess {
    pub client: Client,
    keyspace: Keyspace<Cp>,
    session: Option<(Session<Cp>, PathBuf)>,
}

impl KeyspaceAccess {
    pub fn open(globals: &Globals) -> anyhow::Result<Self> {
        let client = client(globals, TIMEOUT_DEFAULT)?;
        let keyspace = with_level(client.keyspace(&globals.keyspace), globals);
        let Some(path) = &globals.session else { return Ok(KeyspaceAccess { client, keyspace, session: None }) };
        let session = match read(path)? {
            Some(token) => Session::from_token(&keyspace, &token.encode())?,
            None => keyspace.session(),
        };
        // Send nothing unless the token can be saved.
        write(path, &fs::read(path).unwrap_or_default())?;
        Ok(KeyspaceAccess {
            client,
            keyspace: with_level(Keyspace::clone(&session), globals),
            session: Some((session, path.clone())),
        })
    }

    /// Saves the session and returns `outcome`. A request error takes precedence over a failure to save.
    pub fn finish<T>(&self, outcome: Result<T, ClientError>) -> anyhow::Result<T> {
        match (outcome, self.save_session()) {
            (Ok(value), Ok(())) => Ok(value),
            (Ok(_), Err(error)) => Err(error),
            (Err(error), Ok(())) => Err(error.into()),
            (Err(error), Err(save_error)) => {
                print_stderr(&format!("warning: {save_error:#}"));
                Err(error.into())
            }
        }
    }

    /// Writes the token of the session, if there is one.
    pub fn save_session(&self) -> anyhow::Result<()> {
        let Some((session, path)) = &self.session else { return Ok(()) };
        let seen = session.token();
        if seen.is_empty() {
            return Ok(());
        }
        let mut token = SessionToken::decode(&seen).context("the session's own token")?;
        // Another command may have advanced the same session meanwhile.
        if let Some(stored) = read(path)? {
            anyhow::ensure!(
                token.merge(&stored),
                "{} holds the session of another keyspace by now (number {}, not {}) and was left as it is",
                path.display(),
                stored.keyspace,
                token.keyspace
            );
        }
        write(path, format!("{}\n", BASE64_STANDARD.encode(token.encode())).as_bytes())
    }
}

impl Deref for KeyspaceAccess {
    type Target = Keyspace<Cp>;

    fn deref(&self) -> &Keyspace<Cp> {
        &self.keyspace
    }
}

/// Applies `--level local_quorum`, which a single request cannot name.
pub fn with_level(keyspace: Keyspace<Cp>, globals: &Globals) -> Keyspace<Cp> {
    if globals.is_local_quorum { keyspace.with_local_quorum() } else { keyspace }
}

/// `None` = there is no session yet.
fn read(path: &Path) -> anyhow::Result<Option<SessionToken>> {
    let text = match fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
    };
    if text.trim().is_empty() {
        return Ok(None);
    }
    let invalid = || format!("{} holds no session token: name another file, or remove it", path.display());
    let bytes = BASE64_STANDARD.decode(text.trim()).with_context(invalid)?;
    SessionToken::decode(&bytes).map(Some).with_context(invalid)
}

fn write(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    fs::write(&temporary, bytes)
        .and_then(|()| fs::rename(&temporary, path))
        .with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{KeyspaceId, LogPosition, ShardId, ShardPosition};
    use tempfile::TempDir;

    #[test]
    fn token_file_round_trips_and_rejects_other_text() {
        let folder = TempDir::new().unwrap();
        let path = folder.path().join("session");
        assert!(read(&path).unwrap().is_none());
        let mut token = SessionToken::new(KeyspaceId(7));
        token.shards.insert(ShardId(3), ShardPosition { incarnation: 0, position: LogPosition { term: 2, index: 9 } });
        write(&path, BASE64_STANDARD.encode(token.encode()).as_bytes()).unwrap();
        assert_eq!(read(&path).unwrap(), Some(token));
        for other in ["nonsense!", "AAAA"] {
            fs::write(&path, other).unwrap();
            assert!(read(&path).unwrap_err().to_string().contains("holds no session token"));
        }
    }
}
