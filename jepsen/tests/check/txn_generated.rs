//! Checks generated histories of transactions: correct stores must pass, and a brute-force search must agree.

use kvorum_jepsen::{
    check::{Forbidden, Options, Report, Verdict, find},
    history::{Function, History, Operation, Outcome, Process, Record, RecordKind, Step, Value},
};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use std::collections::BTreeMap;

type Store = BTreeMap<Value, Value>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Isolation {
    /// Each transaction runs alone, at some time after its invocation.
    Serial,
    /// Reads see the state at the invocation, and the first committer wins.
    Snapshot,
    /// Reads may see any older state of each key, and a failed transaction may take effect.
    Broken,
}

#[derive(Clone, Copy)]
struct Spec {
    model: &'static str,
    isolation: Isolation,
    transactions: usize,
    clients: usize,
    keys: i64,
    /// Keys are replaced by new ones after this many transactions.
    key_lifetime: usize,
}

struct Running {
    steps: Value,
    snapshot: usize,
    ended: Option<(RecordKind, Value)>,
    /// Whether its client has given up already.
    is_abandoned: bool,
}

struct Generator {
    spec: Spec,
    rng: SmallRng,
    /// Each key's values, with the number of the commit that wrote them.
    versions: BTreeMap<Value, Vec<(usize, Value)>>,
    commits: usize,
}

/// Applies a write, or returns what a read sees.
fn apply(store: &mut Store, step: Step) -> Value {
    let stored = store.entry(step.key.clone()).or_default();
    match step.function {
        Function::Read => return stored.clone(),
        Function::Write => *stored = step.value.clone(),
        Function::Append => {
            *stored = Value::List([stored.as_list().unwrap_or_default(), std::slice::from_ref(step.value)].concat());
        }
    }
    step.value.clone()
}

impl Generator {
    fn steps(&mut self, number: usize) -> Value {
        let Spec { model, keys, key_lifetime, .. } = self.spec;
        let step = |at: i64, rng: &mut SmallRng| {
            let key = Value::Int((number / key_lifetime) as i64 * keys + rng.random_range(0..keys));
            let write = if model == "list-append" { "append" } else { "w" };
            let (name, value) = if rng.random() { ("r", Value::Nil) } else { (write, (number as i64 * 4 + at).into()) };
            Value::List(vec![name.into(), key, value])
        };
        Value::List((0..self.rng.random_range(1..=4)).map(|at| step(at, &mut self.rng)).collect())
    }

    fn execute(&mut self, running: &Running) -> (RecordKind, Value) {
        let steps = Step::all(&running.steps).unwrap();
        let isolation = self.spec.isolation;
        let mut view = Store::new();
        let mut conflicts = false;
        for step in &steps {
            let versions = self.versions.entry(step.key.clone()).or_insert_with(|| vec![(0, Value::Nil)]);
            let visible = match isolation {
                Isolation::Snapshot => versions.partition_point(|(commit, _)| *commit <= running.snapshot),
                Isolation::Broken if self.rng.random_ratio(1, 4) => self.rng.random_range(1..=versions.len()),
                Isolation::Serial | Isolation::Broken => versions.len(),
            };
            conflicts |=
                isolation == Isolation::Snapshot && step.function != Function::Read && visible < versions.len();
            view.insert(step.key.clone(), versions[visible - 1].1.clone());
        }
        let mut result = running.steps.as_list().unwrap().to_vec();
        for (step, member) in steps.iter().zip(&mut result) {
            let Value::List(parts) = member else { unreachable!() };
            parts[2] = apply(&mut view, *step);
        }
        let fails = conflicts || self.rng.random_ratio(1, 10);
        if !fails || (isolation == Isolation::Broken && self.rng.random_ratio(1, 4)) {
            self.commits += 1;
            for step in steps.iter().filter(|step| step.function != Function::Read) {
                self.versions.get_mut(step.key).unwrap().push((self.commits, view[step.key].clone()));
            }
        }
        if fails { (RecordKind::Fail, Value::Nil) } else { (RecordKind::Ok, Value::List(result)) }
    }
}

fn generate(spec: Spec, seed: u64) -> History {
    let mut generator = Generator { spec, rng: SmallRng::seed_from_u64(seed), versions: BTreeMap::new(), commits: 0 };
    let mut records = Vec::new();
    let mut begun = 0;
    let mut clients = BTreeMap::<usize, Running>::new();
    while begun < spec.transactions || !clients.is_empty() {
        let client = generator.rng.random_range(0..spec.clients);
        let mut record = |kind, value: Value| {
            records
                .push(Record::new(records.len() as u64, Process::Client(client as u64), kind, "txn").with_value(value));
        };
        match clients.remove(&client) {
            None if begun < spec.transactions => {
                let steps = generator.steps(begun);
                record(RecordKind::Invoke, steps.clone());
                clients
                    .insert(client, Running { steps, snapshot: generator.commits, ended: None, is_abandoned: false });
                begun += 1;
            }
            None | Some(Running { ended: Some(_), is_abandoned: true, .. }) => {}
            Some(Running { ended: Some((kind, value)), .. }) => record(kind, value),
            Some(running) if !running.is_abandoned && generator.rng.random_ratio(1, 8) => {
                record(RecordKind::Info, Value::Nil);
                clients.insert(client, Running { is_abandoned: true, ..running });
            }
            Some(running) => {
                drop(clients.insert(client, Running { ended: Some(generator.execute(&running)), ..running }))
            }
        }
    }
    History::from_records(records).unwrap()
}

fn check(spec: Spec, history: &History, consistency: &str) -> Report {
    let mut options = Options::default();
    options.txn.forbidden = Forbidden::by_model(consistency).unwrap();
    (find(spec.model).unwrap().run)(history, &options).unwrap()
}

type Precedes = fn(&Operation, &Operation) -> bool;

/// Whether the committed transactions, with any of the indeterminate ones, can run one by one in an allowed order.
fn has_serial_order(left: &[&Operation], store: &Store, precedes: Precedes) -> bool {
    let may_run_next = |next: &&Operation| {
        let mut store = store.clone();
        let steps = Step::all(if next.is_ok() { &next.result } else { &next.argument }).unwrap();
        let rest: Vec<&Operation> = left.iter().copied().filter(|other| other.id != next.id).collect();
        !rest.iter().any(|other| precedes(other, next))
            && steps.into_iter().all(|step| apply(&mut store, step) == *step.value || !next.is_ok())
            && has_serial_order(&rest, &store, precedes)
    };
    !left.iter().any(|operation| operation.is_ok()) || left.iter().any(may_run_next)
}

const SMALL: Spec = Spec {
    model: "list-append",
    isolation: Isolation::Broken,
    transactions: 6,
    clients: 3,
    keys: 3,
    key_lifetime: 100,
};

/// For lists the checker is exact. For registers it may miss a violation, since deciding that is NP-complete.
#[test]
fn brute_force_agrees_on_small_histories() {
    let orders: [(&str, Precedes); 3] = [
        ("strict-serializable", Operation::precedes),
        ("strong-session-serializable", |a, b| a.process == b.process && a.precedes(b)),
        ("serializable", |_, _| false),
    ];
    for model in ["list-append", "rw-register"] {
        let mut violations = 0;
        let mut found = 0;
        for seed in 0..3_000 {
            let isolation = if seed % 4 == 0 { Isolation::Snapshot } else { Isolation::Broken };
            let spec = Spec { model, isolation, keys: 1 + seed as i64 % 3, ..SMALL };
            let history = generate(spec, seed);
            let possible: Vec<&Operation> = history.operations.iter().filter(|o| o.outcome != Outcome::Fail).collect();
            for (consistency, precedes) in orders {
                let is_valid = has_serial_order(&possible, &Store::new(), precedes);
                let report = check(spec, &history, consistency);
                let is_found = report.verdict == Verdict::Violation;
                let may_miss = model == "rw-register" && !is_found;
                assert!(is_found != is_valid || may_miss, "{model}, {consistency}, seed {seed}: {report:?}");
                violations += usize::from(!is_valid && consistency == "strict-serializable");
                found += usize::from(is_found && consistency == "strict-serializable");
            }
        }
        println!("{model}: found {found} of {violations} violations of strict serializability");
        assert!(violations > 300 && found * 100 >= violations * 95, "{model}: {found} of {violations}");
    }
}

#[test]
fn correct_stores_pass_their_model_and_snapshots_show_only_write_skew() {
    for (model, seed) in ["list-append", "rw-register"].into_iter().flat_map(|model| (1..12).map(move |s| (model, s))) {
        let spec = Spec { model, transactions: 1_000, clients: 4 * seed, keys: 8, key_lifetime: 100, ..SMALL };
        let serial = generate(Spec { isolation: Isolation::Serial, ..spec }, seed as u64);
        assert_eq!(check(spec, &serial, "strict-serializable").reasons, [""; 0], "{model}, seed {seed}");
        let snapshots = generate(Spec { isolation: Isolation::Snapshot, ..spec }, seed as u64);
        assert_eq!(check(spec, &snapshots, "strong-snapshot-isolation").reasons, [""; 0], "{model}, seed {seed}");
        if model == "list-append" {
            assert_eq!(check(spec, &snapshots, "serializable").anomalies, ["G2-item"], "seed {seed}");
        }
    }
}

/// Many readers of nil and many writers that are never read need relays, which must not link a transaction to itself.
#[test]
fn edges_between_many_readers_and_writers_are_exact() {
    let history = |updaters: u64| {
        let transaction = |client: u64| {
            let read = (client < 10 + updaters).then(|| Value::List(vec!["r".into(), 1.into(), Value::Nil]));
            let append = (client >= 10).then(|| Value::List(vec!["append".into(), 1.into(), (client as i64).into()]));
            let steps = Value::List(read.into_iter().chain(append).collect());
            Record::new(client, Process::Client(client), RecordKind::Ok, "txn").with_value(steps)
        };
        History::from_records((0..20).map(transaction)).unwrap()
    };
    assert_eq!(check(SMALL, &history(1), "serializable").verdict, Verdict::Ok);
    assert_eq!(check(SMALL, &history(2), "serializable").anomalies, ["lost-update", "G2-item"]);
}

#[test]
fn long_histories_are_decided_within_the_budget() {
    for model in ["list-append", "rw-register"] {
        let spec = Spec { model, transactions: 100_000, clients: 20, keys: 8, ..SMALL };
        let serial = generate(Spec { isolation: Isolation::Serial, ..spec }, 1);
        assert_eq!(check(spec, &serial, "strict-serializable").verdict, Verdict::Ok);
        let little = Options { memory_bytes_max: 1 << 20, ..Options::default() };
        assert_eq!((find(model).unwrap().run)(&serial, &little).unwrap().verdict, Verdict::Unknown);
    }
}
