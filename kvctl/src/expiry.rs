//! Warns before the certificates that a command itself uses expire: `--cert` and `--cacert`.

use crate::{args::security::Credentials, exit::print_stderr};
use kvorum_client::certificates::{WARNING_S, expiry_text, overdue_from_s};
use std::{fs, path::Path, time::Duration};
use time::OffsetDateTime;
use x509_parser::pem::Pem;

/// A certificate that expires soon, or has expired.
pub struct ExpiryWarning {
    pub message: String,
    pub fix: String,
    pub has_expired: bool,
    /// Whether a tool that renews it automatically would have done so.
    is_overdue: bool,
}

/// In Unix seconds.
struct Validity {
    from_s: i64,
    until_s: i64,
}

/// Prints a warning for each. With `quiet`, a short-lived certificate is left out until near its end.
pub fn warn(credentials: &Credentials, quiet: bool) {
    for expiring in expiring(credentials, Duration::from_secs(WARNING_S as u64)) {
        if expiring.has_expired || expiring.is_overdue || !quiet {
            print_stderr(&format!("warning: {}: {}", expiring.message, expiring.fix));
        }
    }
}

/// The certificates that expire `within` that time. A file that cannot be used is reported when it is loaded.
pub fn expiring(credentials: &Credentials, within: Duration) -> Vec<ExpiryWarning> {
    let now_s = OffsetDateTime::now_utc().unix_timestamp();
    let mut found = Vec::new();
    let mut check = |subject: String, validity: Option<Validity>, fix: &str| {
        let Some(Validity { from_s, until_s }) = validity else { return };
        if until_s - now_s < i64::try_from(within.as_secs()).unwrap_or(i64::MAX) {
            found.push(ExpiryWarning {
                message: format!("{subject} {}", expiry_text(until_s - now_s)),
                fix: fix.to_owned(),
                has_expired: until_s < now_s,
                is_overdue: overdue_from_s(from_s, until_s) <= now_s,
            });
        }
    };
    if let Some(path) = &credentials.cert {
        let first_to_expire = validities(path).into_iter().min_by_key(|validity| validity.until_s);
        let fix = "renew it with `kvctl cert issue USER --dir DIR --renew`";
        check(format!("the client certificate {}", path.display()), first_to_expire, fix);
    }
    if let Some(path) = &credentials.cacert {
        // A bundle may hold old CAs that this cluster does not use.
        let last_to_expire = validities(path).into_iter().max_by_key(|validity| validity.until_s);
        let fix = "replace the CA, as \"Rotation\" in security.md describes";
        check(format!("the CA certificate {}", path.display()), last_to_expire, fix);
    }
    found
}

fn validities(path: &Path) -> Vec<Validity> {
    // A pipe has been read already, and would block.
    let bytes = if path.is_file() { fs::read(path).unwrap_or_default() } else { Vec::new() };
    let mut validities = Vec::new();
    for pem in Pem::iter_from_buffer(&bytes).map_while(Result::ok) {
        if let Ok(certificate) = pem.parse_x509() {
            let validity = certificate.validity();
            validities
                .push(Validity { from_s: validity.not_before.timestamp(), until_s: validity.not_after.timestamp() });
        }
    }
    validities
}
