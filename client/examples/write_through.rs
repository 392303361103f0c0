//! Write-through: a write is stored and then cached, so the read that follows it is a hit.
//!
//! ```sh
//! kvd --demo    # in another terminal
//! cargo run -p kvorum-client --example write_through -- 127.0.0.1:7101
//! ```
#![allow(clippy::print_stdout, reason = "a program shows what it does")]

use kvorum_client::{
    Client, Options,
    admin::KeyspaceSpec,
    cache::{CacheOptions, Source, Strategy},
};
use std::{error::Error, time::Duration};

const KEYSPACE: &str = "example-write-through";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoint = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7101".to_owned());
    run(&Client::connect([endpoint], Options::default()).await?).await
}

/// Runs the example in a keyspace of its own, and drops that.
pub async fn run(client: &Client) -> Result<(), Box<dyn Error>> {
    client.admin().create_keyspace_from(KEYSPACE, KeyspaceSpec::default().into()).await?;
    let options = CacheOptions::new(Strategy::WriteThrough, Duration::from_secs(5)).bytes_max(8 << 20);
    let sessions = client.keyspace(KEYSPACE).near_cache(options).await?;

    sessions.put_with_ttl("7f3a", "alice", Duration::from_secs(3_600)).await?;
    let reply = sessions.get("7f3a").await?;
    println!("after the put: {:?} from {:?}", reply.value, reply.source);
    assert_eq!((reply.value, reply.source), (Some("alice".into()), Source::Cache));

    // A delete leaves a negative entry.
    sessions.delete("7f3a").await?;
    let reply = sessions.get("7f3a").await?;
    println!("after the delete: {:?} from {:?}", reply.value, reply.source);
    assert_eq!((reply.value, reply.source), (None, Source::Cache));

    client.admin().drop_keyspace(KEYSPACE).await?;
    Ok(())
}
