//! `If-Match`, `If-None-Match` (RFC 9110) and `Kvorum-Context`, as conditions of reads and writes.

use super::{json, problem::Problem, request::Request, token};
use hyper::header::HeaderValue;
use kvorum_api::frame::Condition;

/// The tags that all lines of a header list; empty only without the header.
fn tags<'a>(request: &Request<'a>, name: &str) -> Result<Vec<&'a str>, Problem> {
    let mut tags = Vec::new();
    for line in request.head.headers.get_all(name) {
        let line = str::from_utf8(line.as_bytes()).map_err(|_| Problem::malformed(name, "is not UTF-8: write text"))?;
        tags.extend(line.split(',').map(str::trim));
    }
    Ok(tags)
}

/// Whether a precondition of a read lists the tag; `None` if it is not given. Only `If-None-Match` takes weak tags.
pub fn lists(request: &Request<'_>, name: &str, tag: Option<&HeaderValue>) -> Result<Option<bool>, Problem> {
    let listed = tags(request, name)?;
    if listed.is_empty() {
        return Ok(None);
    }
    let tag = tag.and_then(|tag| tag.to_str().ok()).map(|tag| tag.trim_matches('"'));
    let weak = if name == "If-None-Match" { "W/" } else { "" };
    let is_match =
        |listed: &str| listed == "*" || Some(listed.strip_prefix(weak).unwrap_or(listed).trim_matches('"')) == tag;
    Ok(Some(listed.into_iter().any(is_match)))
}

/// The conditions of a write, of which one must hold. There is at least one.
pub fn of_write(request: &Request<'_>) -> Result<Vec<Condition>, Problem> {
    let if_match = tags(request, "If-Match")?;
    let if_none_match = tags(request, "If-None-Match")?;
    if if_none_match.iter().any(|tag| *tag != "*") {
        return Err(Problem::malformed("If-None-Match", "a write takes only *: use If-Match for a version"));
    }
    let context = request.parse_header("Kvorum-Context", token::decode)?;
    match (&if_match[..], &if_none_match[..], context) {
        ([], [], None) => Ok(vec![Condition::None]),
        ([], [], Some(context)) => Ok(vec![Condition::Seen(context)]),
        ([], _, None) => Ok(vec![Condition::Absent]),
        (listed, [], None) => of_if_match(listed),
        _ => Err(Problem::malformed("If-Match", "give only one of If-Match, If-None-Match and Kvorum-Context")),
    }
}

fn of_if_match(tags: &[&str]) -> Result<Vec<Condition>, Problem> {
    if tags.contains(&"*") {
        return Ok(vec![Condition::Present]);
    }
    // A weak tag, or one of another server, matches nothing.
    let versions = tags.iter().filter_map(|tag| json::parse_version(tag.trim_matches('"')).ok());
    let conditions: Vec<Condition> = versions.map(Condition::Version).collect();
    if conditions.is_empty() {
        return Err(Problem::malformed("If-Match", "write * or ETags, as responses gave them"));
    }
    Ok(conditions)
}
