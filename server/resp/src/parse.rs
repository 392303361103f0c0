//! The incremental parser of commands: RESP arrays of bulk strings, and inline commands.
//!
//! **Invariant.** Memory is allocated for bytes that have arrived, never for a length that was only announced.

use bytes::{Buf as _, Bytes, BytesMut};
use kvorum_api::limits::VALUE_BYTES_CEILING;
use std::ops::Range;

/// Room for an `MSET` of as many keys as a transaction takes.
pub const ARGUMENTS_MAX: usize = 1 << 18;
/// Room for a value of the largest size, and for one to compare with.
pub const COMMAND_BYTES_MAX: usize = 2 * VALUE_BYTES_CEILING + INLINE_BYTES_MAX;
const INLINE_BYTES_MAX: usize = 64 << 10;
/// A marker, a 64-bit number and the line end.
const LENGTH_LINE_BYTES_MAX: usize = 23;

/// Input after which the start of the next command cannot be found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    #[error("invalid multibulk length")]
    Count,
    #[error("invalid bulk length")]
    Length,
    #[error("expected '$', got '{}'", .0.escape_ascii())]
    NotBulk(u8),
    #[error("invalid CRLF in request")]
    LineEnd,
    #[error("too big inline request")]
    InlineTooLong,
    #[error("unbalanced quotes in request")]
    Quotes,
    #[error("a command has at most {ARGUMENTS_MAX} arguments: send several commands")]
    TooManyArguments,
    #[error("an argument has at most 16 MiB, and a command 32 MiB: split the value or the command")]
    TooLarge,
    /// HTTP is refused, because a web page can make a browser send a request whose body holds commands.
    #[error("this port speaks the Redis protocol: send HTTP to node.listen_http")]
    Http,
}

/// How far the command at the start of the buffer has been read.
#[derive(Debug, Default)]
pub struct Parser {
    position: usize,
    /// The announced number of arguments; 0 before the array's header.
    count: usize,
    arguments: Vec<Range<usize>>,
}

impl Parser {
    /// Removes the next complete command from `input`. It has at least one argument, its name.
    pub fn next(&mut self, input: &mut BytesMut) -> Result<Option<Vec<Bytes>>, ParseError> {
        while self.count == 0 {
            match input.first() {
                None => return Ok(None),
                Some(b'*') => {
                    let Some((count, end)) = length_line(input, 0, ParseError::Count)? else { return Ok(None) };
                    match usize::try_from(count) {
                        Ok(0) | Err(_) => input.advance(end),
                        Ok(count) if count > ARGUMENTS_MAX => return Err(ParseError::TooManyArguments),
                        Ok(count) => {
                            self.count = count;
                            self.position = end;
                        }
                    }
                }
                Some(_) => match self.inline(input)? {
                    Some(words) if words.is_empty() => {}
                    command => return Ok(command),
                },
            }
        }
        while self.arguments.len() < self.count {
            let Some(argument) = bulk(input, self.position)? else { return Ok(None) };
            self.position = argument.end + 2;
            self.arguments.push(argument);
        }
        let frame = input.split_to(self.position).freeze();
        let command = self.arguments.drain(..).map(|range| frame.slice(range)).collect();
        self.count = 0;
        self.position = 0;
        self.arguments.shrink_to(64);
        Ok(Some(command))
    }

    /// The memory that the parser holds besides the input.
    pub fn bytes(&self) -> usize {
        self.arguments.capacity() * size_of::<Range<usize>>()
    }

    fn inline(&mut self, input: &mut BytesMut) -> Result<Option<Vec<Bytes>>, ParseError> {
        let searched = &input[self.position..input.len().min(INLINE_BYTES_MAX)];
        let Some(offset) = searched.iter().position(|byte| *byte == b'\n') else {
            self.position += searched.len();
            return if self.position < INLINE_BYTES_MAX { Ok(None) } else { Err(ParseError::InlineTooLong) };
        };
        let line = input.split_to(std::mem::take(&mut self.position) + offset + 1);
        let words = split_words(&line).ok_or(ParseError::Quotes)?;
        let is_http = match &words[..] {
            [_, _, version] if version.starts_with(b"HTTP/1.") => true,
            [first, ..] => first.eq_ignore_ascii_case(b"post") || first.eq_ignore_ascii_case(b"host:"),
            [] => false,
        };
        if is_http { Err(ParseError::Http) } else { Ok(Some(words)) }
    }
}

/// Parses an integer as Redis does: in decimal, without a plus sign, leading zeros or spaces.
pub fn integer(text: &[u8]) -> Option<i64> {
    match text {
        [b'0'] => Some(0),
        [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..] if text.len() <= 20 => str::from_utf8(text).ok()?.parse().ok(),
        _ => None,
    }
}

/// The number after the marker at `start`, and where its line ends.
fn length_line(input: &[u8], start: usize, invalid: ParseError) -> Result<Option<(i64, usize)>, ParseError> {
    let line = &input[start..input.len().min(start + LENGTH_LINE_BYTES_MAX)];
    let Some(end) = line.iter().position(|byte| *byte == b'\n') else {
        return if line.len() < LENGTH_LINE_BYTES_MAX { Ok(None) } else { Err(invalid) };
    };
    let number = line[1..end].strip_suffix(b"\r").and_then(integer).ok_or(invalid)?;
    Ok(Some((number, start + end + 1)))
}

/// The contents of the bulk string at `start`.
fn bulk(input: &[u8], start: usize) -> Result<Option<Range<usize>>, ParseError> {
    match input.get(start) {
        None => return Ok(None),
        Some(b'$') => {}
        Some(other) => return Err(ParseError::NotBulk(*other)),
    }
    let Some((length, start)) = length_line(input, start, ParseError::Length)? else { return Ok(None) };
    let length = usize::try_from(length).map_err(|_| ParseError::Length)?;
    if length > VALUE_BYTES_CEILING || start + length > COMMAND_BYTES_MAX {
        return Err(ParseError::TooLarge);
    }
    match input.get(start + length..start + length + 2) {
        None => Ok(None),
        Some(b"\r\n") => Ok(Some(start..start + length)),
        Some(_) => Err(ParseError::LineEnd),
    }
}

/// Splits a line at spaces outside quotes; `None` if a quote is not closed, or is followed by more of its word.
fn split_words(mut line: &[u8]) -> Option<Vec<Bytes>> {
    let mut words = Vec::new();
    while !line.trim_ascii_start().is_empty() {
        line = line.trim_ascii_start();
        let plain = line.iter().take_while(|byte| !byte.is_ascii_whitespace() && !b"\"'".contains(byte)).count();
        let mut word = line[..plain].to_vec();
        line = match &line[plain..] {
            [quote @ (b'"' | b'\''), rest @ ..] => unquote(*quote, rest, &mut word)?,
            rest => rest,
        };
        words.push(word.into());
    }
    Some(words)
}

/// Appends the text up to the closing quote to `word`, and returns what follows it.
fn unquote<'a>(quote: u8, mut text: &'a [u8], word: &mut Vec<u8>) -> Option<&'a [u8]> {
    let hex = |digit: &u8| char::from(*digit).to_digit(16);
    loop {
        let (byte, length) = match (quote, text) {
            (b'"', [b'\\', b'x', high, low, ..]) if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => {
                ((hex(high)? * 16 + hex(low)?) as u8, 4)
            }
            (b'"', [b'\\', escaped, ..]) => {
                let control = b"nrtba".iter().position(|letter| letter == escaped);
                (control.map_or(*escaped, |index| b"\n\r\t\x08\x07"[index]), 2)
            }
            (b'\'', [b'\\', b'\'', ..]) => (b'\'', 2),
            (_, [byte, rest @ ..]) if *byte == quote => {
                let ends_word = rest.first().is_none_or(u8::is_ascii_whitespace);
                return if ends_word { Some(rest) } else { None };
            }
            (_, [byte, ..]) => (*byte, 1),
            (_, []) => return None,
        };
        word.push(byte);
        text = &text[length..];
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::mutate::raw_and_mutated;

    const VALID: &[u8] = b"*3\r\n$3\r\nSET\r\n$0\r\n\r\n$4\r\na\r\nb\r\n*0\r\n\r\necho \"a\\x41\\n\" 'b\\'' c\n";

    fn parse(bytes: &[u8], piece: usize) -> (Vec<Vec<Bytes>>, Option<ParseError>) {
        let mut parser = Parser::default();
        let mut input = BytesMut::new();
        let mut commands = Vec::new();
        for piece in bytes.chunks(piece) {
            input.extend_from_slice(piece);
            loop {
                match parser.next(&mut input) {
                    Ok(Some(command)) => commands.push(command),
                    Ok(None) => break,
                    Err(error) => return (commands, Some(error)),
                }
            }
        }
        (commands, None)
    }

    #[test]
    fn arrays_and_inline_commands_are_parsed() {
        let expected = [vec!["SET", "", "a\r\nb"], vec!["echo", "aA\n", "b'", "c"]];
        let expected = expected.map(|words| words.into_iter().map(Bytes::from).collect::<Vec<_>>());
        assert_eq!(parse(VALID, 1), (expected.to_vec(), None));
    }

    #[test]
    fn fuzz_result_does_not_depend_on_how_input_is_split() {
        bolero::check!().with_iterations(5_000).with_max_len(120).for_each(|input: &[u8]| {
            for bytes in raw_and_mutated(VALID, input) {
                let (commands, error) = parse(&bytes, usize::MAX);
                assert!(commands.iter().all(|command| !command.is_empty()));
                assert!(commands.iter().flatten().map(Bytes::len).sum::<usize>() <= bytes.len());
                for piece in [1, 7] {
                    assert_eq!(parse(&bytes, piece), (commands.clone(), error));
                }
            }
        });
    }
}
