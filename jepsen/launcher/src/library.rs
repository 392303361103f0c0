//! Finds the shared libraries that Cargo has built along with the running program.

use std::{
    env::{self, consts},
    fs,
    path::PathBuf,
};

/// The latest build of a package's shared library, in the profile of this program. Cargo keeps each build in a folder
/// of its own, and copies it next to the programs only if the library itself was asked for.
#[must_use]
pub fn built_library(package: &str) -> Option<PathBuf> {
    let program = env::current_exe().ok()?.canonicalize().ok()?;
    let builds = program.ancestors().find_map(|folder| fs::read_dir(folder.join("build").join(package)).ok())?;
    let name = format!("{}{}{}", consts::DLL_PREFIX, package.replace('-', "_"), consts::DLL_SUFFIX);
    let libraries = builds.flatten().map(|build| build.path().join("out").join(&name));
    let dated = libraries.filter_map(|path| Some((fs::metadata(&path).ok()?.modified().ok()?, path)));
    dated.max().map(|(_, path)| path)
}
