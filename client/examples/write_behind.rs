//! Write-behind: writes are buffered and coalesced, and `flush` makes them durable.
//!
//! ```sh
//! kvd --demo    # in another terminal
//! cargo run -p kvorum-client --example write_behind -- 127.0.0.1:7101
//! ```
#![allow(clippy::print_stdout, reason = "a program shows what it does")]

use kvorum_client::{
    Client, Options,
    admin::KeyspaceSpec,
    cache::{CacheOptions, Strategy, WriteBehind},
};
use std::{error::Error, time::Duration};

const KEYSPACE: &str = "example-write-behind";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoint = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7101".to_owned());
    run(&Client::connect([endpoint], Options::default()).await?).await
}

/// Runs the example in a keyspace of its own, and drops that.
pub async fn run(client: &Client) -> Result<(), Box<dyn Error>> {
    client.admin().create_keyspace_from(KEYSPACE, KeyspaceSpec::default().into()).await?;
    let keyspace = client.keyspace(KEYSPACE);
    let strategy = Strategy::WriteBehind(WriteBehind::default().flush_interval(Duration::from_secs(1)));
    let positions = keyspace.near_cache(CacheOptions::new(strategy, Duration::from_millis(500))).await?;

    for step in 1..=1_000 {
        positions.put("truck/7", format!("km {step}")).await?;
    }
    let reply = positions.get("truck/7").await?;
    println!("{:?} from {:?}", reply.value, reply.source);

    // Until this returns, a crash of this process loses the pending writes.
    if let Err(error) = positions.flush().await {
        for write in positions.failed_writes().take() {
            println!("not stored: {:?} = {:?}: {}", write.key, write.value, write.error);
        }
        return Err(error.into());
    }
    println!("1000 puts, {} sent", 1_000 - positions.stats().coalesced_writes);
    assert_eq!(keyspace.get("truck/7").await?.values(), ["km 1000"]);

    client.admin().drop_keyspace(KEYSPACE).await?;
    Ok(())
}
