//! Dead letters: a rejected event becomes a row of the consumer's dead-letter keyspace.

use crate::{
    access::{Caller, Credential},
    error::Error,
    frontend::{Frontend, RequestHeader, WriteRequest},
};
use kvorum_api::{
    consumer::Event,
    frame::{Condition, Operation},
};
use serde_json::json;

pub struct DeadLetter<'a> {
    pub consumer: &'a str,
    pub sink: &'a str,
    pub error: &'a str,
    pub event: &'a Event,
}

impl DeadLetter<'_> {
    /// Idempotent, since the key holds the event's id. The node writes as itself: the consumer's creator was an
    /// administrator of the cluster.
    pub async fn store(&self, frontend: &Frontend, keyspace: &str) -> Result<(), Error> {
        let event = kvorum_sinks::json::event(self.event);
        let document = json!({ "consumer": self.consumer, "sink": self.sink, "error": self.error, "event": event });
        let put = Operation::Put {
            key: format!("{}/{}", self.consumer, self.event.id()).into(),
            value: document.to_string().into(),
            ttl_ms: None,
            condition: Condition::None,
            return_previous: false,
        };
        let mut caller = Caller::anonymous(frontend.access.clone(), "Sinks/DeadLetter");
        caller.credential = Credential::Node(None);
        let request = WriteRequest::new(RequestHeader::of(keyspace), vec![put]);
        Box::pin(frontend.write(&caller, request)).await.map(drop)
    }
}
