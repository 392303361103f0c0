//! Malformed and oversized input, browsers, and clients that do not read or do not finish.

use super::{Redis, encode, start, tcp};
use crate::cluster::Kvd;
use std::{io::Write as _, net::Shutdown};

#[tokio::test]
async fn bad_clients_get_an_error_and_disturb_no_other() {
    let mut cluster = start(1).await;
    let node = &cluster.nodes[0];
    let mut bystander = Redis::connect(node, 0);
    let mut unfinished = tcp(node);
    unfinished.write_all(b"*3\r\n$3\r\nSET\r\n$4\r\nhalf\r\n$16000000\r\nabc").unwrap();
    malformed_input_ends_the_connection(node);
    unusual_input_is_served(node);
    bitmaps_are_bounded(node);
    a_client_that_never_reads_is_paused(node, &mut bystander);
    bystander.expect("EXISTS half planted", ":0");
    assert!(cluster.nodes[0].stop().await.success());
    assert_eq!(bystander.read(), "");
}

fn malformed_input_ends_the_connection(node: &Kvd) {
    let endless = "a".repeat(100_000);
    let nested = "*1\r\n".repeat(10_000);
    let cases = [
        ("*x\r\n", "invalid multibulk length"),
        ("*99999999999999999999999999\r\n", "invalid multibulk length"),
        ("*2000000000\r\n", "at most 262144 arguments"),
        ("*1\r\n$-5\r\n", "invalid bulk length"),
        ("*1\r\n$9223372036854775807\r\n", "at most 16 MiB"),
        ("*1\r\n$4\r\nPINGxx", "invalid CRLF"),
        (&nested, "expected '$', got '*'"),
        (&endless, "too big inline request"),
        ("ECHO \"open\r\n", "unbalanced quotes"),
        ("POST / HTTP/1.1\r\nHost: localhost\r\n\r\nSET planted 1\r\n", "send HTTP to"),
        ("SET planted HTTP/1.1\r\n", "send HTTP to"),
        ("Host: localhost\r\nSET planted 1\r\n", "send HTTP to"),
    ];
    for (input, cause) in cases {
        let mut redis = Redis::over(tcp(node));
        redis.send(format!("SET before 1\r\n{input}"));
        let replies = [redis.read(), redis.read(), redis.read()];
        let is_named = replies[1].starts_with("-ERR Protocol error: ") && replies[1].contains(cause);
        assert!(replies[0] == "+OK" && is_named && replies[2].is_empty(), "{input:.40}: {replies:?}");
    }
}

fn unusual_input_is_served(node: &Kvd) {
    let mut redis = Redis::connect(node, 0);
    for byte in b"\r\n*0\r\n*3\r\n$3\r\nsEt\r\n$5\r\n\xff/%\r\n\r\n$2\r\nok\r\nget \"\\xff/%\\r\\n\"\n" {
        redis.send([*byte]);
    }
    assert_eq!([redis.read(), redis.read()], ["+OK", "$2 ok"]);
    redis.expect("NO\r\n+OK x\x1b", "-ERR unknown command 'NO  +OK', with args beginning with: 'x ' ");
    redis.send("CLIENT REPLY SKIP\r\nECHO a\r\nECHO b\r\nCLIENT REPLY OFF\r\nECHO c\r\nCLIENT REPLY ON\r\n");
    assert_eq!([redis.read(), redis.read()], ["$1 b", "+OK"]);
    let replies = redis.pipeline(&[vec!["MULTI"], vec!["PING"; 200_001], vec!["EXEC"]].concat());
    assert!(replies[200_001].contains("at most 200,000 commands") && replies[200_002].starts_with("-EXECABORT"));

    let mut socket = tcp(node);
    socket.write_all(b"INCR once\r\nINCR once\r\n").unwrap();
    socket.shutdown(Shutdown::Write).unwrap();
    assert_eq!(std::io::read_to_string(socket).unwrap(), ":1\r\n:2\r\n");
}

fn bitmaps_are_bounded(node: &Kvd) {
    let mut redis = Redis::connect(node, 0);
    for command in ["SETBIT map 4294967295 1", "SETBIT map 8388608 1", "BITFIELD map SET u8 0 1 SET i64 134217665 1"] {
        let reply = redis.call(command);
        assert!(reply.starts_with("-ERR") && reply.contains("value_bytes_max"), "{command}: {reply}");
    }
    redis.expect("EXISTS map", ":0");
    // A copy for each of these would be far more than the working memory of a transaction.
    let mut commands = vec!["MULTI".to_owned()];
    commands.extend((0..1_000).map(|number| format!("SETBIT map {} 1", 8_388_607 - 8_000 * number)));
    commands.extend(["BITCOUNT map", "EXEC"].map(str::to_owned));
    assert!(redis.pipeline(&commands)[1_002].ends_with(":0 :1000"));
    redis.expect("BITPOS map 1", ":396607");
    redis.expect(&format!("BITOP OR all{}", " map".repeat(1_000)), "-ERR this needs more than 64 MiB");
    // A bit that stays as it is does not count as a write.
    let replies = redis.pipeline(&["WATCH map", "SETBIT map 0 0", "BITFIELD map INCRBY u8 0 0", "MULTI", "EXEC"]);
    assert_eq!(replies[4], "*0");
}

fn a_client_that_never_reads_is_paused(node: &Kvd, bystander: &mut Redis) {
    let value = "v".repeat(1 << 20);
    bystander.expect(&format!("SET large {value}"), "+OK");
    let mut greedy = Redis::connect(node, 0);
    // Ten gigabytes of replies.
    greedy.send(encode("INCR progress") + &(encode("GET large").repeat(9) + &encode("INCR progress")).repeat(1_111));
    bystander.wait_for("EXISTS progress", ":1");
    // Both directions hold more than the kernel buffers, so this ends only if the node reads while replies wait.
    let echoes = vec![format!("ECHO {value}"); 30];
    assert!(bystander.pipeline(&echoes).iter().all(|reply| reply.ends_with(&value)));
    let progress = bystander.call("GET progress");
    assert!(progress.starts_with("$1 "), "{progress}");
}
