//! The demo's temporary directory, which is removed even if the demo is killed.
//!
//! A shell waits for the end of a pipe that the demo and its nodes hold open, and then removes the directory. After an
//! orderly end, the demo stops that shell and removes the directory itself.

use anyhow::{Result, anyhow};
use std::{
    env,
    fs::Permissions,
    io::{self, PipeWriter},
    os::unix::{fs::PermissionsExt as _, process::CommandExt as _},
    path::Path,
    process::{Child, Command, Stdio},
};
use tempfile::TempDir;

pub struct TemporaryDirectory {
    root: TempDir,
    pipe: PipeWriter,
    /// `None` on a system without a shell.
    remover: Option<Child>,
}

impl TemporaryDirectory {
    pub fn create() -> Result<Self> {
        let created =
            tempfile::Builder::new().prefix("kvorum-demo-").permissions(Permissions::from_mode(0o700)).tempdir();
        let root = created.map_err(|error| {
            let parent = env::temp_dir();
            anyhow!("cannot write in {}: {}; set TMPDIR to a writable directory", parent.display(), error.kind())
        })?;
        let (reader, pipe) = io::pipe()?;
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", r#"while read -r line; do :; done; command -p rm -rf -- "$0""#]).arg(root.path());
        shell.stdin(reader).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
        Ok(TemporaryDirectory { root, pipe, remover: shell.spawn().ok() })
    }

    pub fn path(&self) -> &Path {
        self.root.path()
    }

    /// The shell waits for every process that has this handle.
    pub fn hold(&self) -> io::Result<PipeWriter> {
        self.pipe.try_clone()
    }
}

impl Drop for TemporaryDirectory {
    fn drop(&mut self) {
        if let Some(remover) = &mut self.remover {
            let _ = remover.kill();
            let _ = remover.wait();
        }
    }
}
