//! An optional Rego policy, which may refuse what the grants allow.
//!
//! The rule `data.kvorum.deny` gets `input.user`, `action`, `keyspace`, `prefix` and `call`.
//!
//! **Invariant.** Any result but `false` or undefined refuses the request, an error too.

use super::grant::Need;
use std::path::{Path, PathBuf};

/// Why `auth.policy_file` cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("auth.policy_file {}: {why}", .path.display())]
pub struct PolicyError {
    path: PathBuf,
    why: String,
}

/// A compiled policy.
#[cfg(feature = "rego")]
pub(super) struct Rego(regorus::CompiledPolicy);

#[cfg(feature = "rego")]
impl Rego {
    pub(super) fn load(path: &Path) -> Result<Self, PolicyError> {
        let failed = |why: String| PolicyError { path: path.to_owned(), why };
        let text = std::fs::read_to_string(path).map_err(|error| failed(error.to_string()))?;
        let mut engine = regorus::Engine::new();
        let compiled = engine
            .add_policy(path.display().to_string(), text)
            .and_then(|_| engine.compile_with_entrypoint(&"data.kvorum.deny".into()));
        compiled.map(Rego).map_err(|error| {
            let error = error.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
            failed(format!("{error}: write a policy with `package kvorum` and a rule `deny`"))
        })
    }

    pub(super) fn denies(&self, user: &str, call: &str, need: Need<'_>) -> bool {
        let input = serde_json::json!({
            "user": user,
            "action": need.action.as_str(),
            "keyspace": need.keyspace,
            "prefix": String::from_utf8_lossy(need.prefix),
            "call": call,
        });
        !matches!(self.0.eval_with_input(input.into()), Ok(regorus::Value::Bool(false) | regorus::Value::Undefined))
    }
}

/// This build has no policies.
#[cfg(not(feature = "rego"))]
pub(super) enum Rego {}

#[cfg(not(feature = "rego"))]
impl Rego {
    pub(super) fn load(path: &Path) -> Result<Self, PolicyError> {
        let why = "this kvd cannot evaluate Rego: build it with `--features kvorum-server/rego`, or remove the key";
        Err(PolicyError { path: path.to_owned(), why: why.to_owned() })
    }

    pub(super) fn denies(&self, _: &str, _: &str, _: Need<'_>) -> bool {
        match *self {}
    }
}
