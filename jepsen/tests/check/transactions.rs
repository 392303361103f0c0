//! Small histories of transactions, transfers and locks with known anomalies, through `jepsen check`.

use crate::command::check_text;

/// EDN for lines of `INVOKED-ENDED TYPE F ARGUMENT [-> RESULT]`, each on its own process unless `@PROCESS` ends it.
fn edn(lines: &str) -> String {
    let mut records = Vec::new();
    for (at, line) in lines.split(';').map(str::trim).enumerate() {
        let (line, process) = line.split_once(" @").map_or((line, 100 + at), |(line, p)| (line, p.parse().unwrap()));
        let [times, kind, f, values] = line.splitn(4, ' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
        let (invoked, ended) = times.split_once('-').unwrap();
        let (argument, result) = values.split_once(" -> ").unwrap_or((values, values));
        for (ms, kind, value) in [(invoked, "invoke", argument), (ended, kind, result)] {
            let time = ms.parse::<u64>().unwrap() * 1_000_000;
            records.push((time, format!("{{:process {process} :type :{kind} :f :{f} :time {time} :value {value}}}\n")));
        }
    }
    records.sort_by_key(|(time, _)| *time);
    records.into_iter().map(|(_, record)| record).collect()
}

/// The anomalies that are found, or else the verdict, or else the error.
fn outcome(text: &str, flags: &str) -> String {
    let flags: Vec<&str> = flags.split_whitespace().chain(["-o", "json"]).collect();
    let (_, output, error) = check_text(text, &flags);
    let Ok(json) = serde_json::from_str::<serde_json::Value>(&output) else { return error };
    let anomalies = json["checks"][0]["anomaly_types"].as_array().unwrap();
    let anomalies: Vec<&str> = anomalies.iter().map(|name| name.as_str().unwrap()).collect();
    if anomalies.is_empty() { json["verdict"].as_str().unwrap().to_owned() } else { anomalies.join(" ") }
}

fn assert_outcomes(cases: &[(&str, &str, &str)]) {
    for (lines, flags, expected) in cases {
        assert_eq!(outcome(&edn(lines), flags), *expected, "{lines} with {flags:?}");
    }
}

const STALE: &str = "1-2 ok txn [[:append 1 7]] @1; 3-4 ok txn [[:r 1 nil]] @1";
const SKEW: &str = "1-3 ok txn [[:r 1 nil] [:append 2 7]]; 2-4 ok txn [[:r 2 nil] [:append 1 7]]";

#[test]
fn list_anomalies_get_their_names() {
    let fork = "1-9 ok txn [[:append 1 7]]; 1-9 ok txn [[:append 2 7]]; 1-9 ok txn [[:r 1 [7]] [:r 2 []]]; \
                1-9 ok txn [[:r 1 []] [:r 2 [7]]]";
    assert_outcomes(&[
        (STALE, "", "G-single-item-realtime"),
        (STALE, "--consistency strong-session-serializable", "G-single-item-process"),
        (STALE, "--consistency serializable", "ok"),
        (SKEW, "", "G2-item"),
        (SKEW, "--consistency snapshot-isolation", "ok"),
        (SKEW, "--consistency snapshot-isolation --anomalies g2", "G2-item"),
        (fork, "--consistency snapshot-isolation", "G-nonadjacent-item"),
        ("1-2 info txn [[:append 1 7]]; 3-4 ok txn [[:r 1 nil]]; 5-6 ok txn [[:r 1 [7]]]", "", "ok"),
        (
            "1-2 info txn [[:append 1 7]]; 3-4 ok txn [[:r 1 [7]]]; 5-6 ok txn [[:r 1 nil]]",
            "",
            "G-single-item-realtime",
        ),
        ("1-2 ok txn [[:append 1 7]]; 3-4 info txn [[:r 1 nil]]; 5-6 ok txn [[:r 1 [7]]]", "", "ok"),
        ("1-2 ok txn [[:r 1 [7]]]; 3-4 info txn [[:append 1 7]]", "", "G1c-realtime"),
        ("1-2 ok txn [[:append 1 7]]; 3-4 ok txn [[:append 1 8]]; 1-9 ok txn [[:r 1 [8 7]]]", "", "G0-realtime"),
        ("1-2 ok txn [[:append 1 7]]; 3-4 ok txn [[:r 1 [7 7]]]", "", "duplicate-elements"),
        ("1-2 ok txn [[:append 1 7]]; 3-4 ok txn [[:r 1 [7 8]]]", "", "garbage-read"),
        ("1-2 ok txn [[:append 1 7] [:append 1 8]]; 3-4 ok txn [[:r 1 [8]]]", "--anomalies G1", "incompatible-order"),
        ("1-2 fail txn [[:append 1 7]]; 3-4 ok txn [[:append 1 7]]; 5-6 ok txn [[:r 1 [7]]]", "", "ok"),
        ("1-2 ok txn [[:append 1 7]]; 3-4 ok txn [[:append 1 8]]", "", "vacuous"),
    ]);
}

#[test]
fn register_anomalies_depend_on_the_assumptions() {
    let stale = "1-2 ok txn [[:w :x 1]] @1; 3-4 ok txn [[:w :x 2]] @1; 5-6 ok txn [[:r :x 1]] @1";
    let torn = "1-9 ok txn [[:w :x 1]]; 1-9 ok txn [[:r :x 1] [:w :x 2] [:w :y 2]]; 1-9 ok txn [[:r :x 1] [:r :y 2]]";
    let unwritten = "1-2 ok txn [[:r :x 5]]; 3-4 ok txn [[:w :x 1]]";
    assert_outcomes(&[
        (stale, "", "cyclic-versions"),
        (stale, "--consistency serializable", "ok"),
        (stale, "--consistency serializable --sequential-keys", "cyclic-versions"),
        (torn, "", "G-single-item"),
        (torn, "--consistency serializable", "ok"),
        (torn, "--consistency serializable --wfr-keys", "G-single-item"),
        ("1-2 ok txn [[:r :x 1] [:w :x 2]]; 3-4 ok txn [[:w :x 1]]", "", "cyclic-versions G0-realtime G1c-realtime"),
        (unwritten, "", "ok"),
        (unwritten, "--anomalies garbage-read,G0-realtime", "garbage-read"),
        ("1-2 ok txn [[:w :x 1]]; 3-4 ok txn [[:w :x 2] [:r :x 1]]", "", "internal"),
        ("1-2 ok read [[:r 1 1] [:r 2 nil]]; 3-4 ok read [[:r 2 1] [:r 1 nil]]", "", "long-fork"),
        ("1-2 ok write [[:w 1 1]]; 3-4 ok read [[:r 1 nil] [:r 2 nil]]; 5-6 ok read [[:r 1 1] [:r 2 nil]]", "", "ok"),
    ]);
}

#[test]
fn bank_finds_money_that_is_made_lost_or_not_moved() {
    let bank = |kind: &str, read: &str| {
        format!(
            "1-2 ok init {{:a 5 :b 5}}; 3-4 {kind} transfer {{:from :a :to :b :amount 2}}; 5-6 ok read nil -> {read}"
        )
    };
    assert_outcomes(&[
        (&bank("ok", "{:a 3 :b 7}"), "", "ok"),
        (&bank("info", "{:a 3 :b 7}"), "", "ok"),
        (&bank("info", "{:a 5 :b 5}"), "", "ok"),
        (&bank("info", "{:a 3 :b 5}"), "", "wrong-total"),
        (&bank("info", "{:a 1 :b 9}"), "", "impossible-balance"),
        (&bank("ok", "{:a 5 :b 5}"), "", "impossible-balance"),
        (&bank("fail", "{:a 3 :b 7}"), "", "impossible-balance"),
        (&bank("ok", "{:a 3 :c 7}"), "", "unexpected-account"),
        (&bank("ok", "{:a 3}"), "", "missing-account wrong-total"),
        ("1-2 ok read nil -> {0 10 1 nil}", "", "nil-balance"),
        ("1-2 ok read nil -> {0 11 1 -1}", "", "negative-balance"),
        ("1-2 ok read nil -> {0 11 1 -1}", "--negative-balances", "ok"),
        ("1-2 ok read nil -> {0 10}", "--total 100", "wrong-total"),
        ("1-2 ok read nil -> {0 10}; 3-4 ok read nil -> {0 9}", "", "wrong-total"),
    ]);
}

#[test]
fn mutex_allows_a_second_holder_only_after_release_or_expiry() {
    let leased = "1-2 ok acquire nil -> {:token 1 :lease_ms 10}";
    assert_outcomes(&[
        ("1-2 ok acquire nil; 3-6 ok release nil; 4-5 ok acquire nil", "", "ok"),
        ("1-2 ok acquire nil; 3-4 ok acquire nil; 5-6 ok release nil", "", "violation"),
        ("1-2 ok acquire nil -> 1 @1; 3-4 info release nil @1; 5-6 ok acquire nil -> 2", "", "ok"),
        ("1-2 ok acquire nil -> 1; 3-4 fail release 1; 5-6 ok acquire nil -> 2", "", "two-holders"),
        ("1-2 ok acquire nil -> 1; 3-4 ok release 1; 5-6 ok acquire nil -> 1", "", "duplicate-token"),
        ("1-2 ok acquire nil -> 2; 3-4 ok release 2; 5-6 ok acquire nil -> 1", "", "token-order"),
        (&format!("{leased}; 3-12 ok acquire nil -> 2; 20-21 ok release 1"), "", "ok"),
        (&format!("{leased}; 3-10 ok acquire nil -> 2"), "", "two-holders"),
        (&format!("{leased}; 3-12 ok acquire nil -> 2; 5-6 info renew {{:token 1 :lease_ms 10}}"), "", "ok"),
        (&format!("{leased}; 3-12 ok acquire nil -> 2; 5-6 ok renew {{:token 1 :lease_ms 10}}"), "", "two-holders"),
        (&format!("{leased}; 3-12 ok acquire nil -> 2; 13-14 ok renew 1"), "", "two-holders"),
    ]);
}

#[test]
fn cycle_is_explained_step_by_step() {
    let (code, text, _) = check_text(&edn(STALE), &[]);
    assert_eq!(code, 1);
    let expected = [
        "anomalies: G-single-item-realtime",
        "txn append 1 7 → ok",
        "#1 comes before #0: #1 found nothing in 1, so it missed that #0 appended 7",
        "#0 comes before #1: #0 ended before #1 began",
    ];
    assert!(expected.iter().all(|line| text.contains(line)), "{text}");
    let (_, text, _) = check_text(&edn(&STALE.replace(" 1 ", " \"\\u001b[2J\" ")), &[]);
    assert!(text.contains("[2J") && !text.contains('\u{1b}'), "{text}");
}

#[test]
fn histories_in_the_style_of_elles_tests_are_read() {
    let ends = "{:type :ok :value [[:append :x 1]] :time -1}\n{:type :ok :value [[:r :x]] :time -1}";
    assert_eq!(outcome(&format!("\u{feff}{ends}"), ""), "ok", "completions say nothing about real time");
    assert!(check_text(ends, &[]).1.contains("note: the history has no invocations"));
    assert_eq!(outcome(ends, "--consistency strong-session-serializable"), "G-single-item-process");
    let same_times = edn(&STALE.replace("1-2", "0-0").replace("3-4", "0-0"));
    assert_eq!(outcome(&same_times, ""), "G-single-item-realtime", "lines give the order");
    assert_eq!(outcome(&edn(&format!("{} @1", SKEW.replace(';', " @1;"))), ""), "G2-item", "one process overlaps");
}

#[test]
fn bad_transactions_and_flags_are_refused() {
    let cases = [
        ("1-2 ok txn [[:append 1 7]]; 3-4 info txn [[:append 1 7]]", "", "append 1 7 repeats a write of line 1"),
        ("1-2 ok txn [[:w 1 7]]", "--model list-append", "is not a step [r key list] or [append key element]"),
        ("1-2 ok txn [[:r 1 7]]", "--model list-append", "is not a step"),
        ("1-2 ok txn [[:r 1 nil]] -> nil", "", "its completion has no value"),
        ("1-4 ok txn [[:r 1 nil]] @1; 2-3 ok txn [[:r 1 nil]] @1", "", "give each its own process"),
        ("1-2 ok txn [[:w 1 7]]; 3-4 ok txn [[:w 1 8]]", "--model long-fork", "key 1 is written again"),
        ("1-2 ok transfer {:from 1}", "", "is not a map of from, to and an amount"),
        ("1-2 ok acquire nil -> 1; 3-4 ok acquire nil", "", "is not a token"),
        (STALE, "--consistency serialisable", "did you mean serializable?"),
        (STALE, "--anomalies G3", "unknown anomaly"),
        (STALE, "--wfr-keys", "--wfr-keys applies only to --model rw-register"),
    ];
    for (lines, flags, expected) in cases {
        let error = outcome(&edn(lines), flags);
        assert!(error.contains(expected), "{lines}: {error}");
    }
}
