//! The top-level help, with the commands grouped by task.

use clap::Command;

const GROUPS: &[(&str, &[&str])] = &[
    ("Getting started", &["shell", "status", "context"]),
    ("Keys and values", &["get", "put", "del", "scan", "cas", "incr", "update", "touch", "set"]),
    ("Transactions and locks", &["batch", "txn", "lease", "lock", "elect"]),
    ("Changes and history", &["watch", "consumer", "history", "snapshot"]),
    ("SQL and analytics", &["query", "aggregate", "correlate", "index"]),
    ("Import, export and backup", &["import", "export", "backup"]),
    ("Keyspaces and cluster files", &["keyspace", "apply", "diff", "dump"]),
    ("Nodes and shards", &["cluster", "node", "shard", "operator"]),
    ("Monitoring and repair", &["doctor", "top", "workers", "cache", "scrub", "repair", "recover"]),
    ("Security", &["auth", "quota", "cert", "audit"]),
    ("This program", &["completions", "manual", "version"]),
];

/// clap has one heading for all commands, so they are hidden from it and listed in the template.
pub fn grouped(root: Command) -> Command {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let about = command.get_about().cloned().unwrap_or_default();
            template += &format!("  {literal}{:<11}{literal:#}  {about}\n", command.get_name());
        }
    }
    template += "\n`kvctl help COMMAND` shows the arguments of a command.\n\n{all-args}{after-help}";
    root.help_template(template).override_usage("kvctl [OPTIONS] <COMMAND>").mut_subcommands(|it| it.hide(true))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory as _;

    #[test]
    fn every_command_is_in_one_group() {
        let root = crate::args::Cli::command();
        let mut commands: Vec<&str> = root.get_subcommands().map(Command::get_name).collect();
        let mut listed: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        commands.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, commands);
    }

    #[test]
    fn global_flags_come_last_under_their_own_headings() {
        let mut commands = vec![crate::args::definition()];
        while let Some(command) = commands.pop() {
            // clap lists the flags without a heading first, and then the headings in the order of their first flags.
            let mut has_seen_global = false;
            for flag in command.get_arguments() {
                let place = format!("{} of {}", flag.get_id(), command.get_name());
                let heading = flag.get_help_heading();
                let has_global_heading = heading.is_some_and(|heading| heading.starts_with("Global options"));
                assert_eq!(has_global_heading, flag.is_global_set(), "{place}");
                assert!(!has_seen_global || has_global_heading || heading.is_none(), "{place}");
                has_seen_global |= has_global_heading;
            }
            commands.extend(command.get_subcommands().cloned());
        }
    }
}
