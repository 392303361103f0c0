//! Arrow Flight end to end: loads rows with `DoPut`, and reads them back from every endpoint of `GetFlightInfo`.

use crate::{
    cluster::{Cluster, http, program::kvctl},
    txn_library::start,
};
use arrow_array::{ArrayRef, Int64Array, RecordBatch, StringArray, cast::AsArray as _, types::Int64Type};
use arrow_ipc::{reader::StreamReader, root_as_message, writer::StreamWriter};
use futures::{TryStreamExt as _, stream};
use prost::Message;
use serde_json::{Value, json};
use std::{collections::BTreeMap, sync::Arc};
use tonic::{Request, Status, client::Grpc, transport::Channel};
use tonic_prost::ProstCodec;

const ROWS: i64 = 500;
const CONTINUATION: [u8; 4] = [0xff; 4];
const COMMAND: i32 = 2;

#[derive(Clone, Message)]
struct Descriptor {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(string, tag = "2")]
    command: String,
}

#[derive(Clone, Message)]
struct Data {
    #[prost(message, optional, tag = "1")]
    descriptor: Option<Descriptor>,
    #[prost(bytes = "vec", tag = "2")]
    header: Vec<u8>,
    #[prost(string, tag = "3")]
    app_metadata: String,
    #[prost(bytes = "vec", tag = "1000")]
    body: Vec<u8>,
}

/// A `Ticket` or a `PutResult`.
#[derive(Clone, Message)]
struct Text {
    #[prost(string, tag = "1")]
    text: String,
}

#[derive(Clone, Message)]
struct Endpoint {
    #[prost(message, optional, tag = "1")]
    ticket: Option<Text>,
}

#[derive(Clone, Message)]
struct Info {
    #[prost(message, repeated, tag = "3")]
    endpoints: Vec<Endpoint>,
}

/// Every kind of gRPC call is a stream each way on the wire.
async fn try_call<In: Message + 'static, Out: Message + Default + 'static>(
    channel: Channel,
    method: &str,
    request: Request<Vec<In>>,
) -> Result<Vec<Out>, Status> {
    let mut client = Grpc::new(channel);
    client.ready().await.unwrap();
    let path = format!("/arrow.flight.protocol.FlightService/{method}").parse().unwrap();
    client.streaming(request.map(stream::iter), path, ProstCodec::default()).await?.into_inner().try_collect().await
}

async fn call<In: Message + 'static, Out: Message + Default + 'static>(
    channel: Channel,
    method: &str,
    messages: Vec<In>,
) -> Vec<Out> {
    try_call(channel, method, Request::new(messages)).await.unwrap()
}

/// Loads a key and its value with `DoPut`.
pub async fn put_row(channel: Channel, keyspace: &str, row: Request<[&str; 2]>) -> Result<(), Status> {
    let request = row.map(|row| {
        let [key, value] = row.map(|text| Arc::new(StringArray::from(vec![text])) as ArrayRef);
        let mut upload = encode(&RecordBatch::try_from_iter([("key", key), ("value", value)]).unwrap());
        let command = json!({ "keyspace": keyspace, "raw": true }).to_string();
        upload[0].descriptor = Some(Descriptor { kind: COMMAND, command });
        upload
    });
    try_call::<_, Text>(channel, "DoPut", request).await.map(drop)
}

/// The tickets of a read.
pub async fn tickets(channel: Channel, command: &Value) -> Result<Vec<Value>, Status> {
    let descriptor = Descriptor { kind: COMMAND, command: command.to_string() };
    let mut info: Vec<Info> = try_call(channel, "GetFlightInfo", Request::new(vec![descriptor])).await?;
    let tickets = info.remove(0).endpoints.into_iter().map(|endpoint| endpoint.ticket.unwrap().text);
    Ok(tickets.map(|ticket| serde_json::from_str(&ticket).unwrap()).collect())
}

/// The sum of the first column over the streams of these tickets.
pub async fn sum(channel: Channel, tickets: &[Value]) -> Result<i64, Status> {
    let mut sum = 0;
    for ticket in tickets {
        let request = Request::new(vec![Text { text: ticket.to_string() }]);
        let messages: Vec<Data> = try_call(channel.clone(), "DoGet", request).await?;
        for batch in decode(messages) {
            sum += batch.column(0).as_primitive::<Int64Type>().iter().flatten().sum::<i64>();
        }
    }
    Ok(sum)
}

/// Cuts an IPC stream into Flight's messages.
fn encode(batch: &RecordBatch) -> Vec<Data> {
    let mut writer = StreamWriter::try_new(Vec::new(), &batch.schema()).unwrap();
    writer.write(batch).unwrap();
    let stream = writer.into_inner().unwrap();
    let mut rest = &stream[..];
    let mut messages = Vec::new();
    loop {
        let header_bytes = u32::from_le_bytes(rest[4..8].try_into().unwrap()) as usize;
        if header_bytes == 0 {
            return messages;
        }
        let (header, tail) = rest[8..].split_at(header_bytes);
        let (body, tail) = tail.split_at(root_as_message(header).unwrap().bodyLength() as usize);
        messages.push(Data { header: header.to_vec(), body: body.to_vec(), ..Data::default() });
        rest = tail;
    }
}

fn decode(messages: Vec<Data>) -> Vec<RecordBatch> {
    let mut stream = Vec::new();
    for Data { mut header, body, .. } in messages {
        header.resize(header.len().next_multiple_of(8), 0);
        stream.extend(CONTINUATION);
        stream.extend((header.len() as u32).to_le_bytes());
        stream.extend(header);
        stream.extend(body);
    }
    StreamReader::try_new(&stream[..], None).unwrap().map(Result::unwrap).collect()
}

#[tokio::test]
async fn loaded_rows_come_back_filtered_from_every_shard() {
    let cluster = Cluster::start(3).await;
    kvctl(&cluster, &["keyspace", "create", "orders", "--shard-by", "hash:3", "--leaders=spread"]).await.ok();
    let names: ArrayRef = Arc::new(StringArray::from_iter_values((0..ROWS).map(|row| format!("order-{row}"))));
    let totals: ArrayRef = Arc::new(Int64Array::from_iter_values(0..ROWS));
    let mut upload = encode(&RecordBatch::try_from_iter([("name", names), ("total", totals)]).unwrap());
    let command = r#"{"keyspace": "orders", "key": "name"}"#.to_owned();
    upload[0].descriptor = Some(Descriptor { kind: COMMAND, command });
    let stored: Vec<Text> = call(cluster.nodes[0].channel(), "DoPut", upload).await;
    assert_eq!(serde_json::from_str::<Value>(&stored[0].text).unwrap()["rows"], ROWS);

    let command = r#"{"keyspace": "orders", "columns": ["_key", "total"], "filter": "total >= 100"}"#.to_owned();
    let descriptor = Descriptor { kind: COMMAND, command };
    let mut info: Vec<Info> = call(cluster.nodes[1].channel(), "GetFlightInfo", vec![descriptor]).await;
    let endpoints = info.remove(0).endpoints;
    assert_eq!(endpoints.len(), 3);
    let mut read = BTreeMap::new();
    for endpoint in endpoints {
        for batch in decode(call(cluster.nodes[2].channel(), "DoGet", vec![endpoint.ticket.unwrap()]).await) {
            let keys = batch.column(0).as_string::<i32>();
            let totals = batch.column(1).as_primitive::<Int64Type>();
            for row in 0..batch.num_rows() {
                assert_eq!(read.insert(keys.value(row).to_owned(), totals.value(row)), None);
            }
        }
    }
    assert_eq!(read, (100..ROWS).map(|row| (format!("order-{row}"), row)).collect());
}

/// The shards that all nodes have answered from `source`.
fn shards_answered(cluster: &Cluster, source: &str) -> u64 {
    let name = format!("kv_query_shards_total{{source=\"{source}\"}} ");
    let pages = cluster.nodes.iter().filter_map(|node| http(node.ports.admin, "/metrics"));
    pages.filter_map(|(_, page)| page.lines().find_map(|line| line.strip_prefix(&name)?.parse::<u64>().ok())).sum()
}

#[tokio::test]
async fn lookup_uses_its_index_and_shows_whole_transactions() {
    let (cluster, client) = start(1).await;
    let node = || cluster.nodes[0].channel();
    let account = |owner: &str, balance: i64| json!({ "owner": owner, "balance": balance }).to_string();
    let set_balances = |amount: i64| {
        let mut transaction = client.transaction().put("data", "other", account("bob", 5));
        for pair in 0..8 {
            transaction = transaction.put("data", format!("giver{pair}"), account("ann", 100 - amount));
            transaction = transaction.put("data", format!("taker{pair}"), account("ann", 100 + amount));
        }
        transaction
    };
    set_balances(0).await.unwrap();
    // Without a schema, each read would also scan for its sample.
    kvctl(&cluster, &["keyspace", "alter", "data", "--schema", "owner:text,balance:i64"]).await.ok();
    client.admin().create_index("data", "owner", "text").await.unwrap();
    client.admin().wait_for_index("data", "owner", |_| {}).await.unwrap();

    let command = json!({ "keyspace": "data", "columns": ["balance"], "filter": "owner = ?", "parameters": ["ann"] });
    let planned = tickets(node(), &command).await.unwrap();
    assert_eq!(planned.len(), 1);
    for tickets in [&planned[..], std::slice::from_ref(&command)] {
        assert_eq!(sum(node(), tickets).await.unwrap(), 1_600);
    }
    let by_key = json!({ "keyspace": "data", "columns": ["balance"], "filter": "_key = 'other'" });
    let by_key = tickets(node(), &by_key).await.unwrap();
    assert_eq!((by_key.len(), sum(node(), &by_key).await.unwrap()), (1, 5));
    assert!(shards_answered(&cluster, "index") >= 16);
    assert_eq!(shards_answered(&cluster, "scan"), 0);

    let transfers = async {
        for amount in 1..=30 {
            set_balances(amount).await.unwrap();
        }
    };
    let reads = async {
        loop {
            assert_eq!(sum(node(), &planned).await.unwrap(), 1_600);
        }
    };
    tokio::select! {
        () = transfers => {}
        () = reads => {}
    }
}

#[tokio::test]
async fn ticket_carries_the_types_and_bindings_of_its_plan() {
    let cluster = Cluster::start(1).await;
    kvctl(&cluster, &["put", "flight/1", r#"{"n":7,"day":"2024-01-31","tags":[1]}"#]).await.ok();
    let node = || cluster.nodes[0].channel();
    let command =
        json!({ "keyspace": "default", "columns": ["n", "day", "tags"], "filter": "n = ?", "parameters": [7] });
    let mut planned = tickets(node(), &command).await.unwrap();
    assert_eq!(planned[0]["columns"], json!([["n", "i64"], ["day", "date"], ["tags", "json"]]));
    assert_eq!(sum(node(), &planned).await.unwrap(), 7);

    // During a rolling upgrade, a node of 0.1.1 needs this member to make the same plan.
    assert_eq!(planned[0]["bindings"]["is_version_6"], true);
    planned[0]["bindings"]["is_version_6"] = false.into();
    let refusal = sum(node(), &planned).await.unwrap_err();
    assert!(refusal.message().contains("below feature version 6"), "{refusal}");
}
