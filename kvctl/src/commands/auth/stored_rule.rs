//! Decodes the switch of access control and the users among the stored access rules.

use kvorum_api::proto::UserDescription;
use prost::Message as _;

#[derive(Clone, PartialEq, prost::Message)]
struct Rule {
    #[prost(bool, tag = 1)]
    is_enabled: bool,
    #[prost(message, optional, tag = 2)]
    user: Option<StoredUser>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct StoredUser {
    #[prost(message, required, tag = 1)]
    description: UserDescription,
}

/// Whether this is the rule that switches access control on.
pub fn enables_access_control(rule: &[u8]) -> bool {
    Rule::decode(rule).is_ok_and(|rule| rule.is_enabled)
}

/// `None` for a rule of another kind.
pub fn user_name(rule: &[u8]) -> Option<String> {
    Some(Rule::decode(rule).ok()?.user?.description.name)
}
