//! What a restore does about a part of the backup that it cannot give.

use crate::{
    args::RestoreBackup,
    exit::{Usage, print_stderr},
};

/// Fails with `shortfalls`, or warns of them under `--allow-partial`.
pub fn allow(args: &RestoreBackup, shortfalls: &[String]) -> Result<(), Usage> {
    if !args.allow_partial && !shortfalls.is_empty() {
        return Err(Usage(format!("{}. Pass --allow-partial to accept that", shortfalls.join(". Also, "))));
    }
    for shortfall in shortfalls {
        print_stderr(&format!("warning: {shortfall}"));
    }
    Ok(())
}
