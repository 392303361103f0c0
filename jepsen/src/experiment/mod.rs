//! Chaos experiments: run workloads against a real cluster under faults, and test a hypothesis.
//!
//! A run starts the cluster, warms up, injects the faults, heals, waits for a quiet period and makes the final reads.
//! Probes measure the steady state before and after the faults, and the hypothesis during them. The verdict combines
//! these with the checkers' results.
//!
//! **Invariant.** A harness failure is an error, never a verdict. A run that tested nothing is never ok.

pub mod command;
mod file;
pub mod library;
mod measure;
mod nemeses;
mod probe;
mod progress;
mod replay;
mod report;
mod result;
mod run;
mod signals;
mod spec;
mod verdict;

pub use library::LIBRARY;
pub use signals::Interruption;
pub use spec::Experiment;
