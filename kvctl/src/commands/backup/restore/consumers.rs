//! Creates the consumers of a restored keyspace again.
//!
//! **Invariant.** A restored consumer is paused, so that a trial restore reaches no receiver. It has a new run with a
//! scan, because the restored rows may be older than what was delivered.

use crate::{
    commands::backup::{
        manifest::{ConsumerBackup, KeyspaceBackup},
        note,
    },
    exit::print_stderr,
    output::{Output, escaped},
};
use kvorum_client::{
    Admin, FailureKind,
    consumer::{BacklogPolicy, ConsumerSpec, Start},
};

/// Safe to repeat. Returns a line for each consumer that cannot be created, with the cause and the fix.
pub async fn restore(admin: &Admin, output: &Output, backup: &KeyspaceBackup, keyspace: &str) -> Vec<String> {
    let mut failures = Vec::new();
    for consumer in &backup.consumers {
        let name = escaped(consumer.name.as_bytes());
        if backup.name != keyspace {
            note(output, &format!("the consumer {name} is not restored, since {keyspace} is a copy under a new name"));
            continue;
        }
        let mut consumer = consumer.clone();
        // An older backup gets the default that finalizing feature version 7 gives an older consumer.
        if backup.has_default_replicas.is_none() && consumer.on_full == BacklogPolicy::Lose.to_string() {
            consumer.on_full = BacklogPolicy::Refuse.to_string();
            note(output, &format!("the consumer {name} had --on-full lose, and is restored with --on-full refuse"));
        }
        match Box::pin(create(admin, &consumer, keyspace)).await {
            Ok(()) => print_stderr(&format!(
                "warning: the consumer {name} is paused, and its backlog grows: `kvctl consumer resume {name}` \
                 delivers every row of {keyspace} again, and then its changes"
            )),
            Err(error) => failures.push(format!(
                "  {name}: {}. Then run `kvctl consumer create {name} -k {keyspace} --paused --from initial {}`",
                escaped(format!("{error:#}").as_bytes()),
                flags(&consumer)
            )),
        }
    }
    failures
}

/// The error of a restore that lacks only these consumers.
pub fn error_of(failures: &[String]) -> anyhow::Error {
    anyhow::anyhow!(
        "the data is restored, but not every consumer. Do not repeat the restore: remove each cause, and create the \
         consumer\n{}",
        failures.join("\n")
    )
}

async fn create(admin: &Admin, consumer: &ConsumerBackup, keyspace: &str) -> anyhow::Result<()> {
    let mut spec = ConsumerSpec::new(&consumer.name, keyspace);
    spec.prefix = consumer.prefix.0.clone();
    spec.start = Start::Initial;
    spec.start_paused = true;
    spec.sink.clone_from(&consumer.sink);
    spec.dead_letter.clone_from(&consumer.dead_letter);
    spec.on_full = Some(consumer.on_full.parse()?);
    let Err(error) = admin.create_consumer(spec).await else { return Ok(()) };
    if error.failure().is_some_and(|failure| failure.kind == FailureKind::Conflict) {
        let existing = admin.describe_consumer(&consumer.name).await?;
        if existing.spec.keyspace == keyspace && !existing.is_keyspace_dropped {
            // An interrupted run of this restore created it.
            return Ok(());
        }
    }
    Err(error.into())
}

/// Its settings as flags, quoted for a shell.
fn flags(consumer: &ConsumerBackup) -> String {
    let settings = [
        ("on-full", consumer.on_full.as_bytes()),
        ("prefix", &consumer.prefix.0[..]),
        ("sink", consumer.sink.as_deref().unwrap_or_default().as_bytes()),
        ("dead-letter", consumer.dead_letter.as_deref().unwrap_or_default().as_bytes()),
    ];
    let mut flags = Vec::new();
    for (flag, value) in settings {
        if !value.is_empty() {
            flags.push(format!("--{flag}='{}'", escaped(value).replace('\'', r"'\''")));
        }
    }
    flags.join(" ")
}
