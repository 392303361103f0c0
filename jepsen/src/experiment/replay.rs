//! The command that repeats a run.
//!
//! **Invariant.** An experiment from a file is repeated from a copy in the run's directory, so that later edits of the
//! file do not change what the command runs.

use super::{command::RunArgs, spec::Experiment};
use crate::real::{directory::REPLAY, network::NetworkKind};
use anyhow::{Context, Result};
use std::{fs, path::Path};

/// The arguments of `jepsen` that repeat a run, quoted for a shell. `file_text` is `None` for a built-in experiment.
pub fn arguments(
    args: &RunArgs,
    experiment: &Experiment,
    seed: u64,
    file_text: Option<&str>,
    directory: &Path,
) -> Result<String> {
    let name = match file_text {
        Some(text) => {
            let copy = directory.join(REPLAY);
            fs::write(&copy, text).with_context(|| copy.display().to_string())?;
            quote_path(&copy)?
        }
        None => experiment.name.clone(),
    };
    let seconds = experiment.length.as_secs();
    let mut line = format!("run {name} --seed {seed} --seconds {seconds} --nodes {}", experiment.nodes);
    for (flag, path) in [("--kvd", &args.kvd), ("--shim", &args.shim)] {
        if let Some(path) = path {
            line.push_str(&format!(" {flag} {}", quote_path(path)?));
        }
    }
    match args.network {
        NetworkKind::Auto => {}
        NetworkKind::Namespaces => line.push_str(" --network namespaces"),
        NetworkKind::Proxies => line.push_str(" --network proxies"),
    }
    if args.is_secure {
        line.push_str(" --secure");
    }
    Ok(line)
}

/// This program as it was called, which need not be on the `PATH`.
pub fn program() -> String {
    match std::env::args_os().next() {
        Some(called) => quote(&called.to_string_lossy()),
        None => "jepsen".to_owned(),
    }
}

fn quote_path(path: &Path) -> Result<String> {
    Ok(quote(&std::path::absolute(path)?.to_string_lossy()))
}

fn quote(word: &str) -> String {
    if word.chars().all(|character| character.is_ascii_alphanumeric() || "/._-".contains(character)) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', "'\\''"))
}
