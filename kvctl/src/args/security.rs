//! The flags for TLS and credentials, and the arguments of `kvctl context`, `cert`, `auth`, `quota` and `audit`.

use super::parse;
use clap::{Args, Subcommand, ValueEnum, builder::NonEmptyStringValueParser as NonEmpty};
use serde::{Deserialize, Serialize};
use std::{ffi::OsString, fmt, path::PathBuf, str::FromStr, time::Duration};

/// The ids of the flags in [`Credentials`], and of `--context`.
pub const CREDENTIAL_FLAGS: &[&str] =
    &["context_name", "cacert", "cert", "key_file", "token", "token_file", "user", "password_file"];

// How to verify the nodes and who to be, from flags, variables or a context.
#[derive(Clone, Debug, Default, Args, Serialize, Deserialize)]
#[command(next_help_heading = "Global options for TLS and credentials")]
#[serde(deny_unknown_fields)]
pub struct Credentials {
    /// Connect with TLS, and trust the CAs in this PEM file
    #[arg(long, global = true, value_name = "FILE", env = "KVCTL_CACERT", hide_env_values = true)]
    pub cacert: Option<PathBuf>,
    /// Sign in with this PEM client certificate
    #[arg(long, global = true, value_name = "FILE", env = "KVCTL_CERT", hide_env_values = true)]
    pub cert: Option<PathBuf>,
    /// The private key of --cert
    #[arg(long, global = true, value_name = "FILE", env = "KVCTL_KEY_FILE", hide_env_values = true)]
    pub key_file: Option<PathBuf>,
    /// Sign in with this token; other users of this machine can see a command line, but not the variable
    #[arg(long, global = true, value_name = "TOKEN", env = "KVCTL_TOKEN", hide_env_values = true)]
    pub token: Option<Secret>,
    /// Sign in with the token in this file
    #[arg(long, global = true, value_name = "FILE", env = "KVCTL_TOKEN_FILE", hide_env_values = true)]
    pub token_file: Option<PathBuf>,
    /// Sign in as this user, with the password from --password-file, KVCTL_PASSWORD or a prompt
    #[arg(long, global = true, value_name = "NAME", env = "KVCTL_USER", hide_env_values = true)]
    pub user: Option<String>,
    /// The file with the password of --user
    #[arg(long, global = true, value_name = "FILE", env = "KVCTL_PASSWORD_FILE", hide_env_values = true)]
    pub password_file: Option<PathBuf>,
}

/// Text that `Debug` does not show.
#[derive(Clone, Serialize, Deserialize)]
pub struct Secret(pub String);

impl FromStr for Secret {
    type Err = std::convert::Infallible;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Secret(text.to_owned()))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

#[derive(Debug, Subcommand)]
pub enum Context {
    /// Create or update a context from --endpoints and the credential flags of this command line
    Set {
        #[arg(value_parser = parse::name)]
        name: String,
    },
    /// Make a context the default for later commands
    Use { name: String },
    /// List the contexts
    List,
    /// Show a context, without its token [default: the current one]
    Show { name: Option<String> },
    /// Remove a context
    Remove { name: String },
}

#[derive(Debug, Subcommand)]
pub enum Cert {
    /// Make a CA, an administrator's certificate, and for each node a directory with its keys and kvd.toml
    Init(CertInit),
    /// Issue a client's certificate; with --hosts, a new or renewed one for a node
    Issue(CertIssue),
}

#[derive(Debug, Args)]
pub struct CertInit {
    /// The directory to write to; no file in it is overwritten
    pub dir: PathBuf,
    /// The nodes, as HOST or HOST:PORT separated by commas. The client port is 7101 unless given, one more for each
    /// further node of a host; the peer port is 100 higher, the admin port 200, and the console's 300
    #[arg(long, value_name = "LIST", value_delimiter = ',', required = true)]
    pub hosts: Vec<String>,
    /// The names and IP addresses of a load balancer, separated by commas. Every node's certificate gets them, also
    /// from a later `cert issue`, which reads them from DIR/balancer
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub balancer: Vec<String>,
    /// How long the certificates of the nodes and the administrator are valid; the CA's lasts ten years
    #[arg(long, value_name = "TIME", default_value = "365d", value_parser = parse::duration)]
    pub ttl: Duration,
    /// Also save the endpoints and the administrator's certificate as this context
    #[arg(long, value_name = "NAME", value_parser = parse::name)]
    pub context: Option<String>,
}

#[derive(Debug, Args)]
pub struct CertIssue {
    /// The user, for DIR/NAME.pem and DIR/NAME.key; with --hosts, the node's directory in DIR
    #[arg(value_parser = parse::name)]
    pub name: String,
    /// The directory that `cert init` made
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
    /// How long the certificate is valid
    #[arg(long, value_name = "TIME", default_value = "365d", value_parser = parse::duration)]
    pub ttl: Duration,
    /// The names and IP addresses of a node, separated by commas; replaces DIR/NAME/node.pem and node.key. The
    /// certificate also gets those in DIR/balancer
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub hosts: Vec<String>,
    /// Replace a user's certificate and key; the old certificate is kept as DIR/NAME.pem.N, to revoke it with
    #[arg(long, conflicts_with = "hosts")]
    pub renew: bool,
}

#[derive(Debug, Subcommand)]
pub enum Auth {
    /// Switch access control on; if there is no administrator yet, the caller's certificate becomes one
    Enable,
    /// Switch access control off
    Disable,
    /// Show whether access control is on
    Status,
    /// Show the caller's user, roles and grants
    Whoami,
    /// Ask whether an action is allowed on the keyspace of -k, or else on the cluster; "no" exits with 8
    CanI(CanI),
    /// Add, remove and list users; set their passwords and roles
    #[command(subcommand)]
    User(User),
    /// Add, remove and list roles
    #[command(subcommand)]
    Role(Role),
    /// Allow a role actions on the cluster, a keyspace or a prefix
    Grant(Grants),
    /// Take back what `grant` gave
    Revoke(Grants),
    /// Create, list and revoke tokens
    #[command(subcommand)]
    Token(Token),
    /// Refuse a client certificate from now on, and revoke the tokens that were created with it
    RevokeCert {
        /// The certificate, in PEM
        file: PathBuf,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Action {
    /// Get, scan, watch and query
    Read,
    /// Put and delete; does not include read
    Write,
    /// Manage; includes read and write
    Admin,
    /// See the cluster's health, but no key or value; only on the cluster
    Monitor,
    /// Make backups, and change nothing; includes monitor; only on the cluster
    Backup,
}

#[derive(Debug, Args)]
pub struct CanI {
    #[arg(value_enum)]
    pub action: Action,
    /// Ask about all keys with this prefix
    #[arg(long, value_name = "PREFIX")]
    pub prefix: Option<OsString>,
    /// Ask about this user
    #[arg(long = "as", value_name = "USER", value_parser = NonEmpty::new())]
    pub as_user: Option<String>,
}

#[derive(Debug, Args)]
pub struct Grants {
    pub role: String,
    /// Separated by commas
    #[arg(value_enum, value_delimiter = ',', num_args = 1, action = clap::ArgAction::Set, required = true)]
    pub actions: Vec<Action>,
    /// On the whole cluster; otherwise give -k KEYSPACE
    #[arg(long, conflicts_with = "prefix")]
    pub cluster: bool,
    /// Only on the keys with this prefix
    #[arg(long, value_name = "PREFIX")]
    pub prefix: Option<OsString>,
}

#[derive(Debug, Subcommand)]
pub enum User {
    /// Add a user, who signs in with a certificate of that name, a token or a password
    Add {
        name: String,
        /// Its roles, separated by commas
        #[arg(long, visible_alias = "role", value_name = "LIST", value_delimiter = ',')]
        roles: Vec<String>,
        /// Give it the password in this file; - is stdin, or a prompt on a terminal
        #[arg(long, value_name = "FILE")]
        new_password_file: Option<PathBuf>,
    },
    /// Remove a user, its tokens, and the tokens that it created for others
    Remove { name: String },
    /// List the users
    List,
    /// Set or remove a user's password
    Password {
        name: String,
        /// The file with the password; - is stdin, or a prompt on a terminal
        #[arg(long, value_name = "FILE", default_value = "-")]
        new_password_file: PathBuf,
        /// Remove the password
        #[arg(long, conflicts_with = "new_password_file")]
        remove: bool,
    },
    /// Give a user a role
    Assign { name: String, role: String },
    /// Take a role from a user
    Unassign { name: String, role: String },
}

#[derive(Debug, Subcommand)]
pub enum Role {
    /// Add a role without grants
    Add { name: String },
    /// Remove a role
    Remove { name: String },
    /// List the roles and their grants
    List,
}

#[derive(Debug, Subcommand)]
pub enum Token {
    /// Create a token and print it; -k, --prefix and --actions narrow what it may do
    Create(CreateToken),
    /// List the tokens, without their secrets
    List,
    /// Revoke a token
    Revoke {
        /// As `auth token list` shows it
        id: String,
    },
}

#[derive(Debug, Args)]
pub struct CreateToken {
    /// How long it is valid: 1h, 30d
    #[arg(long, value_name = "TIME", value_parser = parse::duration)]
    pub ttl: Duration,
    /// Its user [default: the caller]
    #[arg(long = "for", value_name = "USER", value_parser = NonEmpty::new())]
    pub for_user: Option<String>,
    /// Only the keys with this prefix, in the keyspace of -k
    #[arg(long, value_name = "PREFIX")]
    pub prefix: Option<OsString>,
    /// Only these actions, separated by commas [default with -k: read,write]
    #[arg(long, value_enum, value_name = "LIST", value_delimiter = ',')]
    pub actions: Vec<Action>,
}

#[derive(Debug, Subcommand)]
pub enum Quota {
    /// Set or remove a quota
    #[command(subcommand)]
    Set(SetQuota),
    /// List the quotas, and the size of each keyspace that has one
    List,
}

#[derive(Debug, Subcommand)]
pub enum SetQuota {
    /// Limit the size of a keyspace
    Keyspace {
        name: String,
        /// A size such as 10GiB, or `none`
        #[arg(value_name = "SIZE", value_parser = size_or_none)]
        bytes_max: u64,
    },
    /// Limit a user's requests a second, on each node
    User {
        name: String,
        /// A number, or `none`
        #[arg(value_parser = rate_or_none)]
        requests_per_second: u64,
    },
}

pub fn size_or_none(text: &str) -> Result<u64, String> {
    if text == "none" { Ok(0) } else { parse::size(text).map_err(|error| format!("{error}; `none` removes the quota")) }
}

pub fn rate_or_none(text: &str) -> Result<u64, String> {
    let rate = if text == "none" { Some(0) } else { text.parse().ok().filter(|rate| *rate > 0) };
    rate.ok_or_else(|| "write a whole number above 0, or `none` to remove the quota".to_owned())
}

#[derive(Debug, Subcommand)]
pub enum Audit {
    /// Check the hash chain of a node's audit log, from its oldest rotated file on
    Verify {
        /// The current file; FILE.1, FILE.2 and so on are found beside it
        file: PathBuf,
        /// A head that an earlier run printed: the chain must still contain it
        #[arg(long, value_name = "HASH", value_parser = hash)]
        head: Option<String>,
    },
}

fn hash(text: &str) -> Result<String, String> {
    let is_hash = text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    if is_hash { Ok(text.to_ascii_lowercase()) } else { Err("a hash is 64 hexadecimal digits".to_owned()) }
}
