//! Regular expressions, in RE2's syntax as in DuckDB: `\d`, `\w`, `\s` and `\b` know only ASCII.
//!
//! **Invariant.** A pattern is a constant of bounded size, compiled before any row is read. One search takes time in
//! proportion to the text, and the searches for all matches in one text are bounded together.

use super::{
    QueryError, builtins,
    translate::Translator,
    typed::{Translated, Typed},
};
use crate::{
    json,
    logical::LogicalType,
    text::quoted,
    value::{Value, text_in},
};
use regex::{Captures, Regex, RegexBuilder};
use sqlparser::ast::Expr as Syntax;

pub const NAMES: &str = "regexp_matches regexp_full_match regexp_extract regexp_extract_all regexp_replace";

pub const PATTERN_BYTES_MAX: usize = 4 << 10;
const COMPILED_BYTES_MAX: usize = 256 << 10;
const PATTERNS_MAX: usize = 32;
const NESTING_MAX: u32 = 32;

/// Bytes that the searches in one text may read. Each search may read all that follows the last match.
const SEARCHED_BYTES_MAX: usize = 1 << 28;

/// The same pattern in the syntax of the `regex` crate.
fn from_re2(pattern: &str) -> String {
    let mut out = String::new();
    let mut class_start = None;
    let mut rest = pattern;
    while let Some(letter) = rest.chars().next() {
        let at = pattern.len() - rest.len();
        rest = &rest[letter.len_utf8()..];
        match (letter, class_start) {
            ('\\', _) => {
                let Some(escaped) = rest.chars().next() else { return out + "\\" };
                rest = &rest[escaped.len_utf8()..];
                match escaped {
                    'd' => out.push_str("[0-9]"),
                    'D' => out.push_str("[^0-9]"),
                    'w' => out.push_str("[0-9A-Za-z_]"),
                    'W' => out.push_str("[^0-9A-Za-z_]"),
                    's' => out.push_str(r"[\t\n\f\r ]"),
                    'S' => out.push_str(r"[^\t\n\f\r ]"),
                    'b' => out.push_str(r"(?-u:\b)"),
                    'B' => out.push_str(r"(?-u:\B)"),
                    '<' | '>' => out.push(escaped),
                    _ => out.extend(['\\', escaped]),
                }
            }
            ('[', None) => {
                class_start = Some(at + 1 + usize::from(rest.starts_with('^')));
                out.push('[');
            }
            ('[', Some(_)) if rest.starts_with(':') && rest.contains(":]") => {
                let (name, after) = rest.split_once(":]").unwrap_or_default();
                out.push_str(&format!("[{name}:]"));
                rest = after;
            }
            // In a class, the crate gives these a meaning that RE2 does not.
            ('[' | '&' | '~', Some(_)) => out.extend(['\\', letter]),
            ('-', Some(_)) if pattern[..at].ends_with('-') => out.push_str(r"\-"),
            (']', Some(start)) if at > start => {
                class_start = None;
                out.push(']');
            }
            _ => out.push(letter),
        }
    }
    out
}

fn build(it: &Translator<'_>, source: &str, shown: &str, syntax: &Syntax) -> Result<Regex, QueryError> {
    let limit = |what, limit, limit_value| QueryError::Limit { what, limit, limit_value };
    let mut known = it.context.patterns.borrow_mut();
    if let Some(regex) = known.iter().find(|regex| regex.as_str() == source) {
        return Ok(regex.clone());
    }
    if known.len() == PATTERNS_MAX {
        return Err(limit("the regular expressions of a query", "patterns_max", PATTERNS_MAX));
    }
    let mut builder = RegexBuilder::new(source);
    builder.size_limit(COMPILED_BYTES_MAX).dfa_size_limit(COMPILED_BYTES_MAX).nest_limit(NESTING_MAX);
    let regex = builder.build().map_err(|error| match error {
        regex::Error::CompiledTooBig(_) => {
            limit("the bytes of a compiled regular expression", "pattern_memory_max", COMPILED_BYTES_MAX)
        }
        other => {
            let explanation = other.to_string();
            let reason = explanation.lines().last().unwrap_or_default().trim_start_matches("error: ");
            it.mismatch(format!("{} is no regular expression: {reason}", quoted(shown)), syntax)
        }
    })?;
    known.push(regex.clone());
    Ok(regex)
}

fn constant<'a>(it: &Translator<'_>, operand: &'a Typed, what: &str, syntax: &Syntax) -> Result<&'a str, QueryError> {
    match operand.constant_text() {
        Some(text) if text.len() > PATTERN_BYTES_MAX => Err(QueryError::Limit {
            what: "the bytes of a pattern",
            limit: "pattern_bytes_max",
            limit_value: PATTERN_BYTES_MAX,
        }),
        Some(text) => Ok(text),
        None => Err(it.mismatch(format!("{what} must be a constant string"), syntax)),
    }
}

fn compile(
    it: &Translator<'_>,
    pattern: &Typed,
    options: &str,
    is_full: bool,
    syntax: &Syntax,
) -> Result<Regex, QueryError> {
    let pattern = constant(it, pattern, "a pattern", syntax)?;
    let mut source = if options.contains('l') { regex::escape(pattern) } else { from_re2(pattern) };
    if is_full {
        // By itself first, so that `a)(b` is not completed by the parentheses around it.
        if let Err(regex::Error::Syntax(_)) = RegexBuilder::new(&source).size_limit(0).nest_limit(NESTING_MAX).build() {
            return build(it, &source, pattern, syntax);
        }
        source = format!(r"\A(?:{source})\z");
    }
    let mut flags = String::new();
    for option in options.chars() {
        flags.push_str(match option {
            'i' => "(?i)",
            'c' => "(?-i)",
            's' => "(?s)",
            'm' | 'n' | 'p' => "(?-s)",
            'l' | 'g' => "",
            _ => return Err(it.mismatch(format!("{} are not options: i, c, s, l and g", quoted(options)), syntax)),
        });
    }
    build(it, &(flags + &source), pattern, syntax)
}

fn test(it: &Translator<'_>, text: Typed, regex: Regex, syntax: &Syntax) -> Translated {
    let text = it.text_operand(text, syntax)?;
    it.map(vec![text], LogicalType::Bool, syntax, move |values| Ok(Value::Bool(regex.is_match(text_in(&values[0])))))
}

/// Whether the pattern occurs in the text, or with `is_full` matches all of it.
pub fn matches(
    it: &Translator<'_>,
    text: Typed,
    pattern: Typed,
    options: &str,
    is_full: bool,
    syntax: &Syntax,
) -> Translated {
    if pattern.is_null() {
        return Ok(pattern);
    }
    test(it, text, compile(it, &pattern, options, is_full, syntax)?, syntax)
}

/// `text LIKE pattern ESCAPE escape`
pub fn like_with_escape(
    it: &Translator<'_>,
    text: Typed,
    pattern: Typed,
    escape: Typed,
    ignores_case: bool,
    syntax: &Syntax,
) -> Translated {
    let pattern = constant(it, &pattern, "a pattern with ESCAPE", syntax)?;
    let escape = constant(it, &escape, "ESCAPE", syntax)?;
    let malformed = || it.mismatch("ESCAPE takes one character, which cannot end the pattern".to_owned(), syntax);
    if escape.chars().count() > 1 {
        return Err(malformed());
    }
    let mut source = String::from(if ignores_case { r"(?is)\A" } else { r"(?s)\A" });
    let mut letters = pattern.chars();
    while let Some(letter) = letters.next() {
        source += &match letter {
            _ if escape.starts_with(letter) => regex::escape(&letters.next().ok_or_else(malformed)?.to_string()),
            '%' => ".*".to_owned(),
            '_' => ".".to_owned(),
            _ => regex::escape(&letter.to_string()),
        };
    }
    test(it, text, build(it, &(source + r"\z"), pattern, syntax)?, syntax)
}

/// Calls `found` for the first match, or with `is_all` for every one.
fn each_match(
    regex: &Regex,
    text: &str,
    is_all: bool,
    mut found: impl FnMut(&Captures<'_>) -> Result<(), String>,
) -> Result<(), String> {
    let mut searched = 0;
    for groups in regex.captures_iter(text).take(if is_all { usize::MAX } else { 1 }) {
        searched += text.len() - groups.get_match().end();
        if searched > SEARCHED_BYTES_MAX {
            return Err(format!(
                "the matches in a text of {} bytes exceed the limit searched_bytes_max ({SEARCHED_BYTES_MAX}): shorten \
                 it with substr",
                text.len()
            ));
        }
        found(&groups)?;
    }
    Ok(())
}

fn extract(it: &Translator<'_>, text: Typed, regex: Regex, group: usize, is_all: bool, syntax: &Syntax) -> Translated {
    let logical = if is_all { LogicalType::Json } else { LogicalType::Text };
    it.map(vec![it.text_operand(text, syntax)?], logical, syntax, move |values| {
        let mut texts = Vec::new();
        each_match(&regex, text_in(&values[0]), is_all, |groups| {
            texts.push(groups.get(group).map(|text| text.as_str().to_owned()));
            Ok(())
        })?;
        if is_all {
            return Ok(json::array(texts.iter().map(|text| text.as_deref().map_or("null".to_owned(), json::string))));
        }
        Ok(Value::Text(texts.pop().flatten().unwrap_or_default().into()))
    })
}

/// The replacement as texts, each with the group that follows it; `\1` is the first group.
fn template(replacement: &str, groups: usize) -> Option<Vec<(String, Option<usize>)>> {
    let mut pieces = Vec::new();
    let mut text = String::new();
    let mut letters = replacement.chars();
    while let Some(letter) = letters.next() {
        match if letter == '\\' { letters.next()? } else { letter } {
            escaped if letter == '\\' && escaped != '\\' => {
                let group = Some(escaped.to_digit(10)? as usize).filter(|group| *group < groups)?;
                pieces.push((std::mem::take(&mut text), Some(group)));
            }
            plain => text.push(plain),
        }
    }
    pieces.push((text, None));
    Some(pieces)
}

fn replace(
    it: &Translator<'_>,
    text: Typed,
    replacement: Typed,
    regex: Regex,
    is_global: bool,
    syntax: &Syntax,
) -> Translated {
    let texts = vec![it.text_operand(text, syntax)?, it.text_operand(replacement, syntax)?];
    it.map(texts, LogicalType::Text, syntax, move |values| {
        let [text, replacement] = [text_in(&values[0]), text_in(&values[1])];
        let pieces = template(replacement, regex.captures_len())
            .ok_or_else(|| format!("in {}, a backslash must precede the number of a group", quoted(replacement)))?;
        let mut out = String::new();
        let mut copied = 0;
        each_match(&regex, text, is_global, |groups| {
            let whole = groups.get_match();
            out.push_str(&text[copied..whole.start()]);
            copied = whole.end();
            for (piece, group) in &pieces {
                out.push_str(piece);
                out.push_str(group.and_then(|group| groups.get(group)).map_or("", |group| group.as_str()));
                builtins::check_growth(text, out.len().saturating_sub(text.len()))?;
            }
            Ok(())
        })?;
        Ok(Value::Text((out + &text[copied..]).into()))
    })
}

/// A call of a function on regular expressions; `None` for any other.
pub fn call(it: &Translator<'_>, name: &str, operands: &[Typed], syntax: &Syntax) -> Result<Option<Typed>, QueryError> {
    let is_test = matches!(name, "regexp_matches" | "regexp_full_match");
    let is_extract = matches!(name, "regexp_extract" | "regexp_extract_all");
    let (text, pattern, third, options) = match operands {
        [text, pattern] if is_test || is_extract => (text, pattern, None, None),
        [text, pattern, options] if is_test => (text, pattern, None, Some(options)),
        [text, pattern, third, rest @ ..] if rest.len() <= 1 && (is_extract || name == "regexp_replace") => {
            (text, pattern, Some(third), rest.first())
        }
        _ => return Ok(None),
    };
    if pattern.is_null() {
        return Ok(Some(Typed::null()));
    }
    let options = options.map_or(Ok(""), |options| constant(it, options, "the options of a pattern", syntax))?;
    let regex = compile(it, pattern, options, name == "regexp_full_match", syntax)?;
    let text = text.clone();
    let translated = match third {
        _ if is_test => test(it, text, regex, syntax),
        Some(replacement) if !is_extract => {
            replace(it, text, replacement.clone(), regex, options.contains('g'), syntax)
        }
        group => match group.map_or(Some(&Value::I64(0)), |group| group.expr.constant()) {
            Some(Value::I64(group @ 0..=9)) => {
                extract(it, text, regex, *group as usize, name == "regexp_extract_all", syntax)
            }
            _ => Err(it.mismatch(format!("`{name}` takes a constant group from 0 to 9"), syntax)),
        },
    };
    translated.map(Some)
}
