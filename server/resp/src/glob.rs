//! Redis's glob patterns: `*`, `?`, `[a-z]`, `[^a]` and `\`. Pure.

/// Takes at most the product of the two lengths in time, because only the last star is ever retried.
pub fn matches(mut pattern: &[u8], mut text: &[u8]) -> bool {
    let mut last_star: Option<(&[u8], &[u8])> = None;
    while let [byte, rest @ ..] = text {
        if let [b'*', after @ ..] = pattern {
            pattern = after;
            last_star = Some((after, text));
        } else if let Some(after) = match_one(pattern, *byte) {
            pattern = after;
            text = rest;
        } else if let Some((after, [_, retried @ ..])) = last_star {
            pattern = after;
            text = retried;
            last_star = Some((after, retried));
        } else {
            return false;
        }
    }
    pattern.iter().all(|byte| *byte == b'*')
}

/// The bytes that every match starts with.
pub fn literal_prefix(mut pattern: &[u8]) -> Vec<u8> {
    let mut prefix = Vec::new();
    loop {
        match pattern {
            [] | [b'*' | b'?' | b'[', ..] => return prefix,
            [b'\\', literal, rest @ ..] | [literal, rest @ ..] => {
                prefix.push(*literal);
                pattern = rest;
            }
        }
    }
}

/// The rest of the pattern, if its first element matches `byte`.
fn match_one(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let (is_negated, mut class) = match pattern {
        [] => return None,
        [b'?', rest @ ..] => return Some(rest),
        [b'[', b'^', class @ ..] => (true, class),
        [b'[', class @ ..] => (false, class),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => return if *literal == byte { Some(rest) } else { None },
    };
    let mut is_member = false;
    loop {
        let (from, to, rest) = match class {
            [b']', rest @ ..] | rest @ [] => return if is_member == is_negated { None } else { Some(rest) },
            [b'\\', literal, rest @ ..] => (literal, literal, rest),
            [from, b'-', to, rest @ ..] => (from, to, rest),
            [literal, rest @ ..] => (literal, literal, rest),
        };
        is_member |= (*from.min(to)..=*from.max(to)).contains(&byte);
        class = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_every_match_starts_with_the_literal_prefix() {
        bolero::check!().with_iterations(5_000).with_max_len(16).for_each(|input: &[u8]| {
            let input: Vec<u8> = input.iter().map(|byte| b"ab*?[]^-\\"[usize::from(*byte) % 9]).collect();
            for (pattern, text) in (0..=input.len()).map(|at| input.split_at(at)) {
                assert!(!matches(pattern, text) || text.starts_with(&literal_prefix(pattern)));
            }
        });
    }
}
