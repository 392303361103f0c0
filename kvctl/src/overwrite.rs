//! Decides whether a path may be written: never the input, and never a file that another program made.

use crate::exit::Usage;
use std::{
    fs::{self, File, Metadata},
    io::Read as _,
    os::{fd::AsFd as _, unix::fs::MetadataExt as _},
    path::Path,
};

/// Refuses `path`, the value of `flag`, if it is `input` (`-`: stdin) under any name, or a file that is not empty and
/// does not start with `signature`.
pub fn check(flag: &str, path: &Path, input: &Path, signature: &[u8]) -> Result<(), Usage> {
    let refuse = |problem| Err(Usage(format!("{flag} {}: {problem}; name another file", path.display())));
    let stdin = || File::from(std::io::stdin().as_fd().try_clone_to_owned()?).metadata();
    let input = if input.as_os_str() == "-" { stdin() } else { fs::metadata(input) };
    let is_input = |file: &Metadata| input.as_ref().is_ok_and(|it| (it.dev(), it.ino()) == (file.dev(), file.ino()));
    let is_ours = || {
        let mut start = vec![0; signature.len()];
        File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok() && start == signature
    };
    match fs::metadata(path) {
        Ok(file) if file.is_dir() => refuse("this is a directory"),
        Ok(file) if file.is_file() && is_input(&file) => refuse("this is the input, which would be destroyed"),
        Ok(file) if file.is_file() && file.len() > 0 && !is_stream(path) && !is_ours() => {
            refuse("the file exists and was not written by this flag")
        }
        _ => Ok(()),
    }
}

/// Whether the path names an open descriptor or a device, which is appended to and never replaced.
pub fn is_stream(path: &Path) -> bool {
    let is_descriptor =
        ["/dev/stdout", "/dev/stderr", "/dev/fd", "/proc/self/fd"].iter().any(|it| path.starts_with(it));
    is_descriptor || fs::metadata(path).is_ok_and(|file| !file.is_file())
}
