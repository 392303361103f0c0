//! The path to a field of a JSON value: `stock`, `user.age`, `items[0].price`, `"a.b"`, or `$` for the whole value.

use kvorum_api::limits::UPDATE_PATH_LEVELS_MAX;
use std::fmt;

/// The characters of a path that an error repeats.
const SHOWN_CHARS_MAX: usize = 80;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Level {
    Member(String),
    Element(usize),
}

#[derive(Debug)]
pub(super) struct Path {
    text: String,
    pub(super) levels: Vec<Level>,
}

impl Path {
    pub(super) fn parse(text: String) -> Result<Self, String> {
        let mut path = Path { text, levels: Vec::new() };
        path.levels = levels(&path.text).map_err(|problem| format!("the path {path} {problem}"))?;
        Ok(path)
    }
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.text.chars().take(SHOWN_CHARS_MAX).collect::<String>())
    }
}

fn levels(text: &str) -> Result<Vec<Level>, String> {
    let mut levels = Vec::new();
    let mut rest = match text.strip_prefix('$') {
        Some(rest) => rest,
        None if text.starts_with('[') => text,
        None => {
            let (level, rest) = member(text)?;
            levels.push(level);
            rest
        }
    };
    while !rest.is_empty() {
        if levels.len() == UPDATE_PATH_LEVELS_MAX {
            return Err(format!("has more than {UPDATE_PATH_LEVELS_MAX} levels"));
        }
        let (level, after) = match rest.split_at_checked(1) {
            Some((".", name)) => member(name)?,
            Some(("[", index)) => element(index)?,
            _ => return Err(NAME_FORM.to_owned()),
        };
        levels.push(level);
        rest = after;
    }
    Ok(levels)
}

const NAME_FORM: &str = "is not of the form user.tags[0]: put a name with other signs in double quotes";

/// A name that looks like a wildcard or a JSON Pointer needs quotes, or a set would quietly make a field of that name.
fn member(text: &str) -> Result<(Level, &str), &'static str> {
    if text.starts_with('"') {
        let mut names = serde_json::Deserializer::from_str(text).into_iter();
        let name = names.next().and_then(Result::ok).ok_or(NAME_FORM)?;
        return Ok((Level::Member(name), &text[names.byte_offset()..]));
    }
    let (name, rest) = text.split_at(text.find(['.', '[']).unwrap_or(text.len()));
    if name.is_empty() || name.starts_with(['/', '$']) || name.contains(['*', ']', '"']) {
        return Err(NAME_FORM);
    }
    Ok((Level::Member(name.to_owned()), rest))
}

fn element(text: &str) -> Result<(Level, &str), &'static str> {
    let problem = "has an index that is no number from 0";
    let (index, rest) = text.split_once(']').ok_or(problem)?;
    Ok((Level::Element(index.parse().map_err(|_| problem)?), rest))
}
