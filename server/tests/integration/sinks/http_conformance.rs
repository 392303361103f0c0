//! Runs the conformance suite for the sinks that speak HTTP: the webhook, and files in a bucket.

use super::{
    conformance::{self, Condition, Received, TestReceiver},
    receiver::{Behaviour, Receiver, SECRET},
};
use serde_json::Value;

struct HttpReceiver {
    server: Receiver,
    is_bucket: bool,
}

impl TestReceiver for HttpReceiver {
    fn settings(&self) -> String {
        let start = if self.is_bucket {
            "kind = \"files\"\nurl = \"s3://lake/raw\"\nuser = \"id\"\nendpoint"
        } else {
            "kind = \"webhook\"\nurl"
        };
        format!("{start} = \"http://{}\"\nsecret = \"{SECRET}\"", self.server.address)
    }

    async fn impose(&mut self, condition: Condition) -> bool {
        let behaviour = match condition {
            Condition::Slow => Behaviour::SlowAbove(20),
            Condition::Refusing if self.is_bucket => return false,
            Condition::Refusing => Behaviour::RejectPoison,
            Condition::Full => Behaviour::FullAbove(15),
            Condition::Throttling => Behaviour::ThrottleOnce(1),
        };
        self.server.behave(behaviour);
        true
    }

    async fn received(&mut self) -> Received {
        let mut received = Received::default();
        for request in self.server.requests().into_iter().filter(|request| request.status != 503) {
            received.events += request.event_count();
            if !request.is_accepted {
                continue;
            }
            for line in request.body.lines() {
                let document: Value = serde_json::from_str(line).unwrap();
                let events =
                    if self.is_bucket { vec![document] } else { document["events"].as_array().unwrap().clone() };
                for event in events {
                    let text = |member: &str| event[member].as_str().unwrap().to_owned();
                    received.values.insert(text("key"), text("value"));
                }
            }
        }
        received
    }
}

async fn check(is_bucket: bool) {
    let mut receiver = HttpReceiver { server: Receiver::new(), is_bucket };
    receiver.server.start();
    Box::pin(conformance::check(&mut receiver)).await;
}

#[tokio::test]
async fn webhook_conforms() {
    check(false).await;
}

#[tokio::test]
async fn files_conform() {
    check(true).await;
}
