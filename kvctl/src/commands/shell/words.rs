//! Splits a command of the shell into words: as `sh` does, except that a JSON object or array needs no quotes.
//!
//! **Invariant.** No quote or backslash that was probably meant as text is dropped: such a word is refused.

use serde::de::IgnoredAny;

const OPEN_QUOTE: &str = "a quote is not closed, or the line ends with a backslash: write a command on one line";
const BROKEN_JSON: &str = "a word with { or [ and quotes is not JSON: correct it, or put it in single quotes";
const STRAY_BACKSLASH: &str = "a backslash before a letter or digit would be dropped: put the word in single quotes";

const BLANKS: [char; 2] = [' ', '\t'];

/// The words of the first command in `line`, and the text after that command. A command ends with the line, at a
/// comment, or at a `;` after which its word ends.
pub fn split(line: &str) -> Result<(Vec<String>, &str), &'static str> {
    let mut words = Vec::new();
    let mut rest = line.trim_start_matches(BLANKS);
    while !ends_word(rest) {
        if rest.starts_with('#') {
            return Ok((words, ""));
        }
        let length = match json_length(rest) {
            Some(length) => {
                words.push(rest[..length].to_owned());
                length
            }
            None => {
                let length = word_length(rest)?;
                words.extend(shlex::split(&rest[..length]).ok_or(OPEN_QUOTE)?);
                length
            }
        };
        rest = rest[length..].trim_start_matches(BLANKS);
    }
    Ok((words, rest))
}

fn ends_word(rest: &str) -> bool {
    let rest = rest.trim_start_matches(';');
    rest.is_empty() || rest.starts_with(BLANKS)
}

/// The length of the first word, if that is a JSON object or array.
fn json_length(text: &str) -> Option<usize> {
    if !text.starts_with(['{', '[']) {
        return None;
    }
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    Some(values.byte_offset()).filter(|length| ends_word(&text[*length..]))
}

/// The length of the first word, with its quotes.
fn word_length(text: &str) -> Result<usize, &'static str> {
    let mut quote = None;
    let mut has_bracket = false;
    let mut letters = text.char_indices();
    while let Some((at, letter)) = letters.next() {
        match (letter, quote) {
            (';' | ' ' | '\t', None) if ends_word(&text[at..]) => return Ok(at),
            ('\\', None | Some('"')) => {
                let is_alphanumeric = letters.next().is_some_and(|(_, next)| next.is_alphanumeric());
                if is_alphanumeric && quote.is_none() {
                    return Err(STRAY_BACKSLASH);
                }
            }
            ('{' | '[', None) => has_bracket = true,
            ('\'' | '"', None) if has_bracket => return Err(BROKEN_JSON),
            ('\'' | '"', None) => quote = Some(letter),
            _ if quote == Some(letter) => quote = None,
            _ => {}
        }
    }
    Ok(text.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_keep_what_was_typed() {
        for (line, words, rest) in [
            ("put stock 5;", "put|stock|5", ";"),
            ("del old ; get new", "del|old", "; get new"),
            (r#"put a;b '5;' "6;" 7\; # 8;"#, "put|a;b|5;|6;|7;", ""),
            (r#"put j {"a": [1, "b; c"]};"#, r#"put|j|{"a": [1, "b; c"]}"#, ";"),
            (r#"put {a}/{b} ["x\n"] '{"a":1}' ''"#, r#"put|{a}/{b}|["x\n"]|{"a":1}|"#, ""),
            (r"put a 'it'\''s'", "put|a|it's", ""),
        ] {
            let (found, after) = split(line).unwrap();
            assert_eq!((found.join("|").as_str(), after), (words, rest));
        }
    }

    #[test]
    fn word_that_would_lose_characters_is_refused() {
        for (line, problem) in [
            (r#"put j {"a":1"#, BROKEN_JSON),
            ("put j {'a':1}", BROKEN_JSON),
            (r#"put j user={"a":1}"#, BROKEN_JSON),
            (r"put path C:\temp", STRAY_BACKSLASH),
            ("put a 'b", OPEN_QUOTE),
            (r"put a b\", OPEN_QUOTE),
        ] {
            assert_eq!(split(line), Err(problem), "{line}");
        }
    }

    #[test]
    fn fuzz_any_line_is_split_or_refused() {
        let pieces = ["a", " ", ";", "'", "\"", "\\", "{", "}", "[1]", "#", "\u{e9}"];
        bolero::check!().with_iterations(4_000).with_max_len(12).for_each(|input: &[u8]| {
            for line in crate::args::fuzz::texts(&pieces, input) {
                assert!(split(&line).ok().is_none_or(|(_, rest)| rest.is_empty() || rest.starts_with(';')), "{line}");
            }
        });
    }
}
