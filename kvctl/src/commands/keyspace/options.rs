//! The flags and the output for a keyspace's options, such as the columnar mirror and the row cache.

use crate::{args::parse::Replicas, output::escaped};
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, error::ErrorKind, value_parser};
use kvorum_api::keyspace_options::{KeyspaceOption, OPTIONS, OptionKind};
use kvorum_client::admin::{Admin, KeyspaceOptions};
use serde_json::{Value, json};

/// The options that [`text`] and [`add_to`] show in a form of their own.
const SHOWN_APART: [&str; 3] = ["columnar", "schema", "read_only"];

/// One flag for each row of [`OPTIONS`].
#[derive(Debug, Default)]
pub struct OptionFlags(KeyspaceOptions);

fn flag(option: &'static KeyspaceOption) -> Arg {
    let flag = Arg::new(option.name).long(option.flag).value_name(option.value_name).help(option.help);
    let flag = flag.action(ArgAction::Set);
    if option.kind == OptionKind::Boolean {
        let flag = flag.num_args(0..=1).require_equals(true).default_missing_value("true");
        return flag.value_parser(value_parser!(bool));
    }
    flag.value_parser(move |text: &str| -> Result<String, String> {
        option.set(&mut KeyspaceOptions::default(), text).map_err(|_| format!("use {}", option.choices()))?;
        Ok(text.to_owned())
    })
}

impl Args for OptionFlags {
    fn augment_args(command: Command) -> Command {
        command.args(OPTIONS.iter().map(flag))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for OptionFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut flags = OptionFlags::default();
        flags.update_from_arg_matches(matches)?;
        Ok(flags)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        for option in OPTIONS {
            let given = match option.kind {
                OptionKind::Boolean => matches.get_one::<bool>(option.name).map(ToString::to_string),
                _ => matches.get_one::<String>(option.name).cloned(),
            };
            if let Some(text) = given {
                option.set(&mut self.0, &text).map_err(|error| clap::Error::raw(ErrorKind::InvalidValue, error))?;
            }
        }
        Ok(())
    }
}

impl OptionFlags {
    pub fn to_options(&self) -> KeyspaceOptions {
        self.0.clone()
    }

    /// Leaves out a flag that is `false`, as it is in every new keyspace. With `read_only` in the request, the node
    /// would wait for the shards.
    pub fn to_create_options(&self, replicas: Option<&Replicas>) -> KeyspaceOptions {
        let mut options = self.to_options();
        options.read_only.take_if(|is_on| !*is_on);
        options.zone_replicas = replicas.and_then(|replicas| replicas.by_zone.clone());
        options
    }
}

/// The option's value in JSON, or else its default.
pub fn value(option: &KeyspaceOption, options: &KeyspaceOptions) -> Value {
    let text = option.get_or_default(options);
    if option.kind == OptionKind::Boolean { json!(text == "true") } else { json!(text) }
}

/// The options of one keyspace.
pub async fn of(admin: &Admin, keyspace: &str) -> anyhow::Result<KeyspaceOptions> {
    Ok(admin.keyspace_options().await?.remove(keyspace).unwrap_or_default())
}

/// Those that differ from the default, each after a comma.
pub fn text(options: &KeyspaceOptions) -> String {
    let mut text = String::new();
    if options.columnar == Some(true) {
        text += ", columnar";
    }
    if let Some(schema) = declared_schema(options) {
        text += &format!(", schema {}", escaped(schema.as_bytes()));
    }
    for option in OPTIONS.iter().filter(|option| !SHOWN_APART.contains(&option.name)) {
        if let Some(value) = option.get(options).filter(|value| value != option.default) {
            text += &format!(", {} {}", option.name.replace('_', " "), escaped(value.as_bytes()));
        }
    }
    if let Some(counts) = &options.zone_replicas {
        text += &format!(", replicas by zone {}", escaped(counts.as_bytes()));
    }
    if options.read_only == Some(true) {
        text += ", read-only";
    }
    text
}

/// Adds the options to the JSON document of a keyspace.
pub fn add_to(mut keyspace: Value, options: &KeyspaceOptions) -> Value {
    keyspace["options"] = json!({
        "columnar": options.columnar.unwrap_or(false),
        "schema": declared_schema(options),
        "row_cache": options.row_cache.unwrap_or_default().as_str(),
    });
    for option in OPTIONS.iter().filter(|option| !SHOWN_APART.contains(&option.name)) {
        if option.get(options).is_some() {
            keyspace["options"][option.name] = value(option, options);
        }
    }
    if let Some(counts) = &options.zone_replicas {
        keyspace["options"]["zone_replicas"] = json!(counts);
    }
    if options.read_only == Some(true) {
        keyspace["options"]["read_only"] = json!(true);
    }
    keyspace
}

fn declared_schema(options: &KeyspaceOptions) -> Option<&str> {
    options.schema.as_deref().filter(|schema| !schema.is_empty())
}
