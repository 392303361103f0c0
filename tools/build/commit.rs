//! Names the commit for `kvd` and `kvctl`, whose build scripts include this file.

use std::{env, process::Command};

/// Sets `KVORUM_COMMIT` for a release build from a checkout, unless the caller has. Other builds get it from `./dev`,
/// because a build script that follows the commit would rebuild all tests of its package after each one.
pub fn name_commit() {
    if env::var("PROFILE").is_ok_and(|profile| profile != "release") {
        println!("cargo:rerun-if-changed=build.rs");
        return;
    }
    println!("cargo:rerun-if-env-changed=KVORUM_COMMIT");
    if env::var_os("KVORUM_COMMIT").is_none()
        && let Some(commit) = git(&["rev-parse", "--short=8", "HEAD"])
        && let Some(log) = git(&["rev-parse", "--git-path", "logs/HEAD"])
    {
        println!("cargo:rerun-if-changed={log}");
        println!("cargo:rustc-env=KVORUM_COMMIT={commit}");
    }
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
