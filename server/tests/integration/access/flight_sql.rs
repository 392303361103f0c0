//! Grants, quotas and limits on each path of Flight SQL, also with messages that no driver sends.

use super::{every_call::field, *};
use crate::cluster::wait_until;
use tonic::Code;

/// The methods that run a command.
const READS: [&str; 2] = ["DoGet", "GetSchema"];

const SELECT: &str = "SELECT * FROM orders";

fn command(name: &str, message: Vec<u8>) -> Vec<u8> {
    [field(1, format!("type.googleapis.com/arrow.flight.protocol.sql.{name}")), field(2, message)].concat()
}

fn statement(sql: &str) -> Vec<u8> {
    command("CommandStatementQuery", field(1, sql))
}

fn prepared(handle: Vec<u8>) -> Vec<u8> {
    command("CommandPreparedStatementQuery", field(1, handle))
}

fn tables(includes_columns: bool) -> Vec<u8> {
    command("CommandGetTables", vec![5 << 3, includes_columns.into()])
}

/// A node whose keyspace `orders` has a column named `MARKER`.
async fn with_orders(config: &str) -> Secured {
    let secured = Secured::start(1, config).await;
    secured.create_keyspace("orders", None).await;
    secured.admin.keyspace("orders").put(KEY, format!(r#"{{"{MARKER}": 1}}"#)).await.unwrap();
    secured
}

/// The bytes of all replies.
async fn call(secured: &Secured, who: &Who, method: &str, command: Vec<u8>) -> Result<Vec<u8>, Status> {
    let descriptor = [vec![8, 2], field(2, command.clone())].concat();
    let request = match method {
        "DoGet" => field(1, command),
        "DoPut" => [field(1, descriptor), field(2, "not a schema")].concat(),
        "DoAction" => [field(1, "CreatePreparedStatement"), field(2, command)].concat(),
        _ => descriptor,
    };
    let path = format!("/arrow.flight.protocol.FlightService/{method}");
    let mut replies = secured.open(0, who, &path, request.into()).await?;
    let mut bytes = Vec::new();
    while let Some(reply) = replies.message().await? {
        bytes.extend_from_slice(&reply);
    }
    Ok(bytes)
}

#[tokio::test]
async fn only_a_reader_of_the_whole_keyspace_learns_of_it() {
    let secured = with_orders("[audit]\ndata_access = true").await;
    for (name, granted) in [
        ("part", grant(Action::Read, "orders", "app/")),
        ("writer", grant(Action::Write, "orders", "")),
        ("other", grant(Action::Admin, "default", "")),
        ("monitor", kvorum_api::Permission::Monitor.on("", "")),
        ("reader", grant(Action::Read, "orders", "")),
    ] {
        let who = Who::token(&secured.user(name, vec![granted]).await);
        let may_read = name == "reader";
        for method in READS {
            for read in [statement(SELECT), statement("DESCRIBE orders"), prepared(field(1, SELECT))] {
                let refusal = call(&secured, &who, method, read).await.err().map(|status| status.code());
                assert_eq!(refusal, (!may_read).then_some(Code::PermissionDenied), "{method} as {name}");
            }
        }
        for includes_columns in [false, true] {
            let listed = call(&secured, &who, "DoGet", tables(includes_columns)).await.unwrap();
            assert_eq!(contains(&listed, "orders"), may_read, "{name}");
            assert_eq!(contains(&listed, MARKER), may_read && includes_columns, "{name}");
        }
        let prepare = command("ActionCreatePreparedStatementRequest", field(1, SELECT));
        for (method, request) in [("DoAction", prepare), ("GetFlightInfo", statement(SELECT))] {
            assert!(!contains(&call(&secured, &who, method, request).await.unwrap(), MARKER), "{method} as {name}");
        }
    }
    let lister = Who::token(&secured.user("lister", vec![grant(Action::Read, "orders", "")]).await);
    call(&secured, &lister, "DoGet", tables(true)).await.unwrap();
    let path = secured.cluster.nodes[0].data().join("audit.jsonl");
    for words in [
        [r#""denial""#, r#""part""#, "Flight/DoGet", "orders"],
        [r#""data""#, r#""reader""#, "Flight/GetSchema", "orders"],
        [r#""data""#, r#""lister""#, "Flight/DoGet", "orders"],
    ] {
        wait_until(&words.join(" "), async || {
            let log = std::fs::read_to_string(&path).unwrap();
            log.lines().any(|line| words.iter().all(|word| line.contains(word))).then_some(())
        })
        .await;
    }
}

#[cfg(feature = "rego")]
#[tokio::test]
async fn policy_refuses_statements_and_hides_tables() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let policy = "package kvorum\ndeny if { input.user == \"anna\"; input.keyspace == \"orders\" }\n";
    std::fs::write(file.path(), policy).unwrap();
    let secured = with_orders(&format!("[auth]\npolicy_file = {:?}", file.path())).await;
    let anna = Who::token(&secured.user("anna", vec![grant(Action::Read, "", "")]).await);
    for method in READS {
        let status = call(&secured, &anna, method, statement(SELECT)).await.unwrap_err();
        assert!(status.message().contains("auth.policy_file"), "{status:?}");
    }
    let listed = call(&secured, &anna, "DoGet", tables(true)).await.unwrap();
    assert!(contains(&listed, SHOP) && !contains(&listed, "orders"));
}

#[tokio::test]
async fn command_counts_as_one_request() {
    let secured = with_orders("").await;
    for (name, read) in [("selects", statement(SELECT)), ("lists", tables(true))] {
        let who = Who::token(&secured.user(name, vec![grant(Action::Read, "", "")]).await);
        secured.admin.auth().set_request_quota(name, 1).await.unwrap();
        assert!(contains(&call(&secured, &who, "DoGet", read).await.unwrap(), MARKER), "{name}");
    }
}

#[tokio::test]
async fn malformed_commands_and_large_results_are_refused() {
    let secured = with_orders("[query]\nmemory_max = \"512KiB\"").await;
    let root = secured.root();
    // A few kilobytes as text, and megabytes as structs.
    let items: Vec<String> = (0..500).map(|index| format!(r#"{{"m{index}":1}}"#)).collect();
    secured.admin.keyspace("orders").put("sparse", format!(r#"{{"items":[{}]}}"#, items.join(","))).await.unwrap();
    let bound = |json: &str| prepared([field(1, "SELECT ? AS x"), field(2, json)].concat());
    for (method, request, text) in [
        ("DoGet", statement("SELECT items FROM orders"), "query.memory_max"),
        ("DoGet", bound(&format!("\"{}\"", "x".repeat(600 << 10))), "query.memory_max"),
        ("DoGet", bound("{"), "parameter 1: not JSON"),
        ("DoGet", prepared(vec![0xff; 16]), "prepare the statement again"),
        ("GetFlightInfo", command("CommandGetTables", vec![0xff]), "not valid Flight SQL"),
        ("DoAction", vec![0xff], "not valid Flight SQL"),
        ("DoPut", bound("1"), "not a valid Arrow stream"),
        ("DoPut", tables(false), "takes no parameters"),
        ("DoPut", command("CommandStatementIngest", Vec::new()), "read-only"),
    ] {
        let status = call(&secured, &root, method, request).await.map(drop).expect_err(text);
        assert!(status.message().contains(text), "{text}: {status:?}");
    }
    let as_text = statement("SELECT CAST(items AS TEXT) FROM orders");
    assert!(contains(&call(&secured, &root, "DoGet", as_text).await.unwrap(), "m499"));
}
