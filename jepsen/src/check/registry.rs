//! The registry of checks by name. To add a check, add an entry here.

use super::{
    aggregate, bank, cache, changelog, consumer, counter, cp_sessions, expiry, hashes,
    linearizable::{Method, linearizable, register},
    monotonic, mutex, progress, pubsub, queue, receipts,
    report::{InvalidHistory, Options, Report},
    session_values, sessions, set, snapshot, stream, txn, unique_ids, versions, watch,
};
use crate::{
    history::{Function, History, Step, Value},
    model::{CounterModel, KvModel, SetModel},
};
use kvorum_api::Mode;

/// One check.
pub struct Check {
    /// Its name on the command line.
    pub name: &'static str,
    /// A one-line description for users.
    pub about: &'static str,
    /// Runs the check.
    pub run: fn(&History, &Options) -> Result<Report, InvalidHistory>,
}

/// All checks.
pub const REGISTRY: &[Check] = &[
    Check {
        name: "register",
        about: "linearizable: read, write, delete per key; unique values are decided without a search",
        run: |history, options| register("register", history, Method::Fastest, options),
    },
    Check {
        name: "cas-register",
        about: "linearizable: read, write, delete and cas [from to] per key",
        run: |history, options| register("cas-register", history, Method::Fastest, options),
    },
    Check {
        name: "kv",
        about: "linearizable: get, put, append on texts per key",
        run: |history, options| linearizable("kv", &KvModel, history, options),
    },
    Check {
        name: "linearizable-counter",
        about: "linearizable: increment (returning the new number or nothing) and read",
        run: |history, options| linearizable("linearizable-counter", &CounterModel, history, options),
    },
    Check {
        name: "linearizable-set",
        about: "linearizable: add, remove, and read of all elements",
        run: |history, options| linearizable("linearizable-set", &SetModel, history, options),
    },
    Check { name: "set", about: "add and read of all elements: nothing lost, stale, unexpected", run: set::check },
    Check { name: "counter", about: "increment and read, by bounds", run: counter::check },
    Check { name: "unique-ids", about: "generate: no id twice", run: unique_ids::check },
    Check { name: "monotonic-reads", about: "no client sees a key go back", run: monotonic::check },
    Check {
        name: "sessions",
        about: "read your writes, monotonic reads and writes, writes follow reads",
        run: sessions::check,
    },
    Check { name: "session-values", about: "the same by unique values, without receipts", run: session_values::check },
    Check {
        name: "cp-sessions",
        about: "no session of a CP keyspace goes back, by unique values",
        run: cp_sessions::check,
    },
    Check {
        name: "changelog",
        about: "changelog (read-changes): no gaps, versions increase, readers agree",
        run: changelog::check,
    },
    Check {
        name: "progress",
        about: "every operation succeeds within its value, in milliseconds",
        run: progress::check,
    },
    Check { name: "expiry", about: "no key goes before its time, and deletes take effect", run: expiry::check },
    Check { name: "hashes", about: "hash: replicas at the same position have the same hash", run: hashes::check },
    Check { name: "versions", about: "versions in receipts name writes and grow with time", run: versions::check },
    Check { name: "receipts", about: "replies deliver the level and the staleness they claim", run: receipts::check },
    Check {
        name: "watch",
        about: "a CP watch delivers every change once and in order",
        run: |history, _| watch::check(Mode::Cp, history),
    },
    Check {
        name: "ap-watch",
        about: "an AP watch never goes back, and converges",
        run: |history, _| watch::check(Mode::Ap, history),
    },
    Check { name: "cache", about: "cached reads keep their bound; flushed writes are stored", run: cache::check },
    Check {
        name: "aggregate",
        about: "totals are those of the rows at the receipt's positions, and of one moment",
        run: aggregate::check,
    },
    Check { name: "list-append", about: "transactions on lists: no anomaly of Adya or Elle", run: txn::list_append },
    Check { name: "rw-register", about: "the same for transactions on registers", run: txn::rw_register },
    Check { name: "long-fork", about: "reads agree on the order of independent writes", run: txn::long_fork },
    Check { name: "bank", about: "transfer and read: no money is made or lost", run: bank::check },
    Check { name: "snapshot", about: "each read of a moment is whole, and always the same", run: snapshot::check },
    Check { name: "mutex", about: "acquire and release: one holder at a time, growing tokens", run: mutex::check },
    Check { name: "pubsub", about: "publish and receive: at most once, in order, and resumed", run: pubsub::check },
    Check { name: "queue", about: "push, pop and move: nothing lost, repeated or made up", run: queue::check },
    Check { name: "stream", about: "a stream and its group: nothing lost or repeated, ids rise", run: stream::check },
    Check { name: "consumer", about: "every change is processed, in the order of its key", run: consumer::check },
];

/// No check has the requested name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("there is no model {name:?}; nearest: {}; all: {}", .nearest.join(", "), names().join(", "))]
pub struct UnknownModel {
    /// The requested name.
    pub name: String,
    /// The most similar names.
    pub nearest: Vec<&'static str>,
}

/// Looks up a check by name.
pub fn find(name: &str) -> Result<&'static Check, UnknownModel> {
    REGISTRY.iter().find(|check| check.name == name).ok_or_else(|| {
        let mut nearest = names();
        nearest
            .sort_by_key(|known| (!(known.contains(name) || name.contains(known)), strsim::levenshtein(known, name)));
        nearest.truncate(3);
        UnknownModel { name: name.to_owned(), nearest }
    })
}

/// Infers the check from the history's operations, if they are unambiguous.
#[must_use]
pub fn detect(history: &History) -> Option<&'static Check> {
    let has = |name: &str| history.operations.iter().any(|operation| operation.name == name);
    let is_list_read =
        history.operations.iter().any(|operation| operation.result.as_list().is_some() && operation.name == "read");
    let steps = || history.operations.iter().filter_map(|operation| Step::all(&operation.argument)).flatten();
    let reads_map = history.operations.iter().any(|o| o.name == "read" && matches!(o.result, Value::Map(_)));
    let name = match () {
        () if history.operations.is_empty() => "register",
        () if steps().any(|step| step.function == Function::Append) => "list-append",
        () if steps().next().is_some() && has("read") && !has("txn") => "long-fork",
        () if steps().next().is_some() => "rw-register",
        () if has("open") => "snapshot",
        () if has("transfer") || (reads_map && history.operations.iter().all(|o| o.name == "read")) => "bank",
        () if history.operations.iter().any(|o| o.argument.field("ttl_ms").is_some()) && has("write") => "expiry",
        () if has("acquire") => "mutex",
        () if has("publish") => "pubsub",
        () if has("push") => "queue",
        () if has("xadd") => "stream",
        () if has("start") && has("status") => "consumer",
        () if has("aggregate") => "aggregate",
        // The operations do not record which mode a watch had, or that gets went through a cache.
        () if has("poll") || has("buffer") || has("flush") => return None,
        () if has("append") => "kv",
        () if has("generate") => "unique-ids",
        () if has("read-changes") => "changelog",
        () if has("hash") => "hashes",
        () if has("remove") => "linearizable-set",
        () if has("add") && is_list_read => "set",
        () if has("add") || has("increment") => "counter",
        () if has("cas") => "cas-register",
        () if has("read") || has("get") || has("write") || has("put") => "register",
        () => return None,
    };
    find(name).ok()
}

fn names() -> Vec<&'static str> {
    REGISTRY.iter().map(|check| check.name).collect()
}

#[cfg(test)]
mod tests {
    use super::super::testing::history;
    use super::*;

    #[test]
    fn unknown_name_suggests_the_nearest() {
        let error = find("registr").err().unwrap();
        assert_eq!(error.nearest[0], "register");
        assert!(error.to_string().starts_with("there is no model \"registr\"; nearest: register"));
        assert!(find("monotonic").err().unwrap().nearest.contains(&"monotonic-reads"));
        assert_eq!(find("kv").map(|check| check.name), Ok("kv"));
    }

    #[test]
    fn check_names_are_unique() {
        let mut names = names();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), REGISTRY.len());
    }

    #[test]
    fn check_is_inferred_from_the_operations() {
        let fits = |lines| detect(&history(lines)).map(|check| check.name);
        assert_eq!(fits("1-2 c1 read:x - 1\n1-3 c2 write:x 1 ok"), Some("register"));
        assert_eq!(fits("1-2 c1 cas:x [1,2] ok"), Some("cas-register"));
        assert_eq!(fits("1-2 c1 add 1 ok\n3-4 c1 read - [1]"), Some("set"));
        assert_eq!(fits("1-2 c1 add 1 ok\n3-4 c1 read - 1"), Some("counter"));
        assert_eq!(fits("1-2 c1 txn [] ok"), None);
        assert_eq!(fits("1-2 c1 txn [[\"append\",1,1]] ok"), Some("list-append"));
        assert_eq!(fits("1-2 c1 txn [[\"w\",1,1]] ok"), Some("rw-register"));
    }
}
