//! String predicates: comparisons, `in` and `like` against constants.
//!
//! **Invariant.** A predicate depends on one string only, so it can be evaluated once per dictionary entry instead of
//! once per row.

use super::Comparison;

/// A predicate on a string.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StringPredicate {
    /// Compares byte by byte.
    Compare(Comparison, String),
    /// Equals one of these strings.
    In(Vec<String>),
    /// Matches a pattern: `%` any text, `_` any one character.
    Like {
        /// The pattern.
        pattern: String,
        /// Whether matching is case-insensitive.
        ignores_case: bool,
    },
}

impl StringPredicate {
    /// Whether `text` passes.
    #[must_use]
    pub fn holds(&self, text: &str) -> bool {
        match self {
            StringPredicate::Compare(operator, other) => operator.holds(text.cmp(other)),
            StringPredicate::In(list) => list.iter().any(|other| other == text),
            StringPredicate::Like { pattern, ignores_case: false } => matches(pattern, text),
            StringPredicate::Like { pattern, ignores_case: true } => {
                matches(&pattern.to_lowercase(), &text.to_lowercase())
            }
        }
    }
}

/// Greedy matching that backtracks only to the last `%`, so it takes O(text × pattern) for any pattern.
fn matches(pattern: &str, text: &str) -> bool {
    let pattern: Vec<char> = pattern.chars().collect();
    let text: Vec<char> = text.chars().collect();
    let mut at = 0;
    let mut in_text = 0;
    let mut resume: Option<(usize, usize)> = None;
    while in_text < text.len() {
        match pattern.get(at) {
            Some('%') => {
                resume = Some((at + 1, in_text));
                at += 1;
            }
            Some('_') => (at, in_text) = (at + 1, in_text + 1),
            Some(letter) if *letter == text[in_text] => (at, in_text) = (at + 1, in_text + 1),
            _ => match resume {
                Some((after, from)) => {
                    resume = Some((after, from + 1));
                    at = after;
                    in_text = from + 1;
                }
                None => return false,
            },
        }
    }
    pattern[at..].iter().all(|letter| *letter == '%')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_sql() {
        for (pattern, text, is_match) in [
            ("N%", "N14228", true),
            ("N%", "M", false),
            ("%8", "N14228", true),
            ("%42%", "N14228", true),
            ("_FK", "JFK", true),
            ("_", "", false),
            ("%", "", true),
            ("a%b%c", "axxbyybzc", true),
            ("a%b%c", "axxbyybz", false),
            ("gr_ß", "grüß", true),
        ] {
            assert_eq!(matches(pattern, text), is_match, "{pattern} {text}");
        }
        assert!(StringPredicate::Like { pattern: "jF%".to_owned(), ignores_case: true }.holds("JFK"));
        assert!(StringPredicate::Compare(Comparison::Less, "K".to_owned()).holds("JFK"));
        assert!(StringPredicate::In(vec!["A".to_owned(), "B".to_owned()]).holds("B"));
    }

    #[test]
    fn pathological_pattern_is_not_exponential() {
        assert!(!matches(&"%a".repeat(40), &"a".repeat(39)));
        assert!(!matches(&format!("{}b", "%a".repeat(40)), &"a".repeat(2_000)));
    }
}
