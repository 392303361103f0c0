//! Decodes the tokens among the stored access rules, which the catalog and a backup hold.

use kvorum_api::proto::TokenDescription;
use prost::Message as _;

#[derive(Clone, PartialEq, prost::Message)]
struct Rule {
    #[prost(message, optional, tag = 4)]
    token: Option<StoredToken>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct StoredToken {
    #[prost(message, required, tag = 1)]
    pub description: TokenDescription,
    /// What created this token, and with which it is revoked: a token's id, or a word for a password or certificate,
    /// a space and its user. Empty = none.
    #[prost(string, tag = 3)]
    pub parent: String,
}

impl StoredToken {
    /// `None` for a rule of another kind.
    pub fn of(rule: &[u8]) -> Option<Self> {
        Rule::decode(rule).ok()?.token
    }

    /// The user whose password or certificate created this token.
    pub fn creator(&self) -> Option<&str> {
        Some(self.parent.split_once(' ')?.1)
    }
}
