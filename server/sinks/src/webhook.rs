//! The webhook sink: one POST for each batch, signed as the Standard Webhooks specification describes.

use crate::{Delivery, Outcome, Report, Sink, SinkConfig, SinkError, content_id, http, json};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use chrono::DateTime;
use futures::future::BoxFuture;
use hmac::{Hmac, KeyInit as _, Mac as _};
use reqwest::{Client, Response, StatusCode, Url};
use sha2::Sha256;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The Base64 of the key follows it.
const SECRET_PREFIX: &str = "whsec_";

const SECRET_BYTES_MIN: usize = 16;

/// The status decides. The body is read only to keep the connection, and is never shown: it may quote a value.
const ANSWER_BYTES_MAX: usize = 4 << 10;
const ANSWER_WAIT_MAX: Duration = Duration::from_millis(100);

/// The statuses that blame the events.
const REJECTIONS: [StatusCode; 3] =
    [StatusCode::BAD_REQUEST, StatusCode::PAYLOAD_TOO_LARGE, StatusCode::UNPROCESSABLE_ENTITY];

/// The statuses of a server or proxy that has given up a request, perhaps at a time limit of its own.
const TIMEOUTS: [StatusCode; 4] = [
    StatusCode::REQUEST_TIMEOUT,
    StatusCode::INTERNAL_SERVER_ERROR,
    StatusCode::BAD_GATEWAY,
    StatusCode::GATEWAY_TIMEOUT,
];

pub struct WebhookSink {
    client: Client,
    url: Url,
    key: Vec<u8>,
}

impl WebhookSink {
    pub fn new(config: &SinkConfig, url: &str) -> Result<Self, SinkError> {
        let Some(secret) = config.read_secret()? else {
            return Err(SinkError::failed("a webhook is signed: set secret_file or secret"));
        };
        Ok(WebhookSink { url: http::url("url", url)?, key: signing_key(&secret)?, client: http::client(config)? })
    }

    async fn post(&self, delivery: Delivery<'_>) -> Result<Report, SinkError> {
        let body = body(delivery);
        let id = format!("msg_{}", content_id(&body));
        let timestamp = delivery.now_ms / 1000;
        let request = self
            .client
            .post(self.url.clone())
            .header("content-type", "application/json")
            .header("webhook-signature", signature(&self.key, &id, timestamp, &body))
            .header("webhook-id", id)
            .header("webhook-timestamp", timestamp)
            .body(body);
        let response = match request.send().await {
            Ok(response) => response,
            Err(error) => {
                // A server may close the connection at its time limit.
                let was_connected = !error.is_connect();
                let failure = SinkError::caused("the webhook cannot be reached", &error.without_url());
                return Err(if was_connected { SinkError::TimedOut(failure.to_string()) } else { failure });
            }
        };
        let status = response.status();
        let header = response.headers().get("retry-after").and_then(|value| value.to_str().ok());
        let wait = header.and_then(|text| retry_after(text, delivery.now_ms));
        skip_short_body(response).await;
        let count = delivery.events.len();
        if status.is_success() {
            return Ok(Report::done(count));
        }
        let answered = format!("the webhook answered {status}");
        if REJECTIONS.contains(&status) {
            Err(SinkError::Rejected(answered))
        } else if status.is_redirection() {
            Err(SinkError::Failed(format!("{answered}: redirects are not followed, so set url to the final address")))
        } else if let Some(wait) = wait {
            let problem = Some(format!("{answered} with Retry-After"));
            Ok(Report { outcomes: vec![Outcome::Retry; count], wait, problem })
        } else if TIMEOUTS.contains(&status) {
            Err(SinkError::TimedOut(answered))
        } else {
            Err(SinkError::Failed(answered))
        }
    }
}

impl Sink for WebhookSink {
    fn deliver<'a>(&'a self, delivery: Delivery<'a>) -> BoxFuture<'a, Result<Report, SinkError>> {
        Box::pin(self.post(delivery))
    }
}

/// The pause that a `Retry-After` header asks for, in seconds or until a date.
fn retry_after(text: &str, now_ms: u64) -> Option<Duration> {
    if let Ok(seconds) = text.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let until_ms = u64::try_from(DateTime::parse_from_rfc2822(text).ok()?.timestamp_millis()).ok()?;
    Some(Duration::from_millis(until_ms.checked_sub(now_ms)?))
}

fn signing_key(secret: &str) -> Result<Vec<u8>, SinkError> {
    // The standard's libraries decode every secret from Base64, so any other reading would never verify.
    let Some(encoded) = secret.strip_prefix(SECRET_PREFIX) else {
        return Err(SinkError::failed(
            "the secret does not start with whsec_: if it is Base64, put that in front. If the receiver uses the text \
             itself as the key, `echo whsec_$(printf %s \"$SECRET\" | base64 -w0)` prints the same key",
        ));
    };
    let Ok(key) = BASE64.decode(encoded) else {
        return Err(SinkError::failed("the secret starts with whsec_, but the rest is not Base64"));
    };
    if key.len() < SECRET_BYTES_MIN {
        let fix = "make one with `echo whsec_$(openssl rand -base64 32)`";
        return Err(SinkError::Failed(format!("the secret has fewer than {SECRET_BYTES_MIN} bytes: {fix}")));
    }
    Ok(key)
}

fn body(delivery: Delivery<'_>) -> Vec<u8> {
    let consumer = serde_json::Value::from(delivery.source.consumer.as_str());
    let mut body = format!("{{\"consumer\":{consumer},\"events\":[").into_bytes();
    for (index, event) in delivery.events.iter().enumerate() {
        if index > 0 {
            body.push(b',');
        }
        body.extend(json::event_line(event));
    }
    body.extend(b"]}");
    body
}

fn signature(key: &[u8], id: &str, timestamp: u64, body: &[u8]) -> String {
    let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC takes a key of any length");
    mac.update(format!("{id}.{timestamp}.").as_bytes());
    mac.update(body);
    format!("v1,{}", BASE64.encode(mac.finalize().into_bytes()))
}

async fn skip_short_body(mut response: Response) {
    let deadline = Instant::now() + ANSWER_WAIT_MAX;
    let mut bytes = 0;
    while bytes < ANSWER_BYTES_MAX {
        let Ok(Ok(Some(chunk))) = timeout_at(deadline, response.chunk()).await else { break };
        bytes += chunk.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected value is from Python's `hmac`.
    #[test]
    fn signature_covers_id_time_and_body() {
        let key = signing_key("whsec_MDEyMzQ1Njc4OWFiY2RlZg==").unwrap();
        assert_eq!(key, b"0123456789abcdef");
        assert_eq!(signature(&key, "msg_1", 1_700_000_000, b"{}"), "v1,3uojc/2kvL+KpJkw4ZNrA/5YjEs9cdfKdc3lXIvRjkk=");
    }

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let wait = |text| retry_after(text, 1_700_000_000_000);
        assert_eq!(wait("30"), Some(Duration::from_secs(30)));
        assert_eq!(wait("Tue, 14 Nov 2023 22:14:20 GMT"), Some(Duration::from_secs(60)));
        for text in ["Tue, 14 Nov 2023 22:00:00 GMT", "-1", "soon", ""] {
            assert_eq!(wait(text), None);
        }
    }

    #[test]
    fn weak_secret_is_refused_without_being_shown() {
        for secret in ["hunter2hunter2hunter2000", "whsec_hunter2!", "whsec_hunter20"] {
            assert!(!signing_key(secret).unwrap_err().to_string().contains("hunter2"));
        }
    }
}
