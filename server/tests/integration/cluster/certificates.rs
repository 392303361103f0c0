//! A certificate authority for tests, and TLS connections as a client or as a node.

use hyper_util::rt::TokioIo;
use kvorum_api::NodeId;
use kvorum_launcher::certificates::{Authority, issue, new_authority};
use kvorum_server_core::{cluster_key::ClusterKeys, tls::PeerTls};
use rcgen::{CertificateParams, KeyPair, SanType, date_time_ymd};
use rustls::{
    ClientConfig, NamedGroup, RootCertStore, SupportedProtocolVersion,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};
use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr},
    path::Path,
    sync::Arc,
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::transport::{Channel, Endpoint};

/// A certificate and its private key, in PEM.
pub type Identity = (String, String);

pub struct TestCa(Authority);

impl TestCa {
    pub fn new() -> TestCa {
        TestCa::with(|_| {})
    }

    pub fn with(change: impl FnOnce(&mut CertificateParams)) -> TestCa {
        // The default curve, P-384, makes a handshake many times slower. The tests of `kvctl cert` cover it.
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let name = format!("test CA {:02x?}", &key.public_key_raw()[1..5]);
        TestCa(new_authority(&name, key, change).unwrap())
    }

    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// `name` is the common name. `hosts` are IP addresses, DNS names or SPIFFE ids.
    pub fn issue(&self, name: &str, hosts: &[&str]) -> Identity {
        self.issue_for_years(name, hosts, 2000, 2100)
    }

    pub fn issue_expired(&self, name: &str) -> Identity {
        self.issue_for_years(name, &[], 2000, 2001)
    }

    pub fn issue_for_years(&self, name: &str, hosts: &[&str], from: i32, until: i32) -> Identity {
        self.issue_with(name, hosts, |params| {
            params.not_before = date_time_ymd(from, 1, 1);
            params.not_after = date_time_ymd(until, 1, 1);
        })
    }

    pub fn issue_with(&self, name: &str, hosts: &[&str], change: impl FnOnce(&mut CertificateParams)) -> Identity {
        let (uris, hosts): (Vec<_>, Vec<_>) =
            hosts.iter().map(|it| (*it).to_owned()).partition(|it| it.contains("://"));
        let issued = issue(&self.0, name, hosts, |params| {
            params.subject_alt_names.extend(uris.into_iter().map(|uri| SanType::URI(uri.try_into().unwrap())));
            change(params);
        });
        issued.map(|(certificate, key)| (certificate.pem(), key.serialize_pem())).unwrap()
    }

    /// Writes `ca.pem`, and `node.pem` and `node.key` for 127.0.0.1, and returns the `[tls]` section that names them.
    pub fn tls_config(&self, directory: &Path) -> String {
        write_identity(directory, "node", &self.issue("node", &["127.0.0.1"]));
        fs::write(directory.join("ca.pem"), self.pem()).unwrap();
        let at = directory.display();
        format!("[tls]\ncert_file = \"{at}/node.pem\"\nkey_file = \"{at}/node.key\"\nca_file = \"{at}/ca.pem\"\n")
    }

    /// A client that trusts this CA.
    pub fn connector(&self, identity: Option<&Identity>, version: &'static SupportedProtocolVersion) -> TlsConnector {
        let mut roots = RootCertStore::empty();
        roots.add(self.0.der().clone()).unwrap();
        #[allow(deprecated, reason = "as in the server")]
        let mut provider = rustls::crypto::ring::default_provider();
        // P-384 is the first choice, and slow. Some tests connect a thousand times.
        provider.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
        let builder = ClientConfig::builder_with_provider(provider.into());
        let builder = builder.with_protocol_versions(&[version]).unwrap().with_root_certificates(roots);
        let mut config = match identity {
            None => builder.with_no_client_auth(),
            Some((certificate, key)) => {
                let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap()];
                builder.with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap()).unwrap()
            }
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Arc::new(config).into()
    }

    /// A channel to a client port with TLS, which connects when it is used.
    pub fn channel(&self, port: u16, identity: Option<&Identity>) -> Channel {
        let connector = self.connector(identity, &rustls::version::TLS13);
        endpoint(port).connect_with_connector_lazy(tower::service_fn(move |_| {
            let connector = connector.clone();
            async move { connect(&connector, port).await.map(TokioIo::new) }
        }))
    }
}

/// Writes `NAME.pem` and `NAME.key`.
pub fn write_identity(directory: &Path, name: &str, (certificate, key): &Identity) {
    fs::create_dir_all(directory).unwrap();
    fs::write(directory.join(format!("{name}.pem")), certificate).unwrap();
    fs::write(directory.join(format!("{name}.key")), key).unwrap();
}

pub async fn connect(connector: &TlsConnector, port: u16) -> io::Result<TlsStream<TcpStream>> {
    let socket = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
    socket.set_nodelay(true)?;
    connector.connect(IpAddr::from(Ipv4Addr::LOCALHOST).into(), socket).await
}

/// The certificate that node `id` derives from a key file; without an id, that of a joining node.
pub fn peer_tls(key_file: &Path, id: Option<u64>) -> PeerTls {
    PeerTls::new(None, ClusterKeys::read(key_file).unwrap(), id.map(NodeId)).unwrap()
}

/// A channel to a peer or client port with a node's certificate, which connects when it is used.
pub fn node_channel(tls: &PeerTls, port: u16) -> Channel {
    let connector = tls.connector();
    endpoint(port).connect_with_connector_lazy(tower::service_fn(move |_| {
        let connecting = connector.connect(format!("127.0.0.1:{port}"));
        async move { connecting.await.map(TokioIo::new) }
    }))
}

fn endpoint(port: u16) -> Endpoint {
    Channel::from_shared(format!("http://127.0.0.1:{port}")).unwrap()
}
