//! The options that a manifest stores by name, as the rows of [`OPTIONS`] print and parse them.
//!
//! **Invariant.** A restore refuses a stored option that it cannot read.

use super::manifest::KeyspaceBackup;
use crate::{exit::Usage, output::escaped};
use kvorum_api::{
    KeyspaceOptions, MergeRule, Mode,
    keyspace_options::{KeyspaceOption, OPTIONS},
    proto,
};
use std::collections::BTreeMap;

/// The options that have another place in a manifest, and `read_only`, which a restore does not set.
const NOT_STORED_BY_NAME: [&str; 5] = ["columnar", "schema", "row_cache", "write_order", "read_only"];

/// The value of [`KeyspaceBackup::options`] for a keyspace with these options.
pub fn stored(options: &proto::KeyspaceOptions) -> BTreeMap<String, String> {
    let rows = OPTIONS.iter().filter(|option| !NOT_STORED_BY_NAME.contains(&option.name));
    non_default(rows, &KeyspaceOptions::from(options))
}

/// Defaults are left out, so that an older kvctl can restore every keyspace that does not use a newer option.
fn non_default<'a>(
    rows: impl IntoIterator<Item = &'a KeyspaceOption>,
    options: &KeyspaceOptions,
) -> BTreeMap<String, String> {
    let mut texts = BTreeMap::new();
    for option in rows {
        if let Some(text) = option.get(options).filter(|text| text != option.default) {
            texts.insert(option.name.to_owned(), text);
        }
    }
    texts
}

/// Reads [`KeyspaceBackup::options`]. Fails if a name or a value is unknown.
pub fn parsed(backup: &KeyspaceBackup) -> Result<KeyspaceOptions, Usage> {
    let mut options = KeyspaceOptions::default();
    for (name, text) in &backup.options {
        let row = OPTIONS.iter().find(|option| option.name == name.as_str());
        if row.is_none_or(|option| option.set(&mut options, text).is_err()) {
            return Err(Usage(format!(
                "the backup of {} has the option {}, which this kvctl does not know: use a newer kvctl",
                escaped(backup.name.as_bytes()),
                escaped(format!("{name}={text}").as_bytes())
            )));
        }
    }
    Ok(options)
}

/// Removes the stored options that a keyspace with this spec does not have, and returns their flags.
pub fn remove_unfit(backup: &mut KeyspaceBackup, spec: &proto::KeyspaceSpec) -> Vec<&'static str> {
    let mode = Mode::parse(&spec.mode).unwrap_or(Mode::Cp);
    let merge = MergeRule::parse(&spec.merge).unwrap_or_default();
    let mut removed = Vec::new();
    for option in OPTIONS {
        if option.mode_problem(mode, merge).is_some() && backup.options.remove(option.name).is_some() {
            removed.push(option.flag);
        }
    }
    removed
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::WriteOrder;

    fn backup_with(name: &str, text: &str) -> KeyspaceBackup {
        let options = BTreeMap::from([(name.to_owned(), text.to_owned())]);
        KeyspaceBackup { name: "orders".to_owned(), options, ..KeyspaceBackup::default() }
    }

    #[test]
    fn options_with_another_place_add_nothing_to_a_manifest() {
        let options = KeyspaceOptions::default().columnar(true).schema("day:date").write_order(WriteOrder::Clock);
        let options = options.row_cache(kvorum_api::RowCachePolicy::WriteAround).read_only(true);
        let options = options.zone_replicas("eu=3").default_replicas(true);
        let backup = KeyspaceBackup { options: stored(&options.into()), ..KeyspaceBackup::default() };
        let json = serde_json::to_string(&backup).unwrap();
        assert!(!json.contains("options"), "{json}");
        assert!(serde_json::from_str::<KeyspaceBackup>(&json).unwrap().options.is_empty());
    }

    #[test]
    fn rows_are_stored_by_name_without_defaults_and_read_back() {
        let by_clock = KeyspaceOptions::default().write_order(WriteOrder::Clock);
        let options = non_default(OPTIONS, &by_clock.clone().columnar(false));
        let json = serde_json::to_string(&KeyspaceBackup { options, ..KeyspaceBackup::default() }).unwrap();
        assert!(json.contains(r#""options":{"write_order":"clock"}"#), "{json}");
        let backup: KeyspaceBackup = serde_json::from_str(&json).unwrap();
        assert_eq!(parsed(&backup).unwrap(), by_clock);
    }

    #[test]
    fn unknown_name_or_value_is_refused() {
        for (name, text) in [("foo", "true"), ("write_order", "random")] {
            let error = parsed(&backup_with(name, text)).unwrap_err().to_string();
            assert!(error.contains(&format!("orders has the option {name}={text}")), "{error}");
        }
    }

    #[test]
    fn option_of_another_mode_is_removed_and_named() {
        let spec = |mode: &str| proto::KeyspaceSpec { mode: mode.to_owned(), ..Default::default() };
        let mut backup = backup_with("write_order", "clock");
        assert!(remove_unfit(&mut backup, &spec("ap")).is_empty());
        assert_eq!(remove_unfit(&mut backup, &spec("cp")), ["write-order"]);
        assert!(backup.options.is_empty());
    }
}
