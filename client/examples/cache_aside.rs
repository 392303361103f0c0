//! Cache-aside: the application fills a miss, here with a value that it derives from the stored one.
//!
//! ```sh
//! kvd --demo    # in another terminal
//! cargo run -p kvorum-client --example cache_aside -- 127.0.0.1:7101
//! ```
#![allow(clippy::print_stdout, reason = "a program shows what it does")]

use kvorum_client::{
    Client, Options, ReadLevel,
    admin::KeyspaceSpec,
    cache::{CacheOptions, Lookup, Record, Strategy},
};
use std::{error::Error, time::Duration};

const KEYSPACE: &str = "example-cache-aside";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoint = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7101".to_owned());
    run(&Client::connect([endpoint], Options::default()).await?).await
}

/// Runs the example in a keyspace of its own, and drops that.
pub async fn run(client: &Client) -> Result<(), Box<dyn Error>> {
    client.admin().create_keyspace_from(KEYSPACE, KeyspaceSpec::default().into()).await?;
    let users = client.keyspace(KEYSPACE);
    let greetings = users.near_cache(CacheOptions::new(Strategy::CacheAside, Duration::from_secs(5))).await?;
    let greeting_of = async |user: &str| -> Result<_, Box<dyn Error>> {
        let fill = match greetings.lookup(user)? {
            Lookup::Hit(reply) => return Ok(reply.value),
            Lookup::Miss(fill) => fill,
        };
        let mut record = Record::try_from(users.get(user).level(ReadLevel::Linearizable).await?)?;
        record.value = record.value.map(|name| [b"Hello, ", &name[..]].concat().into());
        // Dropped if the key was written since the lookup.
        fill.insert(&record);
        Ok(record.value)
    };

    for name in ["Ada", "Grace"] {
        // Stores the name, then invalidates the greeting.
        greetings.put("user/1", name).await?;
        for _ in 0..3 {
            let greeting = greeting_of("user/1").await?;
            assert_eq!(greeting, Some(format!("Hello, {name}").into()));
            println!("{greeting:?}");
        }
    }
    let stats = greetings.stats();
    println!("{} hits, {} misses", stats.hits, stats.misses);
    assert_eq!((stats.hits, stats.misses), (4, 2));

    client.admin().drop_keyspace(KEYSPACE).await?;
    Ok(())
}
