//! The options of a keyspace, and the table that describes them. The flags of `kvctl`, the cluster file, the node's
//! configuration, drift, events and Python's arguments all read [`OPTIONS`].
//!
//! A new option needs a field in [`KeyspaceOptions`] and a row in [`OPTIONS`].

use crate::{
    AdminError, Conditions, Feature, MergeRule, Mode, RedisNumbers, RowCachePolicy, WriteOrder,
    limits::REDIS_DATABASES_MAX, proto,
};

/// The type of an option. Its `Display` prints what `from_text` parses.
trait Value: Sized {
    /// The type of its field in [`proto::KeyspaceOptions`].
    type Wire;

    fn from_text(text: &str) -> Option<Self>;

    fn into_wire(self) -> Self::Wire;
}

impl Value for bool {
    type Wire = bool;

    fn from_text(text: &str) -> Option<Self> {
        text.parse().ok()
    }

    fn into_wire(self) -> bool {
        self
    }
}

impl Value for String {
    type Wire = String;

    fn from_text(text: &str) -> Option<Self> {
        Some(text.to_owned())
    }

    fn into_wire(self) -> String {
        self
    }
}

/// Implements [`Value`] for types that the protocol carries as text.
macro_rules! words {
    ($($type:ty),*) => {$(
        impl Value for $type {
            type Wire = String;

            fn from_text(text: &str) -> Option<Self> {
                Self::parse(text)
            }

            fn into_wire(self) -> String {
                self.to_string()
            }
        }
    )*};
}

words!(Conditions, RedisNumbers, RowCachePolicy, WriteOrder);

/// Declares [`KeyspaceOptions`] with its builders, its access by name, and its conversions from and to the protocol.
macro_rules! keyspace_options {
    ($($(#[$doc:meta])* $name:ident: $type:ty,)*) => {
        /// Options of a keyspace. In a request, `None` keeps the default (create) or the current value (alter).
        ///
        /// ```
        /// use kvorum_api::{KeyspaceOptions, RowCachePolicy};
        ///
        /// let options = KeyspaceOptions::default().columnar(true).row_cache(RowCachePolicy::WriteAround);
        /// assert_eq!(options.columnar, Some(true));
        /// ```
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        #[non_exhaustive]
        pub struct KeyspaceOptions {
            $($(#[$doc])* pub $name: Option<$type>,)*
        }

        impl KeyspaceOptions {
            $(
                $(#[$doc])*
                #[must_use]
                pub fn $name(mut self, value: impl Into<$type>) -> Self {
                    self.$name = Some(value.into());
                    self
                }
            )*

            fn text(&self, name: &str) -> Option<String> {
                match name {
                    $(stringify!($name) => self.$name.as_ref().map(ToString::to_string),)*
                    _ => None,
                }
            }

            /// Unsets the option if `text` is absent or is no value of it.
            fn set_text(&mut self, name: &str, text: Option<&str>) {
                match name {
                    $(stringify!($name) => self.$name = text.and_then(<$type as Value>::from_text),)*
                    _ => {}
                }
            }
        }

        /// The name and the text of each field of the message.
        fn texts(message: &proto::KeyspaceOptions) -> Vec<(&'static str, Option<String>)> {
            vec![$((stringify!($name), message.$name.as_ref().map(ToString::to_string))),*]
        }

        impl From<KeyspaceOptions> for proto::KeyspaceOptions {
            fn from(options: KeyspaceOptions) -> Self {
                proto::KeyspaceOptions { $($name: options.$name.map(<$type as Value>::into_wire)),* }
            }
        }
    };
}

keyspace_options! {
    /// Whether each replica keeps a columnar mirror for queries.
    columnar: bool,
    /// The columns that queries see, with their types; empty = inferred.
    schema: String,
    /// How the servers' row cache treats the keyspace.
    row_cache: RowCachePolicy,
    /// What orders the writes. Only an AP keyspace that merges by `lww` has this.
    write_order: WriteOrder,
    /// Whether it refuses writes. It is listed only while it is on.
    read_only: bool,
    /// The replicas of each zone, as in `eu=3,us=3` (AP). Only a conversion changes them.
    zone_replicas: String,
    /// Whether it has one replica only until the cluster has three nodes. In a request, `true` sets the count aside.
    default_replicas: bool,
    /// Its numbers as a Redis database. They belong to its name, and so outlast a drop.
    redis_db: RedisNumbers,
    /// Whether Redis's conditions are taken while it is AP. It is listed only while it is relaxed.
    conditions: Conditions,
}

/// The options that users set by name, in the order of `kvctl`'s help. `zone_replicas` and `default_replicas` have no
/// row, because users write them as values of `replicas`.
pub const OPTIONS: &[KeyspaceOption] = &[
    KeyspaceOption {
        name: "columnar",
        flag: "columnar",
        kind: OptionKind::Boolean,
        value_name: "BOOL",
        default: "false",
        modes: Modes::All,
        help: "Keep a columnar mirror on each replica, which speeds up `aggregate` and `scan --where`",
        configuration: Some("keep a columnar mirror on each replica for queries; default off"),
    },
    KeyspaceOption {
        name: "schema",
        flag: "schema",
        kind: OptionKind::Text,
        value_name: "COLUMNS",
        default: "",
        modes: Modes::All,
        help: "Declare the columns and types of queries (docs/guide/queries.md); an empty text infers them again \
               [default: inferred]",
        configuration: None,
    },
    KeyspaceOption {
        name: "row_cache",
        flag: "row-cache",
        kind: OptionKind::Word(&["write-through", "write-around", "off"]),
        value_name: "POLICY",
        default: "write-through",
        modes: Modes::All,
        help: "Policy of the nodes' row cache: write-through, write-around or off [default: write-through]",
        configuration: Some("row cache policy; default `write-through`"),
    },
    KeyspaceOption {
        name: "write_order",
        flag: "write-order",
        kind: OptionKind::Word(&["quorum", "clock"]),
        value_name: "ORDER",
        default: "quorum",
        modes: Modes::ApWithLww,
        help: "What orders the writes (ap with lww): quorum, or clock, which saves a round trip but lets a write lose \
               to an earlier one through a node whose clock is ahead [default: quorum]",
        configuration: Some("ap with lww: what orders the writes; default `quorum`. `clock` saves a round trip"),
    },
    KeyspaceOption {
        name: "read_only",
        flag: "read-only",
        kind: OptionKind::Boolean,
        value_name: "BOOL",
        default: "false",
        modes: Modes::All,
        help: "Refuse writes, until `alter --read-only=false`",
        configuration: None,
    },
    KeyspaceOption {
        name: "redis_db",
        flag: "redis-db",
        kind: OptionKind::RedisNumbers,
        value_name: "NUMBER",
        default: "off",
        modes: Modes::All,
        help: "The number by which Redis clients SELECT the keyspace, or off",
        configuration: Some("the number by which Redis clients `SELECT` the keyspace"),
    },
    KeyspaceOption {
        name: "conditions",
        flag: "conditions",
        kind: OptionKind::Word(&["exact", "relaxed"]),
        value_name: "KIND",
        default: "exact",
        modes: Modes::All,
        help: "Redis's SET NX, scripts and MULTI of several keys while the keyspace is ap: exact refuses them, and \
               relaxed runs them without isolation, so that two clients can both succeed [default: exact]",
        configuration: None,
    },
];

/// One row of [`OPTIONS`].
#[derive(Debug)]
pub struct KeyspaceOption {
    /// Its name in [`KeyspaceOptions`], the protocol, the node's configuration and Python.
    pub name: &'static str,
    /// Its name as a flag, in the cluster file and in events.
    pub flag: &'static str,
    /// The values that it takes.
    pub kind: OptionKind,
    /// What stands for its value in the help.
    pub value_name: &'static str,
    /// Its value in a new keyspace.
    pub default: &'static str,
    modes: Modes,
    /// The help of its flag.
    pub help: &'static str,
    /// Its text in the reference of the node's configuration; `None` if `[[keyspaces]]` does not take it.
    pub configuration: Option<&'static str>,
}

/// The values that an option takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OptionKind {
    /// `true` or `false`.
    Boolean,
    /// Any text.
    Text,
    /// One of these words.
    Word(&'static [&'static str]),
    /// The text of [`RedisNumbers`].
    RedisNumbers,
}

/// The keyspaces that have an option.
#[derive(Clone, Copy, Debug)]
enum Modes {
    All,
    ApWithLww,
}

impl KeyspaceOption {
    /// The option with this flag.
    #[must_use]
    pub fn with_flag(flag: &str) -> Option<&'static KeyspaceOption> {
        OPTIONS.iter().find(|option| option.flag == flag)
    }

    /// Its value in `options` as text, if it is set.
    #[must_use]
    pub fn get(&self, options: &KeyspaceOptions) -> Option<String> {
        options.text(self.name)
    }

    /// Its value in `options` as text, or else its default.
    #[must_use]
    pub fn get_or_default(&self, options: &KeyspaceOptions) -> String {
        self.get(options).unwrap_or_else(|| self.default.to_owned())
    }

    /// Sets it in `options`.
    ///
    /// # Errors
    /// `text` is no value of this option, which is then unset.
    pub fn set(&self, options: &mut KeyspaceOptions, text: &str) -> Result<(), AdminError> {
        options.set_text(self.name, Some(text));
        if self.get(options).is_some() {
            return Ok(());
        }
        let shown: String = text.chars().take(64).collect();
        Err(AdminError::Invalid { field: self.name, problem: format!("{shown:?} is unknown: use {}", self.choices()) })
    }

    /// Its values for a message, as in "quorum or clock".
    #[must_use]
    pub fn choices(&self) -> String {
        match self.kind {
            OptionKind::Boolean => "true or false".to_owned(),
            OptionKind::Text => "any text".to_owned(),
            OptionKind::RedisNumbers => format!("a number from 0 to {}, or off", REDIS_DATABASES_MAX - 1),
            OptionKind::Word(words) => match words.split_last() {
                Some((last, others)) if !others.is_empty() => format!("{} or {last}", others.join(", ")),
                _ => words.concat(),
            },
        }
    }

    /// Why a keyspace with this mode and merge rule does not have the option.
    #[must_use]
    pub fn mode_problem(&self, mode: Mode, merge: MergeRule) -> Option<&'static str> {
        match self.modes {
            Modes::ApWithLww if mode != Mode::Ap || merge != MergeRule::Lww => {
                Some("only an ap keyspace that merges by lww has one: leave it out")
            }
            Modes::All | Modes::ApWithLww => None,
        }
    }
}

impl KeyspaceOptions {
    /// Reads the options of a request. An empty word leaves its option unset.
    ///
    /// # Errors
    /// A word is unknown.
    #[doc(hidden)]
    pub fn of_request(message: &proto::KeyspaceOptions) -> Result<Self, AdminError> {
        let mut options = KeyspaceOptions::from(message);
        for (name, text) in texts(message) {
            if let Some(option) = OPTIONS.iter().find(|option| option.name == name)
                && let Some(text) = text.filter(|text| !text.is_empty())
            {
                option.set(&mut options, &text)?;
            }
        }
        Ok(options)
    }

    /// Unsets the options that a keyspace with this mode and merge rule does not have.
    #[doc(hidden)]
    pub fn retain_valid(&mut self, mode: Mode, merge: MergeRule) {
        for option in OPTIONS.iter().filter(|option| option.mode_problem(mode, merge).is_some()) {
            self.set_text(option.name, None);
        }
    }

    /// The newest feature that a request with these options needs. A client checks it first, because during a rolling
    /// upgrade a node that does not know a field would ignore it instead of refusing it.
    #[doc(hidden)]
    #[must_use]
    pub fn required_feature(&self) -> Option<Feature> {
        if self.redis_db.is_some() {
            return Some(Feature::RedisDatabases);
        }
        if self.conditions.is_some() {
            return Some(Feature::RelaxedConditions);
        }
        (self.default_replicas == Some(true)).then_some(Feature::DefaultReplicas)
    }
}

/// Reads the options of a reply. A word that only a newer node knows leaves its option unset.
impl From<&proto::KeyspaceOptions> for KeyspaceOptions {
    fn from(message: &proto::KeyspaceOptions) -> Self {
        let mut options = KeyspaceOptions::default();
        for (name, text) in texts(message) {
            options.set_text(name, text.as_deref());
        }
        options
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_value_of_every_option_survives_the_protocol() {
        for option in OPTIONS {
            assert_eq!(option.flag, option.name.replace('_', "-"));
            let values: &[&str] = match option.kind {
                OptionKind::Boolean => &["true", "false"],
                OptionKind::Text => &["", "text"],
                OptionKind::Word(words) => words,
                OptionKind::RedisNumbers => &["off", "0", "1,2"],
            };
            assert!(values.contains(&option.default), "{option:?}");
            for value in values {
                let mut options = KeyspaceOptions::default();
                option.set(&mut options, value).unwrap();
                assert_eq!(option.get(&options).as_deref(), Some(*value));
                let message = proto::KeyspaceOptions::from(options.clone());
                assert_eq!(KeyspaceOptions::of_request(&message).unwrap(), options);
            }
        }
    }

    #[test]
    fn unknown_word_is_refused_in_a_request_and_skipped_in_a_reply() {
        let message = proto::KeyspaceOptions { row_cache: Some("fast".to_owned()), ..Default::default() };
        let error = KeyspaceOptions::of_request(&message).unwrap_err().to_string();
        assert!(error.contains("use write-through, write-around or off"), "{error}");
        assert_eq!(KeyspaceOptions::from(&message), KeyspaceOptions::default());
    }

    #[test]
    fn only_ap_with_lww_has_a_write_order() {
        for (mode, merge, is_kept) in
            [(Mode::Ap, MergeRule::Lww, true), (Mode::Ap, MergeRule::Set, false), (Mode::Cp, MergeRule::Lww, false)]
        {
            let mut options = KeyspaceOptions::default().write_order(WriteOrder::Clock).columnar(true);
            options.retain_valid(mode, merge);
            assert_eq!((options.write_order.is_some(), options.columnar), (is_kept, Some(true)));
        }
    }
}
