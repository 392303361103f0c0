//! An S3 server in memory, on loopback, with the faults and omissions of real ones. It has no bulk deletion.

use axum::{
    Router,
    body::to_bytes,
    extract::{Request, State},
    http::{HeaderMap, Method, StatusCode},
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use tokio::{net::TcpListener, task::JoinSet};

/// What the store does with `If-Match` and `If-None-Match` on a write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Conditions {
    Enforced,
    Refused,
    Ignored,
}

pub struct Bucket {
    pub objects: BTreeMap<String, Bytes>,
    /// The method and key of every request.
    pub requests: Vec<(Method, String)>,
    /// Every request gets a 503.
    pub is_overloaded: bool,
    /// For each method and end of a key, the next such request gets no answer.
    pub hangs: Vec<(Method, &'static str)>,
    conditions: Conditions,
}

pub struct MockS3 {
    pub endpoint: String,
    pub bucket: Arc<Mutex<Bucket>>,
    _server: JoinSet<()>,
}

impl MockS3 {
    pub async fn start(conditions: Conditions) -> MockS3 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let objects = BTreeMap::new();
        let bucket = Bucket { objects, requests: Vec::new(), is_overloaded: false, hangs: Vec::new(), conditions };
        let bucket = Arc::new(Mutex::new(bucket));
        let router: Router = Router::new().fallback(serve).with_state(bucket.clone());
        let mut server = JoinSet::new();
        server.spawn(async move { axum::serve(listener, router).await.unwrap() });
        MockS3 { endpoint, bucket, _server: server }
    }

    /// How many requests had this method and a key with this end.
    pub fn count(&self, method: Method, end: &str) -> usize {
        self.bucket.lock().requests.iter().filter(|request| request.0 == method && request.1.ends_with(end)).count()
    }
}

async fn serve(State(bucket): State<Arc<Mutex<Bucket>>>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let Ok(body) = to_bytes(body, usize::MAX).await else { return StatusCode::BAD_REQUEST.into_response() };
    let key = head.uri.path().trim_start_matches("/bucket").trim_start_matches('/');
    if !bucket.lock().admit(&head.method, key) {
        return std::future::pending().await;
    }
    let mut bucket = bucket.lock();
    if bucket.is_overloaded {
        return (StatusCode::SERVICE_UNAVAILABLE, "<Error><Code>SlowDown</Code></Error>").into_response();
    }
    match head.method.as_str() {
        "GET" if key.is_empty() => bucket.list(&head.uri.query().unwrap().replace("%2F", "/")).into_response(),
        "GET" | "HEAD" => match bucket.objects.get(key) {
            Some(object) => {
                let headers = [("etag", tag(object)), ("last-modified", "Fri, 01 Jan 2100 00:00:00 GMT".to_owned())];
                (headers, object.clone()).into_response()
            }
            None => StatusCode::NOT_FOUND.into_response(),
        },
        "PUT" => bucket.put(key, &head.headers, body),
        "DELETE" => {
            bucket.objects.remove(key);
            StatusCode::NO_CONTENT.into_response()
        }
        _ => StatusCode::NOT_IMPLEMENTED.into_response(),
    }
}

fn tag(object: &[u8]) -> String {
    format!("\"{:x}\"", bytes::Bytes::from(<sha2::Sha256 as sha2::Digest>::digest(object).to_vec()))
}

impl Bucket {
    /// Notes a request, and returns whether it is answered.
    fn admit(&mut self, method: &Method, key: &str) -> bool {
        self.requests.push((method.clone(), key.to_owned()));
        let Some(at) = self.hangs.iter().position(|hang| hang.0 == *method && key.ends_with(hang.1)) else {
            return true;
        };
        self.hangs.remove(at);
        false
    }

    fn put(&mut self, key: &str, headers: &HeaderMap, body: Bytes) -> Response {
        let stored = self.objects.get(key).map(|object| tag(object));
        let holds = match headers.get("if-match") {
            Some(expected) => Some(stored.as_deref() == expected.to_str().ok()),
            None => headers.get("if-none-match").map(|_| stored.is_none()),
        };
        match (self.conditions, holds) {
            (Conditions::Refused, Some(_)) => StatusCode::NOT_IMPLEMENTED.into_response(),
            (Conditions::Enforced, Some(false)) => StatusCode::PRECONDITION_FAILED.into_response(),
            _ => {
                let headers = [("etag", tag(&body))];
                self.objects.insert(key.to_owned(), body);
                (headers, "").into_response()
            }
        }
    }

    fn list(&self, query: &str) -> String {
        let prefix = query.split('&').find_map(|pair| pair.strip_prefix("prefix=")).unwrap_or_default();
        let mut entries = BTreeSet::new();
        for (key, object) in &self.objects {
            let Some(rest) = key.strip_prefix(prefix) else { continue };
            entries.insert(match rest.split_once('/').filter(|_| query.contains("delimiter=")) {
                Some((name, _)) => format!("<CommonPrefixes><Prefix>{prefix}{name}/</Prefix></CommonPrefixes>"),
                None => format!(
                    "<Contents><Key>{key}</Key><Size>{}</Size><ETag>{}</ETag>\
                     <LastModified>2100-01-01T00:00:00Z</LastModified></Contents>",
                    object.len(),
                    tag(object)
                ),
            });
        }
        format!("<ListBucketResult>{}</ListBucketResult>", entries.into_iter().collect::<String>())
    }
}
