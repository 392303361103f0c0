//! Plans for states that are slow or impossible to set up with real nodes.

use super::*;
use crate::commands::cluster_file::{
    settings::{Setting, Settings},
    state::{Access, Keyspace},
};
use crate::commands::index::Definition;
use kvorum_client::{
    auth::{Permission, UserDescription, WhoAmIReply},
    consumer::{ConsumerSpec, ConsumerStatus},
};

/// Three nodes with access control, the keyspaces `default` and `orders`, and the caller `ops`.
fn state() -> State {
    let mut state = State { active_nodes: 3, ..State::default() };
    for name in ["default", "orders"] {
        let settings = Settings::of_create(&[]).unwrap();
        state.keyspaces.insert(name.to_owned(), Keyspace { settings, ..Keyspace::default() });
    }
    let grants = vec![Permission::Admin.on("", "")];
    let mut access = Access::default();
    access.roles.insert("operators".to_owned(), grants.clone());
    let user = UserDescription { roles: vec!["operators".to_owned()], ..UserDescription::default() };
    access.users.insert("ops".to_owned(), user);
    state.access = Some(access);
    state.caller = WhoAmIReply { enabled: true, user: "ops".to_owned(), grants, ..WhoAmIReply::default() };
    state
}

/// The lines of the plan with `--prune`, or its problems.
fn pruning(state: &State, text: &str) -> Result<Vec<String>, Vec<String>> {
    let file = ClusterFile::parse(text.as_bytes()).unwrap();
    let plan = Plan::of(Input { file: &file, state, is_pruning: true });
    if plan.problems.is_empty() {
        Ok(plan.changes.iter().map(Change::text).collect())
    } else {
        Err(plan.problems.lines())
    }
}

#[test]
fn pruning_never_locks_its_caller_out() {
    for text in ["users: {}\n", "users: {ops: {}}\n", "roles: {}\n", "roles: {operators: {}}\n"] {
        let problems = pruning(&state(), text).unwrap_err();
        assert!(problems[0].contains("would lock out its caller, ops"), "{text}: {problems:?}");
    }
    let moved = pruning(&state(), "roles: {}\nusers: {ops: {roles: admin}}\n").unwrap();
    let expected =
        ["+ assign role admin to user ops", "- unassign role operators from user ops", "- remove role operators"];
    assert_eq!(moved, expected);

    let mut state = state();
    state.caller.user = "cluster-key".to_owned();
    assert!(pruning(&state, "users: {}\n").unwrap_err()[0].contains("no administrator"));
    assert!(pruning(&state, "users: {new: {roles: [admin]}}\n").is_ok());
}

#[test]
fn pruning_distrusts_a_file_that_may_be_cut_off() {
    let state = state();
    assert!(pruning(&state, "keyspaces:\n  default: {}").unwrap_err()[0].starts_with("line 2: there is no line break"));
    for text in [
        "keyspaces: {}\n",
        "keyspaces: {}\n# end of file\n",
        "keyspaces:\n  carts: {}\n",
        "keyspaces:\n  default: {}\n",
        "keyspaces:\n# end of file\n  carts: {}\n",
    ] {
        assert!(pruning(&state, text).unwrap_err()[0].contains("would drop all"), "{text}");
    }
    let renamed = pruning(&state, "keyspaces:\n  carts: {}\n# end of file").unwrap();
    assert_eq!(renamed, ["+ create keyspace carts", "- drop keyspace orders"]);
    assert!(pruning(&state, "keyspaces:\n  orders: {}").unwrap().is_empty());
}

#[test]
fn history_is_a_change_of_its_own() {
    let text = "keyspaces:\n  new: {history: 1d}\n  orders: {history: off, history-bytes-max: 2GiB, leases: true}\n";
    let expected = [
        "+ create keyspace new",
        "~ alter keyspace new: history off -> 24h",
        "~ alter keyspace orders: history-bytes-max 1GiB -> 2GiB",
        "~ alter keyspace orders: leases false -> true",
    ];
    let changes = pruning(&state(), text).unwrap();
    assert_eq!(changes.iter().map(|line| line.replace('"', "")).collect::<Vec<_>>(), expected);

    assert!(pruning(&state(), "keyspaces:\n  orders: {}\n  new: {history: off}\n").is_ok());
    let leaderless = "keyspaces:\n  orders: {}\n  new: {mode: ap, history: 1h}\n";
    assert!(pruning(&state(), leaderless).unwrap_err()[0].contains("mode cp"));
}

#[test]
fn splits_are_no_drift() {
    let grown = |flag: &'static str, values: &[&str]| {
        let mut state = state();
        let values = values.iter().map(|value| value.as_bytes().to_vec()).collect();
        let settings = Settings::of_create(&[Setting { name: flag, line: 1, values }]).unwrap();
        state.keyspaces.insert("orders".to_owned(), Keyspace { settings, has_grown: true, ..Keyspace::default() });
        state
    };
    let plan = |state: &State, settings: &str| pruning(state, &format!("keyspaces:\n  orders: {{{settings}}}\n"));
    let ranges = grown("split-at", &["g", "m", "p"]);
    for settings in ["split-at: [g, p]", "split-at: []", "shard-by: range, shards: 1"] {
        assert_eq!(plan(&ranges, settings), Ok(Vec::new()), "{settings}");
    }
    assert!(plan(&ranges, "split-at: [h]").unwrap_err()[0].contains("cannot become"));
    let mut hashes = grown("shard-by", &["hash:3"]);
    assert_eq!(plan(&hashes, "shard-by: 'hash:2'"), Ok(Vec::new()));
    assert!(plan(&hashes, "shard-by: 'hash:4'").is_err() && plan(&hashes, "shard-by: range").is_err());
    assert!(plan(&hashes, "keep-together: /").unwrap_err()[0].contains("cannot become"));
    hashes.keyspaces.get_mut("orders").unwrap().has_grown = false;
    assert!(plan(&hashes, "shard-by: 'hash:2'").is_err());
    assert_eq!(plan(&hashes, "shard-by: 'hash:2', split: off"), Ok(Vec::new()), "it may have been restored");
    assert!(plan(&grown("split-at", &["a/5"]), "keep-together: /").unwrap_err()[0].contains("kept together"));
    assert!(plan(&ranges, "keep-together: /").is_ok());
}

#[test]
fn placement_is_checked_before_any_change() {
    let state = State { zones: ["a", "a", "b"].map(str::to_owned).into(), ..state() };
    let file = |settings: &str| format!("keyspaces:\n  orders: {{}}\n  new: {{{settings}}}\n");
    let valid = file("split: auto, split-size: 1MiB, keep-together: /, region: ['eu/=b,a'], leader-zone: b");
    assert_eq!(pruning(&state, &valid).unwrap().len(), 1);
    for (settings, reason) in [
        ("mode: ap, split: auto", "do not split"),
        ("split-size: 1MiB", "split: auto"),
        ("keep-together: '{}'", "shard-by: hash:N"),
        ("split-at: [a/5], keep-together: /", "kept together"),
        ("region: ['eu/de/=a,b'], keep-together: /", "kept together"),
        ("keep-together: a-delimiter-that-is-too-long", "at most 16 bytes"),
        ("region: ['eu/=a,b', 'eu/de/=a,b']", "overlap"),
        ("region: [eu/=a]", "a has 2"),
        ("mode: ap, replicas: 'a=2,b=2'", "b has 1"),
        ("leader-zone: c", "no active node"),
        ("mode: ap, leaders: together", "no leaders"),
    ] {
        assert!(pruning(&state, &file(settings)).unwrap_err()[0].contains(reason), "{settings}");
    }
    assert!(pruning(&state, &file("split: off, region: [], leader-zone: off, leaders: spread")).is_ok());
}

#[test]
fn indexes_are_created_replaced_and_pruned() {
    let mut state = state();
    let indexes = ["email:text", "age:text", "zip:i64"].map(|text| Definition::parse(text).unwrap());
    state.keyspaces.get_mut("orders").unwrap().indexes = indexes.into();
    assert!(pruning(&state, "keyspaces:\n  orders: {}\n").unwrap().is_empty());
    let text = "keyspaces:\n  new: {indexes: a:bool}\n  orders: {indexes: [email:text, age:i64]}\n";
    let expected = [
        "- drop index age:text of keyspace orders",
        "+ create keyspace new",
        "+ create index a:bool on keyspace new",
        "+ create index age:i64 on keyspace orders",
        "- drop index zip:i64 of keyspace orders",
    ];
    let changes = pruning(&state, text).unwrap();
    assert_eq!(changes.iter().map(|line| line.replace('"', "")).collect::<Vec<_>>(), expected);

    let leaderless = "keyspaces:\n  orders: {}\n  new: {mode: ap, indexes: [a:text]}\n";
    assert!(pruning(&state, leaderless).unwrap_err()[0].contains("mode cp"));
    assert_eq!(pruning(&state, "keyspaces:\n  orders: {schema: zip:text}\n").unwrap().len(), 1);
}

#[test]
fn full_role_loses_its_old_grants_before_it_gets_the_new_ones() {
    let mut state = state();
    let held = (0..40).map(|number| Permission::Read.on("orders", format!("old{number}"))).collect();
    state.access.as_mut().unwrap().roles.insert("shop".to_owned(), held);
    let mut text = "roles:\n  operators: {grants: {actions: admin, cluster: true}}\n  shop:\n    grants:\n".to_owned();
    for number in 0..40 {
        text += &format!("      - {{actions: read, keyspace: orders, prefix: new{number}}}\n");
    }
    let changes = pruning(&state, &text).unwrap();
    assert!(matches!(&changes[..], [first, second] if first.starts_with("- revoke") && second.starts_with("+ grant")));
}

#[test]
fn consumers_are_checked_against_their_keyspaces_and_never_recreated() {
    let mut state = state();
    for (text, fix) in [
        ("consumers: {a: {keyspace: orders}}\n", "give it \"changes: new\""),
        ("consumers: {a: {keyspace: odrers}}\n", "unknown keyspace odrers"),
        ("keyspaces: {orders: {}, b: {mode: ap}}\nconsumers: {a: {keyspace: b}}\n", "mode cp"),
        (
            "keyspaces: {orders: {changes: new}}\nconsumers: {a: {keyspace: orders, sink: s, dead-letter: x}}\n",
            "unknown",
        ),
    ] {
        let problems = pruning(&state, text).unwrap_err();
        assert!(problems[0].contains(fix), "{text}: {problems:?}");
    }
    let mut mailer = ConsumerStatus::default();
    mailer.spec = ConsumerSpec::new("mailer", "orders");
    state.consumers.insert("mailer".to_owned(), mailer);
    let paused = pruning(&state, "consumers: {mailer: {keyspace: orders, from: begin, paused: true}}\n");
    assert_eq!(paused.unwrap(), ["~ pause consumer mailer"]);
    assert_eq!(pruning(&state, "consumers: {}\n").unwrap(), ["- drop consumer mailer"]);
    for (text, fix) in [
        ("consumers: {mailer: {keyspace: orders, prefix: eu/}}\n", "prefix is not set and cannot become eu/"),
        ("keyspaces: {orders: {changes: keys}}\n", "consumer mailer rules it out"),
        ("keyspaces: {default: {}}\nconsumers: {mailer: {keyspace: orders}}\n# end of file\n", "would drop orders"),
    ] {
        let problems = pruning(&state, text).unwrap_err();
        assert!(problems[0].contains(fix), "{text}: {problems:?}");
    }
}
