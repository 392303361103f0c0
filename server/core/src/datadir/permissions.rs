//! Keeps the other users of the machine out of a data directory.

use std::{fs, io, os::unix::fs::PermissionsExt as _, path::Path};

const GROUP_AND_OTHERS: u32 = 0o077;

/// Marks a directory that many users share, such as `/tmp`.
const STICKY: u32 = 0o1000;

/// Leaves access to a directory to its owner alone, unless it is shared on purpose.
///
/// A failure is only logged. The root of a volume often belongs to another user, and every file and directory that the
/// node creates in it is private too.
pub(super) fn restrict(directory: &Path) {
    let restrict = || -> io::Result<()> {
        let mode = fs::metadata(directory)?.permissions().mode();
        if mode & GROUP_AND_OTHERS == 0 || mode & STICKY != 0 {
            return Ok(());
        }
        fs::set_permissions(directory, fs::Permissions::from_mode(mode & !GROUP_AND_OTHERS))
    };
    if let Err(why) = restrict() {
        tracing::warn!(directory = %directory.display(), %why, "cannot close the directory to other users");
    }
}
