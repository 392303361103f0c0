//! Chooses a command's endpoints and credentials: flags win over variables, and both over a context.
//!
//! **Invariant.** A context's credentials go only to its own endpoints, and never stand in for ones that were given.

use crate::{
    args::{Cli, is_given, security::Credentials},
    contexts::{Context, Contexts},
    exit::Usage,
};
use anyhow::Context as _;
use clap::{ArgMatches, parser::ValueSource};
use kvorum_client::Security;
use std::{
    env,
    ffi::OsString,
    fs,
    io::{self, IsTerminal as _},
    path::Path,
    sync::OnceLock,
};

/// The password that the user typed, if this process asked for one.
pub static PROMPTED_PASSWORD: OnceLock<String> = OnceLock::new();

/// What the command line and the variables say about endpoints and credentials. A command that keeps running uses it
/// to read the files again.
#[derive(Clone, Debug)]
pub struct Source {
    credentials: Credentials,
    endpoints: Vec<String>,
    has_default_endpoints: bool,
    /// Fixed at the start, so that `context use` does not redirect a running command.
    context: Option<String>,
    is_context_given: bool,
}

/// Sets the endpoints and the security of the command's client.
pub fn resolve(cli: &mut Cli, matches: &ArgMatches) -> anyhow::Result<()> {
    let contexts = Contexts::load()?;
    let source = Source::new(cli, matches, &contexts);
    let chosen = source.choose(&contexts)?;
    cli.globals.endpoints = chosen.endpoints;
    cli.globals.credentials = chosen.credentials.clone();
    cli.globals.security = chosen.credentials.load()?;
    cli.globals.source = Some(source);
    Ok(())
}

/// For a command that must work without the cluster and its credentials: only a `--context` that was given is checked.
pub fn defer(cli: &mut Cli, matches: &ArgMatches) -> anyhow::Result<()> {
    let contexts = Contexts::load();
    cli.globals.source = contexts.as_ref().ok().map(|contexts| Source::new(cli, matches, contexts));
    if let Some(name) = &cli.context_name
        && is_given(matches, "context_name")
    {
        contexts?.get(name).map_err(|missing| Usage(missing.0))?;
    }
    Ok(())
}

impl Source {
    fn new(cli: &Cli, matches: &ArgMatches, contexts: &Contexts) -> Self {
        let via = cli.globals.via.as_ref();
        Source {
            credentials: without_overridden_variables(cli.globals.credentials.clone(), matches),
            endpoints: via.map_or_else(|| cli.globals.endpoints.clone(), |node| vec![node.clone()]),
            has_default_endpoints: via.is_none()
                && matches.value_source("endpoints") == Some(ValueSource::DefaultValue),
            context: cli.context_name.clone().or(contexts.current.clone()),
            is_context_given: is_given(matches, "context_name"),
        }
    }

    /// The variables with which another kvctl makes the same choice. `None` stands for one that must be unset.
    pub fn variables(&self) -> Vec<(&'static str, Option<OsString>)> {
        let Credentials { cacert, cert, key_file, token, token_file, user, password_file } = self.credentials.clone();
        let is_from_context = self.has_default_endpoints && self.context.is_some();
        vec![
            ("KVCTL_ENDPOINTS", if is_from_context { None } else { Some(self.endpoints.join(",").into()) }),
            ("KVCTL_CONTEXT", self.context.clone().map(OsString::from)),
            ("KVCTL_CACERT", cacert.map(OsString::from)),
            ("KVCTL_CERT", cert.map(OsString::from)),
            ("KVCTL_KEY_FILE", key_file.map(OsString::from)),
            ("KVCTL_TOKEN", token.map(|token| token.0.into())),
            ("KVCTL_TOKEN_FILE", token_file.map(OsString::from)),
            ("KVCTL_USER", user.map(OsString::from)),
            ("KVCTL_PASSWORD_FILE", password_file.map(OsString::from)),
        ]
    }

    /// The endpoints and credentials, completed from the context.
    pub fn choose(&self, contexts: &Contexts) -> anyhow::Result<Context> {
        let mut chosen = Context { endpoints: self.endpoints.clone(), credentials: self.credentials.clone() };
        let Some(name) = &self.context else { return Ok(chosen) };
        let context = contexts.get(name).map_err(|missing| Usage(missing.0))?;
        if self.has_default_endpoints {
            chosen.endpoints.clone_from(&context.endpoints);
        }
        match chosen.endpoints.iter().find(|endpoint| !context.endpoints.contains(endpoint)) {
            None => chosen.credentials = chosen.credentials.or(context.credentials.clone()),
            Some(other) if self.is_context_given => {
                return Err(Usage(format!(
                    "{other} is no endpoint of context {name}: leave out --via, --endpoints and KVCTL_ENDPOINTS, or \
                     add it with `kvctl context set`"
                ))
                .into());
            }
            Some(_) => {}
        }
        Ok(chosen)
    }
}

/// A flag for one way to sign in overrides the variables of the other ways.
fn without_overridden_variables(mut credentials: Credentials, matches: &ArgMatches) -> Credentials {
    let given = |flag| is_given(matches, flag);
    if given("cert") || given("token") || given("token_file") || given("user") {
        if !given("cert") && !given("key_file") {
            credentials.cert = None;
            credentials.key_file = None;
        }
        if !given("user") && !given("password_file") {
            credentials.user = None;
            credentials.password_file = None;
        }
        credentials.token.take_if(|_| !given("token"));
        credentials.token_file.take_if(|_| !given("token_file"));
    }
    credentials
}

impl Credentials {
    /// Completes these from `stored`, whose identity is used only if these have none.
    pub fn or(self, stored: Credentials) -> Credentials {
        let cacert = self.cacert.clone().or(stored.cacert.clone());
        if self.cert.is_some() || self.token.is_some() || self.token_file.is_some() || self.user.is_some() {
            return Credentials { cacert, ..self };
        }
        let key_file = self.key_file.or(stored.key_file);
        let password_file = self.password_file.or(stored.password_file);
        Credentials { cacert, key_file, password_file, ..stored }
    }

    /// Refuses combinations that are incomplete or ambiguous.
    pub fn check(&self) -> Result<(), Usage> {
        let ways = [self.token.is_some(), self.token_file.is_some(), self.user.is_some()];
        let problem = if self.cert.is_some() != self.key_file.is_some() {
            "--cert and --key-file belong together: give both"
        } else if self.cert.is_some() && self.cacert.is_none() {
            "--cert needs TLS: also give --cacert"
        } else if self.password_file.is_some() && self.user.is_none() {
            "--password-file needs --user: give both"
        } else if ways.into_iter().filter(|is_used| *is_used).count() > 1 {
            "--token, --token-file and --user exclude each other, as do their KVCTL_ variables: keep one"
        } else {
            return Ok(());
        };
        Err(Usage(problem.to_owned()))
    }

    /// Reads the files, and asks for a password if one is needed.
    pub fn load(self) -> anyhow::Result<Security> {
        self.check()?;
        let mut security = Security::default();
        if let Some(path) = self.cacert {
            security = security.ca_file(path)?;
        }
        if let Some((certificate, key)) = self.cert.zip(self.key_file) {
            security = security.identity_files(certificate, key)?;
        }
        Ok(match (self.token, self.token_file, self.user) {
            (Some(token), ..) => security.token(token.0),
            (_, Some(path), _) => security.token_file(path)?,
            (.., Some(user)) => {
                let password = password_of(&user, self.password_file.as_deref())?;
                security.password(user, password)
            }
            (None, None, None) => security,
        })
    }
}

fn password_of(user: &str, file: Option<&Path>) -> anyhow::Result<String> {
    match (file, env::var("KVCTL_PASSWORD")) {
        (Some(path), _) => read_password(path),
        (None, Ok(password)) => Ok(password),
        (None, Err(_)) if io::stderr().is_terminal() => prompt_once(user),
        (None, Err(_)) => {
            Err(Usage("--user needs a password: give --password-file, or set KVCTL_PASSWORD".to_owned()).into())
        }
    }
}

/// A command that loads its credentials again does not ask again.
fn prompt_once(user: &str) -> anyhow::Result<String> {
    if let Some(password) = PROMPTED_PASSWORD.get() {
        return Ok(password.clone());
    }
    let password = prompt(&format!("Password of {}: ", user.escape_debug()))?;
    Ok(PROMPTED_PASSWORD.get_or_init(|| password).clone())
}

/// A password to be stored: from a file, or for `-` from stdin or two prompts.
pub fn new_password(path: &Path) -> anyhow::Result<String> {
    let password = if path.as_os_str() != "-" {
        read_password(path)?
    } else if io::stdin().is_terminal() {
        let first = prompt("New password: ")?;
        anyhow::ensure!(prompt("Again: ")? == first, Usage("the two passwords differ: try again".to_owned()));
        first
    } else {
        first_line(&io::read_to_string(io::stdin()).context("cannot read the password from stdin")?)
    };
    anyhow::ensure!(!password.is_empty(), Usage("the password is empty: give one".to_owned()));
    Ok(password)
}

fn read_password(path: &Path) -> anyhow::Result<String> {
    Ok(first_line(&fs::read_to_string(path).with_context(|| format!("cannot read the password {}", path.display()))?))
}

fn first_line(text: &str) -> String {
    text.lines().next().unwrap_or_default().to_owned()
}

fn prompt(question: &str) -> anyhow::Result<String> {
    let terminal = console::Term::stderr();
    terminal.write_str(question).and_then(|()| terminal.read_secure_line()).context("cannot ask for the password")
}
