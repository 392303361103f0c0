//! Generates plausible user input from fuzzer bytes, deterministically.
//!
//! Random bytes rarely form a duration or a JSON line, so an input is used twice: as text, and as a sequence of tokens,
//! one per byte.

/// The input as text, and as a sequence of `pieces`.
pub fn texts(pieces: &[&str], input: &[u8]) -> [String; 2] {
    let row = input.iter().map(|byte| pieces[usize::from(*byte) % pieces.len()]).collect();
    [String::from_utf8_lossy(input).into_owned(), row]
}

/// Mutates a line. Every three input bytes give one edit: its position, kind and byte.
pub fn mutate(line: &str, input: &[u8]) -> Vec<u8> {
    let mut bytes = line.as_bytes().to_vec();
    for edit in input.as_chunks::<3>().0 {
        let at = usize::from(edit[0]) % (bytes.len() + 1);
        match edit[1] % 4 {
            0 => bytes.insert(at, edit[2]),
            1 => bytes.truncate(at.max(1)),
            _ if at == bytes.len() => bytes.push(edit[2]),
            2 => drop(bytes.remove(at)),
            _ => bytes[at] = edit[2],
        }
    }
    bytes
}

#[test]
fn output_depends_only_on_input() {
    assert_eq!(texts(&["5", "ms"], &[2, 1]), ["\u{2}\u{1}".to_owned(), "5ms".to_owned()]);
    assert_eq!(mutate("abc", &[]), b"abc");
    assert_eq!(mutate("abc", &[1, 0, b'x', 0, 3, b'y', 4, 2, b'!', 2, 1, 0]), b"yx");
}
