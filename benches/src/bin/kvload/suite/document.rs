//! Replaces a suite's section of a document, between `<!-- kvload NAME: begin -->` and `<!-- kvload NAME: end -->`. The
//! rest is left untouched.

use anyhow::{Context as _, Result};

fn markers(suite: &str) -> [String; 2] {
    ["begin", "end"].map(|which| format!("<!-- kvload {suite}: {which} -->"))
}

/// The byte range between the suite's markers.
fn section_range(text: &str, suite: &str) -> Result<(usize, usize)> {
    let [begin, end] = markers(suite);
    let found = text.find(&begin).map(|at| at + begin.len()).and_then(|at| Some((at, at + text[at..].find(&end)?)));
    found.with_context(|| format!("no section for this suite: add {begin} and {end} where it belongs"))
}

/// Fails if the text has no section for the suite.
pub fn check(text: &str, suite: &str) -> Result<()> {
    section_range(text, suite).map(drop)
}

/// Returns the text with the suite's section replaced.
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
