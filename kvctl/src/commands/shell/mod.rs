//! `kvctl shell`: runs commands and SQL from a terminal or a script.
//!
//! Each command is a child process. So it behaves as it does outside the shell, and Ctrl-C ends it at any point.

mod editor;
mod input;
pub mod launcher;
mod words;

use crate::{
    args::{Globals, STATEMENT_BYTES_MAX},
    exit::{self, Usage, print_stderr},
};
use anyhow::{Context as _, ensure};
use clap::ArgMatches;
use editor::LineEditor;
use input::Entry;
use kvorum_analytics::reader::{NotText, TextEncoding};
use launcher::Launcher;
use std::{
    io::{self, BufRead as _, BufReader, IsTerminal as _, Read as _},
    os::unix::process::ExitStatusExt as _,
    process::{ExitCode, Stdio},
};
use tokio::signal::unix::{SignalKind, signal};

const INTRODUCTION: &str = "Type a command without `kvctl`, or SQL that ends with `;`. Tab completes.\n\
    `help` lists the commands, `use NAME` selects a keyspace, and `exit` or Ctrl-D leaves.";

enum Outcome {
    Succeeded,
    Failed(u8),
    Exit,
}

struct Shell {
    launcher: Launcher,
    is_interactive: bool,
}

pub fn run(globals: &Globals, matches: &ArgMatches) -> anyhow::Result<ExitCode> {
    let mut shell = Shell { launcher: Launcher::new(globals, matches)?, is_interactive: io::stdin().is_terminal() };
    if !shell.is_interactive {
        return shell.run_script();
    }
    // The terminal sends Ctrl-C to the command too, which does not inherit this handler.
    let _interrupts = signal(SignalKind::interrupt())?;
    if !globals.quiet {
        print_stderr(&format!("kvctl {} for {}\n{INTRODUCTION}", *crate::VERSION, globals.endpoints.join(",")));
    }
    let mut editor = LineEditor::new()?;
    while let Some(text) = editor.read(&shell.launcher).context("cannot read from the terminal")? {
        match shell.run_text(&text) {
            Outcome::Exit => break,
            Outcome::Failed(exit::INTERRUPTED) => print_stderr(""),
            Outcome::Succeeded | Outcome::Failed(_) => {}
        }
    }
    Ok(ExitCode::SUCCESS)
}

impl Shell {
    fn run_script(&mut self) -> anyhow::Result<ExitCode> {
        let unreadable = "cannot read the script from stdin";
        let mut stdin = io::stdin().lock();
        let encoding = TextEncoding::of(stdin.fill_buf().context(unreadable)?, None);
        stdin.consume(encoding.mark_bytes);
        let mut script = BufReader::new(encoding.transcode(stdin));
        let mut text = String::new();
        let mut line = 0_u64;
        loop {
            let mut bytes = Vec::new();
            let read = (&mut script).take(STATEMENT_BYTES_MAX as u64 + 1).read_until(b'\n', &mut bytes);
            let is_end = read.context(unreadable)? == 0;
            line += u64::from(!is_end);
            ensure!(
                text.len() + bytes.len() <= STATEMENT_BYTES_MAX,
                Usage(format!("line {line}: more than {STATEMENT_BYTES_MAX} bytes in one command: shorten it"))
            );
            let Some(decoded) = encoding.text(&bytes).ok().filter(|decoded| !decoded.contains('\0')) else {
                return Err(Usage(format!("line {line}: {}", NotText { line })).into());
            };
            text.push_str(decoded);
            if let Some(rest) = text.strip_suffix("\r\n") {
                text = format!("{rest}\n");
            }
            if !is_end && input::is_unfinished(&text) {
                continue;
            }
            match self.run_text(&text) {
                Outcome::Succeeded if !is_end => text.clear(),
                Outcome::Succeeded | Outcome::Exit => return Ok(ExitCode::SUCCESS),
                Outcome::Failed(code) => {
                    print_stderr(&format!("error: the script stopped at line {line}"));
                    return Ok(ExitCode::from(code));
                }
            }
        }
    }

    /// Runs the entries up to the first that fails.
    fn run_text(&mut self, text: &str) -> Outcome {
        for entry in input::entries(text) {
            let outcome = match entry {
                Entry::Command(words) => self.run_command(words),
                Entry::Invalid(problem) => refuse(problem),
                Entry::Sql(sql) | Entry::UnfinishedSql(sql) => self.spawn(vec!["query".to_owned(), sql.to_owned()]),
            };
            if !matches!(outcome, Outcome::Succeeded) {
                return outcome;
            }
        }
        Outcome::Succeeded
    }

    fn run_command(&mut self, words: Vec<String>) -> Outcome {
        let Some((first, rest)) = words.split_first() else { return Outcome::Succeeded };
        match (first.to_ascii_lowercase().as_str(), rest) {
            ("exit" | "quit", []) => Outcome::Exit,
            ("use", [name]) if !name.is_empty() => {
                self.launcher.keyspace.clone_from(name);
                Outcome::Succeeded
            }
            ("use", _) => refuse("`use` takes one keyspace: `keyspace list` shows them"),
            _ if !self.is_interactive && rest.iter().any(|word| word == "-") => {
                refuse("`-` cannot be used, because stdin holds the script: name a file")
            }
            _ => self.spawn(words),
        }
    }

    fn spawn(&self, words: Vec<String>) -> Outcome {
        let stdin = if self.is_interactive { Stdio::inherit() } else { Stdio::null() };
        match self.launcher.command(words).stdin(stdin).status() {
            Ok(status) if status.success() => Outcome::Succeeded,
            Ok(status) => Outcome::Failed(status.code().unwrap_or(128 + status.signal().unwrap_or(0)) as u8),
            Err(error) => {
                print_stderr(&format!("error: cannot start the command: {error}"));
                Outcome::Failed(exit::LOCAL)
            }
        }
    }
}

fn refuse(problem: &str) -> Outcome {
    print_stderr(&format!("error: {problem}"));
    Outcome::Failed(exit::USAGE)
}
