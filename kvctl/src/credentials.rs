//! Chooses a command's endpoints and credentials: flags win over variables, and both over a context.
//!
//! **Invariant.** A context's credentials go only to its own endpoints, and never stand in for ones that were given.

use crate::{
    args::{Cli, is_given, security::Credentials},
    contexts::Contexts,
    exit::Usage,
};
use anyhow::Context as _;
use clap::{ArgMatches, parser::ValueSource};
use kvorum_client::Security;
use std::{
    env, fs,
    io::{self, IsTerminal as _},
    path::Path,
};

/// Sets the endpoints and the security of the command's client.
pub fn resolve(cli: &mut Cli, matches: &ArgMatches) -> anyhow::Result<()> {
    let mut credentials = without_overridden_variables(cli.globals.credentials.clone(), matches);
    let contexts = Contexts::load()?;
    if let Some(name) = cli.context_name.as_ref().or(contexts.current.as_ref()) {
        let context = contexts.get(name).map_err(|missing| Usage(missing.0))?;
        if matches.value_source("endpoints") == Some(ValueSource::DefaultValue) {
            cli.globals.endpoints.clone_from(&context.endpoints);
        }
        match cli.globals.endpoints.iter().find(|endpoint| !context.endpoints.contains(endpoint)) {
            None => credentials = credentials.or(context.credentials.clone()),
            Some(other) if is_given(matches, "context_name") => {
                return Err(Usage(format!(
                    "{other} is no endpoint of context {name}: leave out --endpoints and KVCTL_ENDPOINTS, or add it \
                     with `kvctl context set`"
                ))
                .into());
            }
            Some(_) => {}
        }
    }
    cli.globals.security = credentials.load()?;
    Ok(())
}

/// A flag for one way to sign in overrides the variables of the other ways.
fn without_overridden_variables(mut credentials: Credentials, matches: &ArgMatches) -> Credentials {
    let given = |flag| is_given(matches, flag);
    if given("cert") || given("token") || given("token_file") || given("user") {
        if !given("cert") && !given("key_file") {
            (credentials.cert, credentials.key_file) = (None, None);
        }
        if !given("user") && !given("password_file") {
            (credentials.user, credentials.password_file) = (None, None);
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
        let (key_file, password_file) =
            (self.key_file.or(stored.key_file), self.password_file.or(stored.password_file));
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
    fn load(self) -> anyhow::Result<Security> {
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
        (None, Err(_)) if io::stderr().is_terminal() => prompt(&format!("Password of {}: ", user.escape_debug())),
        (None, Err(_)) => {
            Err(Usage("--user needs a password: give --password-file, or set KVCTL_PASSWORD".to_owned()).into())
        }
    }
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
