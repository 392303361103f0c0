//! Reads the operator's storage keys from a file or a command: one per line, the current one first.
//!
//! **Invariant.** No error contains any of the text that was read.

use crate::config::{Config, StorageKeySource};
use rustix::process::{Pid, Signal, getegid, getgroups, kill_process_group};
use std::{
    fmt,
    fs::File,
    io::{self, Read},
    os::unix::{fs::MetadataExt as _, process::CommandExt as _},
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Stdio},
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

/// Long enough for a key service that is slow; a hanging command must not hang the start.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// More than this is not a list of keys.
const TEXT_BYTES_MAX: u64 = 64 << 10;

/// A key that encrypts the keyring and the other small files.
pub(super) type StorageKey = [u8; 32];

/// The storage keys of a node, the current one first; none if encryption is off. `Debug` does not print them.
#[derive(Clone, Default)]
pub struct StorageKeys(pub(super) Arc<[StorageKey]>);

impl StorageKeys {
    /// Blocks while the command runs.
    ///
    /// # Errors
    /// The configured source gives no key.
    pub fn read(config: &Config) -> Result<Self, StorageKeyError> {
        let keys = config.storage_key.as_ref().map(read).transpose()?;
        Ok(StorageKeys(keys.unwrap_or_default().into()))
    }
}

impl fmt::Debug for StorageKeys {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("StorageKeys(secret)")
    }
}

/// Why there is no storage key.
#[derive(Debug, thiserror::Error)]
pub enum StorageKeyError {
    #[error("storage key {} cannot be read ({why}): correct encryption.key_file", .file.display())]
    Unreadable { file: PathBuf, why: io::Error },
    #[error("storage key {} is accessible to other users: run `chmod 600 {}`", .0.display(), .0.display())]
    InsecurePermissions(PathBuf),
    #[error("{0} must give one key of 64 hexadecimal digits per line: make one with `kvd --new-cluster-key FILE`")]
    Malformed(&'static str),
    #[error("encryption.key_command cannot be run ({0}): it needs /bin/sh, or use encryption.key_file")]
    NotRun(#[from] io::Error),
    #[error("encryption.key_command failed ({0}): correct it, so that it prints the storage key")]
    Failed(ExitStatus),
    #[error("encryption.key_command did not finish within {0:?}: check the service that it gets the key from")]
    TimedOut(Duration),
}

/// Returns at least one key.
fn read(source: &StorageKeySource) -> Result<Vec<StorageKey>, StorageKeyError> {
    let (text, setting) = match source {
        StorageKeySource::File(file) => (read_file(file)?, "encryption.key_file"),
        StorageKeySource::Command(command) => (run(command, COMMAND_TIMEOUT)?, "encryption.key_command"),
    };
    parse(&text).ok_or(StorageKeyError::Malformed(setting))
}

fn parse(text: &[u8]) -> Option<Vec<StorageKey>> {
    let key = |line: &str| {
        let digits: Vec<u8> = line.chars().map(|digit| Some(digit.to_digit(16)? as u8)).collect::<Option<_>>()?;
        (digits.len() == 64).then(|| std::array::from_fn(|at| digits[2 * at] << 4 | digits[2 * at + 1]))
    };
    let keys: Vec<_> = str::from_utf8(text).ok()?.split_whitespace().map(key).collect::<Option<_>>()?;
    (!keys.is_empty()).then_some(keys)
}

fn read_file(path: &Path) -> Result<Vec<u8>, StorageKeyError> {
    let unreadable = |why| StorageKeyError::Unreadable { file: path.to_owned(), why };
    let file = File::open(path).map_err(unreadable)?;
    let metadata = file.metadata().map_err(unreadable)?;
    let text = read_bounded(file).map_err(unreadable)?;
    // Allow access by one of the process's groups: Kubernetes grants access to volumes that way.
    let mut groups = getgroups().unwrap_or_default().into_iter().chain([getegid()]);
    let forbidden = if groups.any(|group| group.as_raw() == metadata.gid()) { 0o007 } else { 0o077 };
    if metadata.mode() & forbidden != 0 {
        return Err(StorageKeyError::InsecurePermissions(path.to_owned()));
    }
    Ok(text)
}

fn read_bounded(from: impl Read) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    from.take(TEXT_BYTES_MAX).read_to_end(&mut text).map(|_| text)
}

/// Returns the command's output. Its own error messages go to this process's stderr.
fn run(command: &str, timeout: Duration) -> Result<Vec<u8>, StorageKeyError> {
    let mut shell = Command::new("/bin/sh");
    // A group of its own, so that a timeout also ends what the shell started.
    let mut child = shell.args(["-c", command]).stdin(Stdio::null()).stdout(Stdio::piped()).process_group(0).spawn()?;
    let group = Pid::from_child(&child);
    let (sender, receiver) = mpsc::sync_channel(1);
    thread::Builder::new().name("key-command".to_owned()).spawn(move || {
        let text = read_bounded(child.stdout.take().expect("stdout is piped"));
        drop(sender.send((text, child.wait())));
    })?;
    let Ok((text, status)) = receiver.recv_timeout(timeout) else {
        // It may have ended just now.
        let _ = kill_process_group(group, Signal::KILL);
        return Err(StorageKeyError::TimedOut(timeout));
    };
    let status = status?;
    if status.success() { Ok(text?) } else { Err(StorageKeyError::Failed(status)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_keys_are_accepted() {
        let one = "0a".repeat(32);
        let two = "Ff".repeat(32);
        assert_eq!(parse(format!("{one}\r\n\n{two}").as_bytes()).unwrap(), [[10; 32], [255; 32]]);
        for bad in ["", "\n", &one[1..], &format!("{one}0"), &format!("+{}", &one[1..]), &format!("{one}\nx")] {
            assert!(parse(bad.as_bytes()).is_none(), "{bad:?}");
        }
    }

    #[test]
    fn hanging_command_times_out() {
        assert!(matches!(run("sleep 60; true", Duration::from_millis(20)), Err(StorageKeyError::TimedOut(_))));
    }
}
