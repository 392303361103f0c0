//! The gRPC adapter: the `kv.v1` services of the client port. `methods` lists each method with its handler, which
//! converts the request, calls the frontend or a service, and converts the result.
//!
//! **Invariant.** Malformed input gets an error response and never stops the node.

#[cfg(test)]
mod ap_tests;
mod backup;
mod call;
mod collections;
mod dispatch;
mod element_limit;
#[cfg(test)]
mod error_tests;
mod kv;
mod methods;
#[cfg(test)]
mod pause_tests;
mod query;
mod rolling_upgrade;
mod shard_watch;
mod stream;
mod transaction_watch;
mod txn;
mod watch;

pub use dispatch::{access_layer, routes};

use futures::stream::BoxStream;
use tonic::{Response, Status};

type Reply<T> = Result<Response<T>, Status>;
type Replies<T> = BoxStream<'static, Result<T, Status>>;
