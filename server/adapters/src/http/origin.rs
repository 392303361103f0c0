//! Cross-origin protection: refuses what a browser sends for a page of another site.
//!
//! Such a page is betrayed by `Origin` or `Sec-Fetch-Site`. After DNS rebinding it counts as same-origin, but `Host`
//! still has its name. Forms of old browsers have none of these marks; `request` refuses their content types.

use super::problem::{Problem, shown};
use hyper::{StatusCode, Version, header, http::request::Parts};
use kvorum_server_core::config::Config;
use std::net::IpAddr;

pub struct OriginCheck {
    /// The names that `Host` may have besides an IP address. `None` with TLS, where the browser has checked the name
    /// against the certificate.
    names: Option<Vec<String>>,
}

impl OriginCheck {
    pub fn new(config: &Config) -> Self {
        let configured = config.http_hosts.iter().chain(&config.node.advertise_client);
        let names = configured.map(|host| without_port(host)).chain(["localhost"]).map(str::to_owned);
        match config.tls.client {
            Some(_) => OriginCheck { names: None },
            None => OriginCheck { names: Some(names.collect()) },
        }
    }

    pub fn check(&self, head: &Parts) -> Result<(), Problem> {
        let mut hosts = head.headers.get_all(header::HOST).iter();
        let host = match (hosts.next().map(|host| host.to_str()), hosts.next()) {
            (Some(Ok(host)), None) => host,
            (None, _) if head.version == Version::HTTP_10 => "localhost",
            _ => return Err(Problem::malformed("Host", "is missing, repeated or not ASCII: send it once")),
        };
        let name = without_port(host);
        let is_listed = |names: &Vec<String>| names.iter().any(|listed| listed.eq_ignore_ascii_case(name));
        if name.parse::<IpAddr>().is_err() && !self.names.as_ref().is_none_or(is_listed) {
            let detail =
                format!("this node is not known as {}: use its IP address, or add the name to http.hosts", shown(name));
            return Err(Problem::new(StatusCode::FORBIDDEN, "UNKNOWN_HOST", detail));
        }
        let is_own = |origin: &header::HeaderValue| {
            let origin = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
            origin.is_some_and(|(scheme, authority)| scheme.starts_with("http") && authority.eq_ignore_ascii_case(host))
        };
        let is_same_origin = head.headers.get_all(header::ORIGIN).iter().all(is_own)
            && head.headers.get_all("sec-fetch-site").iter().all(|site| site == "same-origin" || site == "none");
        if !is_same_origin {
            let detail = "a web page of another origin may not use this node: call it from the page's own server";
            return Err(Problem::new(StatusCode::FORBIDDEN, "CROSS_ORIGIN", detail));
        }
        Ok(())
    }
}

fn without_port(authority: &str) -> &str {
    match authority.strip_prefix('[') {
        Some(rest) => rest.split_once(']').map_or(authority, |(address, _)| address),
        None => authority.rsplit_once(':').map_or(authority, |(host, _)| host),
    }
}
