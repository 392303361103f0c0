//! The sandbox in which Redis scripts run: Luau, with the libraries that Redis gives to Lua 5.1.
//!
//! [`Script::compile`] turns source text into bytecode, and [`Sandbox::run`] runs it against a [`Host`], which executes
//! its commands. Both need a thread with a stack of [`STACK_BYTES`].
//!
//! **Invariant.** A script reaches nothing but its host, and leaves nothing that a later script can read.

mod escapes;
mod json;
mod library;
mod limits;
mod msgpack;
mod numbers;
mod sandbox;
mod script;
mod structs;
mod value;

pub use limits::Abort;
pub use sandbox::{Call, Host, LogLevel, Outcome, Sandbox};
pub use script::{CompileError, Digest, SOURCE_BYTES_MAX, Script, digest};
pub use value::{ARGUMENT_BYTES_MAX, REPLY_BYTES_MAX, REPLY_DEPTH_MAX, Value};

/// Enough for the deepest recursion of the parser, the interpreter and the libraries, also without optimization.
pub const STACK_BYTES: usize = 32 << 20;
