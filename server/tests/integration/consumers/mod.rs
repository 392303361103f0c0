//! Durable consumers and sinks, against real nodes.

mod api;
mod operations;
mod targets;
