//! Parser and printer for EDN, Clojure's data notation: the subset needed for Jepsen histories.
//!
//! Tags are kept but not interpreted, and numbers other than 64-bit integers are kept as text.
//!
//! **Invariant.** Printed forms parse back unchanged. Any input yields forms or an error with a line number, never a
//! panic, and nesting is limited.

use super::error::Malformed;
use std::fmt::{self, Write};

const DEPTH_MAX: usize = 100;

/// An EDN form.
#[derive(Clone, Debug, PartialEq)]
pub enum Edn {
    Nil,
    Bool(bool),
    Int(i64),
    Text(String),
    /// Without its colon.
    Keyword(String),
    /// A symbol, or a number that is not a 64-bit integer.
    Symbol(String),
    /// A list, vector or set; histories do not depend on the difference.
    List(Vec<Edn>),
    Map(Vec<(Edn, Edn)>),
    Tagged(String, Box<Edn>),
}

impl Edn {
    /// The value of a map under the keyword `name`.
    pub fn field(&self, name: &str) -> Option<&Edn> {
        match self {
            Edn::Map(members) => members
                .iter()
                .find(|(key, _)| matches!(key, Edn::Keyword(word) if word == name))
                .map(|(_, member)| member),
            Edn::Tagged(_, form) => form.field(name),
            Edn::Nil | Edn::Bool(_) | Edn::Int(_) | Edn::Text(_) | Edn::Keyword(_) | Edn::Symbol(_) | Edn::List(_) => {
                None
            }
        }
    }
}

impl fmt::Display for Edn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Edn::Nil => f.write_str("nil"),
            Edn::Bool(yes) => write!(f, "{yes}"),
            Edn::Int(number) => write!(f, "{number}"),
            Edn::Text(text) => write_text(f, text),
            Edn::Keyword(word) => write!(f, ":{word}"),
            Edn::Symbol(word) => f.write_str(word),
            Edn::List(members) => {
                f.write_char('[')?;
                for (at, member) in members.iter().enumerate() {
                    write!(f, "{}{member}", if at == 0 { "" } else { " " })?;
                }
                f.write_char(']')
            }
            Edn::Map(members) => {
                f.write_char('{')?;
                for (at, (key, member)) in members.iter().enumerate() {
                    write!(f, "{}{key} {member}", if at == 0 { "" } else { ", " })?;
                }
                f.write_char('}')
            }
            Edn::Tagged(tag, form) => write!(f, "#{tag} {form}"),
        }
    }
}

fn write_text(f: &mut fmt::Formatter<'_>, text: &str) -> fmt::Result {
    f.write_char('"')?;
    for ch in text.chars() {
        match ch {
            '"' => f.write_str("\\\"")?,
            '\\' => f.write_str("\\\\")?,
            '\n' => f.write_str("\\n")?,
            '\r' => f.write_str("\\r")?,
            '\t' => f.write_str("\\t")?,
            control if control.is_control() => write!(f, "\\u{:04x}", u32::from(control))?,
            ch => f.write_char(ch)?,
        }
    }
    f.write_char('"')
}

/// Parses the records of a history with their line numbers. They may be top-level forms or elements of one list.
pub fn read_forms(text: &str) -> Result<Vec<(usize, Edn)>, Malformed> {
    read(Parser { chars: text.chars().collect(), at: 0, line: 1, is_json: false })
}

/// Like [`read_forms`] for JSON, which is EDN with colons as white space and `null` for `nil`. Names become keywords.
pub fn read_json_forms(text: &str) -> Result<Vec<(usize, Edn)>, Malformed> {
    read(Parser { chars: text.chars().collect(), at: 0, line: 1, is_json: true })
}

fn read(mut parser: Parser) -> Result<Vec<(usize, Edn)>, Malformed> {
    let mut forms = Vec::new();
    let is_list = parser.peek(0)?.is_some_and(|ch| ch == '[' || ch == '(');
    if is_list {
        parser.at += 1;
    }
    while let Some(ch) = parser.peek(0)? {
        if is_list && (ch == ']' || ch == ')') {
            parser.at += 1;
            return match parser.peek(0)? {
                None => Ok(forms),
                Some(ch) => Err(parser.error(format!("{ch:?} after the end of the list"))),
            };
        }
        let line = parser.line;
        forms.push((line, parser.form(0)?));
    }
    if is_list { Err(parser.truncated()) } else { Ok(forms) }
}

struct Parser {
    chars: Vec<char>,
    at: usize,
    line: usize,
    is_json: bool,
}

impl Parser {
    /// Skips whitespace and comments and returns the next character without consuming it. A discarded form
    /// (`#_`) counts as nested, because skipping it recurses.
    fn peek(&mut self, depth: usize) -> Result<Option<char>, Malformed> {
        loop {
            match self.chars.get(self.at) {
                Some('\n') => {
                    self.line += 1;
                    self.at += 1;
                }
                Some(ch) if ch.is_whitespace() || *ch == ',' || (self.is_json && *ch == ':') => self.at += 1,
                Some(';') => {
                    while self.chars.get(self.at).is_some_and(|ch| *ch != '\n') {
                        self.at += 1;
                    }
                }
                Some('#') if self.chars.get(self.at + 1) == Some(&'_') => {
                    self.at += 2;
                    self.form(depth + 1)?;
                }
                other => return Ok(other.copied()),
            }
        }
    }

    fn form(&mut self, depth: usize) -> Result<Edn, Malformed> {
        if depth > DEPTH_MAX {
            return Err(self.error(format!("nested deeper than {DEPTH_MAX}")));
        }
        let Some(ch) = self.peek(depth)? else { return Err(self.truncated()) };
        match ch {
            '"' => self.text(),
            '[' | '(' => Ok(Edn::List(self.members(depth)?)),
            '{' => self.map(depth),
            '#' if self.chars.get(self.at + 1) == Some(&'{') => {
                self.at += 1;
                Ok(Edn::List(self.members(depth)?))
            }
            '#' => {
                self.at += 1;
                let tag = self.word();
                Ok(Edn::Tagged(tag, Box::new(self.form(depth + 1)?)))
            }
            '\\' => {
                self.at += 1;
                let first = *self.chars.get(self.at).ok_or_else(|| self.truncated())?;
                self.at += 1;
                Ok(Edn::Text(format!("{first}{}", self.word())))
            }
            ']' | ')' | '}' => Err(self.error(format!("{ch:?} closes nothing"))),
            _ => self.atom(),
        }
    }

    /// Parses the forms between the current bracket and its closing one.
    fn members(&mut self, depth: usize) -> Result<Vec<Edn>, Malformed> {
        let closing = match self.chars[self.at] {
            '[' => ']',
            '(' => ')',
            _ => '}',
        };
        self.at += 1;
        let mut members = Vec::new();
        loop {
            match self.peek(depth)? {
                None => return Err(self.truncated()),
                Some(ch) if ch == closing => {
                    self.at += 1;
                    return Ok(members);
                }
                Some(_) => members.push(self.form(depth + 1)?),
            }
        }
    }

    fn map(&mut self, depth: usize) -> Result<Edn, Malformed> {
        let mut members = self.members(depth)?.into_iter();
        let mut pairs = Vec::new();
        while let Some(key) = members.next() {
            let Some(member) = members.next() else { return Err(self.error("a map with a key and no value")) };
            match key {
                Edn::Text(name) if self.is_json => pairs.push((Edn::Keyword(name), member)),
                key => pairs.push((key, member)),
            }
        }
        Ok(Edn::Map(pairs))
    }

    fn text(&mut self) -> Result<Edn, Malformed> {
        self.at += 1;
        let mut text = String::new();
        loop {
            let ch = *self.chars.get(self.at).ok_or_else(|| self.truncated())?;
            self.at += 1;
            match ch {
                '"' => return Ok(Edn::Text(text)),
                '\\' => text.push(self.escaped()?),
                ch => {
                    self.line += usize::from(ch == '\n');
                    text.push(ch);
                }
            }
        }
    }

    fn escaped(&mut self) -> Result<char, Malformed> {
        let ch = *self.chars.get(self.at).ok_or_else(|| self.truncated())?;
        self.at += 1;
        match ch {
            'n' => Ok('\n'),
            'r' => Ok('\r'),
            't' => Ok('\t'),
            'b' => Ok('\u{8}'),
            'f' => Ok('\u{c}'),
            'u' => {
                let digits: String = self.chars.iter().skip(self.at).take(4).collect();
                self.at += digits.chars().count();
                let ch = u32::from_str_radix(&digits, 16).ok().and_then(char::from_u32);
                ch.ok_or_else(|| self.error(format!("\\u{digits} is not a valid character")))
            }
            '"' | '\\' | '/' => Ok(ch),
            other => Err(self.error(format!("\\{other} in a text"))),
        }
    }

    /// Consumes characters up to the next delimiter.
    fn word(&mut self) -> String {
        let ends = |ch: &char| ch.is_whitespace() || ",\"[](){};".contains(*ch);
        let word: String = self.chars[self.at..].iter().take_while(|ch| !ends(ch)).collect();
        self.at += word.chars().count();
        word
    }

    fn atom(&mut self) -> Result<Edn, Malformed> {
        let word = self.word();
        Ok(match word.as_str() {
            "" => return Err(self.error("an empty name")),
            "nil" => Edn::Nil,
            "null" if self.is_json => Edn::Nil,
            "true" => Edn::Bool(true),
            "false" => Edn::Bool(false),
            name if name.starts_with(':') => Edn::Keyword(name[1..].to_owned()),
            number => match number.strip_suffix('N').unwrap_or(number).parse() {
                Ok(number) => Edn::Int(number),
                Err(_) => Edn::Symbol(word),
            },
        })
    }

    fn truncated(&self) -> Malformed {
        self.error("truncated in the middle of a form")
    }

    fn error(&self, reason: impl Into<String>) -> Malformed {
        Malformed::new(self.line, "record", reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::mutate::raw_and_mutated;

    fn one(text: &str) -> Edn {
        read_forms(text).unwrap().remove(0).1
    }

    #[test]
    fn every_edn_form_is_parsed() {
        assert_eq!(one("{:a nil, \"b\" [1 -2 3N]}").to_string(), "{:a nil, \"b\" [1 -2 3]}");
        assert_eq!(one("{:set #{1} :list (1 true) :char \\a}").to_string(), "{:set [1], :list [1 true], :char \"a\"}");
        assert_eq!(one("; a remark\n#_ignored {:x 1.5}").to_string(), "{:x 1.5}");
        assert_eq!(one("#jepsen.history.Op{:index 1}").field("index"), Some(&Edn::Int(1)));
        assert_eq!(one("{:t \"a\\n\\\"\\u0041\\\\\"}").field("t"), Some(&Edn::Text("a\n\"A\\".to_owned())));
    }

    #[test]
    fn forms_may_be_top_level_or_in_one_list() {
        let lines = |text| read_forms(text).unwrap().into_iter().map(|(line, _)| line).collect::<Vec<_>>();
        assert_eq!(lines("{:a 1}\n{:a 2}\n"), [1, 2]);
        assert_eq!(lines("[{:a 1}\n\n {:a 2}]\n"), [1, 3]);
    }

    #[test]
    fn parse_errors_name_the_line() {
        let error_of = |text: &str| read_forms(text).unwrap_err().to_string();
        assert_eq!(error_of("{:a 1}\n{:a"), "line 2: record: truncated in the middle of a form");
        assert_eq!(error_of("[{:a 1}\n"), "line 2: record: truncated in the middle of a form");
        assert_eq!(error_of("{:a}"), "line 1: record: a map with a key and no value");
        assert_eq!(error_of("{:a 1}]"), "line 1: record: ']' closes nothing");
        assert_eq!(error_of("[1] 2"), "line 1: record: '2' after the end of the list");
        assert!(error_of(&"{".repeat(10_000)).contains("nested deeper"));
    }

    #[test]
    fn discarded_forms_count_towards_the_nesting_limit() {
        for opening in ["#_", "#_[", "[#_", "#_#tag "] {
            let error = read_forms(&opening.repeat(100_000)).unwrap_err().to_string();
            assert!(error.contains("nested deeper"), "{opening}: {error}");
        }
        assert_eq!(one("#_#_1 2 3"), Edn::Int(3));
        assert_eq!(one(&format!("{}3", "#_1 ".repeat(1_000))), Edn::Int(3));
    }

    /// Input drawn from EDN's own characters reaches more of the parser than random bytes.
    const ALPHABET: &[u8] = b"[]{}()#:;\"\\abcu0123456789_-^@, \n";

    #[test]
    fn fuzz_parse_fails_or_round_trips() {
        let valid = br#"[{:a 1 :b [nil true -2 3.5 "t\n" \c] :c #{x/y} :d #inst "2020"} (1 2)]"#;
        bolero::check!().with_iterations(3_000).with_max_len(60).for_each(|input: &[u8]| {
            let chars: Vec<u8> = input.iter().map(|byte| ALPHABET[usize::from(*byte) % ALPHABET.len()]).collect();
            for bytes in raw_and_mutated(valid, input).into_iter().chain([chars.into()]) {
                for (_, form) in read_forms(&String::from_utf8_lossy(&bytes)).unwrap_or_default() {
                    let again = read_forms(&format!("[{form}]")).unwrap();
                    assert_eq!(again.into_iter().map(|(_, form)| form).collect::<Vec<_>>(), [form]);
                }
            }
        });
    }
}
