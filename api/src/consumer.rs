//! Durable consumers of a CP keyspace's changes: their settings, events, batches and status.
//!
//! Most structs here are `#[non_exhaustive]`: start from `new` or `default`, then set fields.

mod event;
mod json;
mod status;
mod token;
mod wire;

pub use event::{Batch, CollectionSummary, Event, EventKind, FetchOptions, Image};
pub use status::{ConsumerState, ConsumerStatus, ShardStatus};
pub use token::{BatchToken, Position};

pub use crate::ids::ConsumerId;
use crate::{
    AdminError, ReadError, Refused, ShardId, WriteError,
    limits::{CONSUMER_NAME_BYTES_MAX, KEY_BYTES_MAX},
};
use bytes::Bytes;
use thiserror::Error;

/// Defines an enum whose variants have a name for people and a number for storage.
macro_rules! named_enum {
    ($(#[$doc:meta])* $name:ident { $($(#[$($more:tt)*])* $variant:ident = $number:literal, $text:literal;)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        #[repr(u8)]
        pub enum $name {
            $($(#[$($more)*])* $variant = $number,)*
        }

        impl $name {
            /// Every variant.
            pub const ALL: &[$name] = &[$($name::$variant),*];

            /// Its name in flags, JSON and the protocol.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $($name::$variant => $text,)*
                }
            }

            /// The variant of that name.
            #[must_use]
            pub fn parse(name: &str) -> Option<Self> {
                Self::ALL.iter().copied().find(|variant| variant.as_str() == name)
            }

            /// The variant that is stored as this number.
            #[must_use]
            pub fn from_number(number: u8) -> Option<Self> {
                Self::ALL.iter().copied().find(|variant| *variant as u8 == number)
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.as_str())
            }
        }

        impl std::str::FromStr for $name {
            type Err = $crate::consumer::UnknownName;

            fn from_str(name: &str) -> Result<Self, Self::Err> {
                let known = &[$($text),*];
                Self::parse(name).ok_or_else(|| $crate::consumer::UnknownName { name: name.to_owned(), known })
            }
        }
    };
}
use named_enum;

/// A name that is none of an enum's.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{name:?} is not known: use one of {}", .known.join(", "))]
pub struct UnknownName {
    name: String,
    known: &'static [&'static str],
}

named_enum! {
    /// Where a consumer starts.
    Start {
        /// After the newest change.
        #[default]
        Now = 1, "now";
        /// At the oldest change that the changelog still has.
        Begin = 2, "begin";
        /// With the current rows, and every change from then on.
        Initial = 3, "initial";
    }
}

named_enum! {
    /// What happens when a shard's unacknowledged changes exceed `storage.change_bytes_max`.
    BacklogPolicy {
        /// The consumer is marked lost, and writes go on.
        Lose = 1, "lose";
        /// The shard refuses writes until the consumer catches up.
        #[default]
        Refuse = 2, "refuse";
    }
}

named_enum! {
    /// What kind of receiver a sink is.
    SinkKind {
        /// Signed HTTP requests.
        #[default]
        Webhook = 1, "webhook";
        /// Files of JSON Lines, in a directory or in S3.
        Files = 2, "files";
        /// A Kafka topic.
        Kafka = 3, "kafka";
        /// An AMQP exchange, as RabbitMQ has.
        Amqp = 4, "amqp";
        /// A PostgreSQL table.
        Postgres = 5, "postgres";
    }
}

/// The settings of a consumer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerSpec {
    /// Unique in the cluster.
    pub name: String,
    /// The keyspace whose changes it gets.
    pub keyspace: String,
    /// Only keys with this prefix; empty for all.
    pub prefix: Bytes,
    /// Where its run starts.
    pub start: Start,
    /// The sink of the nodes' configuration that gets the events. Without one, programs fetch them.
    pub sink: Option<String>,
    /// The keyspace for events that the sink rejects. Without one, such an event stops its shard.
    pub dead_letter: Option<String>,
    /// `None` is `refuse`. A status always has it.
    pub on_full: Option<BacklogPolicy>,
    /// Whether it is created paused. A status never has it.
    pub start_paused: bool,
}

impl ConsumerSpec {
    /// A consumer of every key, from now, without a sink.
    #[must_use]
    pub fn new(name: impl Into<String>, keyspace: impl Into<String>) -> Self {
        ConsumerSpec { name: name.into(), keyspace: keyspace.into(), ..ConsumerSpec::default() }
    }

    /// Checks the rules that need no cluster.
    ///
    /// # Errors
    /// [`AdminError::Invalid`], with the field at fault.
    pub fn validate(&self) -> Result<(), AdminError> {
        let invalid = |field, problem: String| Err(AdminError::Invalid { field, problem });
        if let Some(problem) = name_problem(&self.name) {
            return invalid("name", problem);
        }
        if let Some(problem) = self.sink.as_deref().and_then(name_problem) {
            return invalid("sink", problem);
        }
        if self.prefix.len() > KEY_BYTES_MAX {
            let problem = format!("it has {} bytes, and no key has more than {KEY_BYTES_MAX}", self.prefix.len());
            return invalid("prefix", problem);
        }
        if self.dead_letter.is_some() && self.sink.is_none() {
            return invalid("dead_letter", "only a sink rejects events: name a sink, or leave this out".to_owned());
        }
        if self.dead_letter.as_ref() == Some(&self.keyspace) {
            return invalid(
                "dead_letter",
                "rejected events would be delivered again: name another keyspace".to_owned(),
            );
        }
        Ok(())
    }
}

/// Why this cannot be the name of a consumer or a sink, if it cannot. A valid name is safe in a path and in a header.
#[must_use]
pub fn name_problem(name: &str) -> Option<String> {
    let is_valid = name.len() <= CONSUMER_NAME_BYTES_MAX
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.chars().all(|char| char.is_ascii_alphanumeric() || char == '-' || char == '_');
    if is_valid {
        return None;
    }
    Some(format!(
        "use 1 to {CONSUMER_NAME_BYTES_MAX} ASCII letters, digits, '-' and '_', starting with a letter or a digit"
    ))
}

/// Why a call on a consumer failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum ConsumerError {
    /// Rejected before execution.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// The cluster map could not be read or changed.
    #[error(transparent)]
    Admin(#[from] AdminError),
    /// A shard could not be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A shard could not log a command.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// No consumer has that name.
    #[error("there is no consumer {name:?}: `kvctl consumer list` shows those that exist")]
    NotFound {
        /// The requested name.
        name: String,
    },
    /// Changes were trimmed before the consumer acknowledged them.
    #[error(
        "consumer {name:?} is lost: shard {shard} no longer has changes that it had not acknowledged. Start it again \
         with `kvctl consumer reset {name} --from initial`"
    )]
    Lost {
        /// The consumer.
        name: String,
        /// A shard that lost changes.
        shard: ShardId,
    },
    /// The consumer's keyspace was dropped.
    #[error("the keyspace of consumer {name:?} was dropped: undrop the keyspace, or drop the consumer")]
    KeyspaceDropped {
        /// The consumer.
        name: String,
    },
    /// A program called a consumer whose events go to a sink.
    #[error("consumer {name:?} delivers to the sink {sink:?}: create another consumer to fetch the changes")]
    HasSink {
        /// The consumer.
        name: String,
        /// Its sink.
        sink: String,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_spec_names_its_field() {
        let field = |change: fn(&mut ConsumerSpec)| {
            let mut spec = ConsumerSpec::new("mailer", "orders");
            change(&mut spec);
            match spec.validate() {
                Err(AdminError::Invalid { field, .. }) => field,
                _ => "",
            }
        };
        assert_eq!(field(|_| {}), "");
        assert_eq!(field(|spec| spec.name.clear()), "name");
        assert_eq!(field(|spec| spec.name = "../x".into()), "name");
        assert_eq!(field(|spec| spec.sink = Some("http://x".into())), "sink");
        assert_eq!(field(|spec| spec.prefix = vec![0; KEY_BYTES_MAX + 1].into()), "prefix");
        assert_eq!(field(|spec| spec.dead_letter = Some("dead".into())), "dead_letter");
    }

    #[test]
    fn unknown_name_lists_the_known_ones() {
        assert_eq!("initial".parse(), Ok(Start::Initial));
        let error = "later".parse::<Start>().unwrap_err();
        assert_eq!(error.to_string(), "\"later\" is not known: use one of now, begin, initial");
    }
}
