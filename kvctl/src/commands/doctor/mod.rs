//! `kvctl doctor`: lists what is wrong or risky in a cluster, each with its remedy. It changes nothing.

mod bundle;

use crate::{
    args::{Globals, OutputFormat, parse},
    client,
    exit::{CONDITION_FAILED, print_stderr},
    expiry::{ExpiryWarning, expiring},
    output::{Output, escaped},
};
use clap::Args;
use kvorum_api::{proto::Finding, text::plural};
use kvorum_client::{
    Client,
    admin::{
        SplitMode,
        hot::{HotShard, ListHotRequest},
    },
};
use kvorum_doctor::{
    self as checks, ConversionFacts, ERROR, Facts, LastBackup, RunningConversion, Thresholds, WARNING,
};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    process::ExitCode,
    time::{Duration, SystemTime},
};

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
    /// Warn of a continuous backup that is further behind
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = parse::duration)]
    backup_lag_max: Duration,
    /// Warn of a certificate that expires sooner
    #[arg(long, value_name = "TIME", default_value = "30d", value_parser = parse::duration)]
    cert_ttl_min: Duration,
    /// Also write status, settings and metrics to this new JSON file, without secrets, keys or values
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
}

impl Doctor {
    fn thresholds(&self) -> Thresholds {
        let Doctor { backup_age_max, backup_lag_max, cert_ttl_min, .. } = *self;
        Thresholds { backup_age_max, backup_lag_max, cert_ttl_min }
    }
}

pub async fn run(globals: &Globals, output: &Output, doctor: Doctor) -> anyhow::Result<ExitCode> {
    let file = doctor.bundle.as_deref().map(bundle::Bundle::create).transpose()?;
    let client = client(globals, TIMEOUT)?;
    let admin = client.admin();
    let probing = Box::pin(conversion_facts(&client));
    let (facts, hot_shards, consumers, probed) =
        tokio::join!(Box::pin(facts(&client)), Box::pin(hot_shards(&client)), Box::pin(admin.consumers(None)), probing);
    let facts = facts?;
    let mut findings = checks::check(&facts, doctor.thresholds());
    findings.extend(checks::check_load(&hot_shards));
    findings.extend(checks::check_consumers(&consumers.map_err(|error| error.to_string()), &facts.sample));
    findings.extend(checks::check_splits(&Box::pin(split_sizes(&client)).await, &facts.sample));
    findings.extend(checks::check_conversions(&probed, &facts.sample));
    for ExpiryWarning { message, fix, has_expired, .. } in expiring(&globals.credentials, doctor.cert_ttl_min) {
        let severity = if has_expired { ERROR } else { WARNING }.to_owned();
        findings.push(Finding { severity, check: "certificate".to_owned(), message, fix, node: None });
    }
    findings.sort_by_key(|finding| finding.severity != ERROR);
    let errors = findings.iter().filter(|finding| finding.severity == ERROR).count();
    let warnings = findings.len() - errors;
    let document = json!({
        "errors": errors, "warnings": warnings, "findings": findings.iter().map(finding_json).collect::<Value>(),
    });
    match output.format {
        OutputFormat::Json => output.json(&document)?,
        OutputFormat::Table | OutputFormat::Raw => {
            let list: String = findings.iter().map(finding_text).collect();
            output.line(&format!(
                "{list}{} and {} in {} and {}",
                plural(errors, "error"),
                plural(warnings, "warning"),
                plural(facts.sample.nodes.len(), "node"),
                plural(facts.sample.keyspaces.len(), "keyspace"),
            ))?;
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

async fn facts(client: &Client) -> anyhow::Result<Facts> {
    let admin = client.admin();
    let auth = client.auth();
    let backups = client.backups();
    let sample = admin.sample_across_partitions().await?;
    let (upgrade, caller, last) = tokio::join!(admin.upgrade_status(), auth.who_am_i(), backups.last_backups());
    let now_ms = SystemTime::UNIX_EPOCH.elapsed()?.as_millis() as u64;
    Ok(Facts {
        sample,
        upgrade: upgrade.map_err(|error| error.to_string()),
        has_access_control: caller.map(|caller| caller.enabled).map_err(|error| error.to_string()),
        backups: last.map(|last| LastBackup::of_all(&last, now_ms)).map_err(|error| error.to_string()),
    })
}

async fn hot_shards(client: &Client) -> Result<Vec<HotShard>, String> {
    let reply = client.admin().hot_shards(ListHotRequest::default()).await;
    reply.map(|reply| reply.shards).map_err(|error| error.to_string())
}

/// Of the keyspaces that split automatically and keep keys together.
async fn split_sizes(client: &Client) -> Result<BTreeMap<String, u64>, String> {
    let mut placements = client.admin().placements().await.map_err(|error| error.to_string())?;
    placements.retain(|_, placement| placement.split == SplitMode::Auto && !placement.keep_together.is_empty());
    Ok(placements.into_iter().map(|(name, placement)| (name, placement.split_bytes)).collect())
}

/// One node's answer is enough, since nodes that are down have findings of their own.
async fn conversion_facts(client: &Client) -> Result<ConversionFacts, String> {
    let admin = client.admin();
    let probes = admin.probe_shards().await;
    if probes.iter().all(Result::is_err)
        && let Some(Err(failure)) = probes.first()
    {
        return Err(failure.to_string());
    }
    let mut facts = ConversionFacts::default();
    let mut converting = BTreeSet::new();
    for probe in probes.into_iter().flatten() {
        facts.empty.extend(probe.empty);
        facts.filled.extend(probe.filled);
        converting.extend(probe.converting);
    }
    for name in converting {
        let status = admin.conversion(&name, None).await.map_err(|error| error.to_string())?;
        facts.running.insert(name, RunningConversion { age_ms: status.age_ms, waits_for: status.detail });
    }
    Ok(facts)
}

fn finding_json(finding: &Finding) -> Value {
    json!({ "severity": finding.severity, "check": finding.check, "message": finding.message, "fix": finding.fix })
}

fn finding_text(finding: &Finding) -> String {
    let [message, fix] = [&finding.message, &finding.fix].map(|text| escaped(text.as_bytes()));
    format!("{} [{}]: {message}\n  fix: {fix}\n\n", finding.severity, finding.check)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Cli, Command};
    use clap::Parser as _;

    #[test]
    fn default_thresholds_are_those_of_the_console() {
        let Command::Doctor(doctor) = Cli::parse_from(["kvctl", "doctor"]).command else { panic!("another command") };
        assert_eq!(doctor.thresholds(), Thresholds::DEFAULT);
    }
}
