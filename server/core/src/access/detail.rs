//! The text that describes a change in the audit log. Strings in it are quoted as in JSON.

use super::{Need, token::hex};
use crate::text::quoted;
use kvorum_api::{
    limits::ACCESS_LIST_MAX,
    proto::{Grant, change_auth_request::Change},
};
use prost_reflect::{DynamicMessage, Value};
use std::collections::BTreeSet;

/// As many as a role or user can have; the rest are counted.
pub fn listed(elements: impl ExactSizeIterator<Item = String>) -> String {
    let more = elements.len().saturating_sub(ACCESS_LIST_MAX);
    let list = elements.take(ACCESS_LIST_MAX).collect::<Vec<_>>().join(", ");
    if more == 0 { list } else { format!("{list} and {more} more") }
}

#[must_use]
pub fn of_grants(grants: &[Grant]) -> String {
    listed(grants.iter().map(|grant| Need::of(grant).to_string()))
}

/// A change to the access rules, without its password.
#[must_use]
pub fn of_change(change: &Change) -> String {
    match change {
        Change::Enable(_) => "enable access control".to_owned(),
        Change::Disable(_) => "disable access control".to_owned(),
        Change::AddUser(user) => {
            let roles = listed(user.roles.iter().map(|role| quoted(role)).collect::<BTreeSet<_>>().into_iter());
            let password = if user.password.is_empty() { "" } else { " and a password" };
            format!("add user {} with roles [{roles}]{password}", quoted(&user.name))
        }
        Change::RemoveUser(name) => format!("remove user {}", quoted(name)),
        Change::SetPassword(change) => {
            let verb = if change.password.is_empty() { "remove" } else { "set" };
            format!("{verb} the password of user {}", quoted(&change.user))
        }
        Change::AssignRole(change) => format!("assign role {} to user {}", quoted(&change.role), quoted(&change.user)),
        Change::UnassignRole(change) => {
            format!("unassign role {} from user {}", quoted(&change.role), quoted(&change.user))
        }
        Change::AddRole(name) => format!("add role {}", quoted(name)),
        Change::RemoveRole(name) => format!("remove role {}", quoted(name)),
        Change::Grant(change) => format!("grant role {} {}", quoted(&change.role), of_grants(&change.grants)),
        Change::Revoke(change) => format!("revoke from role {} {}", quoted(&change.role), of_grants(&change.grants)),
        // A whole token may have been given in place of its id.
        Change::RevokeToken(id) => format!("revoke token {}", quoted(&id.chars().take(16).collect::<String>())),
        Change::RevokeCertificate(row) => format!("revoke certificate {}", hex(&row.sha256)),
        Change::SetKeyspaceQuota(quota) => match quota.bytes_max {
            0 => format!("remove the quota of keyspace {}", quoted(&quota.keyspace)),
            bytes => format!("set the quota of keyspace {} to {bytes} bytes", quoted(&quota.keyspace)),
        },
        Change::SetRequestQuota(quota) => match quota.requests_per_second {
            0 => format!("remove the quota of user {}", quoted(&quota.user)),
            rate => format!("set the quota of user {} to {rate} requests a second", quoted(&quota.user)),
        },
    }
}

/// The method of `call` in words, and the fields that its request sets: `move replica shard=2 to_node=3`.
#[must_use]
pub fn of_request(call: &str, request: &impl prost::Message) -> String {
    let Some(method) = crate::descriptors::method(call) else { return call.to_owned() };
    let mut text = String::new();
    for letter in method.name().chars() {
        if letter.is_ascii_uppercase() && !text.is_empty() {
            text.push(' ');
        }
        text.push(letter.to_ascii_lowercase());
    }
    if let Ok(message) = DynamicMessage::decode(method.input(), &request.encode_to_vec()[..]) {
        add_fields(&mut text, "", &message);
    }
    text
}

fn add_fields(text: &mut String, path: &str, message: &DynamicMessage) {
    for (field, value) in message.fields() {
        let path = format!("{path}{}", field.name());
        match value {
            Value::Message(inner) => add_fields(text, &format!("{path}."), inner),
            value => text.push_str(&format!(" {path}={}", of_value(value))),
        }
    }
}

fn of_value(value: &Value) -> String {
    match value {
        Value::Bool(flag) => flag.to_string(),
        Value::I32(number) | Value::EnumNumber(number) => number.to_string(),
        Value::I64(number) => number.to_string(),
        Value::U32(number) => number.to_string(),
        Value::U64(number) => number.to_string(),
        Value::F32(number) => number.to_string(),
        Value::F64(number) => number.to_string(),
        Value::String(text) => quoted(text),
        // Such a field holds a key, as a split point does.
        Value::Bytes(bytes) => format!("({} bytes)", bytes.len()),
        Value::List(elements) => format!("[{}]", listed(elements.iter().map(of_value))),
        Value::Map(entries) => format!("({} entries)", entries.len()),
        Value::Message(inner) => {
            let mut fields = String::new();
            add_fields(&mut fields, "", inner);
            format!("({})", fields.trim_start())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::proto;

    #[test]
    fn repeated_roles_hide_no_other() {
        let roles = [vec!["a".to_owned(); 99], vec!["admin".to_owned()]].concat();
        let user = proto::change_auth_request::User { name: "u".to_owned(), roles, password: "secret".to_owned() };
        assert_eq!(of_change(&Change::AddUser(user)), r#"add user "u" with roles ["a", "admin"] and a password"#);
    }

    #[test]
    fn request_is_described_by_the_fields_that_it_sets() {
        let spec = proto::KeyspaceSpec { split_at: vec!["a\n".into()], leases: Some(false), ..Default::default() };
        let request =
            proto::ChangeKeyspaceRequest { name: "e\u{301}".to_owned(), spec: Some(spec), ..Default::default() };
        let expected = "create name=\"e\u{301}\" spec.split_at=[(2 bytes)] spec.leases=false";
        assert_eq!(of_request("Keyspaces/Create", &request), expected);
        assert_eq!(of_request("Admin/FinalizeUpgrade", &proto::FinalizeUpgradeRequest {}), "finalize upgrade");
    }
}
