//! The reasons why a cluster file is refused, collected so that one run reports all of them.

use crate::exit::{Denied, Usage};

/// How many problems an error lists.
const SHOWN_MAX: usize = 100;

/// How much of one problem is shown. It may quote a value of any length.
const MESSAGE_CHARS_MAX: usize = 600;

#[derive(Debug, Default)]
pub struct Problems {
    /// Each with its line, if it is about one.
    found: Vec<(Option<usize>, String)>,
    has_denial: bool,
}

impl Problems {
    pub fn one(line: usize, message: impl Into<String>) -> Self {
        let mut problems = Problems::default();
        problems.add(line, message);
        problems
    }

    pub fn add(&mut self, line: impl Into<Option<usize>>, message: impl Into<String>) {
        let mut message = message.into();
        if let Some((end, _)) = message.char_indices().nth(MESSAGE_CHARS_MAX) {
            message = format!("{}…", &message[..end]);
        }
        self.found.push((line.into(), message));
    }

    /// Adds a right that the caller lacks.
    pub fn deny(&mut self, line: impl Into<Option<usize>>, message: String) {
        self.has_denial = true;
        self.add(line, message);
    }

    pub fn len(&self) -> usize {
        self.found.len()
    }

    pub fn is_empty(&self) -> bool {
        self.found.is_empty()
    }

    /// One line for each problem, in the order of the file.
    pub fn lines(mut self) -> Vec<String> {
        self.found.sort_by_key(|(line, _)| line.unwrap_or(usize::MAX));
        let mut lines = Vec::new();
        for (line, message) in self.found.iter().take(SHOWN_MAX) {
            let message = message.replace('\n', "\\n");
            lines.push(match line {
                Some(line) => format!("line {line}: {message}"),
                None => message,
            });
        }
        if self.found.len() > SHOWN_MAX {
            lines.push(format!("and {} more", self.found.len() - SHOWN_MAX));
        }
        lines
    }

    pub fn into_error(self, file: &str) -> anyhow::Error {
        let has_denial = self.has_denial;
        let text = format!("{file} cannot be applied, and nothing was changed:\n  {}", self.lines().join("\n  "));
        if has_denial { Denied(text).into() } else { Usage(text).into() }
    }
}

/// `did you mean replicas?`, or else all the `known` words.
pub fn suggestion(word: &str, known: &[&str]) -> String {
    let word = word.chars().take(64).collect::<String>().to_lowercase();
    let distance = |other: &str| strsim::damerau_levenshtein(&word, other);
    match known.iter().min_by_key(|other| distance(other)) {
        Some(nearest) if distance(nearest) <= 2 => format!("did you mean {nearest}?"),
        _ => format!("use {}", known.join(", ")),
    }
}
