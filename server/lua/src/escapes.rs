//! Gives the escapes that Luau refuses the meaning that they have in Lua 5.1. Pure.

/// Removes the backslash of a malformed `\x` or `\u` in quoted strings, where Lua 5.1 sees the letter. Well-formed ones
/// stay escapes: scripts may have built stored keys with them.
pub fn as_in_lua_51(mut source: &[u8]) -> Vec<u8> {
    let mut output = Vec::with_capacity(source.len());
    let mut open_quote = None;
    while let Some(&first) = source.first() {
        let length = match (open_quote, source) {
            (Some(_), [b'\\', escape @ ..]) if is_malformed(escape) => {
                source = &source[1..];
                1
            }
            (Some(_), [b'\\', _, ..]) => 2,
            (Some(quote), _) if quote == first => {
                open_quote = None;
                1
            }
            (None, [b'"' | b'\'', ..]) => {
                open_quote = Some(first);
                1
            }
            (None, [b'-', b'-', comment @ ..]) => {
                let line_length = || comment.iter().take_while(|byte| !matches!(byte, b'\n' | b'\r')).count();
                2 + long_bracket_length(comment).unwrap_or_else(line_length)
            }
            (None, _) => long_bracket_length(source).unwrap_or(1),
            (Some(_), _) => 1,
        };
        output.extend_from_slice(&source[..length]);
        source = &source[length..];
    }
    output
}

/// `escape` is the text after a backslash.
fn is_malformed(escape: &[u8]) -> bool {
    match escape {
        [b'x', high, low, ..] => !high.is_ascii_hexdigit() || !low.is_ascii_hexdigit(),
        [b'u', b'{', digit, ..] => !digit.is_ascii_hexdigit(),
        [b'x' | b'u', ..] => true,
        _ => false,
    }
}

/// The length of the `[[...]]` or `[==[...]==]` that `text` starts with.
fn long_bracket_length(text: &[u8]) -> Option<usize> {
    let level = bracket_level(text, b'[')?;
    let end = (0..text.len()).find(|at| bracket_level(&text[*at..], b']') == Some(level));
    Some(end.map_or(text.len(), |at| at + level + 2))
}

/// The number of equals signs between the two brackets that `text` starts with.
fn bracket_level(text: &[u8], bracket: u8) -> Option<usize> {
    let rest = text.strip_prefix(&[bracket])?;
    let level = rest.iter().take_while(|byte| **byte == b'=').count();
    if rest.get(level) == Some(&bracket) { Some(level) } else { None }
}
