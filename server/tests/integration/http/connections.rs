//! The HTTP port's share of the open files, and the answer to connections beyond it.

use super::*;
use crate::cluster::{
    calls,
    certificates::{self, TestCa},
    small_config, wait_until,
};
use std::{net::Ipv4Addr, path::Path};

const OPEN_FILES: usize = 512;
const CONNECTIONS_MAX: usize = OPEN_FILES * 3 / 8;
const PAGE: &str = "/v1/openapi.json";

async fn start(root: &Path, config: &str) -> Kvd {
    let mut node = Kvd::new(1, root);
    node.configure(&format!("{config}[http]\nidle_timeout = \"10m\"\n{}", small_config()));
    node.shell_prefix = format!("ulimit -n {OPEN_FILES}");
    node.start();
    node.ready().await;
    node
}

fn first_line(connection: &TcpStream) -> String {
    let mut line = String::new();
    BufReader::new(connection).read_line(&mut line).unwrap();
    line
}

#[tokio::test]
async fn full_http_port_answers_503_and_leaves_room_for_other_clients() {
    let root = tempfile::tempdir().unwrap();
    let node = start(root.path(), "").await;
    let request = format!("GET /none HTTP/1.1\r\nHost: {}\r\n\r\n", node.http_address());
    let mut open = Vec::new();
    for _ in 0..CONNECTIONS_MAX {
        let connection = connect(&node, request.as_bytes());
        assert_eq!(first_line(&connection), "HTTP/1.1 404 Not Found\r\n");
        open.push(connection);
    }

    // These are more than the node refuses at once, and none of them is reset.
    let burst: Vec<_> = (0..50).map(|_| connect(&node, request.as_bytes())).collect();
    for connection in burst {
        let reply = last_reply(connection);
        assert_eq!(reply.header("retry-after"), "1");
        assert_eq!(reply.fails(503, "OVERLOADED")["retry"], "later");
    }
    let curl = Curl::of(&node);
    curl.put(&format!("{KEYS}/boat"), &"x".repeat(100_000)).fails(503, "OVERLOADED");

    // The Redis port has what is reserved for it, and with both ports full so has the client port.
    for count in 0..=OPEN_FILES / 16 {
        let mut connection = TcpStream::connect((Ipv4Addr::LOCALHOST, node.ports.redis)).unwrap();
        connection.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        connection.write_all(b"PING\r\n").unwrap();
        let expected = if count < OPEN_FILES / 16 { "+PONG\r\n" } else { "-ERR max number of clients reached\r\n" };
        assert_eq!(first_line(&connection), expected);
        open.push(connection);
    }
    node.kv().put(calls::put("boat", "blue")).await.unwrap();

    drop(open);
    wait_until("a free slot", async || (curl.get(PAGE).status == 200).then_some(())).await;
}

#[tokio::test]
async fn full_https_port_answers_503() {
    let root = tempfile::tempdir().unwrap();
    let files = tempfile::tempdir().unwrap();
    let ca = TestCa::new();
    let node = start(root.path(), &ca.tls_config(files.path())).await;
    let ca_file = files.path().join("ca.pem").display().to_string();
    let curl = Curl { origin: format!("https://{}", node.http_address()), arguments: vec!["--cacert".into(), ca_file] };
    let connector = ca.connector(None, &rustls::version::TLS13);
    let mut open = Vec::new();
    for _ in 0..CONNECTIONS_MAX {
        open.push(certificates::connect(&connector, node.ports.http).await.unwrap());
    }
    curl.get(PAGE).fails(503, "OVERLOADED");
    open.pop();
    wait_until("a free slot", async || (curl.get(PAGE).status == 200).then_some(())).await;
}
