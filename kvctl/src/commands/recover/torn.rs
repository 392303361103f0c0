//! Prints the transactions that a recovery may leave half applied.

use super::time_text;
use crate::output::{
    escaped,
    table::{table, text_or_dash},
};
use kvorum_client::{ClientError, admin::recovery::ListTornReply};
use serde_json::{Value, json};

/// The list, or why it could not be had. That must not hide the outcome of the recovery itself.
pub type Torn = Result<ListTornReply, ClientError>;

fn listed(shards: &[u64]) -> String {
    shards.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Why the list may lack a transaction.
fn gaps(torn: &Torn) -> Vec<String> {
    let reply = match torn {
        Ok(reply) if reply.known => reply,
        Ok(_) => return vec!["the cluster kept no list of them at the time of this recovery".to_owned()],
        Err(error) => return vec![format!("their list could not be read: {error}")],
    };
    let mut gaps = Vec::new();
    if reply.omitted > 0 {
        gaps.push(format!("{} older ones did not fit into the list", reply.omitted));
    }
    if !reply.unexamined.is_empty() {
        gaps.push(format!("the changes of shards {} could not be read far enough back", listed(&reply.unexamined)));
    }
    gaps
}

pub fn text(torn: &Torn) -> String {
    let transactions = torn.as_ref().map_or(&[][..], |reply| &reply.transactions);
    let mut lines = Vec::new();
    if !transactions.is_empty() {
        let rows = transactions.iter().map(|transaction| {
            let keys = transaction.keys.iter().map(|key| format!("{}: {}", key.keyspace, escaped(&key.key)));
            let keys = text_or_dash(&keys.collect::<Vec<_>>().join(", "));
            [transaction.id.clone(), time_text(transaction.began_ms), listed(&transaction.shards), keys]
        });
        lines.push("these transactions may be half applied; check their keys:".to_owned());
        lines.push(table(["TRANSACTION", "BEGAN", "MAY BE MISSING IN SHARDS", "KNOWN KEYS"], rows));
    }
    lines.extend(gaps(torn).iter().map(|gap| format!("transactions that are not listed may be half applied: {gap}")));
    if lines.is_empty() { "no transaction is left half applied".to_owned() } else { lines.join("\n") }
}

/// Adds the list to the JSON document of a plan or a recovery.
pub fn add_to(mut document: Value, torn: &Torn) -> Value {
    let transactions = torn.iter().flat_map(|reply| &reply.transactions).map(|transaction| {
        let keys = transaction.keys.iter().map(|key| json!({ "keyspace": key.keyspace, "key": escaped(&key.key) }));
        json!({
            "id": transaction.id,
            "began_ms": transaction.began_ms,
            "shards": transaction.shards,
            "keys": keys.collect::<Vec<_>>(),
        })
    });
    document["torn_transactions"] = transactions.collect();
    document["torn_transactions_incomplete"] = gaps(torn).into();
    document
}
