//! Certificate expiry: exports it as metrics, and warns in the log once a day while it is near.

use super::ClientCertificate;
use crate::text::quoted;
use kvorum_client::certificates::{DAY_S, WARNING_S, expiry_text};
use metrics::gauge;
use std::{collections::BTreeMap, sync::Arc};

/// As many as there can be users.
const CLIENTS_MAX: usize = 10_000;

/// How long a client's certificate counts after its last connection. Covers a daily job.
const CLIENT_IDLE_MAX_S: i64 = DAY_S + 3_600;

/// When one certificate expires.
#[derive(Clone, Debug)]
pub struct Expiry {
    /// The metric's label; `None` for a client's certificate.
    pub(super) port: Option<&'static str>,
    /// Which certificate it is.
    pub(super) subject: String,
    pub(super) fix: &'static str,
    /// Unix seconds.
    pub(super) at_s: i64,
    /// A CA that the node's own chain does not need. Bundles keep such ones after they have expired.
    pub(super) is_optional: bool,
}

/// The certificates with which users have connected, by digest.
#[derive(Default)]
pub(super) struct ClientCertificates(BTreeMap<[u8; 32], Seen>);

struct Seen {
    /// Shared with the connections that presented it.
    certificate: Arc<ClientCertificate>,
    in_use_s: i64,
}

impl ClientCertificates {
    /// Returns the certificate for its connection to hold.
    pub(super) fn add(&mut self, certificate: ClientCertificate, now_s: i64) -> Arc<ClientCertificate> {
        let certificate = Arc::new(certificate);
        if self.0.len() >= CLIENTS_MAX && !self.0.contains_key(&certificate.sha256) {
            return certificate;
        }
        let seen = self.0.entry(certificate.sha256).or_insert(Seen { certificate, in_use_s: now_s });
        seen.in_use_s = now_s;
        seen.certificate.clone()
    }

    /// Those that should have been renewed, and are on a connection, or were lately and have no successor.
    pub(super) fn overdue(&mut self, now_s: i64) -> Vec<Expiry> {
        let mut latest_ms = BTreeMap::<String, u64>::new();
        for seen in self.0.values() {
            let latest = latest_ms.entry(seen.certificate.name.clone()).or_default();
            *latest = seen.certificate.expires_ms.max(*latest);
        }
        self.0.retain(|_, seen| {
            if Arc::strong_count(&seen.certificate) > 1 {
                seen.in_use_s = now_s;
                return true;
            }
            now_s - seen.in_use_s < CLIENT_IDLE_MAX_S
                && seen.certificate.expires_ms == latest_ms[&seen.certificate.name]
        });
        let overdue = self.0.values().filter(|seen| seen.certificate.overdue_from_s <= now_s);
        let expiry = |seen: &Seen| Expiry {
            port: None,
            subject: format!("the client certificate of user {}", quoted(&seen.certificate.name)),
            fix: "renew it with `kvctl cert issue USER --dir DIR --renew`, and restart its client",
            at_s: (seen.certificate.expires_ms / 1_000) as i64,
            is_optional: false,
        };
        overdue.map(expiry).collect()
    }
}

/// The whole days that each certificate had left when it was last warned of.
#[derive(Default)]
pub struct ExpiryWarnings(BTreeMap<(String, i64), i64>);

impl ExpiryWarnings {
    /// Sets the gauges, and logs the warnings that are due.
    pub fn report(&mut self, expiries: &[Expiry], now_s: i64) {
        let of_clients = expiries.iter().filter(|expiry| expiry.port.is_none()).count();
        gauge!("kv_server_expiring_client_certificates").set(of_clients as f64);
        let mut first_s = BTreeMap::new();
        for expiry in expiries.iter().filter(|expiry| !expiry.is_optional || now_s <= expiry.at_s) {
            if let Some(port) = expiry.port {
                let first = first_s.entry(port).or_insert(expiry.at_s);
                *first = expiry.at_s.min(*first);
            }
            if !self.is_due(expiry, now_s) {
                continue;
            }
            let text = format!("{} {}: {}", expiry.subject, expiry_text(expiry.at_s - now_s), expiry.fix);
            if expiry.at_s < now_s { tracing::error!("{text}") } else { tracing::warn!("{text}") }
        }
        for (port, at_s) in first_s {
            gauge!("kv_server_certificate_expiry_timestamp_seconds", "port" => port).set(at_s as f64);
        }
        self.0.retain(|(_, at_s), days| *days - days_left(*at_s, now_s) <= 1);
    }

    fn is_due(&mut self, expiry: &Expiry, now_s: i64) -> bool {
        let days = days_left(expiry.at_s, now_s);
        expiry.at_s - now_s < WARNING_S && self.0.insert((expiry.subject.clone(), expiry.at_s), days) != Some(days)
    }
}

fn days_left(at_s: i64, now_s: i64) -> i64 {
    (at_s - now_s).div_euclid(DAY_S)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_is_due_once_a_day_and_at_the_expiry() {
        let expiry = Expiry { port: None, subject: String::new(), fix: "", at_s: 100 * DAY_S, is_optional: false };
        let mut warnings = ExpiryWarnings::default();
        let times = [0, 71 * DAY_S + 1, 71 * DAY_S + 2, 72 * DAY_S + 1, 100 * DAY_S, 100 * DAY_S + 1];
        assert_eq!(times.map(|now_s| warnings.is_due(&expiry, now_s)), [false, true, false, true, true, true]);
    }

    #[test]
    fn client_certificate_counts_while_it_is_in_use_and_not_renewed() {
        let certificate = |number: u8, overdue_from_s| ClientCertificate {
            name: "app".to_owned(),
            sha256: [number; 32],
            expires_ms: number.into(),
            overdue_from_s,
        };
        let mut seen = ClientCertificates::default();
        let connection = seen.add(certificate(1, 9 * DAY_S), 0);
        seen.add(certificate(1, 9 * DAY_S), 0);
        assert_eq!([seen.overdue(DAY_S).len(), seen.overdue(9 * DAY_S).len()], [0, 1]);
        drop(connection);
        assert_eq!([seen.overdue(10 * DAY_S).len(), seen.overdue(11 * DAY_S).len()], [1, 0]);
        let connection = seen.add(certificate(1, 9 * DAY_S), 12 * DAY_S);
        seen.add(certificate(2, 99 * DAY_S), 12 * DAY_S);
        assert_eq!(seen.overdue(12 * DAY_S).len(), 1, "another instance still uses the old one");
        drop(connection);
        assert!(seen.overdue(12 * DAY_S).is_empty());
    }
}
