//! TLS settings and credentials of a client.

use futures::future::BoxFuture;
use std::{fmt, fs, io, path::Path, sync::Arc};
use tokio::io::{AsyncRead, AsyncWrite};

/// How a [`crate::Client`] verifies nodes and identifies itself. The default is plaintext and anonymous. `Debug` shows
/// no secret.
///
/// ```no_run
/// use kvorum_client::{Client, Options, Security};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let security = Security::default().ca_file("ca.pem")?.token_file("app.token")?;
/// let client = Client::connect_secure(["kv1.example.com:7101"], Options::default(), security).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Default)]
pub struct Security {
    pub(crate) ca: Option<Vec<u8>>,
    /// The certificate chain and its key.
    pub(crate) identity: Option<(Vec<u8>, Vec<u8>)>,
    pub(crate) credentials: Option<Credentials>,
    pub(crate) connector: Option<Connector>,
}

#[derive(Clone)]
pub(crate) enum Credentials {
    Token(String),
    Password { user: String, password: String },
}

impl Security {
    /// Switches TLS on. A node's certificate must be signed by one of these CAs, and name the host of its address.
    #[must_use]
    pub fn ca_pem(self, certificates: impl Into<Vec<u8>>) -> Self {
        Security { ca: Some(certificates.into()), ..self }
    }

    /// Presents a client certificate, which identifies the caller unless a token or password is set too.
    #[must_use]
    pub fn identity_pem(self, certificate: impl Into<Vec<u8>>, key: impl Into<Vec<u8>>) -> Self {
        Security { identity: Some((certificate.into(), key.into())), ..self }
    }

    /// Sends a token with every request, in place of a password. Without TLS it is sent only to loopback addresses.
    #[must_use]
    pub fn token(self, token: impl Into<String>) -> Self {
        Security { credentials: Some(Credentials::Token(token.into())), ..self }
    }

    /// Sends a password with every request, in place of a token. Without TLS it is sent only to loopback addresses.
    #[must_use]
    pub fn password(self, user: impl Into<String>, password: impl Into<String>) -> Self {
        Security { credentials: Some(Credentials::Password { user: user.into(), password: password.into() }), ..self }
    }

    /// [`Security::ca_pem`] from a file.
    ///
    /// # Errors
    /// The file cannot be read; the message names it.
    pub fn ca_file(self, path: impl AsRef<Path>) -> io::Result<Self> {
        Ok(self.ca_pem(read("CA certificate", path.as_ref())?))
    }

    /// [`Security::identity_pem`] from two files.
    ///
    /// # Errors
    /// As [`Security::ca_file`].
    pub fn identity_files(self, certificate: impl AsRef<Path>, key: impl AsRef<Path>) -> io::Result<Self> {
        Ok(self.identity_pem(read("client certificate", certificate.as_ref())?, read("private key", key.as_ref())?))
    }

    /// [`Security::token`] from a file, which is read once.
    ///
    /// # Errors
    /// As [`Security::ca_file`].
    pub fn token_file(self, path: impl AsRef<Path>) -> io::Result<Self> {
        Ok(self.token(String::from_utf8_lossy(&read("token", path.as_ref())?)))
    }

    /// For `kvd` only: opens every connection with this, in place of TCP and TLS.
    #[doc(hidden)]
    #[must_use]
    pub fn connector(self, connector: Connector) -> Self {
        Security { connector: Some(connector), ..self }
    }
}

fn read(what: &str, path: &Path) -> io::Result<Vec<u8>> {
    fs::read(path)
        .map_err(|error| io::Error::new(error.kind(), format!("cannot read the {what} {}: {error}", path.display())))
}

impl fmt::Debug for Security {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Security")
            .field("has_ca", &self.ca.is_some())
            .field("has_identity", &self.identity.is_some())
            .field("has_credentials", &self.credentials.is_some())
            .finish_non_exhaustive()
    }
}

/// For `kvd` only: a byte stream to a node.
#[doc(hidden)]
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

pub(crate) type ConnectFuture = BoxFuture<'static, io::Result<Box<dyn Io>>>;

/// For `kvd` only: opens a connection to `host:port`.
#[doc(hidden)]
#[derive(Clone)]
pub struct Connector(Arc<dyn Fn(String) -> ConnectFuture + Send + Sync>);

impl Connector {
    #[must_use]
    pub fn new(connect: impl Fn(String) -> ConnectFuture + Send + Sync + 'static) -> Self {
        Connector(Arc::new(connect))
    }

    pub fn connect(&self, address: String) -> ConnectFuture {
        (self.0)(address)
    }
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Connector")
    }
}
