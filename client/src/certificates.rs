//! For `kvd` and `kvctl` only: why a certificate or key cannot work, in words, and when to warn of its expiry.
//!
//! Each `problem` is a predicate with its remedy, to follow a subject such as "the node's certificate".

use rustls::{
    AlertDescription, CertificateError,
    pki_types::{PrivateKeyDer, pem::PemObject as _},
};

pub const DAY_S: i64 = 86_400;

/// How long before its expiry a certificate is warned of.
pub const WARNING_S: i64 = 30 * DAY_S;

/// Key types that ring lacks, by the DER encoding of their object identifier.
const UNSUPPORTED_KEYS: [(&[u8], &str); 3] = [
    (b"\x06\x05\x2b\x81\x04\x00\x23", "P-521"),
    (b"\x06\x05\x2b\x81\x04\x00\x0a", "secp256k1"),
    (b"\x06\x03\x2b\x65\x71", "Ed448"),
];

const SUPPORTED_KEYS: &str = "ECDSA P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits";

/// From when a certificate should have been renewed, in Unix seconds. Tools that renew short-lived certificates do so
/// with a third of the lifetime left, or earlier.
#[must_use]
pub fn overdue_from_s(valid_from_s: i64, expires_s: i64) -> i64 {
    expires_s - WARNING_S.min((expires_s - valid_from_s) / 4)
}

/// "expires in 3 days", or "expired 5 hours ago".
#[must_use]
pub fn expiry_text(left_s: i64) -> String {
    let time = span(left_s.unsigned_abs());
    if left_s < 0 { format!("expired {time} ago") } else { format!("expires in {time}") }
}

fn span(seconds: u64) -> String {
    let units = [(365 * 86_400, "years"), (86_400, "days"), (3_600, "hours"), (60, "minutes")];
    match units.into_iter().find(|(unit, _)| seconds >= 2 * unit) {
        Some((unit, name)) => format!("{} {name}", seconds / unit),
        None if seconds == 1 => "1 second".to_owned(),
        None => format!("{seconds} seconds"),
    }
}

/// Whether the verifier only lacks the CA, so that another one may accept the certificate.
#[must_use]
pub fn is_of_other_ca(error: &CertificateError) -> bool {
    matches!(error, CertificateError::UnknownIssuer | CertificateError::BadSignature)
}

/// Why a certificate was rejected.
#[must_use]
pub fn problem(error: &CertificateError) -> String {
    match error {
        CertificateError::ExpiredContext { time, not_after } => format!(
            "has expired (its chain was valid until {} ago): renew it with `kvctl cert issue`, or correct this \
             machine's clock",
            span(time.as_secs().saturating_sub(not_after.as_secs()))
        ),
        CertificateError::Expired => "has expired: renew it with `kvctl cert issue`".to_owned(),
        CertificateError::NotValidYetContext { time, not_before } => format!(
            "is not yet valid (it will be in {}): correct the clock of this machine or of the one that issued it",
            span(not_before.as_secs().saturating_sub(time.as_secs()))
        ),
        CertificateError::NotValidForNameContext { expected, presented } => wrong_name(&expected.to_str(), presented),
        CertificateError::InvalidPurposeContext { required, .. } => format!(
            "is not for {required}: use one whose extended key usage allows that (`kvctl cert issue` makes a node's \
             with --hosts, and a client's without)"
        ),
        CertificateError::UnknownIssuer => "is signed by an unknown CA: trust the CA that issued it, and put any \
             intermediate certificates after it in its file"
            .to_owned(),
        CertificateError::BadSignature => "is signed by an unknown CA that has the name of a trusted one: trust the \
             CA that issued it"
            .to_owned(),
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => format!(
            "is signed in a way that is not supported, such as with SHA-1 or by a P-521 key: have it issued with \
             SHA-256 or SHA-384 by a CA whose key is {SUPPORTED_KEYS}"
        ),
        CertificateError::BadEncoding => "is not valid X.509: issue a new one".to_owned(),
        CertificateError::ApplicationVerificationFailure => {
            "does not have tls.peer_name as a subject alternative name: correct one of them".to_owned()
        }
        CertificateError::Other(other) => other_problem(&other.to_string()),
        other => other_problem(&other.to_string()),
    }
}

/// rustls passes these errors of webpki on by name only.
fn other_problem(name: &str) -> String {
    let text = match name {
        "CaUsedAsEndEntity" => {
            "is marked as a CA (CA:TRUE), so it cannot identify a node or client: issue one with `kvctl cert issue`, \
             or give `openssl req -x509` the option `-addext basicConstraints=critical,CA:FALSE`"
        }
        "EndEntityUsedAsCa" => "is signed by a certificate that is not a CA: have a CA (CA:TRUE) issue it",
        "UnsupportedCertVersion" => {
            "is X.509 version 1: issue a version 3 certificate, which has extensions such as subjectAltName"
        }
        "UnsupportedCriticalExtension" => "has an unknown extension that is marked critical: issue one without it",
        "PathLenConstraintViolated" => "has more intermediate CAs than its root allows: have the root issue it",
        "NameConstraintViolation" => "has a name that its CA may not issue: use another name or another CA",
        name => return format!("cannot be used ({}): issue a new one", words(name)),
    };
    text.to_owned()
}

/// `BadDerTime` as "bad der time".
fn words(name: &str) -> String {
    let mut text = String::new();
    for letter in name.chars().take_while(char::is_ascii_alphanumeric) {
        if letter.is_ascii_uppercase() && !text.is_empty() {
            text.push(' ');
        }
        text.push(letter.to_ascii_lowercase());
    }
    text
}

/// `presented` are as webpki prints them: `DnsName("a")`, `IpAddress(10.0.0.1)`.
fn wrong_name(host: &str, presented: &[String]) -> String {
    let mut names = Vec::new();
    for name in presented.iter().take(8) {
        if let Some(name) = name.strip_prefix("DnsName(").or(name.strip_prefix("IpAddress(")) {
            names.push(name.trim_matches(['"', ')']).replace(char::is_control, "?"));
        }
    }
    let listed = if names.is_empty() {
        "it has no subject alternative name, and its common name does not count".to_owned()
    } else {
        format!("it names {}", names.join(", "))
    };
    format!(
        "is for another host than {host} ({listed}): connect by a name that it lists, or issue one for {host} with \
         `kvctl cert issue`"
    )
}

/// What an alert says about the certificate that was sent, to follow "rejected the certificate"; `None` if it is about
/// something else.
#[must_use]
pub fn rejection(alert: AlertDescription) -> Option<&'static str> {
    match alert {
        AlertDescription::CertificateExpired => Some("as expired or not yet valid"),
        AlertDescription::UnknownCA => Some("as signed by an unknown CA"),
        AlertDescription::DecryptError => Some("as signed by an unknown CA, or in a way that is not supported"),
        AlertDescription::UnsupportedCertificate => Some("as made for another use (extended key usage)"),
        AlertDescription::AccessDenied => Some("for its name"),
        AlertDescription::CertificateRevoked => Some("as revoked"),
        AlertDescription::BadCertificate | AlertDescription::CertificateUnknown => Some("as unusable"),
        _ => None,
    }
}

/// Why the private key in `pem` could not be loaded.
#[must_use]
pub fn key_problem(pem: &[u8]) -> String {
    if contains(pem, b"ENCRYPTED") {
        return "is encrypted with a passphrase: remove that with `openssl pkey -in FILE -out NEW_FILE`".to_owned();
    }
    let Ok(key) = PrivateKeyDer::from_pem_slice(pem) else {
        return "has no usable private key: give the PEM file that begins with `BEGIN PRIVATE KEY`".to_owned();
    };
    let kind = match UNSUPPORTED_KEYS.iter().find(|(oid, _)| contains(key.secret_der(), oid)) {
        Some((_, name)) => format!("a key of the type {name}, which is not supported"),
        None => "a damaged key, or one whose type or size is not supported".to_owned(),
    };
    format!("has {kind}: issue a certificate for a key that is {SUPPORTED_KEYS}")
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_lived_certificate_is_overdue_only_near_its_end() {
        assert_eq!(overdue_from_s(0, 365 * DAY_S), 335 * DAY_S);
        assert_eq!(overdue_from_s(0, 3_600), 2_700);
        assert_eq!([expiry_text(3 * DAY_S + 1), expiry_text(-90)], ["expires in 3 days", "expired 90 seconds ago"]);
    }

    #[test]
    fn unknown_cause_is_spelled_as_words() {
        assert_eq!(other_problem("MalformedExtensions"), "cannot be used (malformed extensions): issue a new one");
    }
}
