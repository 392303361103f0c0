//! The web console: static files, whose scripts call the JSON API with the user's credentials.
//!
//! **Invariant.** The files hold nothing about the cluster, so they need no credentials. Their policy allows no markup
//! to be made from a string, and no script, style or connection but this node's.

use super::body::{self, Response};
use hyper::{
    HeaderMap, StatusCode,
    header::{CONTENT_SECURITY_POLICY, HeaderValue, LOCATION},
    http::request::Parts,
};

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'; trusted-types 'none'";

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The path below `/console/`, the media type and the text.
const FILES: [(&str, &str, &str); 19] = [
    ("", "text/html; charset=utf-8", include_str!("index.html")),
    ("console.css", "text/css; charset=utf-8", include_str!("console.css")),
    ("icon.svg", "image/svg+xml", include_str!("icon.svg")),
    ("api.js", SCRIPT, include_str!("api.js")),
    ("app.js", SCRIPT, include_str!("app.js")),
    ("backups.js", SCRIPT, include_str!("backups.js")),
    ("chart.js", SCRIPT, include_str!("chart.js")),
    ("cluster.js", SCRIPT, include_str!("cluster.js")),
    ("consumers.js", SCRIPT, include_str!("consumers.js")),
    ("dom.js", SCRIPT, include_str!("dom.js")),
    ("events.js", SCRIPT, include_str!("events.js")),
    ("filter.js", SCRIPT, include_str!("filter.js")),
    ("findings.js", SCRIPT, include_str!("findings.js")),
    ("format.js", SCRIPT, include_str!("format.js")),
    ("hot.js", SCRIPT, include_str!("hot.js")),
    ("keys.js", SCRIPT, include_str!("keys.js")),
    ("monitor.js", SCRIPT, include_str!("monitor.js")),
    ("nodes.js", SCRIPT, include_str!("nodes.js")),
    ("query.js", SCRIPT, include_str!("query.js")),
];

/// The response, if the request is for a file of the console. A link on another site may lead here.
pub fn file(head: &Parts) -> Option<Response> {
    if !head.method.is_safe() {
        return None;
    }
    let path = head.uri.path();
    if matches!(path, "/" | "/console") {
        // Relative, so that it holds behind a proxy that adds a prefix.
        let location = HeaderMap::from_iter([(LOCATION, HeaderValue::from_static("console/"))]);
        return Some(body::empty_response(StatusCode::FOUND, location));
    }
    let name = path.strip_prefix("/console/")?;
    let (_, media_type, text) = FILES.into_iter().find(|(known, ..)| *known == name)?;
    let policy = HeaderMap::from_iter([(CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY))]);
    Some(body::response(media_type, text, policy))
}
