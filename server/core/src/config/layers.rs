//! Configuration layering: merges defaults, the file and the environment, and validates each against the schema.
//!
//! ```text
//!   fields.rs defaults ◀── node.toml ◀── KV__SECTION__FIELD      the rightmost wins
//! ```
//!
//! **Invariant.** Nothing is silently ignored: an unknown section, field or variable is refused, with the nearest
//! known name as a suggestion.

use super::{
    fields::{self, FIELDS, LISTS},
    sinks,
};
use thiserror::Error;
use toml::{Table, Value};

/// Prefix of the environment variables that override fields.
pub const ENVIRONMENT_PREFIX: &str = "KV__";

/// A configuration error. Each message names the location and the fix.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum ConfigError {
    #[error("cannot read the configuration file {path}: {why}")]
    Unreadable { path: String, why: String },
    /// The file is not valid TOML.
    #[error("configuration file, line {line}: {why}")]
    Syntax { line: usize, why: String },
    #[error("unknown section [{section}]: did you mean [{nearest}]?")]
    UnknownSection { section: String, nearest: String },
    #[error("unknown field {field}: did you mean {nearest}?")]
    UnknownField { field: String, nearest: String },
    #[error("environment variable {name} names no field: did you mean {nearest}?")]
    UnknownVariable { name: String, nearest: String },
    /// An invalid value.
    #[error("{field} {problem}")]
    Invalid {
        /// The field, or the variable that set it.
        field: String,
        /// What is wrong and how to fix it.
        problem: String,
    },
}

impl ConfigError {
    pub fn invalid(field: impl Into<String>, problem: impl Into<String>) -> Self {
        ConfigError::Invalid { field: field.into(), problem: problem.into() }
    }
}

/// Returns the effective configuration as one table, with defaults filled in.
///
/// # Errors
/// Invalid TOML, unknown names, or values of the wrong type.
pub fn effective(
    file: Option<&str>,
    environment: impl IntoIterator<Item = (String, String)>,
    cgroup_limit: Option<u64>,
) -> Result<Table, ConfigError> {
    let mut table = match file {
        None => Table::new(),
        Some(text) => text.parse::<Table>().map_err(|error| syntax_error(text, &error))?,
    };
    check(&table)?;
    for (name, text) in environment {
        let Some(path) = name.strip_prefix(ENVIRONMENT_PREFIX) else { continue };
        match path.strip_prefix("SINKS__") {
            Some(path) => sinks::override_field(&mut table, &name, path, &text)?,
            None => override_field(&mut table, &name, path, &text)?,
        }
    }
    super::sizing::fill_budgets(&mut table, cgroup_limit)?;
    fill_defaults(&mut table);
    Ok(table)
}

/// Names what pasting from a web page leaves behind, which the parser describes as a missing quote or `=`.
fn syntax_error(text: &str, error: &toml::de::Error) -> ConfigError {
    let index = error.span().map_or(0, |span| text[..span.start].matches('\n').count());
    let line = text.lines().nth(index).unwrap_or_default();
    let why = if line.trim_start().starts_with("```") {
        "this is a Markdown fence: remove it, and the one at the end".to_owned()
    } else if line.contains('\u{a0}') {
        "there is a no-break space: type a plain space instead".to_owned()
    } else if line.contains(['\u{2018}', '\u{2019}', '\u{201c}', '\u{201d}']) {
        "there is a typographic quote: type a plain quote instead".to_owned()
    } else {
        error.message().replace('\n', ", ")
    };
    ConfigError::Syntax { line: index + 1, why }
}

/// Prints the effective configuration, without the secrets of sinks.
pub fn print(effective: &Table) -> String {
    let mut effective = effective.clone();
    sinks::hide_secrets(&mut effective);
    toml::to_string(&effective).expect("a parsed table can be serialized")
}

/// Checks that every name is known and every value has the right type.
fn check(table: &Table) -> Result<(), ConfigError> {
    for (section, value) in table {
        if !fields::sections().contains(&section.as_str()) {
            let known: Vec<_> = fields::sections().into_iter().filter(|name| !name.contains('.')).collect();
            let nearest = fields::nearest(section, known).unwrap_or_default().to_owned();
            return Err(ConfigError::UnknownSection { section: section.clone(), nearest });
        }
        match (LISTS.contains(&section.as_str()), value) {
            (true, list) => check_list(section, list)?,
            (false, named) if section == sinks::SECTION => sinks::check_names_and_types(named)?,
            (false, Value::Table(fields)) => check_section(section, fields)?,
            (false, _) => return Err(ConfigError::invalid(section, format!("is a section: write [{section}]"))),
        }
    }
    Ok(())
}

fn check_list(section: &str, list: &Value) -> Result<(), ConfigError> {
    let Some(entries) = list.as_array() else {
        return Err(ConfigError::invalid(section, format!("is a list: write [[{section}]] once per entry")));
    };
    for entry in entries {
        let Some(fields) = entry.as_table() else {
            return Err(ConfigError::invalid(
                section,
                format!("has an entry that is not a table: write [[{section}]]"),
            ));
        };
        check_section(section, fields)?;
    }
    Ok(())
}

fn check_section(section: &str, table: &Table) -> Result<(), ConfigError> {
    for (name, value) in table {
        let path = format!("{section}.{name}");
        if LISTS.contains(&path.as_str()) {
            check_list(&path, value)?;
            continue;
        }
        let Some(field) = fields::find(section, name) else {
            let known = FIELDS.iter().filter(|field| field.section == section).map(|field| field.name);
            let nearest = format!("{section}.{}", fields::nearest(name, known).unwrap_or_default());
            return Err(ConfigError::UnknownField { field: path, nearest });
        };
        field.check(value).map_err(|problem| ConfigError::invalid(path, problem))?;
    }
    Ok(())
}

fn override_field(table: &mut Table, variable: &str, path: &str, text: &str) -> Result<(), ConfigError> {
    let settable = || FIELDS.iter().filter(|field| !LISTS.contains(&field.section) && field.section != sinks::SECTION);
    let name_of = |field: &fields::Field| format!("{}__{}", field.section, field.name).to_uppercase();
    let Some(field) = settable().find(|field| name_of(field) == path) else {
        let names: Vec<String> = settable().map(name_of).collect();
        let nearest = fields::nearest(path, names.iter().map(String::as_str)).unwrap_or_default();
        let nearest = format!("{ENVIRONMENT_PREFIX}{nearest}");
        return Err(ConfigError::UnknownVariable { name: variable.to_owned(), nearest });
    };
    let value = field.read(text).map_err(|problem| {
        ConfigError::invalid(format!("{} (from environment variable {variable})", field.path()), problem)
    })?;
    section_mut(table, field.section).insert(field.name.to_owned(), value);
    Ok(())
}

/// Inserts the default of every missing field.
fn fill_defaults(table: &mut Table) {
    for field in FIELDS.iter() {
        let Some(default) = field.default else { continue };
        let value = || field.read(default).expect("defaults are valid: a test reads each");
        match field.section {
            "keyspaces" => {
                for entry in table.get_mut("keyspaces").and_then(Value::as_array_mut).into_iter().flatten() {
                    let entry = entry.as_table_mut().expect("checked: entries of lists are tables");
                    entry.entry(field.name).or_insert_with(value);
                }
            }
            // Its defaults depend on each sink's kind.
            sinks::SECTION => {}
            section => {
                section_mut(table, section).entry(field.name).or_insert_with(value);
            }
        }
    }
}

pub(super) fn section_mut<'a>(table: &'a mut Table, section: &str) -> &'a mut Table {
    let section = table.entry(section).or_insert_with(|| Value::Table(Table::new()));
    section.as_table_mut().expect("checked: sections are tables")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn effective(
        file: Option<&str>,
        environment: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Table, ConfigError> {
        super::effective(file, environment, None)
    }

    fn variable(name: &str, text: &str) -> [(String, String); 1] {
        [(name.to_owned(), text.to_owned())]
    }

    #[test]
    fn environment_overrides_file_and_file_overrides_default() {
        let file = "[raft]\nheartbeat = \"100ms\"\nelection_min = \"700ms\"\n";
        let table = effective(Some(file), variable("KV__RAFT__HEARTBEAT", "50ms")).unwrap();
        assert_eq!(table["raft"]["heartbeat"].as_str(), Some("50ms"));
        assert_eq!(table["raft"]["election_min"].as_str(), Some("700ms"));
        assert_eq!(table["raft"]["election_max"].as_str(), Some("1500ms"));
    }

    #[test]
    fn unknown_field_is_rejected_with_suggestion() {
        let error = effective(Some("[node]\nlisten_clinet = \"x\"\n"), []).unwrap_err();
        assert_eq!(error.to_string(), "unknown field node.listen_clinet: did you mean node.listen_client?");
        let error = effective(Some("[[keyspaces]]\nnme = \"x\"\n"), []).unwrap_err();
        assert_eq!(error.to_string(), "unknown field keyspaces.nme: did you mean keyspaces.name?");
        let error = effective(Some("[[cluster.nodes]]\nid = 1\nclent = \"x\"\n"), []).unwrap_err();
        assert_eq!(error.to_string(), "unknown field cluster.nodes.clent: did you mean cluster.nodes.client?");
    }

    #[test]
    fn unknown_section_or_variable_is_rejected_with_suggestion() {
        let error = effective(Some("[nodes]\nid = 1\n"), []).unwrap_err();
        assert_eq!(error.to_string(), "unknown section [nodes]: did you mean [node]?");
        let error = effective(None, variable("KV__NODE__INSECUR", "true")).unwrap_err();
        assert!(error.to_string().ends_with("did you mean KV__NODE__INSECURE?"), "{error}");
        assert!(effective(None, variable("KVCTL_ENDPOINTS", "x")).is_ok());
    }

    #[test]
    fn invalid_value_error_names_field_and_fix() {
        let error = effective(Some("[raft]\nheartbeat = \"250\"\n"), []).unwrap_err().to_string();
        assert!(error.starts_with("raft.heartbeat \"250\" has no unit") && error.contains("\"250ms\""), "{error}");
        let error = effective(Some("[storage]\nlow_water = 5\n"), []).unwrap_err().to_string();
        assert!(error.starts_with("storage.low_water \"5\" has no unit"), "{error}");
        let error = effective(None, variable("KV__NODE__INSECURE", "yes")).unwrap_err().to_string();
        assert!(error.contains("KV__NODE__INSECURE") && error.contains("true or false"), "{error}");
        let error = effective(Some("[node]\nid = 0\n"), []).unwrap_err().to_string();
        assert!(error.contains("whole number from 1"), "{error}");
    }

    #[test]
    fn syntax_error_names_its_line() {
        let error = effective(Some("[node]\nid = \n"), []).unwrap_err();
        assert!(matches!(error, ConfigError::Syntax { line: 2, .. }), "{error}");
        for (text, cause) in [
            ("[node]\nzone =\u{a0}\"west\"\n", "no-break space"),
            ("[node]\nzone = \u{201c}west\u{201d}\n", "typographic quote"),
            ("```toml\n[node]\n```\n", "Markdown fence"),
        ] {
            let error = effective(Some(text), []).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn list_written_as_section_is_rejected_with_fix() {
        let error = effective(Some("[keyspaces]\nname = \"x\"\n"), []).unwrap_err().to_string();
        assert!(error.contains("write [[keyspaces]]"), "{error}");
    }
}
