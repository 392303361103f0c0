//! Reads YAML into a tree whose nodes know their lines, and writes values as YAML.
//!
//! **Invariant.** A scalar keeps the text that was typed: `no` and `010` are neither a boolean nor a number here.

use super::problems::Problems;
use kvorum_analytics::reader::decode_text;
use serde_json::Value;
use serde_saphyr::granit_parser::{ErrorKind, Event, Parser, ScalarStyle, ScanError, StrInput};
use std::collections::{BTreeMap, BTreeSet};

const DEPTH_MAX: usize = 16;

/// The memory of the tree with its aliases expanded: each node counts as its text and [`NODE_BYTES`].
const TREE_BYTES_MAX: usize = 64 << 20;
const NODE_BYTES: usize = 64;

/// What word processors and web pages put in place of quotes and spaces.
const LOOKALIKES: [char; 7] = ['\u{201c}', '\u{201d}', '\u{2018}', '\u{2019}', '\u{a0}', '\u{200b}', '\u{feff}'];

#[derive(Clone, Debug)]
pub struct Node {
    /// Of its key, if it has one.
    pub line: usize,
    pub content: Content,
}

#[derive(Clone, Debug)]
pub enum Content {
    Null,
    Text(String),
    List(Vec<Node>),
    /// In the order of the file, with repeated keys.
    Map(Vec<(String, Node)>),
}

/// Decodes UTF-8, or what a byte order mark declares, to text whose lines end with `\n`.
pub fn decode(bytes: &[u8]) -> Result<String, Problems> {
    let text = decode_text(bytes).map_err(|error| Problems::one(error.line as usize, error.to_string()))?;
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

/// The one document of `text`; `None` if it holds nothing.
pub fn parse(text: &str) -> Result<Option<Node>, Problems> {
    let mut reader = Reader { text, parser: Parser::new_from_str(text), anchors: BTreeMap::new(), tree_bytes: 0 };
    let mut document = None;
    loop {
        let (event, line) = reader.next_event()?;
        if matches!(event, Event::StreamEnd { .. }) {
            return Ok(document);
        }
        let node = reader.node(event, line, 0)?;
        if matches!(node.content, Content::Null) {
            continue;
        }
        if document.replace(node).is_some() {
            return Err(Problems::one(line, "a second document begins here: remove the --- and join the sections"));
        }
    }
}

struct Reader<'a> {
    text: &'a str,
    parser: Parser<'a, StrInput<'a>>,
    /// Each anchored node, with what it adds to `tree_bytes`.
    anchors: BTreeMap<usize, (Content, usize)>,
    tree_bytes: usize,
}

impl<'a> Reader<'a> {
    fn next_event(&mut self) -> Result<(Event<'a>, usize), Problems> {
        loop {
            match self.parser.next_event() {
                None => return Err(Problems::one(self.text.lines().count(), "the file ends too early")),
                Some(Err(error)) => return Err(explain(&error, self.text)),
                Some(Ok((Event::StreamStart { .. } | Event::DocumentStart { .. } | Event::DocumentEnd { .. }, _))) => {}
                Some(Ok((event, span))) => return Ok((event, span.start.line())),
            }
        }
    }

    fn count(&mut self, bytes: usize, line: usize) -> Result<(), Problems> {
        self.tree_bytes += bytes;
        if self.tree_bytes > TREE_BYTES_MAX {
            return Err(Problems::one(line, "the file holds too many values, with its aliases expanded: split it"));
        }
        Ok(())
    }

    /// Reads the node that begins with `event`.
    fn node(&mut self, event: Event<'a>, line: usize, depth: usize) -> Result<Node, Problems> {
        if depth > DEPTH_MAX {
            return Err(Problems::one(line, "this is nested too deeply for a cluster file"));
        }
        if event.tag().is_some_and(|tag| !tag.is_yaml_core_schema_tag("str")) {
            return Err(Problems::one(line, "tags are not supported: put quotes around text that begins with !"));
        }
        let anchor = event.anchor_id();
        let bytes_before = self.tree_bytes;
        self.count(NODE_BYTES, line)?;
        let content = match event {
            Event::Scalar { value: text, style, tag, .. } => {
                self.count(text.len(), line)?;
                scalar(&text, matches!(style, ScalarStyle::Plain { .. }) && tag.is_none(), line)?
            }
            Event::SequenceStart { .. } => self.list(depth + 1)?,
            Event::MappingStart { .. } => self.map(depth + 1)?,
            Event::Alias { anchor_id: id, .. } => {
                let Some((content, bytes)) = self.anchors.get(&id).cloned() else {
                    return Err(Problems::one(line, "this alias is inside its own anchor"));
                };
                self.count(bytes, line)?;
                content
            }
            _ => return Err(Problems::one(line, "a value is missing")),
        };
        if let Some(id) = anchor {
            let bytes = self.tree_bytes - bytes_before;
            self.count(bytes, line)?;
            self.anchors.insert(id, (content.clone(), bytes));
        }
        Ok(Node { line, content })
    }

    fn list(&mut self, depth: usize) -> Result<Content, Problems> {
        let mut items = Vec::new();
        loop {
            match self.next_event()? {
                (Event::SequenceEnd { .. }, _) => return Ok(Content::List(items)),
                (event, line) => items.push(self.node(event, line, depth)?),
            }
        }
    }

    fn map(&mut self, depth: usize) -> Result<Content, Problems> {
        let mut entries = Vec::new();
        let mut merged = Vec::new();
        loop {
            let (key, is_plain, line) = match self.next_event()? {
                (Event::MappingEnd { .. }, _) => break,
                (Event::Scalar { value: key, style, .. }, line) => {
                    (key.into_owned(), matches!(style, ScalarStyle::Plain { .. }), line)
                }
                (_, line) => return Err(Problems::one(line, "a key is a name: write it without brackets or *")),
            };
            if is_plain {
                refuse_lookalikes(&key, line)?;
            }
            self.count(key.len(), line)?;
            let (event, _) = self.next_event()?;
            let value = self.node(event, line, depth)?;
            match value.content {
                Content::List(sources) if is_plain && key == "<<" => merged.extend(sources),
                _ if is_plain && key == "<<" => merged.push(value),
                _ => entries.push((key, value)),
            }
        }
        let mut keys: BTreeSet<String> = entries.iter().map(|(key, _)| key.clone()).collect();
        for source in merged {
            let Content::Map(inherited) = source.content else {
                return Err(Problems::one(source.line, "<< takes an alias of keys with values, such as *defaults"));
            };
            entries.extend(inherited.into_iter().filter(|(key, _)| keys.insert(key.clone())));
        }
        Ok(Content::Map(entries))
    }
}

fn scalar(text: &str, is_plain: bool, line: usize) -> Result<Content, Problems> {
    if is_plain {
        if ["", "~", "null", "Null", "NULL"].contains(&text) {
            return Ok(Content::Null);
        }
        refuse_lookalikes(text, line)?;
    }
    Ok(Content::Text(text.to_owned()))
}

/// They would silently become a part of a name or a prefix.
fn refuse_lookalikes(text: &str, line: usize) -> Result<(), Problems> {
    if text.starts_with(LOOKALIKES) || text.ends_with(LOOKALIKES) {
        let fix = "type a plain quote or space instead, or put plain quotes around the text";
        return Err(Problems::one(line, format!("there is a typographic quote or an invisible character: {fix}")));
    }
    Ok(())
}

fn explain(error: &ScanError, text: &str) -> Problems {
    // The parser notices these only later, or describes them in its own terms.
    for (index, line) in text.lines().take(error.marker().line()).map(str::trim_ascii_start).enumerate() {
        let problem = if line.starts_with("```") {
            "this is a Markdown fence: remove it, and the one at the end"
        } else if line.starts_with("//") {
            "a comment begins with #, not with //"
        } else if !line.starts_with('#') && (line.starts_with('\u{a0}') || line.contains(":\u{a0}")) {
            "there is a no-break space: type a plain space instead"
        } else {
            continue;
        };
        return Problems::one(index + 1, problem);
    }
    let fix = match error.kind() {
        ErrorKind::TabNotAllowed
        | ErrorKind::TabInBlockIndentation
        | ErrorKind::TabInIndentation
        | ErrorKind::TabInPlainScalar => "indent with spaces, not tabs",
        ErrorKind::UnknownAnchor => "define the anchor first, or put quotes around text that begins with *",
        ErrorKind::UnknownQuotedScalarEscape => "put single quotes around text that has a backslash",
        ErrorKind::UnclosedFlowCollection { .. } | ErrorKind::UnclosedQuotedScalar => {
            "close it, and check that the file is not cut off"
        }
        _ => "check the indentation, the brackets, and that a colon and a space follow each key",
    };
    Problems::one(error.marker().line(), format!("this is not valid YAML ({}): {fix}", error.info()))
}

/// A value on one line.
pub fn flow(value: &Value) -> String {
    match value {
        Value::String(text) => quoted(text),
        Value::Array(items) => format!("[{}]", items.iter().map(flow).collect::<Vec<_>>().join(", ")),
        Value::Object(fields) => {
            let fields: Vec<String> = fields.iter().map(|(key, value)| format!("{key}: {}", flow(value))).collect();
            format!("{{{}}}", fields.join(", "))
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => value.to_string(),
    }
}

/// The text, in quotes unless YAML 1.1 and 1.2 both read it as that text. Helm and Python read 1.1.
pub fn quoted(text: &str) -> String {
    let is_simple = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-./:@".contains(&byte));
    let is_reserved = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"].contains(&&*text.to_lowercase());
    let is_word = text.starts_with(|letter: char| letter.is_ascii_alphabetic()) && !text.ends_with(':');
    if is_simple && !is_reserved && (is_word || kvorum_api::units::size(text).is_ok()) {
        return text.to_owned();
    }
    let mut escaped = String::new();
    for letter in text.chars() {
        let is_hidden = letter.is_control() || "\u{2028}\u{2029}\u{feff}\u{fffe}\u{ffff}".contains(letter);
        match letter {
            '"' | '\\' => escaped.extend(['\\', letter]),
            _ if is_hidden => escaped += &format!("\\u{:04x}", u32::from(letter)),
            _ => escaped.push(letter),
        }
    }
    format!("\"{escaped}\"")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn any_text_is_read_back_as_key_and_value(text in r"(?s).{0,12}|[-a-c0-1:,#<~ B]{0,5}") {
            let written = format!("{0}: [{0}]\n", quoted(&text));
            let Content::Map(entries) = parse(&written).unwrap().unwrap().content else { panic!("{written}") };
            prop_assert_eq!(&entries[0].0, &text);
            let Content::List(items) = &entries[0].1.content else { panic!("{written}") };
            let is_same = matches!(&items[..], [Node { content: Content::Text(read), .. }] if *read == text);
            prop_assert!(is_same);
        }
    }

    #[test]
    fn aliases_cannot_exhaust_memory() {
        let mut text = "a0: &a0 [x, x, x, x, x, x, x, x]\n".to_owned();
        for level in 1..20 {
            text += &format!("a{level}: &a{level} [{}]\n", format!("*a{}, ", level - 1).repeat(8));
        }
        assert!(parse(&text).unwrap_err().lines()[0].contains("too many values"));
    }
}
