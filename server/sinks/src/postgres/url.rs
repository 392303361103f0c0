//! Parses a connection string, with the TLS options of libpq that the driver lacks.
//!
//! **Invariant.** Every mode with TLS verifies the certificate, and only `verify-ca` ignores the host name.

use crate::{SinkError, tls::NameCheck};
use percent_encoding::percent_decode_str;
use std::path::{Path, PathBuf};
use tokio_postgres::{Config, config::SslMode};

pub struct Address {
    pub config: Config,
    /// `None` for the system's certificates.
    pub ca_file: Option<PathBuf>,
    pub name_check: NameCheck,
}

/// One `name=value` of a connection string.
struct Setting<'a> {
    name: &'a str,
    value: String,
    /// As it was written, with its separator.
    text: &'a str,
}

pub fn parse(url: &str, ca_file: Option<&Path>) -> Result<Address, SinkError> {
    // The driver's own message may quote a part of the password.
    let invalid = || {
        SinkError::failed(
            "url is not valid: write postgres://USER@HOST:PORT/DATABASE, with special characters percent-encoded, \
             and sslmode as disable, prefer, require, verify-ca or verify-full",
        )
    };
    let is_url = url.starts_with("postgres://") || url.starts_with("postgresql://");
    let split = if is_url { split_url(url) } else { split_keywords(url).map(|settings| ("", settings)) };
    let (start, settings) = split.ok_or_else(invalid)?;
    let mut for_driver = start.to_owned();
    let mut mode = None;
    let mut root = None;
    for setting in settings {
        match setting.name {
            "sslmode" => mode = Some(setting.value),
            "sslrootcert" => root = Some(setting.value),
            _ => for_driver.push_str(setting.text),
        }
    }
    let mut config: Config = for_driver.parse().map_err(|_| invalid())?;
    if config.get_hosts().is_empty() && config.get_hostaddrs().is_empty() {
        return Err(invalid());
    }
    let ca_file = match (root.as_deref(), ca_file) {
        (Some(root), Some(file)) if Path::new(root) != file => {
            return Err(SinkError::failed("ca_file differs from the url's sslrootcert: remove one of them"));
        }
        (Some("system"), _) => {
            if mode.get_or_insert_with(|| "verify-full".to_owned()).as_str() != "verify-full" {
                return Err(SinkError::failed("sslrootcert=system needs sslmode=verify-full"));
            }
            None
        }
        (Some(root), _) => Some(PathBuf::from(root)),
        (None, file) => file.map(Path::to_owned),
    };
    let (mode, name_check) = match mode.as_deref() {
        None => (config.get_ssl_mode(), NameCheck::AlternativeNames),
        Some("disable") => (SslMode::Disable, NameCheck::AlternativeNames),
        Some("allow" | "prefer") => (SslMode::Prefer, NameCheck::AlternativeNames),
        Some("verify-full") if ca_file.is_some() => (SslMode::Require, NameCheck::AlsoCommonName),
        Some("require" | "verify-full") => (SslMode::Require, NameCheck::AlternativeNames),
        Some("verify-ca") if ca_file.is_some() => (SslMode::Require, NameCheck::Off),
        Some("verify-ca") => {
            return Err(SinkError::failed("sslmode=verify-ca needs the server's CA: set ca_file or sslrootcert"));
        }
        Some(_) => return Err(invalid()),
    };
    config.ssl_mode(mode);
    Ok(Address { config, ca_file, name_check })
}

/// What precedes the settings, and the settings.
fn split_url(url: &str) -> Option<(&str, Vec<Setting<'_>>)> {
    // A password may hold a question mark.
    let host = url.find('@').unwrap_or(0);
    let (start, query) = url.split_at(url[host..].find('?').map_or(url.len(), |at| host + at + 1));
    let mut settings = Vec::new();
    for text in query.split_inclusive('&') {
        let (name, value) = text.trim_end_matches('&').split_once('=')?;
        settings.push(Setting { name, value: percent_decode_str(value).decode_utf8_lossy().into_owned(), text });
    }
    Some((start, settings))
}

/// The form `host=db password='a b'`.
fn split_keywords(mut rest: &str) -> Option<Vec<Setting<'_>>> {
    let mut settings = Vec::new();
    while !rest.trim().is_empty() {
        let (name, after) = rest.split_once('=')?;
        let quoted = after.trim_start().strip_prefix('\'');
        let mut letters = quoted.unwrap_or(after.trim_start()).chars();
        let mut value = String::new();
        while let Some(letter) = letters.next() {
            match letter {
                '\\' => value.extend(letters.next()),
                '\'' if quoted.is_some() => break,
                _ if quoted.is_none() && letter.is_whitespace() => break,
                _ => value.push(letter),
            }
        }
        settings.push(Setting { name: name.trim(), value, text: &rest[..rest.len() - letters.as_str().len()] });
        rest = letters.as_str();
    }
    Some(settings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_take_the_tls_options_and_keep_the_others() {
        for url in [
            "postgres://u:a?%20sslmode=disable@db/shop?sslrootcert=%2Fmy%20ca&application_name=x&sslmode=verify-ca",
            r"host=db sslmode = verify-ca password='a? sslmode=disable' sslrootcert=/my\ ca application_name=x",
        ] {
            let address = parse(url, None).unwrap();
            assert_eq!(address.config.get_password(), Some(&b"a? sslmode=disable"[..]));
            assert_eq!(address.config.get_application_name(), Some("x"));
            assert_eq!(address.config.get_ssl_mode(), SslMode::Require);
            assert_eq!(address.ca_file, Some(PathBuf::from("/my ca")));
            assert_eq!(address.name_check, NameCheck::Off);
        }
    }

    #[test]
    fn public_roots_are_never_trusted_without_the_name() {
        for query in ["sslmode=verify-ca", "sslmode=verify-ca&sslrootcert=system", "sslmode=verify"] {
            assert!(parse(&format!("postgres://db/shop?{query}"), None).is_err(), "{query}");
        }
        for query in ["sslmode=require", "sslmode=verify-full", "sslrootcert=system"] {
            let address = parse(&format!("postgres://db/shop?{query}"), None).unwrap();
            assert_eq!(address.config.get_ssl_mode(), SslMode::Require);
            assert_eq!(address.name_check, NameCheck::AlternativeNames);
        }
    }
}
