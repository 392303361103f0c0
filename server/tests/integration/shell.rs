//! `kvctl shell`, `DESCRIBE` and the completion of keyspace names, against a real node.

use crate::cluster::{
    Cluster,
    program::{Run, kvctl, kvctl_json, program},
};
use serde_json::json;
use std::{fs, os::unix::fs::PermissionsExt as _, process::Stdio, time::Duration};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    process::{Child, Command},
    time::timeout,
};

const WAIT_MAX: Duration = Duration::from_secs(60);

/// Turns bracketed paste on, which the line editor does once for each line, when the terminal is in raw mode.
const EDITOR_READY: &str = "\x1b[?2004h";

async fn cluster_with_orders() -> Cluster {
    let cluster = Cluster::start(1).await;
    cluster.leader().await;
    kvctl(&cluster, &["keyspace", "create", "orders", "--replicas", "1"]).await.ok();
    kvctl(&cluster, &["-k", "orders", "put", "1", r#"{"item":"kettle","n":4200}"#]).await.ok();
    cluster
}

/// Starts a program in which `$KVCTL` is the path of kvctl and `$NODES` the endpoints.
fn start(cluster: &Cluster, arguments: &[&str]) -> Child {
    let mut command = Command::new(arguments[0]);
    command.args(&arguments[1..]).env_clear().env("PATH", std::env::var_os("PATH").unwrap()).env("TERM", "xterm");
    command.env("HOME", cluster.root()).env("KVCTL", program()).env("NODES", cluster.endpoints().join(","));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap()
}

async fn bash(cluster: &Cluster, script: &str, input: &str) -> Run {
    let mut child = start(cluster, &["bash", "-c", script]);
    child.stdin.take().unwrap().write_all(input.as_bytes()).await.unwrap();
    let output = child.wait_with_output().await.unwrap();
    Run {
        code: output.status.code().unwrap(),
        out: String::from_utf8(output.stdout).unwrap(),
        err: String::from_utf8(output.stderr).unwrap(),
    }
}

/// The shell in a pseudo-terminal, which `script` of util-linux provides.
struct Terminal(Child);

impl Terminal {
    fn open(cluster: &Cluster) -> Terminal {
        Terminal(start(cluster, &["script", "-qfec", r#"exec "$KVCTL" shell -e $NODES --timeout 30s"#, "/dev/null"]))
    }

    async fn wait_for(&mut self, text: &str) {
        let mut seen = Vec::new();
        while !seen.ends_with(text.as_bytes()) {
            match timeout(WAIT_MAX, self.0.stdout.as_mut().unwrap().read_u8()).await {
                Ok(Ok(byte)) => seen.push(byte),
                other => panic!("{other:?}: no {text:?} in {:?}", String::from_utf8_lossy(&seen)),
            }
        }
    }

    async fn press(&mut self, keys: &str) {
        self.0.stdin.as_mut().unwrap().write_all(keys.as_bytes()).await.unwrap();
    }

    /// Types at the next prompt, and waits for the output.
    async fn enter(&mut self, keys: &str, output: &str) {
        self.wait_for(EDITOR_READY).await;
        self.press(keys).await;
        self.wait_for(output).await;
    }

    async fn leave(mut self, keys: &str) {
        self.enter(keys, "").await;
        assert!(timeout(WAIT_MAX, self.0.wait()).await.unwrap().unwrap().success());
    }
}

#[tokio::test]
async fn terminal_completes_survives_ctrl_c_and_keeps_a_private_history() {
    let cluster = cluster_with_orders().await;
    let mut terminal = Terminal::open(&cluster);
    terminal.enter("SELECT n + 42\r", "").await;
    terminal.enter("FROM ord\t;\r", "4242").await;
    terminal.enter("use ord\t\r", "").await;
    terminal.enter("lock a -- sh -c 'echo $((1200 + 34)); exec sleep 600'\r", "1234").await;
    terminal.press("\x03").await;
    terminal.enter("del 1\x03", "").await;
    terminal.enter("get '1\r", "a quote is not closed").await;
    for private in ["version --token hunter2\r", "imprt redis://a:hunter2@b\r", " put a hunter2\r"] {
        terminal.enter(private, "").await;
    }
    terminal.enter("ge\t1\r", "kettle").await;
    terminal.enter("get 1 --keysp\tord\t\r", "kettle").await;
    terminal.leave("\x04").await;

    let path = cluster.root().join(".local/state/kvorum/kvctl_history");
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    let history = fs::read_to_string(path).unwrap();
    assert!(history.contains("use orders") && !history.contains("hunter2"), "{history}");
    let mut terminal = Terminal::open(&cluster);
    terminal.enter("\x1b[A\r", "kettle").await;
    terminal.leave("exit\r").await;
}

#[tokio::test]
async fn values_are_escaped_only_for_a_terminal() {
    let cluster = Cluster::start(1).await;
    let lines = "host = db1\nport = \u{1b}[2J\n";
    let json = r#"{"name":"5\" disk"}"#;
    kvctl(&cluster, &["put", "config", lines]).await.ok();
    kvctl(&cluster, &["put", "item", json]).await.ok();
    assert_eq!(kvctl(&cluster, &["get", "config"]).await.ok().out, lines);
    assert_eq!(kvctl(&cluster, &["get", "item"]).await.ok().out, format!("{json}\n"));
    assert_eq!(kvctl(&cluster, &["cas", "config", "old", "new"]).await.out, lines);
    let escaped = r"host = db1\nport = \u{1b}[2J\n";
    assert_eq!(kvctl(&cluster, &["scan", "--values-only"]).await.ok().out, format!("{escaped}\n{json}\n"));
    let mut terminal = Terminal::open(&cluster);
    terminal.enter("get config\r", escaped).await;
    terminal.leave("exit\r").await;
}

#[tokio::test]
async fn scripts_describe_and_bash_completion_work() {
    let cluster = cluster_with_orders().await;
    let columns = json!([{"column_name": "item", "column_type": "text"}, {"column_name": "n", "column_type": "i64"}]);
    assert_eq!(kvctl_json(&cluster, &["query", "DESCRIBE orders"]).await, columns);
    let query = r#""$KVCTL" -e $NODES -o json -k orders query"#;
    assert_eq!(bash(&cluster, query, "-- Columns\ndescribe;\n").await.ok().json(), columns);
    bash(&cluster, query, "").await.refused(&["no statement"]);

    let shell = r#""$KVCTL" -e $NODES shell -o json --level linearizable"#;
    assert_eq!(bash(&cluster, shell, "use orders\nSELECT\n n").await.ok().json(), json!([{"n": 4200}]));
    let stopped = bash(&cluster, shell, "put a 'b c'\nget missing\ndel a\n").await;
    assert!(stopped.code == 3 && stopped.err.contains("line 2"), "{stopped:?}");
    assert_eq!(bash(&cluster, shell, "get a -o raw\r\n").await.ok().out, "b c");
    bash(&cluster, shell, "put a -\n").await.refused(&["stdin holds the script"]);
    let typed = "\u{feff}put n 5; put j {\"a\": \"b\\\\c\"};\ndel a;\nget n;\nget j\nget a;\n";
    let run = bash(&cluster, r#""$KVCTL" -e $NODES shell -o raw"#, typed).await;
    assert_eq!((run.code, run.out.as_str()), (3, r#"5{"a": "b\\c"}"#), "{run:?}");
    bash(&cluster, shell, "put j {'a':1}\n").await.refused(&["is not JSON", "single quotes"]);

    let complete = r#"source <("$KVCTL" completions bash)
        while read -r line; do
            COMP_LINE="$KVCTL -e $NODES --timeout 30s $line"
            COMP_POINT=${#COMP_LINE} COMP_WORDS=($COMP_LINE)
            COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
            _kvctl "$KVCTL" "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"
            echo "${COMPREPLY[*]}"
        done"#;
    let lines = "-k or\nget a --keyspace=or\nkeyspace describe or\nget or\nkeysp\n";
    assert_eq!(bash(&cluster, complete, lines).await.ok().out, "orders\norders\norders\n\nkeyspace\n");
}
