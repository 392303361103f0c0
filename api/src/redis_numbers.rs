//! The numbers under which Redis clients select a keyspace.

use crate::limits::REDIS_DATABASES_MAX;
use std::{collections::BTreeSet, fmt};

/// The Redis database numbers of one keyspace. Its text is `off`, a number, or several with commas between them.
///
/// ```
/// use kvorum_api::{KeyspaceOptions, RedisNumbers};
///
/// let options = KeyspaceOptions::default().redis_db(2);
/// assert_eq!(options.redis_db, RedisNumbers::parse("2"));
/// assert_eq!(RedisNumbers::default().to_string(), "off");
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RedisNumbers(pub BTreeSet<u32>);

impl RedisNumbers {
    /// `None` unless every number is below [`REDIS_DATABASES_MAX`].
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        if text == "off" {
            return Some(RedisNumbers::default());
        }
        let number = |text: &str| text.parse().ok().filter(|number| *number < REDIS_DATABASES_MAX);
        text.split(',').map(number).collect::<Option<_>>().map(RedisNumbers)
    }
}

impl From<u32> for RedisNumbers {
    fn from(number: u32) -> Self {
        RedisNumbers(BTreeSet::from([number]))
    }
}

impl fmt::Display for RedisNumbers {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return formatter.write_str("off");
        }
        let numbers: Vec<String> = self.0.iter().map(ToString::to_string).collect();
        formatter.write_str(&numbers.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_has_one_spelling_and_only_numbers_within_the_limit() {
        assert_eq!(RedisNumbers::parse("1023,0,0").unwrap().to_string(), "0,1023");
        for text in ["", "1024", "-1", "1,", "1 2", "off,1", "one"] {
            assert_eq!(RedisNumbers::parse(text), None, "{text}");
        }
    }
}
