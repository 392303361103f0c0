//! Configuration errors of `kvd`: each is one line and exit code 2, before anything is written.

use crate::cluster::kvd;
use std::{fs, os::unix::fs::PermissionsExt as _, process::Output};

/// Runs `kvd --print-config` over a configuration.
fn print_config(text: &str, environment: &[(&str, &str)]) -> Output {
    let root = tempfile::tempdir().unwrap();
    let file = root.path().join("node.toml");
    fs::write(&file, text).unwrap();
    let mut command = kvd();
    command.arg("--config").arg(file).arg("--print-config").envs(environment.iter().copied());
    command.output().unwrap()
}

/// Returns the error message for a configuration that must be rejected.
fn config_error(text: &str, environment: &[(&str, &str)]) -> String {
    let output = print_config(text, environment);
    let message = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2), "{message}");
    assert!(output.stdout.is_empty());
    assert!(message.starts_with("kvd: ") && message.matches('\n').count() == 1, "not one line: {message:?}");
    message
}

#[test]
fn unknown_field_is_rejected_with_suggestion() {
    let message = config_error("[node]\nlisten_clinet = \"127.0.0.1:1\"\n", &[]);
    assert!(message.contains("unknown field node.listen_clinet: did you mean node.listen_client?"), "{message}");
}

#[test]
fn unknown_unit_is_rejected_with_field_and_fix() {
    let message = config_error("[storage]\nlow_water = \"5 megs\"\n", &[]);
    assert!(message.contains("storage.low_water \"5 megs\" has the unknown unit \"megs\""), "{message}");
    assert!(message.contains("write \"64MiB\""), "{message}");
}

#[test]
fn unknown_environment_override_is_rejected_with_suggestion() {
    let message = config_error("", &[("KV__RAFT__HEARTBEET", "1s")]);
    assert!(message.contains("KV__RAFT__HEARTBEET names no field: did you mean KV__RAFT__HEARTBEAT?"), "{message}");
}

#[test]
fn non_loopback_address_is_rejected_without_insecure() {
    let message = config_error("[node]\nlisten_client = \"0.0.0.0:7101\"\n", &[]);
    assert!(message.contains("node.listen_client 0.0.0.0:7101 is not a loopback address"), "{message}");
    assert!(print_config("[node]\nlisten_client = \"0.0.0.0:7101\"\ninsecure = true\n", &[]).status.success());
}

#[test]
fn read_level_of_the_other_mode_is_rejected() {
    let carts = "[[keyspaces]]\nname = \"carts\"\nmode = \"ap\"\nread_level = \"linearizable\"\n";
    let message = config_error(carts, &[]);
    assert!(message.contains("which ap keyspaces do not have"), "{message}");
}

#[test]
fn missing_file_and_unknown_flag_are_rejected() {
    let output = kvd().args(["--config", "/nowhere/node.toml"]).output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    let message = String::from_utf8(output.stderr).unwrap();
    assert!(message.contains("cannot read the configuration file /nowhere/node.toml"), "{message}");
    assert_eq!(kvd().arg("--confg").output().unwrap().status.code(), Some(2));
}

#[test]
fn print_config_shows_defaults_and_overrides() {
    let output = print_config("[raft]\nelection_min = \"900ms\"\n", &[("KV__RAFT__HEARTBEAT", "123ms")]);
    assert!(output.status.success());
    let printed = String::from_utf8(output.stdout).unwrap();
    for line in
        ["heartbeat = \"123ms\"", "election_min = \"900ms\"", "election_max = \"1500ms\"", "low_water = \"256MiB\""]
    {
        assert!(printed.contains(line), "{line} is missing in:\n{printed}");
    }
    assert!(print_config(&printed, &[]).status.success(), "what is printed can be read");
}

/// Nothing is written to the working directory either.
#[test]
fn invalid_flags_are_rejected() {
    for (arguments, message) in [
        (&["--join", "here"][..], "write host:port"),
        (&["--join", "127.0.0.1:0"], "write host:port"),
        (&["--new-cluster-key", "key", "--join", "a:1"], "cannot be used with"),
        (&["--cluster-kye", "key"], "unexpected argument"),
    ] {
        let root = tempfile::tempdir().unwrap();
        let output = kvd().current_dir(root.path()).args(arguments).output().unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{stderr}");
        assert!(stderr.contains(message), "{stderr}");
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0, "{arguments:?} left something");
    }
}

/// The key is also never printed.
#[test]
fn new_cluster_key_is_owner_only_and_never_overwritten() {
    let root = tempfile::tempdir().unwrap();
    let file = root.path().join("key");
    let make = || kvd().arg("--new-cluster-key").arg(&file).output().unwrap();
    assert!(make().status.success());
    let key = fs::read_to_string(&file).unwrap();
    assert_eq!(key.trim_end().len(), 64);
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let again = make();
    assert_eq!(again.status.code(), Some(1));
    assert!(!String::from_utf8(again.stderr).unwrap().contains(key.trim_end()));
    assert_eq!(fs::read_to_string(&file).unwrap(), key);
}

#[test]
fn print_config_leaves_out_the_key_command() {
    let output = print_config("[encryption]\nkey_command = \"vault read --token hunter2\"\n", &[]);
    let printed = String::from_utf8(output.stdout).unwrap();
    assert!(printed.contains("key_command = \"(not shown)\"") && !printed.contains("hunter2"), "{printed}");
}
