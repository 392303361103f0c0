//! Tables and JSON for users, roles, tokens and quotas.

use crate::{
    args::{OutputFormat, parse},
    exit::print_stderr,
    output::{
        Output, bytes_json, escaped, hex,
        table::{or_dash, table, text_or_dash},
        time_text,
    },
};
use kvorum_client::auth::{AuthDescription, ChangeAuthReply, Grant, Permission, TokenDescription, WhoAmIReply};
use serde_json::{Value, json};

fn print(output: &Output, document: Value, text: &str) -> anyhow::Result<()> {
    if output.format == OutputFormat::Json { output.json(&document) } else { output.line(text) }
}

fn cell(text: &str) -> String {
    text_or_dash(&escaped(text.as_bytes()))
}

pub fn changed(output: &Output, reply: &ChangeAuthReply, text: &str) -> anyhow::Result<()> {
    let document = json!({
        "map_revision": reply.map_revision,
        "unconfirmed_nodes": reply.unconfirmed_nodes,
        "revoked_tokens": reply.revoked_tokens.iter().map(token_json).collect::<Value>(),
    });
    // Grants in the text are escaped already, and names are validated by the server.
    print(output, document, &text.replace(char::is_control, "?"))?;
    if output.format != OutputFormat::Json && !output.quiet {
        for token in &reply.revoked_tokens {
            print_stderr(&format!("token {} of user {} has ended", cell(&token.id), cell(&token.user)));
        }
    }
    warn_unconfirmed(&reply.unconfirmed_nodes);
    Ok(())
}

pub fn warn_unconfirmed(nodes: &[u64]) {
    for node in nodes {
        print_stderr(&format!(
            "warning: node {node} has not confirmed the change, and applies the old rules until it reaches the \
             metadata or its auth.stale_max ends"
        ));
    }
}

fn action_word(grant: &Grant) -> &'static str {
    Permission::of(grant).map_or("unknown", Permission::as_str)
}

/// `read,write on orders prefix "eu/"; admin on carts`
pub fn grants_text(grants: &[Grant]) -> String {
    let scopes = grants.chunk_by(|one, next| (&one.keyspace, &one.prefix) == (&next.keyspace, &next.prefix));
    let text = |same: &[Grant]| {
        let actions = same.iter().map(action_word).collect::<Vec<_>>().join(",");
        match (escaped(same[0].keyspace.as_bytes()), escaped(&same[0].prefix)) {
            (keyspace, _) if keyspace.is_empty() => format!("{actions} on the cluster"),
            (keyspace, prefix) if prefix.is_empty() => format!("{actions} on {keyspace}"),
            (keyspace, prefix) => format!("{actions} on {keyspace} prefix \"{prefix}\""),
        }
    };
    text_or_dash(&scopes.map(text).collect::<Vec<_>>().join("; "))
}

pub fn scope_text(scope: &[Grant]) -> String {
    if scope.is_empty() { "all that the user may do".to_owned() } else { grants_text(scope) }
}

pub fn grant_json(grant: &Grant) -> Value {
    let keyspace = Some(&grant.keyspace).filter(|name| !name.is_empty());
    json!({ "action": action_word(grant), "keyspace": keyspace, "prefix": bytes_json(&grant.prefix) })
}

fn grants_json(grants: &[Grant]) -> Value {
    grants.iter().map(grant_json).collect()
}

pub fn token_json(token: &TokenDescription) -> Value {
    json!({ "id": token.id, "user": token.user, "expires_ms": token.expires_ms, "scope": grants_json(&token.scope) })
}

fn state(is_enabled: bool) -> &'static str {
    if is_enabled { "on" } else { "off" }
}

pub fn status(output: &Output, who: &WhoAmIReply) -> anyhow::Result<()> {
    print(output, json!({ "enabled": who.enabled }), &format!("access control is {}", state(who.enabled)))
}

pub fn who(output: &Output, who: &WhoAmIReply) -> anyhow::Result<()> {
    let document = json!({
        "enabled": who.enabled,
        "user": Some(&who.user).filter(|user| !user.is_empty()),
        "method": who.method,
        "roles": who.roles,
        "grants": grants_json(&who.grants),
        "expires_ms": who.expires_ms,
    });
    let row = [
        cell(&who.user),
        cell(&who.method),
        cell(&who.roles.join(",")),
        grants_text(&who.grants),
        or_dash(who.expires_ms.map(time_text)),
        state(who.enabled).to_owned(),
    ];
    print(output, document, &table(["USER", "METHOD", "ROLES", "GRANTS", "EXPIRES", "ACCESS CONTROL"], [row]))
}

pub fn users(output: &Output, all: &AuthDescription) -> anyhow::Result<()> {
    let users =
        all.users.iter().map(|it| json!({ "name": it.name, "roles": it.roles, "has_password": it.has_password }));
    let revoked =
        all.revoked_certificates.iter().map(|it| json!({ "sha256": hex(&it.sha256), "expires_ms": it.expires_ms }));
    let document = json!({ "users": users.collect::<Value>(), "revoked_certificates": revoked.collect::<Value>() });
    let rows = all.users.iter().map(|user| {
        [cell(&user.name), cell(&user.roles.join(",")), if user.has_password { "yes" } else { "no" }.to_owned()]
    });
    let mut text = table(["USER", "ROLES", "PASSWORD"], rows);
    if !all.revoked_certificates.is_empty() {
        let rows = all.revoked_certificates.iter().map(|it| [hex(&it.sha256), time_text(it.expires_ms)]);
        text = format!("{text}\n\n{}", table(["REVOKED CERTIFICATE (SHA-256)", "EXPIRES"], rows));
    }
    print(output, document, &text)
}

pub fn roles(output: &Output, all: &AuthDescription) -> anyhow::Result<()> {
    let roles = all.roles.iter().map(|role| json!({ "name": role.name, "grants": grants_json(&role.grants) }));
    let rows = all.roles.iter().map(|role| [cell(&role.name), grants_text(&role.grants)]);
    print(output, json!({ "roles": roles.collect::<Value>() }), &table(["ROLE", "GRANTS"], rows))
}

pub fn tokens(output: &Output, all: &AuthDescription) -> anyhow::Result<()> {
    let rows =
        all.tokens.iter().map(|it| [cell(&it.id), cell(&it.user), time_text(it.expires_ms), scope_text(&it.scope)]);
    let document = json!({ "tokens": all.tokens.iter().map(token_json).collect::<Value>() });
    print(output, document, &table(["ID", "USER", "EXPIRES", "SCOPE"], rows))
}

pub fn quotas(output: &Output, all: &AuthDescription) -> anyhow::Result<()> {
    let keyspaces = || all.keyspace_quotas.iter().filter(|quota| quota.bytes_max > 0);
    let users = || all.users.iter().filter(|user| user.requests_per_second > 0);
    let sizes = keyspaces().map(|it| json!({ "name": it.keyspace, "bytes_max": it.bytes_max, "bytes": it.bytes }));
    let rates = users().map(|it| json!({ "name": it.name, "requests_per_second": it.requests_per_second }));
    let document = json!({ "keyspaces": sizes.collect::<Value>(), "users": rates.collect::<Value>() });
    let sizes = keyspaces()
        .map(|it| ["keyspace".into(), cell(&it.keyspace), parse::bytes(it.bytes_max), parse::bytes(it.bytes)]);
    let rates =
        users().map(|it| ["user".into(), cell(&it.name), format!("{} requests/s", it.requests_per_second), "-".into()]);
    print(output, document, &table(["KIND", "NAME", "QUOTA", "IN USE"], sizes.chain(rates)))
}
