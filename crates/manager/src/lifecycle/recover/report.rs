//! The text that `recover` prints before and after a recovery.

use std::fmt::Write as _;

use cluster_daemon::unix_time_ms;
use cluster_input::duration;
use cluster_model::ingress::dns::DnsProvider;
use cluster_model::volume::backups::BackupMethod;
use cluster_model::volume::restore::RestoreOrigin;
use cluster_model::volume::{Part, PartName};
use cluster_model::{ManagerMember, NodeState, State};

use super::source::{RecoverySource, SourceKind};
use crate::cli::RecoverArgs;

/// Describes the source of the recovery, and which data will be kept and lost.
pub fn preview(cli: &RecoverArgs, source: &RecoverySource) -> String {
    let RecoverySource { state, index, term, .. } = source;
    let mut text = String::new();
    let mut row = |label: &str, value: &str| {
        // Writing to a String cannot fail.
        let _ = writeln!(text, "{:<10} {value}", format!("{label}:").trim_start_matches(':'));
    };
    let cluster = state.cluster().map_or("", |cluster| cluster.name.as_str());
    row("cluster", &format!("{cluster} (id {})", source.cluster_id));
    match &source.kind {
        SourceKind::DataDir { survivor, .. } => {
            row(
                "from",
                &format!(
                    "the data of manager {} (id {}) in {}",
                    survivor.name,
                    survivor.id,
                    cli.data_dir.display()
                ),
            );
        }
        SourceKind::Snapshot { created_at_ms, version: program } => {
            let age = unix_time_ms().saturating_sub(*created_at_ms);
            row(
                "from",
                &format!("a snapshot that version {program} wrote {} ago", format_age(age)),
            );
        }
    }
    let ready = state.nodes().filter(|node| node.state == NodeState::Ready).count();
    row("kept", &format!("the state as of log index {index}, term {term}"));
    row("", &format!("state hash {}", source.state_hash));
    let services = state.services().filter(|service| !service.removed).count();
    let count = |number, noun| format!("{number} {noun}{}", if number == 1 { "" } else { "s" });
    let counts = [
        count(services, "service"),
        count(state.task_count(), "task"),
        count(state.node_count(), "worker"),
    ];
    row("", &format!("{} ({ready} ready)", counts.join(", ")));
    match &source.kind {
        SourceKind::DataDir { commit_index: committed, snapshot_index: snapshot, .. } => {
            if *snapshot > 0 {
                row("", &format!("its own snapshot covers it up to index {snapshot}"));
            }
            if committed < index {
                let first = committed + 1;
                row(
                    "",
                    &format!(
                        "entries {first} to {index} were not known here to be committed; they are kept"
                    ),
                );
            }
            row(
                "lost",
                &format!(
                    "whatever the other managers acknowledged after index {index} and this one never received"
                ),
            );
        }
        SourceKind::Snapshot { .. } => {
            row(
                "lost",
                &format!("every change after index {index}, when the snapshot was written:"),
            );
            row("", "services and tasks since then are unknown, and their containers are stopped;");
            row("", "workers that joined since then must join again with empty directories");
        }
    }
    dns_notice(cli, source).into_iter().for_each(|text| row("DNS", text));
    if let Some(users) = describe_users(state) {
        row("users", &users);
    }
    if matches!(source.kind, SourceKind::DataDir { .. })
        && cli.data_dir.join("removed.json").exists()
    {
        row(
            "beware",
            "this manager was removed from the cluster: the others may hold a newer state",
        );
    }
    for (position, manager) in source.dropped_managers.iter().enumerate() {
        let label = if position == 0 { "dropped" } else { "" };
        row(label, &format!("manager {} (id {}, {})", manager.name, manager.id, manager.address));
    }
    if !source.dropped_managers.is_empty() {
        row("", "they must be off for good; each may join again with an empty data directory");
    }
    // Each run generates a new id, so a dry run must not show one.
    let id =
        if cli.yes { format!("has the new id {}", source.node_id) } else { "gets a new id".into() };
    let ManagerMember { name, address, .. } = &source.manager;
    row("then", &format!("manager {name} at {address} {id} and is the only voter;"));
    row(
        "",
        &format!(
            "its log goes on after index {}, in terms above {}",
            source.log_start.index, source.log_start.term
        ),
    );
    text
}

fn dns_notice(cli: &RecoverArgs, source: &RecoverySource) -> Option<&'static str> {
    let text = if source.turns_dns_off(cli) {
        "the provider is turned off, so that a drill cannot take the names; `cluster update --dns-provider` turns it on"
    } else {
        "the recovered cluster writes the records as soon as a worker connects; recover from a snapshot for a drill"
    };
    (source.state.ingress_settings().dns.provider != DnsProvider::None).then_some(text)
}

fn describe_users(state: &State) -> Option<String> {
    let users = state.users().map(|(name, _)| name).collect::<Vec<_>>().join(", ");
    (!users.is_empty()).then(|| format!("{users}; repeat any later removal or change of rights"))
}

/// Describes where the recovered cluster reads and writes backups.
pub fn backup_summary(source: &RecoverySource, recovered: &State) -> String {
    let (old_settings, new_settings) = (source.state.data_settings(), recovered.data_settings());
    let target = &new_settings.backup_to;
    if target.is_empty() {
        return String::new();
    }
    let mut lines = vec![
        format!(
            "The cluster will use the backups at {target}; no other cluster should write there."
        ),
        "It can restore the backups that exist now, but --backup-keep will not remove them."
            .to_owned(),
    ];
    if old_settings.backup_to != *target {
        lines.push(format!(
            "It no longer uses {}; `clusterctl cluster update --backup-to` changes that.",
            old_settings.backup_to
        ));
    }
    if old_settings.backup_credentials != new_settings.backup_credentials {
        lines.push(format!(
            "It uses --credentials, as the new secret {}.",
            new_settings.backup_credentials
        ));
    }
    for other in &source.backup_inputs.other_writers {
        lines.push(format!(
            "An earlier or second cluster stored its last state there {} ago; --state-id {} takes that one.",
            format_age(unix_time_ms().saturating_sub(other.at_ms)),
            other.id
        ));
    }
    lines.join("\n") + "\n"
}

/// Describes how each part (node-local instance of a volume) is recovered after the loss of all hosts.
pub fn volume_summary(state: &State) -> String {
    let mut text =
        "All workers are removed; they must be off for good. The data of volumes:\n".to_owned();
    for (name, volume) in state.volumes() {
        for (part_name, part) in
            volume.parts.iter().filter(|(name, _)| !matches!(name, PartName::Node(_)))
        {
            // Writing to a String cannot fail.
            let _ = writeln!(
                text,
                "  {:<24} {}",
                format!("{name}/{part_name}"),
                describe_part_recovery(part)
            );
        }
    }
    text + "Parts of nodes, plain directories and binds have no backups, and begin empty.\n"
}

fn describe_part_recovery(part: &Part) -> String {
    // A restore of a specific backup continues, for example one started by `volume restore --as`.
    if let Some(RestoreOrigin::Backup { volume, part, id, .. }) =
        part.restore.as_ref().map(|restore| &restore.origin)
        && !id.is_empty()
    {
        return format!("comes back from backup {id} of {volume}/{part}");
    }
    let newest = part.backups.last.as_ref().map(|last| {
        let age = format_age(unix_time_ms().saturating_sub(last.at_ms));
        (last.method, format!("{} ({}, {age} old)", last.id, last.method.name()))
    });
    match (part.restore.is_some(), newest) {
        (true, Some((_, newest))) => {
            format!("comes back from its newest backup: {newest}, or a later one")
        }
        (true, None) => {
            "comes back from its newest backup, if one was made after this state".to_owned()
        }
        (false, Some((BackupMethod::Dump, newest))) => {
            format!(
                "has the backup {newest}, which needs `clusterctl volume restore --restore-command`"
            )
        }
        (false, Some((_, newest))) => {
            format!("has the backup {newest}, which needs `clusterctl volume restore`")
        }
        (false, None) if part.lost => {
            "has no backup: its tasks wait until `clusterctl volume reset` lets them begin empty"
                .to_owned()
        }
        (false, None) => "has no backup, and begins empty".to_owned(),
    }
}

/// Describes the steps that the user has to take after the recovery.
pub fn next_steps(cli: &RecoverArgs, source: &RecoverySource) -> String {
    let dir = cli.data_dir.display();
    let lock = match source.unlock_key {
        Some(_) => {
            "\nThe directory is locked as before: the manager wants the unlock key when it starts. Take admin.json away once \
             it is imported, because it gives access to that key."
        }
        None => "",
    };
    let workers = if cli.machines_are_lost {
        "And new workers:         clusterctl cluster token --role worker"
    } else {
        "Workers come back by themselves; their containers run on."
    };
    format!(
        "Recovered: state hash {} as of index {}.\n\
         Start the manager:       cluster-manager --data-dir {dir} --listen {address} --name {name}\n\
         Then join others anew:   clusterctl cluster token --role manager\n\
         {workers}\n\
         {dir}/admin.json is the administrator's context, and gives full access.{lock}",
        source.state_hash,
        source.index,
        address = source.manager.address,
        name = source.manager.name,
    )
}

/// Formats an age to the second, because operators judge their loss of data by it.
fn format_age(ms: u64) -> String {
    duration::format_exact(ms - ms % 1000)
}
