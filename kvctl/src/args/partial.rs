//! Reads an incomplete command line, to find what its next word can be.

use clap::{Arg, Command};

pub struct PartialLine<'a> {
    /// The innermost command so far.
    pub command: &'a Command,
    /// The names of the commands that lead to it.
    pub path: Vec<&'a str>,
    /// The flags that have a value.
    pub flags: Vec<(&'a Arg, &'a str)>,
    /// The argument that the next word is a value of.
    pub next: Option<&'a Arg>,
}

impl<'a> PartialLine<'a> {
    /// `root` must be built, so that every command has the global flags. `words` follow the program's name.
    pub fn read(root: &'a Command, words: &'a [String]) -> Self {
        let mut line = PartialLine { command: root, path: Vec::new(), flags: Vec::new(), next: None };
        let mut positionals = 0;
        for word in words {
            if word == "--" {
                return line;
            }
            if let Some(flag) = line.next.take() {
                line.flags.push((flag, word.as_str()));
            } else if word.len() > 1 && word.starts_with('-') {
                match flag_with_value(line.command, word) {
                    Some((flag, "")) if !flag.is_require_equals_set() => line.next = Some(flag),
                    Some(given) => line.flags.push(given),
                    None => {}
                }
            } else if let Some(inner) = line.command.find_subcommand(word) {
                line.command = inner;
                line.path.push(inner.get_name());
            } else {
                positionals += 1;
            }
        }
        line.next = line.next.or(line.command.get_positionals().nth(positionals));
        line
    }

    pub fn expects_keyspace(&self) -> bool {
        let Some(next) = self.next else { return false };
        next.get_id() == "keyspace" || next.get_value_names().unwrap_or_default().iter().any(|name| name == "KEYSPACE")
    }

    /// The commands, flags or fixed values that begin with `prefix`.
    pub fn candidates(&self, prefix: &str) -> Vec<String> {
        let mut words: Vec<String> = if prefix.starts_with('-') {
            let flags = self.command.get_arguments().filter(|flag| !flag.is_hide_set());
            flags.filter_map(Arg::get_long).map(|long| format!("--{long}")).collect()
        } else if let Some(next) = self.next {
            next.get_possible_values().iter().map(|value| value.get_name().to_owned()).collect()
        } else {
            let commands = self.command.get_subcommands().filter(|command| !command.is_hide_set());
            commands.map(|command| command.get_name().to_owned()).collect()
        };
        words.retain(|word| word.starts_with(prefix));
        words
    }
}

/// The flag of `--name`, `--name=value`, `-n` or `-nvalue`, if it takes a value, and that value.
fn flag_with_value<'a>(command: &'a Command, word: &'a str) -> Option<(&'a Arg, &'a str)> {
    let mut flags = command.get_arguments().filter(|flag| flag.get_action().takes_values());
    if let Some(long) = word.strip_prefix("--") {
        let (name, value) = long.split_once('=').unwrap_or((long, ""));
        return Some((flags.find(|flag| flag.get_long() == Some(name))?, value));
    }
    flags.find_map(|flag| Some((flag, word[1..].strip_prefix(flag.get_short()?)?.trim_start_matches('='))))
}

/// Where the last word of `line` starts; in `--name=value`, the value.
pub fn last_word_start(line: &str) -> usize {
    line.rfind([' ', '\t', '\n', '=']).map_or(0, |at| at + 1)
}
