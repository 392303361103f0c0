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
        super::renamed_calls::check(&text).map_err(|error| failed(error.to_string()))?;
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

#[cfg(test)]
#[cfg(feature = "rego")]
mod tests {
    use super::*;

    fn load(rules: &str) -> Result<Rego, PolicyError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), format!("package kvorum\n{rules}\n")).unwrap();
        Rego::load(file.path())
    }

    #[test]
    fn policy_for_earlier_call_names_does_not_load() {
        let refusal = |rules: &str| load(rules).err().unwrap().to_string();
        assert!(refusal(r#"deny if input.call == "Admin/DropKeyspace""#).contains("Keyspaces/Drop"));
        let by_service = r#"deny if startswith(input.call, "Admin/")"#;
        assert!(refusal(by_service).contains("call_names"));

        let declared = load(&format!("call_names := \"0.2\"\n{by_service}")).unwrap();
        assert!(declared.denies("anna", "Admin/ListNodes", Need::MONITOR));
        assert!(!declared.denies("anna", "Diagnostics/Sample", Need::MONITOR));
    }
}
