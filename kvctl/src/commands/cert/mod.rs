//! `kvctl cert`: makes a CA with everything that the nodes of a new cluster need, and issues further certificates.
//!
//! **Invariant.** Only the renewal of a certificate replaces a file. Keys are readable by their owner alone.

pub(crate) mod authority;
pub(crate) mod nodes;

use crate::{
    args::{
        OutputFormat,
        security::{Cert, CertInit, CertIssue, Credentials},
    },
    contexts::{self, Context, Contexts},
    exit::Usage,
    output::{Output, escaped, hex, time_text},
};
use anyhow::Context as _;
use authority::{Authority, first_certificate};
use nodes::Node;
use rand::{TryRng as _, rngs::SysRng};
use serde_json::json;
use std::{
    fs::{self, File},
    io::{ErrorKind, Write as _},
    os::unix::{ffi::OsStrExt as _, fs::OpenOptionsExt as _},
    path::{Path, PathBuf},
    process::ExitCode,
};

/// The file beside the CA with the names of the load balancer, one on each line.
const BALANCER_FILE: &str = "balancer";

pub fn run(output: &Output, command: Cert) -> anyhow::Result<ExitCode> {
    match command {
        Cert::Init(flags) => init(output, &flags),
        Cert::Issue(flags) => issue(output, &flags),
    }?;
    Ok(ExitCode::SUCCESS)
}

fn init(output: &Output, flags: &CertInit) -> anyhow::Result<()> {
    let nodes = nodes::parse(&flags.hosts)?;
    let balancer = flags.balancer.iter().map(|name| nodes::host_in("--balancer", name));
    let balancer = balancer.collect::<Result<Vec<_>, _>>()?;
    let dir = &flags.dir;
    let endpoints: Vec<String> = nodes.iter().map(Node::client_address).collect();
    let mut contexts = if flags.context.is_some() { Contexts::load()? } else { Contexts::default() };
    if let Some(name) = flags.context.as_ref().filter(|name| contexts.contexts.contains_key(*name)) {
        return Err(Usage(format!("context {name} exists: choose another name, or `kvctl context remove` it")).into());
    }
    let cluster_id = random_hex::<16>()?;
    let cluster_key = random_hex::<32>()?;
    let authority = Authority::generate(&format!("Kvorum CA {cluster_id}"))?;
    let admin = authority.issue("admin", &[], flags.ttl)?;
    let mut files = vec![
        (dir.join("ca.pem"), authority.certificate.clone()),
        (dir.join("ca.key"), authority.key()),
        (dir.join("admin.pem"), admin.certificate),
        (dir.join("admin.key"), admin.key),
    ];
    if !balancer.is_empty() {
        files.push((dir.join(BALANCER_FILE), balancer.join("\n") + "\n"));
    }
    for (index, node) in nodes.iter().enumerate() {
        let names = [std::slice::from_ref(&node.host), &balancer[..]].concat();
        let issued = authority.issue(&format!("node {}", index + 1), &names, flags.ttl)?;
        let own = [
            ("ca.pem", authority.certificate.clone()),
            ("node.pem", issued.certificate),
            ("node.key", issued.key),
            ("cluster.key", format!("{cluster_key}\n")),
            ("kvd.toml", nodes::configuration(&cluster_id, &nodes, index)),
        ];
        files.extend(own.map(|(name, text)| (dir.join(&node.directory).join(name), text)));
    }
    create_all(&files, "choose another directory")?;
    if let Some(name) = &flags.context {
        let path = |name| std::path::absolute(dir.join(name)).map(Some);
        let cacert = path("ca.pem")?;
        let cert = path("admin.pem")?;
        let key_file = path("admin.key")?;
        let credentials = Credentials { cacert, cert, key_file, ..Credentials::default() };
        contexts.contexts.insert(name.clone(), Context { endpoints: endpoints.clone(), credentials });
        contexts.save().context("the certificates are made, but the context is not saved")?;
    }
    if output.format == OutputFormat::Json {
        let directories: Vec<_> = nodes.iter().map(|node| dir.join(&node.directory).display().to_string()).collect();
        return output.json(&json!({
            "endpoints": endpoints,
            "directories": directories,
            "consoles": nodes.iter().map(Node::console_url).collect::<Vec<_>>(),
            "context": flags.context,
            "expires_ms": admin.expires_ms,
        }));
    }
    output.line(&next_steps(flags, &nodes, &endpoints.join(","), admin.expires_ms))
}

fn next_steps(flags: &CertInit, nodes: &[Node], endpoints: &str, expires_ms: u64) -> String {
    let path = |name: &str| shell_word(&flags.dir.join(name));
    let start = |node: &Node| format!("  cd {} && kvd --config kvd.toml\n", path(&node.directory));
    let who = match &flags.context {
        Some(name) => format!("--context {name}"),
        None => {
            let endpoints = shell_word(Path::new(endpoints));
            format!(
                "-e {endpoints} --cacert {} --cert {} --key-file {}",
                path("ca.pem"),
                path("admin.pem"),
                path("admin.key")
            )
        }
    };
    let console = match nodes.iter().find_map(Node::console_url) {
        None => "The web console is off, because its port is not free: set node.listen_http in kvd.toml.".to_owned(),
        Some(url) => format!(
            "Each node serves the web console, the first at {url} (node.listen_http). Have your browser trust {}, and \
             sign in with the token from:\n\n  kvctl {who} auth token create --ttl 8h",
            path("ca.pem")
        ),
    };
    format!(
        "Copy each node's directory to its host, and start the node there:\n\n{}\nThen switch access control on:\n\n  \
         kvctl {who} auth enable\n\n{console}\n\nKeep {} off the nodes: it can sign in as any user. The certificates \
         expire at {}; `kvctl cert issue` renews them.",
        nodes.iter().map(start).collect::<String>(),
        path("ca.key"),
        time_text(expires_ms),
    )
}

/// A path as one word of a shell command.
pub fn shell_word(path: &Path) -> String {
    let text = escaped(path.as_os_str().as_bytes());
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-:,@".contains(&byte));
    if is_plain { text } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

fn issue(output: &Output, CertIssue { name, dir, ttl, hosts, renew }: &CertIssue) -> anyhow::Result<()> {
    let mut hosts = hosts.iter().map(|host| nodes::host(host)).collect::<Result<Vec<_>, _>>()?;
    let authority = Authority::load(dir)?;
    if !hosts.is_empty() {
        hosts.extend(balancer_names(dir)?);
    }
    let issued = authority.issue(name, &hosts, *ttl)?;
    let stem = if hosts.is_empty() { name.clone() } else { format!("{name}/node") };
    let certificate = dir.join(format!("{stem}.pem"));
    let key = dir.join(format!("{stem}.key"));
    let files = [(key.clone(), issued.key), (certificate.clone(), issued.certificate)];
    if *renew {
        keep_old_certificate(&certificate)?;
        for (path, text) in &files {
            contexts::replace(path, text)?;
        }
    } else if hosts.is_empty() {
        create_all(&files, "pass --renew to replace a user's certificate")?;
    } else {
        for (path, text) in &files {
            contexts::replace(path, text)?;
        }
        let ca = dir.join(name).join("ca.pem");
        if !ca.exists() {
            create_all(&[(ca, authority.certificate)], "remove it")?;
        }
    }
    match output.format {
        OutputFormat::Json => output.json(&json!({
            "certificate": certificate.display().to_string(),
            "key": key.display().to_string(),
            "expires_ms": issued.expires_ms,
        })),
        _ => {
            let certificate = shell_word(&certificate);
            let key = shell_word(&key);
            output.line(&format!("wrote {certificate} and {key}, valid until {}", time_text(issued.expires_ms)))
        }
    }
}

/// A node whose certificate lacked these names would fail the clients that the balancer sends to it.
fn balancer_names(dir: &Path) -> anyhow::Result<Vec<String>> {
    let path = dir.join(BALANCER_FILE);
    let source = path.display().to_string();
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error).with_context(|| format!("cannot read {source}")),
    };
    let names = text.split_whitespace().map(|name| nodes::host_in(&source, name));
    Ok(names.collect::<Result<Vec<_>, _>>()?)
}

/// Copies a user's certificate to the first free `NAME.pem.N`. It stays valid, and only its file can revoke it.
fn keep_old_certificate(path: &Path) -> anyhow::Result<()> {
    let old = first_certificate(path).context("--renew replaces a user's certificate")?;
    if old.parse_x509()?.is_ca() {
        return Err(Usage(format!("{} is a CA and is never overwritten: name a user", path.display())).into());
    }
    let mut copies = (1_u32..).map(|number| path.with_added_extension(number.to_string()));
    let copy = copies.find(|copy| copy.symlink_metadata().is_err()).expect("a directory has fewer files");
    fs::copy(path, &copy).with_context(|| format!("cannot write {}", copy.display()))?;
    Ok(())
}

/// Creates the files, unless any of them exists.
fn create_all(files: &[(PathBuf, String)], fix: &str) -> anyhow::Result<()> {
    if let Some((path, _)) = files.iter().find(|(path, _)| path.symlink_metadata().is_ok()) {
        return Err(Usage(format!("{} exists and is never overwritten: {fix}", path.display())).into());
    }
    for (path, text) in files {
        let create = || {
            path.parent().map(fs::create_dir_all).transpose()?;
            let mode = if path.extension().is_some_and(|extension| extension == "key") { 0o600 } else { 0o644 };
            let mut file = File::options().write(true).create_new(true).mode(mode).open(path)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()
        };
        create().with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

fn random_hex<const BYTES: usize>() -> anyhow::Result<String> {
    let mut bytes = [0; BYTES];
    SysRng.try_fill_bytes(&mut bytes).context("the system gives no random bytes")?;
    Ok(hex(&bytes))
}
