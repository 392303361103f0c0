//! `jepsen-planted`: `jepsen` built with planted bugs. It has its own name so that it is neither mistaken for the
//! normal binary nor overwrites it.

#[path = "../main.rs"]
mod program;

fn main() -> anyhow::Result<std::process::ExitCode> {
    program::main()
}
