//! The values of `--param`, for a node and for a query that this process computes.

use super::usage;
use kvorum_analytics::query::{Bindings, Parameter};
use kvorum_client::query;
use serde_json::Value as Json;
use std::time::{SystemTime, UNIX_EPOCH};

/// One `--param`.
#[derive(Debug, PartialEq)]
pub struct Argument {
    /// Empty if it is positional.
    pub name: String,
    json: Json,
}

impl Argument {
    /// `NAME=` is a name only if the query has `$NAME`, so that a positional text may contain `=`.
    fn parse(argument: &str, texts: &[&str]) -> Argument {
        let named = argument.split_once('=').filter(|(name, _)| texts.iter().any(|text| has_placeholder(text, name)));
        let (name, value) = named.unwrap_or(("", argument));
        let is_exact = |json: &Json| !json.is_f64() || value.contains(['.', 'e', 'E']);
        // An integer beyond 64 bits would be rounded.
        let json = serde_json::from_str(value).ok().filter(is_exact).unwrap_or_else(|| value.into());
        Argument { name: name.to_owned(), json }
    }

    pub fn for_node(&self) -> query::Parameter {
        query::Parameter::from_json(self.json.to_string())
    }
}

fn has_placeholder(text: &str, name: &str) -> bool {
    let is_name_char = |letter: char| letter.is_alphanumeric() || letter == '_';
    let mut placeholders = text.split('$').skip(1).filter_map(|rest| rest.split(|it| !is_name_char(it)).next());
    name.starts_with(|letter: char| !letter.is_ascii_digit()) && placeholders.any(|found| found == name)
}

/// The arguments of a query that consists of `texts`.
pub fn parse(arguments: &[String], texts: &[&str]) -> Vec<Argument> {
    arguments.iter().map(|argument| Argument::parse(argument, texts)).collect()
}

/// The arguments, and this machine's time as `now()`.
pub(super) fn bindings(arguments: &[Argument]) -> anyhow::Result<Bindings> {
    #[allow(clippy::disallowed_methods, reason = "a query that runs here has no other clock")]
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let mut bindings = Bindings::at(now.as_micros() as i64);
    for Argument { name, json } in arguments {
        let value = Parameter::from_json(json).map_err(usage)?;
        if name.is_empty() {
            bindings.positional.push(value);
        } else if bindings.named.insert(name.clone(), value).is_some() {
            return Err(usage(format!("--param gives ${name} twice: leave one out")));
        }
    }
    Ok(bindings)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_value_is_json_or_else_text_and_has_a_name_only_if_the_query_does() {
        for (argument, name, json) in [
            ("12", "", json!(12)),
            ("007", "", json!("007")),
            ("\"12\"", "", json!("12")),
            ("123456789012345678901234", "", json!("123456789012345678901234")),
            ("who=O'Hara", "who", json!("O'Hara")),
            ("wh=a", "", json!("wh=a")),
            ("=a", "", json!("=a")),
        ] {
            let parsed = Argument::parse(argument, &["name = $who and n = ?"]);
            assert_eq!(parsed, Argument { name: name.to_owned(), json });
        }
    }
}
