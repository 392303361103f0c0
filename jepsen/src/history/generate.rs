//! Generates synthetic register histories for testing and benchmarking the checkers.
//!
//! At each step a random client invokes an operation, applies it or completes it. A client that loses its request or
//! response continues as a new process.
//!
//! **Invariant.** Every operation takes effect at one point between its two records, or possibly never if it is
//! indeterminate, so the history is linearizable by construction. The same seed gives the same history.

use super::{
    record::{Process, Record, RecordKind},
    value::Value,
};
use rand::{RngExt, SeedableRng, rngs::SmallRng};

/// The parameters of a generated history.
#[derive(Clone, Copy, Debug)]
pub struct HistorySpec {
    /// The number of operations.
    pub operations: usize,
    /// The number of registers.
    pub keys: usize,
    /// The number of concurrent clients.
    pub clients: usize,
    /// The percentage of CAS operations.
    pub swaps_percent: u32,
    /// The approximate percentage of indeterminate operations.
    pub unknown_percent: u32,
    /// Written values are below this; without a limit, all are distinct.
    pub values_max: Option<i64>,
}

#[derive(Clone)]
enum ClientState {
    Idle,
    Invoked { name: &'static str, key: usize, argument: Value },
    Done { name: &'static str, key: usize, result: Value },
}

struct Generator {
    spec: HistorySpec,
    rng: SmallRng,
    registers: Vec<Value>,
    clients: Vec<(u64, ClientState)>,
    next_process: u64,
    next_value: i64,
    records: Vec<Record>,
}

/// Generates a history.
#[must_use]
pub fn generate(seed: u64, spec: HistorySpec) -> Vec<Record> {
    let mut generator = Generator {
        spec,
        rng: SmallRng::seed_from_u64(seed),
        registers: vec![Value::Nil; spec.keys],
        clients: (0..spec.clients as u64).map(|process| (process, ClientState::Idle)).collect(),
        next_process: spec.clients as u64,
        next_value: 0,
        records: Vec::with_capacity(spec.operations * 2),
    };
    let mut invoked = 0;
    while invoked < spec.operations || generator.clients.iter().any(|(_, state)| !matches!(state, ClientState::Idle)) {
        let client = generator.rng.random_range(0..generator.clients.len());
        match generator.clients[client].1.clone() {
            ClientState::Idle if invoked == spec.operations => {}
            ClientState::Idle => {
                invoked += 1;
                generator.invoke(client);
            }
            ClientState::Invoked { name, key, argument } => generator.take_effect(client, name, key, argument),
            ClientState::Done { name, key, result } => generator.complete(client, name, key, result),
        }
    }
    generator.records
}

impl Generator {
    fn invoke(&mut self, client: usize) {
        let key = self.rng.random_range(0..self.spec.keys);
        let name = match self.rng.random_range(0..100) {
            draw if draw < self.spec.swaps_percent => "cas",
            draw if draw % 2 == 0 => "read",
            _ => "write",
        };
        let argument = match name {
            "cas" => {
                // Expect the current value, so that some swaps succeed.
                let from = self.registers[key].clone();
                Value::List(vec![from, self.value()])
            }
            "write" => self.value(),
            _ => Value::Nil,
        };
        self.record(client, RecordKind::Invoke, name, key, argument.clone());
        self.clients[client].1 = ClientState::Invoked { name, key, argument };
    }

    fn value(&mut self) -> Value {
        self.next_value += 1;
        Value::Int(self.spec.values_max.map_or(self.next_value, |values_max| self.next_value % values_max))
    }

    fn take_effect(&mut self, client: usize, name: &'static str, key: usize, argument: Value) {
        if self.is_lost() {
            return self.abandon(client, name, key);
        }
        let register = &mut self.registers[key];
        let result = match (name, &argument) {
            ("cas", Value::List(pair)) => {
                let swaps = *register == pair[0];
                if swaps {
                    *register = pair[1].clone();
                }
                Value::Bool(swaps)
            }
            ("write", _) => {
                *register = argument;
                Value::Nil
            }
            _ => register.clone(),
        };
        self.clients[client].1 = ClientState::Done { name, key, result };
    }

    fn complete(&mut self, client: usize, name: &'static str, key: usize, result: Value) {
        if self.is_lost() {
            return self.abandon(client, name, key);
        }
        self.record(client, RecordKind::Ok, name, key, result);
        self.clients[client].1 = ClientState::Idle;
    }

    fn is_lost(&mut self) -> bool {
        self.rng.random_range(0..200) < self.spec.unknown_percent
    }

    fn abandon(&mut self, client: usize, name: &'static str, key: usize) {
        self.record(client, RecordKind::Info, name, key, Value::Nil);
        self.clients[client] = (self.next_process, ClientState::Idle);
        self.next_process += 1;
    }

    fn record(&mut self, client: usize, kind: RecordKind, name: &str, key: usize, value: Value) {
        let time_ns = (self.records.len() as u64 + 1) * 1_000;
        let process = Process::Client(self.clients[client].0);
        self.records.push(Record::new(time_ns, process, kind, name).with_key(&format!("k{key}")).with_value(value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::History;

    #[test]
    fn same_seed_generates_the_same_history() {
        let spec = HistorySpec {
            operations: 50,
            keys: 2,
            clients: 4,
            swaps_percent: 20,
            unknown_percent: 10,
            values_max: None,
        };
        assert_eq!(generate(3, spec), generate(3, spec));
        assert_ne!(generate(3, spec), generate(4, spec));
        assert_eq!(History::from_records(generate(3, spec)).unwrap().operations.len(), 50);
    }
}
