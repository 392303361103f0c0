//! Opens gRPC channels, with TLS and credentials as [`Security`] specifies.
//!
//! **Invariant.** Every request carries the credentials, and they never leave this machine in plaintext.

use super::{
    progress::{Progress, limit_unsent_bytes},
    rolling_upgrade,
    summaries::AcceptedSummaries,
    tls::{self, TlsError, host_of},
};
use crate::{
    error::ClientError,
    security::{Connector, Credentials, Security},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use hyper_util::{client::legacy::connect::HttpConnector, rt::TokioIo};
use kvorum_api::{Refused, zone::ZONE};
use std::{future::ready, io, net::IpAddr, time::Duration};
use tokio::{net::TcpStream, time::timeout};
use tonic::{
    Request, Status,
    metadata::{AsciiMetadataValue, BinaryMetadataValue},
    service::{Interceptor, interceptor::InterceptedService},
    transport::{Endpoint, Uri},
};
use tower::util::MapResponse;

pub type Channel = InterceptedService<tonic::transport::Channel, CommonMetadata>;

/// The `authorization` header. It is marked sensitive, so `Debug` and header compression leave it out.
#[derive(Clone, Debug, Default)]
struct Authorization(Option<AsciiMetadataValue>);

/// The metadata of every request.
#[derive(Clone, Debug)]
pub struct CommonMetadata {
    authorization: Authorization,
    summaries: AcceptedSummaries,
    zone: Option<BinaryMetadataValue>,
}

impl Interceptor for CommonMetadata {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(value) = &self.authorization.0 {
            request.metadata_mut().insert("authorization", value.clone());
        }
        self.summaries.add_to(request.metadata_mut());
        rolling_upgrade::accept_auto_leaders(request.metadata_mut());
        if let Some(zone) = &self.zone {
            request.metadata_mut().insert_bin(ZONE, zone.clone());
        }
        Ok(request)
    }
}

impl Authorization {
    fn new(credentials: &Credentials) -> Result<Self, Refused> {
        let malformed = |field, problem: &str| Refused::Malformed { field, problem: problem.to_owned() };
        let text = match credentials {
            Credentials::Token(token) => {
                let token = token.trim();
                if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
                    return Err(malformed("token", "is not one word of ASCII: give what `auth token create` printed"));
                }
                format!("Bearer {token}")
            }
            Credentials::Password { user, .. } if user.is_empty() || user.contains(':') => {
                return Err(malformed("user", "is empty or has a colon: give the name alone, the password apart"));
            }
            Credentials::Password { user, password } => {
                format!("Basic {}", STANDARD.encode(format!("{user}:{password}")))
            }
        };
        let mut value = AsciiMetadataValue::try_from(text).expect("printable ASCII is fine in metadata");
        value.set_sensitive(true);
        Ok(Authorization(Some(value)))
    }
}

/// A validated [`Security`].
#[derive(Clone, Debug)]
pub(crate) struct ChannelFactory {
    /// `None` = plain TCP.
    connector: Option<Connector>,
    authorization: Authorization,
    connect_timeout: Duration,
    pub(crate) summaries: AcceptedSummaries,
    /// The zone that every request names.
    pub(crate) zone: Option<String>,
}

impl ChannelFactory {
    pub(crate) fn new(security: &Security, connect_timeout: Duration) -> Result<Self, ClientError> {
        let connector = match (&security.connector, &security.ca) {
            (Some(connector), _) => Some(connector.clone()),
            (None, Some(ca)) => Some(tls::connector(ca, security.identity.as_ref())?),
            (None, None) if security.identity.is_some() => {
                let problem = "needs TLS: also give the cluster's CA certificate".to_owned();
                return Err(Refused::Malformed { field: "client certificate", problem }.into());
            }
            (None, None) => None,
        };
        let authorization = security.credentials.as_ref().map(Authorization::new).transpose()?.unwrap_or_default();
        Ok(ChannelFactory { connector, authorization, connect_timeout, summaries: AcceptedSummaries::None, zone: None })
    }

    pub(crate) fn with_token(self, token: String) -> Result<Self, Refused> {
        Ok(ChannelFactory { authorization: Authorization::new(&Credentials::Token(token))?, ..self })
    }

    /// Refuses an address that would get the credentials in plaintext over a network.
    pub(crate) fn check(&self, address: &str) -> Result<(), Refused> {
        let host = host_of(address);
        let is_loopback = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.to_canonical().is_loopback());
        if is_loopback || self.connector.is_some() || self.authorization.0.is_none() {
            return Ok(());
        }
        let problem = format!(
            "without TLS they are sent only to loopback addresses, not to {address}: give the cluster's CA certificate"
        );
        Err(Refused::Malformed { field: "credentials", problem })
    }

    /// A channel that connects on first use.
    pub(crate) fn open(&self, address: &str, endpoint: Endpoint) -> Channel {
        self.open_observed(address, endpoint, Progress::default())
    }

    /// As [`ChannelFactory::open`], and records its transfers in `progress`.
    pub(crate) fn open_observed(&self, address: &str, endpoint: Endpoint, progress: Progress) -> Channel {
        // h2 remembers only 50 cancelled streams, and counts a late frame of any other as an error. By default it
        // closes the connection after 1,024 errors, which scans that end early reach within seconds.
        let endpoint = endpoint.http2_max_local_error_reset_streams(None);
        // A refused address counts as unreachable, so that an endpoint forwards the requests for it.
        let refusing = self.check(address).err().map(|refused| {
            let text = refused.to_string();
            Connector::new(move |_| Box::pin(ready(Err(io::Error::other(TlsError(text.clone()))))))
        });
        let channel = match refusing.or_else(|| self.connector.clone()) {
            None => {
                let mut tcp = HttpConnector::new();
                tcp.set_nodelay(true);
                tcp.set_connect_timeout(Some(self.connect_timeout));
                let observe = move |socket: TokioIo<TcpStream>| {
                    limit_unsent_bytes(socket.inner());
                    TokioIo::new(progress.observe(socket.into_inner()))
                };
                endpoint.connect_with_connector_lazy(MapResponse::new(tcp, observe))
            }
            // tonic's own timeout would not be reported as a failure to connect.
            Some(connector) => {
                let address = address.to_owned();
                let time_limit = self.connect_timeout;
                let origin = Uri::try_from(format!("https://{address}")).unwrap_or_else(|_| endpoint.uri().clone());
                endpoint.origin(origin).connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
                    let connecting = timeout(time_limit, connector.connect(address.clone()));
                    let progress = progress.clone();
                    async move { io::Result::Ok(TokioIo::new(progress.observe(connecting.await??))) }
                }))
            }
        };
        let authorization = self.authorization.clone();
        let zone = self.zone.as_ref().map(|zone| BinaryMetadataValue::from_bytes(zone.as_bytes()));
        let metadata = CommonMetadata { authorization, summaries: self.summaries, zone };
        InterceptedService::new(channel, metadata)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plaintext_credentials_go_to_loopback_only_and_are_not_printed() {
        let security = Security::default().token("secret");
        let channels = ChannelFactory::new(&security, Duration::ZERO).unwrap();
        for address in ["127.0.0.1:1", "127.9.9.9:1", "[::1]:1", "[::ffff:127.0.0.1]:1", "localhost:1"] {
            assert!(channels.check(address).is_ok(), "{address}");
        }
        for address in ["192.0.2.1:1", "[2001:db8::1]:1", "localhost.invalid:1", "127.0.0.1.invalid:1"] {
            assert!(channels.check(address).is_err(), "{address}");
        }
        assert!(!format!("{security:?} {channels:?}").contains("secret"));
    }
}
