//! `kvctl doctor`: lists what is wrong or risky in a cluster, each with its remedy. It changes nothing.

mod bundle;
mod checks;

use crate::{
    args::{Globals, OutputFormat, parse},
    client,
    exit::{CONDITION_FAILED, print_stderr},
    output::{Output, escaped},
};
use checks::{Facts, Finding, Severity};
use clap::Args;
use serde_json::Value;
use std::{path::PathBuf, process::ExitCode, time::Duration};

/// Longer than the responding node waits for the others.
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub struct Doctor {
    /// Exit with 4 after a warning too, not only after an error
    #[arg(long)]
    strict: bool,
    /// Warn of a keyspace whose last backup is older
    #[arg(long, value_name = "TIME", default_value = "25h", value_parser = parse::duration)]
    backup_age_max: Duration,
    /// Warn of a node's certificate that expires sooner
    #[arg(long, value_name = "TIME", default_value = "30d", value_parser = parse::duration)]
    cert_ttl_min: Duration,
    /// Also write status, settings and metrics to this new JSON file, without secrets, keys or values
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
}

pub async fn run(globals: &Globals, output: &Output, doctor: Doctor) -> anyhow::Result<ExitCode> {
    let file = doctor.bundle.as_deref().map(bundle::Bundle::create).transpose()?;
    let client = client(globals, TIMEOUT)?;
    let (admin, auth, backups) = (client.admin(), client.auth(), client.backups());
    let sample = admin.sample(true).await?;
    let (upgrade, caller, backups) = tokio::join!(admin.upgrade_status(), auth.who_am_i(), backups.last());
    let ages = |times: std::collections::BTreeMap<String, std::time::SystemTime>| {
        times.into_iter().map(|(keyspace, time)| (keyspace, time.elapsed().unwrap_or_default())).collect()
    };
    let facts = Facts {
        sample,
        upgrade: upgrade.map_err(|error| error.to_string()),
        has_access_control: caller.map(|caller| caller.enabled).map_err(|error| error.to_string()),
        backup_ages: backups.map(ages).map_err(|error| error.to_string()),
    };
    let findings = checks::run(&facts, doctor.backup_age_max, doctor.cert_ttl_min);
    let count = |severity| findings.iter().filter(|finding| finding.severity == severity).count();
    let (errors, warnings) = (count(Severity::Error), count(Severity::Warning));
    let document = serde_json::json!({
        "errors": errors, "warnings": warnings, "findings": findings.iter().map(Finding::json).collect::<Value>(),
    });
    match output.format {
        OutputFormat::Json => output.json(&document)?,
        OutputFormat::Table | OutputFormat::Raw => {
            let (nodes, keyspaces) = (facts.sample.nodes.len(), facts.sample.keyspaces.len());
            let [errors, warnings, nodes, keyspaces] =
                [(errors, "error"), (warnings, "warning"), (nodes, "node"), (keyspaces, "keyspace")].map(plural);
            let list: String = findings.iter().map(finding_text).collect();
            output.line(&format!("{list}{errors} and {warnings} in {nodes} and {keyspaces}"))?;
        }
    }
    if let Some(file) = file {
        let path = file.write(&facts, document, &admin.keyspaces(&[]).await.unwrap_or_default())?;
        if !output.quiet {
            print_stderr(&format!("wrote {}; it names hosts, paths and keyspaces: read it first", path.display()));
        }
    }
    let has_failed = errors > 0 || doctor.strict && warnings > 0;
    Ok(if has_failed { ExitCode::from(CONDITION_FAILED) } else { ExitCode::SUCCESS })
}

fn plural((count, noun): (usize, &str)) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn finding_text(finding: &Finding) -> String {
    let [message, fix] = [&finding.message, &finding.fix].map(|text| escaped(text.as_bytes()));
    format!("{} [{}]: {message}\n  fix: {fix}\n\n", finding.severity.as_str(), finding.check)
}
