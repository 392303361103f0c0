//! Spans of distributed traces, linked by W3C trace contexts.
//!
//! The server installs a [`Recorder`], which supplies span ids and exports finished spans.
//!
//! **Invariant.** Without a recorder or a sampled context, a span allocates nothing, reads no clock and passes its
//! context on unchanged. Spans carry ids and counts, never keys or values.

use crate::net::peers::TRACE;
use bytes::Bytes;
use std::{fmt, sync::OnceLock};
use tokio::time::Instant;

/// The length of a `traceparent` of version 0.
const CONTEXT_BYTES: usize = 55;

static RECORDER: OnceLock<Box<dyn Recorder>> = OnceLock::new();

/// Receives the spans of this process.
pub trait Recorder: Send + Sync {
    /// A random span id, not 0.
    fn span_id(&self) -> u64;

    /// Takes a span that ends now. Must not block.
    fn record(&self, span: SpanRecord);
}

/// Starts recording spans. Only the first call has an effect.
pub fn install(recorder: Box<dyn Recorder>) {
    RECORDER.get_or_init(|| recorder);
}

/// A parsed `traceparent`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceContext {
    pub trace_id: u128,
    /// 0 stands for the missing parent of a trace's first span.
    pub span_id: u64,
    pub is_sampled: bool,
}

impl TraceContext {
    /// `None` for an invalid context, which the standard says to ignore.
    #[must_use]
    pub fn parse(text: &[u8]) -> Option<TraceContext> {
        let (head, rest) = text.split_at_checked(CONTEXT_BYTES)?;
        let mut fields = std::str::from_utf8(head).ok()?.split('-');
        let mut hex = |digits: usize| {
            let is_hex = |field: &&str| field.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
            u128::from_str_radix(fields.next().filter(|field| field.len() == digits).filter(is_hex)?, 16).ok()
        };
        let version = hex(2)?;
        let trace_id = hex(32)?;
        let span_id = hex(16)? as u64;
        let flags = hex(2)?;
        // Later versions may append fields.
        let is_complete = rest.is_empty() || (version > 0 && rest.starts_with(b"-"));
        let is_valid = is_complete && version != 0xff && trace_id != 0 && span_id != 0;
        is_valid.then_some(TraceContext { trace_id, span_id, is_sampled: flags & 1 == 1 })
    }

    #[inline]
    fn sampled(text: &[u8]) -> Option<TraceContext> {
        // Most contexts are not sampled, which their last digit shows.
        text.get(CONTEXT_BYTES - 1).filter(|digit| b"13579bdf".contains(digit)).and_then(|_| TraceContext::parse(text))
    }
}

impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "00-{:032x}-{:016x}-{:02x}", self.trace_id, self.span_id, u8::from(self.is_sampled))
    }
}

/// A span's part in a remote call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Internal,
    Client,
    Server,
}

/// The value of an attribute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    Number(u64),
    Text(String),
}

/// What is recorded of a span.
#[derive(Clone, Debug)]
pub struct SpanRecord {
    pub name: &'static str,
    pub kind: Kind,
    pub parent: TraceContext,
    pub id: u64,
    /// The span that has the children of work shared with other traces.
    pub link: Option<TraceContext>,
    pub started: Instant,
    pub attributes: Vec<(&'static str, Value)>,
    /// The class of the failure; not its message, which may quote a key.
    pub error: Option<&'static str>,
}

impl SpanRecord {
    fn context(&self) -> TraceContext {
        TraceContext { span_id: self.id, ..self.parent }
    }
}

/// A timed step, with one record for each trace that it serves. It ends when dropped.
#[derive(Debug, Default)]
pub struct Span(Vec<SpanRecord>);

impl Span {
    /// Starts a span under `parent`, if spans are recorded.
    #[must_use]
    pub fn under(name: &'static str, kind: Kind, parent: TraceContext) -> Span {
        let mut span = Span::default();
        span.join(name, kind, parent);
        span
    }

    /// Starts a span under `context`, and makes that the context of the span's children.
    #[inline]
    #[must_use]
    pub fn enter(name: &'static str, kind: Kind, context: &mut Bytes) -> Span {
        let span = TraceContext::sampled(context).map_or_else(Span::default, |parent| Span::under(name, kind, parent));
        if let Some(own) = span.context() {
            *context = own.to_string().into();
        }
        span
    }

    /// Starts the span of a batch in each of its traces. Also returns the context of its children, which belong to the
    /// first trace; the others link to it.
    #[must_use]
    pub fn shared<'a>(name: &'static str, contexts: impl Iterator<Item = &'a Bytes>) -> (Span, Bytes) {
        let mut span = Span::default();
        let mut first = None;
        for parent in contexts.filter_map(|text| TraceContext::sampled(text)) {
            first.get_or_insert(parent);
            span.join(name, Kind::Internal, parent);
        }
        let context = span.context().or(first).map(|context| context.to_string().into());
        (span, context.unwrap_or_default())
    }

    fn join(&mut self, name: &'static str, kind: Kind, parent: TraceContext) {
        if self.0.last().is_some_and(|last| last.parent == parent) {
            return;
        }
        let Some(recorder) = RECORDER.get() else { return };
        let id = recorder.span_id();
        let link = self.context();
        let started = Instant::now();
        self.0.push(SpanRecord { name, kind, parent, id, link, started, attributes: Vec::new(), error: None });
    }

    /// The context of this span's children; `None` if it is not recorded.
    #[inline]
    #[must_use]
    pub fn context(&self) -> Option<TraceContext> {
        self.0.first().map(SpanRecord::context)
    }

    #[inline]
    pub fn number(&mut self, key: &'static str, number: u64) {
        for record in &mut self.0 {
            record.attributes.push((key, Value::Number(number)));
        }
    }

    #[inline]
    pub fn text(&mut self, key: &'static str, text: impl fmt::Display) {
        for record in &mut self.0 {
            record.attributes.push((key, Value::Text(text.to_string())));
        }
    }

    /// Marks the span as failed, with the class of the failure.
    #[inline]
    pub fn fail(&mut self, class: &'static str) {
        for record in &mut self.0 {
            record.error = Some(class);
        }
    }
}

impl Drop for Span {
    #[inline]
    fn drop(&mut self) {
        if !self.0.is_empty()
            && let Some(recorder) = RECORDER.get()
        {
            for record in self.0.drain(..) {
                recorder.record(record);
            }
        }
    }
}

/// The trace context of the current task; empty if it has none.
#[must_use]
pub fn current() -> Bytes {
    TRACE.try_with(Bytes::clone).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    #[test]
    fn only_valid_contexts_are_parsed() {
        let parse = |text: &str| TraceContext::parse(text.as_bytes());
        assert_eq!(parse(SAMPLED).unwrap().to_string(), SAMPLED);
        assert_eq!(parse(&format!("01{}-more", &SAMPLED[2..])), parse(SAMPLED));
        let zero = SAMPLED.replace("b7ad6b7169203331", "0000000000000000");
        let long = format!("{SAMPLED}-more");
        let signed = SAMPLED.replace("-0a", "-+a");
        for invalid in
            ["", "00-1-2-01", &SAMPLED.to_uppercase(), &SAMPLED.replacen("00", "ff", 1), &zero, &long, &signed]
        {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn batch_passes_on_its_first_sampled_context_without_a_recorder() {
        let contexts = [Bytes::new(), SAMPLED.replace("-01", "-00").into(), SAMPLED.into()];
        let (span, context) = Span::shared("batch", contexts.iter());
        assert_eq!((span.context(), context), (None, Bytes::from(SAMPLED)));
    }
}
