//! The context file: endpoints and credentials by name.
//!
//! **Invariant.** Its paths are absolute. It is replaced atomically, and only its owner can read it.

use crate::{
    args::security::Credentials,
    exit::{NotFound, Usage},
};
use anyhow::{Context as _, anyhow, bail};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    env, fs,
    io::{ErrorKind, Write as _},
    path::{Path, PathBuf},
};
use tempfile::NamedTempFile;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Contexts {
    pub current: Option<String>,
    pub contexts: BTreeMap<String, Context>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Context {
    pub endpoints: Vec<String>,
    #[serde(default)]
    pub credentials: Credentials,
}

fn path() -> Option<PathBuf> {
    let variable = |name| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let directory = || variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")));
    variable("KVCTL_CONFIG").or_else(|| Some(directory()?.join("kvorum/kvctl.toml")))
}

impl Contexts {
    /// Empty if there is no file.
    pub fn load() -> anyhow::Result<Self> {
        let Some(path) = path() else { return Ok(Contexts::default()) };
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            // A home that cannot be entered, as after `su`, has no contexts either.
            Err(error) if error.kind() == ErrorKind::NotFound || !path.exists() => return Ok(Contexts::default()),
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
        };
        // The parser's message would quote the line, which may hold a token.
        toml::from_str(&text).map_err(|error| {
            let line = text.bytes().take(error.span().map_or(0, |span| span.start)).filter(|it| *it == b'\n').count();
            anyhow!("{} is no context file (line {}): correct or remove it", path.display(), line + 1)
        })
    }

    pub fn get(&self, name: &str) -> Result<&Context, NotFound> {
        self.contexts.get(name).ok_or_else(|| NotFound(format!("there is no context {name}: see `kvctl context list`")))
    }

    pub fn save(&self) -> anyhow::Result<()> {
        let path = path().ok_or_else(|| Usage("there is no home directory: set KVCTL_CONFIG to a file".to_owned()))?;
        let path = fs::canonicalize(&path).unwrap_or(path);
        if path.exists() && !path.is_file() {
            bail!("{} is not a regular file: set KVCTL_CONFIG to one", path.display());
        }
        replace(&path, &toml::to_string(self).context("a path of the context is not UTF-8")?)
    }
}

/// Writes a file with mode 0600 atomically, and creates its directory.
pub fn replace(path: &Path, text: &str) -> anyhow::Result<()> {
    let write = || {
        let path = std::path::absolute(path)?;
        let directory = path.parent().unwrap_or(&path);
        fs::create_dir_all(directory)?;
        let mut file = NamedTempFile::new_in(directory)?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(&path).map(drop).map_err(|error| error.error)
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}
