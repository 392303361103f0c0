//! An order and its stock change in one transaction, with an outbox and a compensating step.
//!
//! An AP keyspace cannot take part in a transaction. So each transaction also writes an event to an outbox, and a relay
//! carries the events to the AP keyspace by watch. A payment cannot take part either: if it fails, a second transaction
//! undoes the first.
//!
//! ```sh
//! kvd --demo    # in another terminal
//! cargo run -p kvorum-client --example outbox -- 127.0.0.1:7101
//! ```
#![allow(clippy::print_stdout, reason = "a program shows what it does")]

use futures::TryStreamExt as _;
use kvorum_client::{
    Client, Condition, Options, Put, ReadLevel,
    admin::KeyspaceSpec,
    txn::TxnError,
    watch::{Change, Event, Image},
};
use std::error::Error;

const STOCK: &str = "example-stock";
const ORDERS: &str = "example-orders";
const OUTBOX: &str = "example-outbox";
const FEED: &str = "example-feed";

#[derive(Debug, thiserror::Error)]
enum OrderError {
    #[error("only {0} left")]
    OutOfStock(i64),
    #[error("the stock is not a number")]
    BadStock,
    #[error(transparent)]
    Txn(#[from] TxnError),
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoint = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7101".to_owned());
    run(&Client::connect([endpoint], Options::default()).await?).await
}

/// Runs the example in keyspaces of its own, and drops them.
pub async fn run(client: &Client) -> Result<(), Box<dyn Error>> {
    for (name, mode) in [(STOCK, "cp"), (ORDERS, "cp"), (OUTBOX, "cp"), (FEED, "ap")] {
        client
            .admin()
            .create_keyspace_from(name, KeyspaceSpec { mode: mode.to_owned(), ..KeyspaceSpec::default() }.into())
            .await?;
    }
    client.keyspace(STOCK).put("kettle", "5").await?;

    // Two orders are placed, and each is then paid or cancelled: four events.
    tokio::try_join!(sell(client), relay(client, 4))?;

    let left = client.keyspace(STOCK).get("kettle").await?.number();
    println!("kettles left: {left:?}");
    assert_eq!(left, Some(3));
    assert!(client.keyspace(FEED).get("1002/cancelled").level(ReadLevel::Quorum).await?.entry.is_some());
    assert!(client.transaction().scan(OUTBOX, ..).await?.results[0].entries.is_empty());

    for name in [STOCK, ORDERS, OUTBOX, FEED] {
        client.admin().drop_keyspace(name).await?;
    }
    Ok(())
}

async fn sell(client: &Client) -> Result<(), Box<dyn Error>> {
    for (order, count, card) in [("1001", 2, "valid"), ("1002", 3, "expired"), ("1003", 4, "valid")] {
        match place(client, order, "kettle", count).await {
            Ok(()) => settle(client, order, "kettle", count, charge(card)).await?,
            Err(error @ OrderError::OutOfStock(_)) => println!("order {order} is refused: {error}"),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Stands for a call to a payment service.
fn charge(card: &str) -> bool {
    card == "valid"
}

/// What is written depends on the stock, so this transaction is interactive. Placing an order again changes nothing.
async fn place(client: &Client, order: &str, item: &str, count: i64) -> Result<(), OrderError> {
    client
        .transact(|txn| async move {
            if txn.get(ORDERS, order).await?.is_some() {
                return Ok(());
            }
            let stock = txn.get(STOCK, item).await?.unwrap_or_else(|| "0".into());
            let stock: i64 = String::from_utf8_lossy(&stock).parse().map_err(|_| OrderError::BadStock)?;
            if stock < count {
                return Err(OrderError::OutOfStock(stock));
            }
            txn.put(STOCK, item, (stock - count).to_string());
            txn.put(ORDERS, order, "placed");
            txn.put(OUTBOX, format!("{order}/placed"), format!("{count} x {item}"));
            Ok(())
        })
        .await
}

/// Marks the order as paid, or compensates: cancels it and returns its stock. The condition makes this safe to repeat,
/// so after a crash every order that is still `placed` can be settled again.
async fn settle(client: &Client, order: &str, item: &str, count: i64, is_paid: bool) -> Result<(), TxnError> {
    let state = if is_paid { "paid" } else { "cancelled" };
    let mut transaction = client
        .transaction()
        .operation(ORDERS, Put::new(order, state).condition(Condition::Value("placed".into())))
        .put(OUTBOX, format!("{order}/{state}"), format!("{count} x {item}"));
    if !is_paid {
        transaction = transaction.increment(STOCK, item, count);
    }
    match transaction.await {
        Ok(_) | Err(TxnError::NotCommitted(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Delivers each event at least once: it is deleted only after it was copied, and a relay that restarts begins with the
/// events that are left. A second copy overwrites the first. A real relay would not stop.
async fn relay(client: &Client, mut events: usize) -> Result<(), Box<dyn Error>> {
    let outbox = client.keyspace(OUTBOX);
    let feed = client.keyspace(FEED).leaderless();
    let mut watch = outbox.watch_prefix("").initial().await?;
    while events > 0 {
        let Some(Event::Change(Change { key, entry, .. })) = watch.try_next().await? else { continue };
        let entry = match entry {
            Image::Present(entry) => entry,
            Image::Absent => continue,
            _ => return Err(format!("the watch has no value for {key:?}, so it stays in the outbox").into()),
        };
        // `whole_value` refuses a Redis collection, which the put would turn into a string.
        feed.put(&key, entry.whole_value()?).await?;
        outbox.delete(&key).await?;
        println!("relayed {key:?}: {:?}", entry.value);
        events -= 1;
    }
    Ok(())
}
