//! The `Kvorum-Session` header: a session token that stays short enough for a proxy.
//!
//! A token has an entry for each shard that the session has used. A long one is compressed, and then has the gaps of
//! its vectors filled. If that is not enough, it becomes a *summary* without entries, and the session reads at the
//! strongest level of its keyspace's mode.
//!
//! **Invariant.** A session read never returns less than the session has seen, whichever form its token has.

use super::token;
use kvorum_api::{KeyspaceId, Mode, ReadLevel, SessionToken};
use std::collections::BTreeSet;

/// Begin a summary.
const CP_SUMMARY: char = 'c';
const AP_SUMMARY: char = 'a';

/// The tokens of one request.
const SESSIONS_MAX: usize = 16;

/// The sessions of one request, one for each keyspace: those that it sent, merged with the tokens of its replies.
#[derive(Debug, Default)]
pub struct Sessions {
    /// Those that were sent come first.
    sessions: Vec<Session>,
    sent: usize,
    /// The indexes of those that a reply has added to.
    observed: BTreeSet<usize>,
}

impl Sessions {
    /// Reads tokens that are separated by commas.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut sessions: Vec<Session> = Vec::new();
        for text in text.split(',') {
            let session = Session::parse(text.trim())?;
            if sessions.len() == SESSIONS_MAX || sessions.iter().any(|other| other.keyspace() == session.keyspace()) {
                return Err(format!("send one token for each keyspace, and at most {SESSIONS_MAX}"));
            }
            sessions.push(session);
        }
        Ok(Sessions { sent: sessions.len(), sessions, observed: BTreeSet::new() })
    }

    pub fn sent(&self) -> &[Session] {
        &self.sessions[..self.sent]
    }

    /// Merges the token of a reply into the session of its keyspace, and returns that.
    pub fn observe(&mut self, encoded: &[u8]) -> Option<&Session> {
        let token = SessionToken::decode(encoded).ok()?;
        let known = self.sessions.iter().position(|session| session.keyspace() == Some(token.keyspace));
        let index = known.unwrap_or(self.sessions.len());
        if known.is_none() {
            self.sessions.push(Session::default());
        }
        self.sessions[index].add(token);
        self.observed.insert(index);
        Some(&self.sessions[index])
    }

    /// The session for the header of the response: that of the only keyspace that was used, or of the first that was
    /// both sent and used.
    pub fn of_response(&self) -> Option<&Session> {
        let first = *self.observed.first()?;
        if first < self.sent || self.observed.len() == 1 { self.sessions.get(first) } else { None }
    }
}

#[derive(Debug, Default)]
pub struct Session {
    pub token: Option<SessionToken>,
    /// The mode of its keyspace, if the token is a summary.
    summary: Option<Mode>,
}

impl Session {
    pub fn parse(text: &str) -> Result<Self, String> {
        let (summary, text) = match text.chars().next() {
            Some(CP_SUMMARY) => (Some(Mode::Cp), &text[1..]),
            Some(AP_SUMMARY) => (Some(Mode::Ap), &text[1..]),
            _ => (None, text),
        };
        let token = SessionToken::decode(&token::decode(&token::expand(text)?)?).map_err(|error| error.0)?;
        Ok(Session { token: Some(token), summary })
    }

    pub fn keyspace(&self) -> Option<KeyspaceId> {
        self.token.as_ref().map(|token| token.keyspace)
    }

    /// The level that takes the place of `session`, if the token is a summary.
    pub fn covering_level(&self) -> Option<ReadLevel> {
        match self.summary? {
            Mode::Cp => Some(ReadLevel::Linearizable),
            Mode::Ap => Some(ReadLevel::All),
        }
    }

    /// The token for a request. An HTTP client passes on all of it.
    pub fn whole_token(&self) -> Option<SessionToken> {
        let mut token = self.token.clone()?;
        token.mark_whole();
        Some(token)
    }

    /// Adds the token of a reply, so that a client need only pass on the last header.
    fn add(&mut self, mut newer: SessionToken) {
        if let Some(older) = &self.token {
            // Only a summary, or a forged token, has entries of another kind than its keyspace.
            if older.vectors.is_empty() == newer.vectors.is_empty() {
                newer.merge(older);
            } else {
                newer.stamp = newer.stamp.max(older.stamp);
            }
        }
        self.token = Some(newer);
    }

    pub fn text(&self, bytes_max: usize) -> Option<String> {
        let token = self.token.as_ref()?;
        if let Some(mode) = self.summary {
            return Some(summary_text(token, mode));
        }
        let text = text_within(token, bytes_max).or_else(|| text_within(&without_gaps(token), bytes_max));
        Some(text.unwrap_or_else(|| summary_text(token, if token.vectors.is_empty() { Mode::Cp } else { Mode::Ap })))
    }
}

fn text_within(token: &SessionToken, bytes_max: usize) -> Option<String> {
    let text = token::encode(&token.encode());
    if text.len() <= bytes_max {
        return Some(text);
    }
    token::compress(&text).filter(|compressed| compressed.len() <= bytes_max)
}

/// The token with the gaps of its vectors filled. It demands more, but only until the replicas have caught up.
fn without_gaps(token: &SessionToken) -> SessionToken {
    let mut filled = token.clone();
    for seen in filled.vectors.values_mut() {
        let with_gaps = seen.writes.clone();
        for actor in with_gaps.actors() {
            seen.writes.add_run(actor, 1, with_gaps.last_of(actor));
        }
    }
    filled
}

fn summary_text(token: &SessionToken, mode: Mode) -> String {
    let mark = if mode == Mode::Cp { CP_SUMMARY } else { AP_SUMMARY };
    let summary = SessionToken { stamp: token.stamp, ..SessionToken::new(token.keyspace) };
    format!("{mark}{}", token::encode(&summary.encode()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{
        KeyspaceId, LogPosition, ShardId, Stamp,
        token::{ShardPosition, ShardVector},
    };

    const TEXT_BYTES_MAX: usize = 3 << 10;

    fn session_of(shards: u64, mode: Mode) -> Session {
        let mut token = SessionToken { stamp: Stamp(7), ..SessionToken::new(KeyspaceId(1)) };
        for shard in 1..=shards {
            let index = u64::from(crc32fast::hash(&shard.to_be_bytes()));
            let position = ShardPosition { incarnation: 1, position: LogPosition { term: 2, index } };
            if mode == Mode::Cp {
                token.shards.insert(ShardId(shard), position);
            } else {
                token.vectors.insert(ShardId(index), ShardVector::default());
            }
        }
        Session { token: Some(token), summary: None }
    }

    #[test]
    fn long_token_is_compressed_without_loss() {
        let session = session_of(128, Mode::Cp);
        assert!(session.text(usize::MAX).unwrap().len() > TEXT_BYTES_MAX);
        let text = session.text(TEXT_BYTES_MAX).unwrap();
        let parsed = Session::parse(&text).unwrap();
        assert!(text.len() <= TEXT_BYTES_MAX);
        assert_eq!(parsed.covering_level(), None);
        assert_eq!(parsed.token, session.token);
    }

    #[test]
    fn token_with_many_gaps_is_filled_and_does_not_become_a_summary() {
        let mut seen = ShardVector::default();
        for run in 1..=2_000_u64 {
            let dot = run << 33 | u64::from(crc32fast::hash(&run.to_be_bytes()));
            seen.writes.add_run(kvorum_api::Actor::default(), dot, dot);
        }
        let mut token = SessionToken::new(KeyspaceId(1));
        token.vectors.insert(ShardId(1), seen.clone());
        let text = Session { token: Some(token), summary: None }.text(TEXT_BYTES_MAX).unwrap();
        let parsed = Session::parse(&text).unwrap();
        assert_eq!(parsed.covering_level(), None);
        assert!(parsed.token.unwrap().vectors[&ShardId(1)].writes.covers(&seen.writes));
    }

    #[test]
    fn token_that_cannot_fit_stays_a_summary_and_reads_at_the_strongest_level() {
        for (mode, level) in [(Mode::Cp, ReadLevel::Linearizable), (Mode::Ap, ReadLevel::All)] {
            let mut session = Session::parse(&session_of(4_096, mode).text(TEXT_BYTES_MAX).unwrap()).unwrap();
            let reply = SessionToken { stamp: Stamp(3), ..session_of(1, mode).token.unwrap() };
            session.add(reply);
            let next = Session::parse(&session.text(TEXT_BYTES_MAX).unwrap()).unwrap();
            assert_eq!(next.covering_level(), Some(level));
            assert_eq!(next.token.unwrap().stamp, Stamp(7));
        }
    }
}
