//! Builds the process for one command of the shell, with the shell's cluster, credentials and flags.
//!
//! **Invariant.** Credentials and typed words are passed as variables, because every user can read a command line.

use crate::{
    args::{self, Globals, is_given},
    completion,
    credentials::{self, Source},
};
use clap::ArgMatches;
use serde_json::json;
use std::{
    env,
    ffi::OsString,
    io,
    os::unix::process::CommandExt as _,
    path::PathBuf,
    process::{Command, Stdio},
};

/// The only argument of a process whose real arguments are in [`WORDS_VARIABLE`], as a JSON array.
const FROM_SHELL: &str = "__from-shell";
const WORDS_VARIABLE: &str = "KVCTL_SHELL_WORDS";

/// The arguments of this process, from its command line or from the shell that started it.
pub fn arguments() -> Vec<OsString> {
    let given: Vec<OsString> = env::args_os().skip(1).collect();
    if given == [FROM_SHELL]
        && let Ok(text) = env::var(WORDS_VARIABLE)
        && let Ok(words) = serde_json::from_str::<Vec<String>>(&text)
    {
        return words.into_iter().map(OsString::from).collect();
    }
    given
}

#[derive(Clone)]
pub struct Launcher {
    pub keyspace: String,
    program: PathBuf,
    /// `None` removes a variable.
    variables: Vec<(&'static str, Option<OsString>)>,
    /// The flags of the shell that have no variable.
    flags: Vec<String>,
}

impl Launcher {
    pub fn new(globals: &Globals, matches: &ArgMatches) -> io::Result<Self> {
        // This path still works after an upgrade has replaced the file.
        let program = if cfg!(target_os = "linux") { "/proc/self/exe".into() } else { env::current_exe()? };
        let mut flags = Vec::new();
        // `--level session` is valid only once `--session` is there.
        for id in ["session", "level", "timeout", "output", "transport", "via", "zone", "quiet", "verbose"] {
            if !is_given(matches, id) {
                continue;
            }
            match matches.get_raw(id).and_then(|mut values| values.next()) {
                Some(value) if !["quiet", "verbose"].contains(&id) => flags.push(format!("--{id}={}", value.display())),
                _ => flags.push(format!("--{id}")),
            }
        }
        let variables = globals.source.as_ref().map(Source::variables).unwrap_or_default();
        Ok(Launcher { keyspace: globals.keyspace.clone(), program, variables, flags })
    }

    /// Adds each flag of the shell that the command accepts. The command's own flags win.
    pub fn command(&self, mut words: Vec<String>) -> Command {
        for flag in &self.flags {
            words.insert(0, flag.clone());
            if !args::parse_words(&words).is_ok_and(|(cli, matches)| args::refuse_unused(&cli, &matches).is_ok()) {
                words.remove(0);
            }
        }
        let mut command = self.process(&words);
        command.env(WORDS_VARIABLE, json!(words).to_string());
        command
    }

    /// The keyspaces that complete `prefix` after `words`; none if the cluster does not answer.
    pub fn keyspaces(&self, words: &[String], prefix: &str) -> Vec<String> {
        let line = shlex::try_join(self.flags.iter().chain(words).map(String::as_str)).unwrap_or_default();
        let mut command = self.process(words);
        let request = json!([completion::KEYSPACES, format!("kvctl {line} {prefix}")]);
        command.env(WORDS_VARIABLE, request.to_string()).stdin(Stdio::null());
        let names = command.output().map(|output| output.stdout).unwrap_or_default();
        String::from_utf8_lossy(&names).lines().map(str::to_owned).collect()
    }

    fn process(&self, words: &[String]) -> Command {
        let mut command = Command::new(&self.program);
        command.arg0("kvctl").arg(FROM_SHELL).env("KVCTL_KEYSPACE", &self.keyspace);
        let root = args::definition();
        let line = args::partial::PartialLine::read(&root, words);
        let has_flag = |id: &str| line.flags.iter().any(|(flag, _)| flag.get_id() == id);
        // Another context has its own endpoints and credentials.
        if has_flag("context_name") {
            return command;
        }
        for (name, value) in &self.variables {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        if let Some(password) = credentials::PROMPTED_PASSWORD.get()
            && !has_flag("user")
        {
            command.env("KVCTL_PASSWORD", password);
        }
        command
    }
}
