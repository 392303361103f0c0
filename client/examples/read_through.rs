//! Read-through with refresh-ahead: the cache loads a miss, and sees other writers within its bound.
//!
//! ```sh
//! kvd --demo    # in another terminal
//! cargo run -p kvorum-client --example read_through -- 127.0.0.1:7101
//! ```
#![allow(clippy::print_stdout, reason = "a program shows what it does")]

use kvorum_client::{
    Client, Options,
    admin::KeyspaceSpec,
    cache::{CacheOptions, Strategy},
};
use std::{error::Error, time::Duration};

const KEYSPACE: &str = "example-read-through";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoint = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7101".to_owned());
    run(&Client::connect([endpoint], Options::default()).await?).await
}

/// Runs the example in a keyspace of its own, and drops that.
pub async fn run(client: &Client) -> Result<(), Box<dyn Error>> {
    client.admin().create_keyspace_from(KEYSPACE, KeyspaceSpec::default().into()).await?;
    let settings = client.keyspace(KEYSPACE);
    let bound = Duration::from_millis(500);
    settings.put("flags/theme", "light").await?;
    let options = CacheOptions::new(Strategy::ReadThrough, bound).refresh_ahead(true);
    let flags = settings.near_cache_of_prefix("flags/", options).await?;

    // Readers that miss at the same time share one load.
    futures::future::try_join_all((0..100).map(|_| flags.get("flags/theme"))).await?;
    println!("100 readers, {} load", flags.stats().loads);
    let reply = flags.get("flags/theme").await?;
    println!("{:?} from {:?}, at most {:?} stale", reply.value, reply.source, reply.staleness);

    // This write bypasses the cache. The watch invalidates the entry, and refresh-ahead reloads it.
    settings.put("flags/theme", "dark").await?;
    tokio::time::sleep(bound).await;
    let reply = flags.get("flags/theme").await?;
    println!("{:?} from {:?}, at most {:?} stale", reply.value, reply.source, reply.staleness);
    assert_eq!(reply.value, Some("dark".into()));

    client.admin().drop_keyspace(KEYSPACE).await?;
    Ok(())
}
