//! A compiled script, and the digest that names it.
//!
//! **Invariant.** Bytecode comes only from the compiler: whatever a client sends is parsed as text.

use crate::escapes;
use mlua::chunk::Compiler;
use ring::digest::SHA1_FOR_LEGACY_USE_ONLY;

/// The compiler cannot be interrupted, and its memory is not counted, so its input is bounded.
pub const SOURCE_BYTES_MAX: usize = 256 << 10;
/// Flags about conditions that Kvorum does not have.
const FLAGS_WITHOUT_EFFECT: [&str; 4] = ["allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];

/// A SHA-1 in lower-case hexadecimal.
pub type Digest = [u8; 40];

pub fn digest(bytes: &[u8]) -> Digest {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let mut text = [0; 40];
    let sum = ring::digest::digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes);
    for (pair, byte) in text.as_chunks_mut::<2>().0.iter_mut().zip(sum.as_ref()) {
        pair[0] = DIGITS[usize::from(byte >> 4)];
        pair[1] = DIGITS[usize::from(byte & 15)];
    }
    text
}

#[derive(Debug)]
pub struct Script {
    /// Whether its first line has the flag `no-writes`.
    pub is_read_only: bool,
    pub(crate) digest: Digest,
    pub(crate) bytecode: Vec<u8>,
}

/// Why a source is no script, in the words of the error reply.
#[derive(Debug, PartialEq, Eq)]
pub struct CompileError(pub String);

impl Script {
    pub fn compile(source: &[u8]) -> Result<Script, CompileError> {
        if source.len() > SOURCE_BYTES_MAX {
            let max = SOURCE_BYTES_MAX >> 10;
            return Err(CompileError(format!("a script has at most {max} KiB: pass data as arguments")));
        }
        let mut body = source;
        let mut is_read_only = false;
        if source.starts_with(b"#!") {
            let Some(end) = source.iter().position(|byte| *byte == b'\n') else {
                return Err(CompileError("Invalid script shebang".to_owned()));
            };
            is_read_only = has_no_writes_flag(&String::from_utf8_lossy(&source[2..end]))?;
            // The line break stays, so that lines keep their numbers.
            body = &source[end..];
        }
        // Optimized code calls built-in functions directly, past the guards of the prelude. A comment such as
        // `--!optimize 2` would set the level, unless a statement precedes it.
        match Compiler::new().set_optimization_level(0).compile(escapes::as_in_lua_51(&[b"do end ", body].concat())) {
            Ok(bytecode) => Ok(Script { is_read_only, digest: digest(source), bytecode }),
            Err(error) => {
                let problem = match error {
                    mlua::Error::SyntaxError { message, .. } => message,
                    other => other.to_string(),
                };
                Err(CompileError(format!("Error compiling script (new function): user_script:{problem}")))
            }
        }
    }

    /// The memory that it holds.
    pub fn bytes(&self) -> usize {
        size_of::<Script>() + self.bytecode.len()
    }
}

fn has_no_writes_flag(shebang: &str) -> Result<bool, CompileError> {
    let mut words = shebang.split_ascii_whitespace();
    let engine = words.next().unwrap_or_default();
    if !engine.eq_ignore_ascii_case("lua") {
        return Err(CompileError(format!("Could not find scripting engine '{engine}'")));
    }
    let mut has_flag = false;
    for option in words {
        let Some(flags) = option.strip_prefix("flags=") else {
            return Err(CompileError(format!("Unknown lua shebang option: {option}")));
        };
        for flag in flags.split_terminator(',') {
            if flag == "no-writes" {
                has_flag = true;
            } else if !FLAGS_WITHOUT_EFFECT.contains(&flag) {
                return Err(CompileError(format!("Unexpected flag in script shebang: {flag}")));
            }
        }
    }
    Ok(has_flag)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comment_cannot_switch_optimization_on() {
        let bytecode = |comment: &str| Script::compile(format!("{comment}\nreturn 1 + 2").as_bytes()).unwrap().bytecode;
        assert_eq!(bytecode("--!optimize 2"), bytecode("--"));
    }
}
