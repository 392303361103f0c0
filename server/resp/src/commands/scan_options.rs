//! The cursor, pattern and options that `SCAN` shares with the scans of elements. Pure.

use super::{integer, keyword};
use crate::reply::{Error, Result, SYNTAX, shown};
use bytes::Bytes;

/// The default `COUNT`. It is this large because opening a scan costs more than reading a hundred keys.
const COUNT_DEFAULT: u64 = 100;
const COUNT_MAX: u64 = 10_000;
const PATTERN_BYTES_MAX: usize = 1 << 10;
const TYPES: [&str; 6] = ["string", "list", "set", "zset", "hash", "stream"];

pub fn check_pattern(pattern: &[u8]) -> Result<()> {
    if pattern.len() > PATTERN_BYTES_MAX {
        return Err(Error::new(format!("a pattern has at most {PATTERN_BYTES_MAX} bytes: use a shorter one")));
    }
    Ok(())
}

pub fn parse_cursor(argument: &Bytes) -> Result<u64> {
    shown(argument).parse().map_err(|_| Error::fixed("invalid cursor"))
}

/// The options of `SCAN`, `HSCAN`, `SSCAN` and `ZSCAN`.
pub struct Options<'a> {
    pub pattern: &'a [u8],
    pub count: u64,
    /// `NOVALUES` or `NOSCORES`.
    pub is_names_only: bool,
    pub wanted_type: Option<&'static str>,
}

impl<'a> Options<'a> {
    pub fn parse(command: &Bytes, arguments: &'a [Bytes]) -> Result<Self> {
        let command = keyword(command);
        let mut options = Options { pattern: b"*", count: COUNT_DEFAULT, is_names_only: false, wanted_type: None };
        let mut arguments = arguments.iter();
        while let Some(option) = arguments.next() {
            match (keyword(option).as_str(), command.as_str()) {
                ("match", _) => options.pattern = &arguments.next().ok_or(SYNTAX)?[..],
                ("count", _) => match integer(arguments.next().ok_or(SYNTAX)?)? {
                    count @ 1.. => options.count = COUNT_MAX.min(count as u64),
                    _ => return Err(SYNTAX),
                },
                ("type", "scan") => {
                    let name = arguments.next().ok_or(SYNTAX)?;
                    let known = TYPES.into_iter().find(|known| name.eq_ignore_ascii_case(known.as_bytes()));
                    if known.is_none() {
                        return Err(Error::new(format!("unknown type name '{}'", shown(name))));
                    }
                    options.wanted_type = known;
                }
                ("novalues", "hscan") | ("noscores", "zscan") => options.is_names_only = true,
                ("novalues", _) => return Err(Error::fixed("NOVALUES option can only be used in HSCAN")),
                ("noscores", _) => return Err(Error::fixed("NOSCORES option can only be used in ZSCAN")),
                _ => return Err(SYNTAX),
            }
        }
        Ok(options)
    }
}
