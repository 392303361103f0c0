//! `kvctl lease`: grants, renews, revokes and lists the leases of a keyspace.

use crate::{
    TIMEOUT_DEFAULT,
    args::{Globals, OutputFormat, parse},
    client,
    exit::NotFound,
    output::{
        Output, escaped,
        table::{table, text_or_dash},
        time_text,
    },
};
use clap::Subcommand;
use kvorum_client::txn::{Lease, LeaseId};
use serde_json::{Value, json};
use std::{process::ExitCode, time::Duration};

#[derive(Debug, Subcommand)]
pub enum LeaseCommand {
    /// Grant a lease and print its id; attach keys with `put --lease ID`
    Grant {
        /// Time to live after the grant and after each keep-alive: 1s to 1d
        #[arg(long, value_name = "TIME", value_parser = parse::duration)]
        ttl: Duration,
    },
    /// Keep a lease alive until this command is stopped
    KeepAlive {
        id: LeaseId,
        /// Restart its time to live once, and exit
        #[arg(long)]
        once: bool,
    },
    /// End a lease and delete its keys
    Revoke { id: LeaseId },
    /// List your leases; all of them for an administrator of the keyspace
    List,
}

pub async fn run(globals: &Globals, output: &Output, command: LeaseCommand) -> anyhow::Result<ExitCode> {
    let keyspace = client(globals, TIMEOUT_DEFAULT)?.keyspace(&globals.keyspace);
    let print = |document: Value, text: &str| {
        if output.format == OutputFormat::Json { output.json(&document) } else { output.line(text) }
    };
    match command {
        LeaseCommand::Grant { ttl } => {
            let lease = keyspace.grant_lease(ttl).await?;
            print(lease_json(&lease), &lease.id.to_string())?;
        }
        LeaseCommand::KeepAlive { id, once: true } => print(lease_json(&keyspace.keep_lease_alive(id).await?), "OK")?,
        LeaseCommand::KeepAlive { id, once: false } => {
            let keeper = keyspace.keep_lease(id).await?;
            print(lease_json(keeper.lease()), &format!("keeping lease {id} alive"))?;
            keeper.lost().await;
            let problem = format!("lease {id} was revoked, or could not be renewed in time: grant a new one");
            return Err(NotFound(problem).into());
        }
        LeaseCommand::Revoke { id } => {
            keyspace.revoke_lease(id).await?;
            print(json!({ "id": id.to_string(), "revoked": true }), "OK")?;
        }
        LeaseCommand::List => {
            let leases = keyspace.leases().await?;
            let row = |lease: &Lease| {
                let owner = escaped(lease.owner.as_bytes());
                let renewed = time_text(lease.renewed.stamp.ms());
                [lease.id.to_string(), format!("{:?}", lease.ttl), text_or_dash(&owner), renewed]
            };
            let text = table(["LEASE", "TTL", "OWNER", "RENEWED"], leases.iter().map(row));
            print(json!({ "leases": leases.iter().map(lease_json).collect::<Vec<_>>() }), &text)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn lease_json(lease: &Lease) -> Value {
    json!({
        "id": lease.id.to_string(),
        "ttl_ms": lease.ttl.as_millis() as u64,
        "owner": Some(&lease.owner).filter(|owner| !owner.is_empty()),
        "renewed_ms": lease.renewed.stamp.ms(),
    })
}
