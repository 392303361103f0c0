//! The W3C trace context of single calls.

use crate::options::Options;
use tonic::metadata::MetadataMap;

tokio::task_local! {
    static TRACEPARENT: String;
}

/// Runs `call` with a W3C trace context in place of [`Options::traceparent`], so that the spans of the nodes join the
/// caller's trace. Every request that `call` makes in this task carries it.
///
/// A sampled request is sent as a gRPC call of its own. One that is not sampled is batched as usual, without the
/// context.
///
/// ```no_run
/// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
/// let traceparent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
/// kvorum_client::with_traceparent(traceparent, client.keyspace("orders").put("1001", "paid")).await?;
/// # Ok(())
/// # }
/// ```
pub fn with_traceparent<F: IntoFuture>(traceparent: impl Into<String>, call: F) -> impl Future<Output = F::Output> {
    TRACEPARENT.scope(traceparent.into(), call.into_future())
}

/// The context of a request sent now; empty if there is none.
pub(crate) fn current(options: &Options) -> String {
    TRACEPARENT.try_with(String::clone).ok().or_else(|| options.traceparent.clone()).unwrap_or_default()
}

/// Whether the current call has a sampled context of its own, which a frame cannot carry.
pub(crate) fn is_call_sampled() -> bool {
    let flags = |context: &String| u8::from_str_radix(context.split('-').nth(3)?, 16).ok();
    TRACEPARENT.try_with(flags).is_ok_and(|flags| flags.is_some_and(|flags| flags & 1 == 1))
}

/// Adds the context to a request whose message has no field for it.
pub(crate) fn add_to(metadata: &mut MetadataMap, options: &Options) {
    if let Some(value) = Some(current(options)).filter(|text| !text.is_empty()).and_then(|text| text.parse().ok()) {
        metadata.insert("traceparent", value);
    }
}
