//! Completion scripts, and the keyspace names that they and `kvctl shell` ask the cluster for.

use crate::{
    args::{
        self, Cli,
        partial::{PartialLine, last_word_start},
        security::CREDENTIAL_FLAGS,
    },
    credentials,
    output::Output,
};
use clap::CommandFactory as _;
use clap_complete::Shell;
use std::{process::ExitCode, time::Duration};

/// `kvctl __keyspaces LINE` runs [`print_keyspaces`]. It is no clap command, because the scripts offer hidden ones too.
pub const KEYSPACES: &str = "__keyspaces";

/// How long a Tab waits for the cluster.
const TIMEOUT: Duration = Duration::from_secs(2);

pub fn print_script(output: &Output, shell: Shell) -> anyhow::Result<ExitCode> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "kvctl", &mut script);
    let script = String::from_utf8(script)?;
    let start = "_kvctl() {\n";
    let with_prologue = |prologue: &str| script.replacen(start, &format!("{start}{prologue}"), 1);
    let script = match shell {
        Shell::Bash => with_prologue(BASH),
        Shell::Zsh => with_prologue(ZSH),
        Shell::Fish => script + FISH,
        _ => script,
    };
    output.raw(script.as_bytes())?;
    Ok(ExitCode::SUCCESS)
}

const BASH: &str = r#"    local keyspaces
    if keyspaces=$("$1" __keyspaces "${COMP_LINE:0:COMP_POINT}" 2>/dev/null); then
        COMPREPLY=($keyspaces)
        compopt +o default +o bashdefault 2>/dev/null
        return 0
    fi
"#;

const ZSH: &str = r#"    local keyspaces
    if keyspaces=$("$words[1]" __keyspaces "${words[1,CURRENT-1]} $PREFIX" 2>/dev/null); then
        compset -P '*='
        compadd -- ${(f)keyspaces}
        return
    fi
"#;

const FISH: &str = r#"function __fish_kvctl_find_keyspaces
    set -g __fish_kvctl_keyspaces (kvctl __keyspaces (commandline -cp | string collect) 2>/dev/null)
end
complete -c kvctl -n __fish_kvctl_find_keyspaces -f -a '$__fish_kvctl_keyspaces'
complete -c kvctl -n __fish_kvctl_find_keyspaces -s k -l keyspace -x -a '$__fish_kvctl_keyspaces'
"#;

/// Prints the keyspaces that complete `line`, from the cluster that its flags name. Fails if its last word is not the
/// place for a keyspace.
pub async fn print_keyspaces(line: &str) -> anyhow::Result<ExitCode> {
    let (before, prefix) = line.split_at(last_word_start(line));
    let words = shlex::split(before).unwrap_or_default();
    let root = args::definition();
    let partial = PartialLine::read(&root, words.get(1..).unwrap_or_default());
    if !partial.expects_keyspace() || prefix.starts_with('-') {
        return Ok(ExitCode::FAILURE);
    }
    let mut list = Vec::new();
    for (flag, value) in partial.flags {
        let id = flag.get_id().as_str();
        if ["endpoints", "via", "timeout"].contains(&id) || CREDENTIAL_FLAGS.contains(&id) {
            list.push(format!("--{}={value}", flag.get_long().unwrap_or(id)));
        }
    }
    list.extend(["keyspace", "list"].map(String::from));
    let (mut cli, matches) = args::parse_words(&list)?;
    credentials::resolve(&mut cli, &matches)?;
    let output = Output::new(cli.globals.output, true);
    let keyspaces = crate::client(&cli.globals, TIMEOUT)?.admin().keyspaces(&[]).await?;
    for keyspace in keyspaces {
        // The name is inserted into a command line without quotes.
        let is_plain = keyspace.name.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_.".contains(letter));
        if is_plain && keyspace.name.starts_with(prefix) {
            output.line(&keyspace.name)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}
