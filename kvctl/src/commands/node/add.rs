//! `kvctl node add`: prints the configuration, files and command with which a new node joins. It changes nothing.

use super::new_node::{Member, NewNode, PLACEHOLDER};
use crate::{
    args::{Globals, OutputFormat},
    commands::cert::shell_word,
    exit::{RolledBack, Usage, print_stderr},
    output::{Output, sample::node_id},
};
use anyhow::Context as _;
use kvorum_client::admin::Admin;
use serde::Serialize;
use serde_json::json;
use std::{collections::BTreeMap, path::Path, process::ExitCode, time::Duration};

/// Seed nodes in the printed join command.
const SEEDS_MAX: usize = 3;

/// Longer than the responding node waits for the others.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(10);

/// How to get some files of the new node's directory.
#[derive(Serialize)]
struct Step {
    files: &'static [&'static str],
    how: String,
    command: Option<String>,
}

pub async fn run(globals: &Globals, admin: &Admin, output: &Output, address: Option<&str>) -> anyhow::Result<ExitCode> {
    let nodes = admin.nodes().await?;
    if let Some(address) = address
        && let Some(member) = nodes.iter().find(|node| node.peer == address || node.client == address)
    {
        let id = member.id;
        return Err(Usage(format!(
            "node {id} is a member, at {address} ({}): start it with its own data directory and without --join; if it \
             is permanently lost, run `kvctl node forget {id}` first",
            member.liveness
        ))
        .into());
    }
    let members = nodes.into_iter().map(|description| Member { description, settings: BTreeMap::new() });
    let mut members: Vec<Member> = members.collect();
    if members.is_empty() {
        return Err(RolledBack("the cluster has not formed yet: start its first nodes".to_owned()).into());
    }
    add_settings(globals, admin, &mut members).await?;
    members.sort_by_key(|member| (member.settings.is_empty(), member.description.liveness != "alive"));
    let node = NewNode::new(&members, address)?;
    if !node.is_on_loopback() && members.iter().all(Member::is_on_loopback) {
        print_stderr("warning: the cluster's nodes have loopback addresses, which another host cannot reach");
    }
    let seeds = members.iter().map(|member| &member.description).filter(|member| member.state == "active");
    let join: Vec<&str> = seeds.take(SEEDS_MAX).map(|member| member.peer.as_str()).collect();
    let seeds = shell_word(Path::new(&join.join(",")));
    let command = format!("kvd --config node.toml --join {seeds} --cluster-key cluster.key");
    let steps = steps(&node, globals.credentials.cacert.as_deref());
    if output.format == OutputFormat::Json {
        output.json(&json!({ "command": command, "join": join, "config": node.configuration(), "steps": steps }))?;
    } else {
        output.line(&text(&node, &steps, &command))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Reads the settings of the members. A configuration without them might lack encryption, access control or auditing.
async fn add_settings(globals: &Globals, admin: &Admin, members: &mut [Member]) -> anyhow::Result<()> {
    let failed = "cannot read the settings that the new node needs: try again, or adapt another node's configuration";
    let admin = admin.clone().with_timeout(globals.timeout.unwrap_or(SAMPLE_TIMEOUT));
    for node in admin.sample(true).await.context(failed)?.nodes {
        if let Some(member) = members.iter_mut().find(|member| member.description.id == node_id(&node)) {
            member.settings = node.settings.into_iter().collect();
        }
    }
    if members.iter().all(|member| member.settings.is_empty()) {
        return Err(RolledBack(failed.to_owned()).into());
    }
    Ok(())
}

fn steps(node: &NewNode<'_>, cacert: Option<&Path>) -> Vec<Step> {
    let by_hand = |files: &'static [&'static str], how: &str| Step { files, how: how.to_owned(), command: None };
    let mut steps = Vec::new();
    if node.setting("tls.cert_file").is_some() {
        steps.push(certificate_step(node, cacert));
    }
    if node.setting("tls.peer_cert_file").is_some() {
        steps.push(by_hand(
            &["peer.pem", "peer.key", "peer-ca.pem"],
            "from your CA for TLS between nodes: a certificate with tls.peer_name for server and client \
             authentication, its key, and a copy of tls.peer_ca_file",
        ));
    }
    steps.push(by_hand(
        &["cluster.key"],
        "with mode 0600, what `kvd --config FILE --print-cluster-key` prints on another node",
    ));
    if node.is_encrypted() {
        let how = match node.setting("encryption.key_command") {
            Some(_) => "for encryption at rest. Set encryption.key_command instead, as on the other nodes, or make one",
            None => "for encryption at rest. Keep it off the data disk, and a copy elsewhere",
        };
        let command = Some("kvd --new-cluster-key storage.key".to_owned());
        steps.push(Step { files: &["storage.key"], how: how.to_owned(), command });
    }
    if node.setting("auth.policy_file").is_some() {
        steps.push(by_hand(&["policy.rego"], "a copy of another node's auth.policy_file"));
    }
    steps
}

fn certificate_step(node: &NewNode<'_>, cacert: Option<&Path>) -> Step {
    let known = cacert.filter(|path| path.with_file_name("ca.key").is_file());
    let known = known.and_then(|path| Some(shell_word(std::path::absolute(path).ok()?.parent()?)));
    let mut how = "for TLS".to_owned();
    if known.is_none() {
        how += ", from your CA or with the directory DIR that `kvctl cert init` made";
    }
    let dir = known.unwrap_or_else(|| "DIR".to_owned());
    let name = shell_word(Path::new(&node.directory()));
    how += &format!(". This writes them to {dir}/{name}");
    let command = format!("kvctl cert issue {name} --dir {dir} --hosts {}", shell_word(Path::new(&node.host)));
    Step { files: &["node.pem", "node.key", "ca.pem"], how, command: Some(command) }
}

fn text(node: &NewNode<'_>, steps: &[Step], command: &str) -> String {
    let mut text = "Make a directory for the new node with these files.".to_owned();
    if node.host == PLACEHOLDER {
        text += " HOST is its DNS name or IP address; `kvctl node add HOST` fills it in.";
    }
    text += "\n\nnode.toml:\n\n";
    for line in node.configuration().lines() {
        text += format!("  {line}").trim_end();
        text += "\n";
    }
    for step in steps {
        text += &format!("\n{}: {}", step.files.join(", "), step.how);
        match &step.command {
            Some(command) => text += &format!(":\n\n  {command}\n"),
            None => text += ".\n",
        }
    }
    text += &format!(
        "\nThen start it in that directory:\n\n  {command}\n\nIt is given its id and fills up by itself: `kvctl node \
         list`, `kvctl operator list`. `kvctl doctor` reports tuning, such as [raft], that differs from the other \
         nodes'."
    );
    text.replace(|letter: char| letter.is_control() && letter != '\n', "?")
}
