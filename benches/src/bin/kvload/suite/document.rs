//! The part of a document that belongs to a suite: between two marks, and nothing else is touched.
//!
//! ```text
//!   <!-- kvload quick: begin -->   whatever the last run gave   <!-- kvload quick: end -->
//! ```

use anyhow::{Context as _, Result};

fn markers(suite: &str) -> [String; 2] {
    ["begin", "end"].map(|which| format!("<!-- kvload {suite}: {which} -->"))
}

/// Where the suite's part begins and ends in the text.
fn section_range(text: &str, suite: &str) -> Result<(usize, usize)> {
    let [begin, end] = markers(suite);
    let found = text.find(&begin).map(|at| at + begin.len()).and_then(|at| Some((at, at + text[at..].find(&end)?)));
    found.with_context(|| format!("it has no place for this suite: write {begin} and {end} where it belongs"))
}

/// Says so if the text has no place for the suite.
pub fn check(text: &str, suite: &str) -> Result<()> {
    section_range(text, suite).map(drop)
}

/// The text with another part.
pub fn replace_section(text: &str, suite: &str, part: &str) -> Result<String> {
    let (begin, end) = section_range(text, suite)?;
    Ok(format!("{}\n\n{}\n\n{}", &text[..begin], part.trim(), &text[end..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_section_between_the_markers_changes() {
        let text = "# A\n\n<!-- kvload quick: begin -->\nold\n<!-- kvload quick: end -->\n\n## B\n";
        let new = replace_section(text, "quick", "new\n").unwrap();
        assert_eq!(new, "# A\n\n<!-- kvload quick: begin -->\n\nnew\n\n<!-- kvload quick: end -->\n\n## B\n");
        assert_eq!(replace_section(&new, "quick", "new").unwrap(), new);
        assert!(check(text, "full").unwrap_err().to_string().contains("kvload full: begin"));
    }
}
