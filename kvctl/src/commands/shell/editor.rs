//! The shell's line editor: prompts, completion and history.
//!
//! **Invariant.** Only its owner can read the history file, and input that may hold a credential is not written to it.

use super::{input, launcher::Launcher};
use crate::{
    args::{
        self,
        partial::{PartialLine, last_word_start},
    },
    commands::analytics::warn,
};
use rustyline::{
    CompletionType, Config, Context, Editor, Helper, completion::Completer, error::ReadlineError,
    highlight::Highlighter, hint::Hinter, history::FileHistory, validate::Validator,
};
use std::{env, fs, path::PathBuf};

const HISTORY_ENTRIES_MAX: usize = 1_000;

/// Words that come with a credential, and how tokens begin.
const SECRET_MARKS: &[&str] = &["token", "password", "secret", "kv_", "kvkey_"];

const SQL_WORDS: &[&str] = &["DISTINCT", "FROM", "WHERE", "GROUP BY", "HAVING", "ORDER BY", "LIMIT", "OFFSET"];

pub struct LineEditor {
    editor: Editor<Completion, FileHistory>,
    history: Option<PathBuf>,
}

impl LineEditor {
    pub fn new() -> rustyline::Result<Self> {
        let config = Config::builder().max_history_size(HISTORY_ENTRIES_MAX)?.completion_type(CompletionType::List);
        let mut editor = Editor::<Completion, FileHistory>::with_config(config.build())?;
        let history = history_path();
        if let Some(path) = &history {
            // The file may be missing. Any other problem is reported at the first write.
            let _ = fs::create_dir_all(path.parent().unwrap_or(path));
            let _ = editor.load_history(path);
        }
        Ok(LineEditor { editor, history })
    }

    /// Reads lines until no statement is unfinished. `None` at the end of the input.
    pub fn read(&mut self, launcher: &Launcher) -> rustyline::Result<Option<String>> {
        let mut text = String::new();
        while text.is_empty() || input::is_unfinished(&text) {
            let name = if text.is_empty() { launcher.keyspace.as_str() } else { "..." };
            self.editor.set_helper(Some(Completion { launcher: launcher.clone(), earlier: text.clone() }));
            match self.editor.readline(format!("{}> ", name.escape_debug()).as_str()) {
                Ok(line) => text += &format!("{line}\n"),
                Err(ReadlineError::Interrupted | ReadlineError::Signal(_)) => text.clear(),
                Err(ReadlineError::Eof) => return Ok(None),
                Err(error) => return Err(error),
            }
        }
        if !is_private(&text) {
            self.remember(text.trim_end())?;
        }
        Ok(Some(text))
    }

    fn remember(&mut self, text: &str) -> rustyline::Result<()> {
        self.editor.add_history_entry(text)?;
        // rustyline sets the mode 0600, and locks the file against other shells.
        if let Some(path) = &self.history
            && let Err(error) = self.editor.append_history(path)
        {
            warn(&format!("cannot save the history in {}: {error}; set KVCTL_HISTORY to a file", path.display()));
            self.history = None;
        }
        Ok(())
    }
}

/// `None` for a device such as `/dev/null`, whose mode must not change.
fn history_path() -> Option<PathBuf> {
    let variable = |name: &str| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let directory = || variable("XDG_STATE_HOME").or_else(|| Some(variable("HOME")?.join(".local/state")));
    let path = variable("KVCTL_HISTORY").or_else(|| Some(directory()?.join("kvorum/kvctl_history")));
    path.filter(|path| path.is_file() || !path.exists())
}

/// Looks at the text and not at the parsed flags, so that a mistyped command is covered too.
fn is_private(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    let has_url_login = text.split_once("://").is_some_and(|(_, rest)| rest.contains('@'));
    text.starts_with(' ') || has_url_login || SECRET_MARKS.iter().any(|word| text.contains(word))
}

struct Completion {
    launcher: Launcher,
    /// The earlier lines of an unfinished statement.
    earlier: String,
}

impl Completion {
    fn keyspaces(&self, prefix: &str) -> Vec<String> {
        self.launcher.keyspaces(&["-k".to_owned()], prefix)
    }

    fn in_sql(&self, before: &str, prefix: &str) -> Vec<String> {
        let previous = before.split_whitespace().next_back().unwrap_or_default().to_ascii_lowercase();
        if previous != "from" && previous != "describe" {
            return starting_with(SQL_WORDS, &prefix.to_ascii_uppercase());
        }
        let quoted = |name: String| {
            let is_identifier = !name.contains(['-', '.']) && !name.starts_with(char::is_numeric);
            if is_identifier && !prefix.starts_with('"') { name } else { format!("\"{name}\"") }
        };
        self.keyspaces(prefix.trim_start_matches('"')).into_iter().map(quoted).collect()
    }

    fn in_command(&self, before: &str, prefix: &str) -> Vec<String> {
        let Some(words) = shlex::split(before) else { return Vec::new() };
        if before.trim().eq_ignore_ascii_case("use") {
            return self.keyspaces(prefix);
        }
        let root = args::definition();
        let line = PartialLine::read(&root, &words);
        if line.expects_keyspace() && !prefix.starts_with('-') {
            return self.launcher.keyspaces(&words, prefix);
        }
        let mut candidates = line.candidates(prefix);
        if words.is_empty() {
            candidates.extend(starting_with(&["use", "exit", "select", "describe", "SELECT", "DESCRIBE"], prefix));
        }
        candidates
    }
}

fn starting_with(words: &[&str], prefix: &str) -> Vec<String> {
    words.iter().copied().filter(|word| word.starts_with(prefix)).map(str::to_owned).collect()
}

impl Completer for Completion {
    type Candidate = String;

    fn complete(&self, line: &str, cursor: usize, _: &Context<'_>) -> rustyline::Result<(usize, Vec<String>)> {
        let start = last_word_start(&line[..cursor]);
        let prefix = &line[start..cursor];
        let before = format!("{}{}", self.earlier, &line[..start]);
        let mut candidates =
            if input::is_unfinished(&before) { self.in_sql(&before, prefix) } else { self.in_command(&before, prefix) };
        candidates.sort_unstable();
        if let [only] = &mut candidates[..] {
            only.push(' ');
        }
        Ok((start, candidates))
    }
}

impl Hinter for Completion {
    type Hint = String;
}

impl Highlighter for Completion {}

impl Validator for Completion {}

impl Helper for Completion {}
