//! Splits the shell's input into commands, which end with `;` or their line, and SQL statements, which end with `;`.

use super::words;

#[derive(Debug, PartialEq, Eq)]
pub enum Entry<'a> {
    Command(Vec<String>),
    /// A line that cannot be split into words, and why.
    Invalid(&'static str),
    Sql(&'a str),
    /// The rest of the input, which lacks the `;`.
    UnfinishedSql(&'a str),
}

fn is_sql(text: &str) -> bool {
    let first = text.trim_start().split(|letter: char| !letter.is_ascii_alphanumeric()).next().unwrap_or_default();
    ["select", "describe", "from", "with"].iter().any(|word| first.eq_ignore_ascii_case(word))
}

pub fn entries(mut text: &str) -> Vec<Entry<'_>> {
    let mut entries = Vec::new();
    loop {
        text = text.trim_start_matches(|letter: char| letter.is_whitespace() || letter == ';');
        if text.is_empty() {
            return entries;
        }
        if is_sql(text) || text.starts_with("/*") {
            let Some(end) = statement_end(text) else {
                entries.push(Entry::UnfinishedSql(text));
                return entries;
            };
            entries.push(Entry::Sql(&text[..end]));
            text = &text[end..];
        } else {
            let line = text.split(['\n', '\r']).next().unwrap_or_default();
            let is_flag = line.trim_start_matches('-').starts_with(char::is_alphabetic);
            let is_comment = line.starts_with('#') || (line.starts_with("--") && !is_flag);
            let mut length = line.len();
            if !is_comment {
                match words::split(line.strip_prefix("kvctl ").unwrap_or(line)) {
                    Ok((words, rest)) => {
                        entries.push(Entry::Command(words));
                        length -= rest.len();
                    }
                    Err(problem) => entries.push(Entry::Invalid(problem)),
                }
            }
            text = &text[length..];
        }
    }
}

pub fn is_unfinished(text: &str) -> bool {
    matches!(entries(text).last(), Some(Entry::UnfinishedSql(_)))
}

/// The first `;` outside quotes and comments.
fn statement_end(text: &str) -> Option<usize> {
    let pairs = [("'", "'"), ("\"", "\""), ("--", "\n"), ("/*", "*/")];
    let mut rest = text;
    while !rest.starts_with(';') {
        rest = match pairs.iter().find(|(open, _)| rest.starts_with(open)) {
            Some((open, close)) => rest[open.len()..].split_once(close)?.1,
            None => &rest[rest.chars().next()?.len_utf8()..],
        };
    }
    Some(text.len() - rest.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn semicolon_ends_an_entry_only_outside_quotes_and_comments() {
        let text = "# a\n--quiet put a b;c; del a; -- c\rselect 'é;''', \";\" -- ;\n/* ; */; DESCRIBE; -- b\nSELECT ';";
        let expected = [
            Entry::Command(["--quiet", "put", "a", "b;c"].map(str::to_owned).into()),
            Entry::Command(["del", "a"].map(str::to_owned).into()),
            Entry::Sql("select 'é;''', \";\" -- ;\n/* ; */"),
            Entry::Sql("DESCRIBE"),
            Entry::UnfinishedSql("SELECT ';"),
        ];
        assert_eq!(entries(text), expected);
    }
}
