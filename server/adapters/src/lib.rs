//! The adapters for gRPC, HTTP and Arrow Flight, and the probes of the admin port.
//!
//! An adapter turns its protocol into typed requests for the core, and replies and errors back. None imports another;
//! `rpc` holds what those that speak gRPC share.

// Proving that a request's future is `Send` descends through every layer.
#![recursion_limit = "256"]

pub mod flight;
pub mod grpc;
pub mod http;
pub mod probes;
pub mod rpc;
