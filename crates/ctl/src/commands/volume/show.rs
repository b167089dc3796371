//! `volume ls`, `volume inspect VOLUME…`

use std::collections::BTreeMap;

use cluster_client::Error;
use cluster_input::duration;
use cluster_wire::states::{CopyStatus, HasState};

use super::protection::ProtectionView;
use super::view::{OutcomeView, PartView, VolumeView};
use super::{all, unknown};
use crate::invocation::{Invocation, for_each};
use crate::local_time::Zone;
use crate::output::{Format, Show, Table, pairs};
use crate::text::{ago, bytes, moment};

#[derive(Debug, clap::Args)]
pub struct LsArgs {
    /// Only volumes that no service uses
    #[arg(long)]
    unused: bool,

    /// Omit the column USED from the table
    #[arg(
        long,
        env = "CLUSTERCTL_LEGACY_DEFAULTS",
        hide_env_values = true,
        value_parser = clap::builder::FalseyValueParser::new()
    )]
    no_usage: bool,

    #[command(flatten)]
    show: Show,
}

#[derive(Debug, clap::Args)]
pub struct InspectArgs {
    #[arg(required = true, value_name = "VOLUME")]
    names: Vec<String>,

    #[command(flatten)]
    show: Show,
}

impl PartView {
    fn state(&self) -> String {
        match (&self.moves_to, &self.trouble) {
            _ if self.restoring => "being restored".to_owned(),
            _ if self.second_copy.as_ref().is_some_and(|it| it.takes_over) => {
                "being taken over".to_owned()
            }
            _ if self.lost => "lost".to_owned(),
            (_, None) if self.awaits_finish => "awaits finish".to_owned(),
            (None, Some(_)) if self.converting => "not converted".to_owned(),
            (Some(node), _) => format!("moves to {node}"),
            (None, Some(_)) if self.incoming => "did not get in".to_owned(),
            (None, None) if self.incoming => "comes in".to_owned(),
            (None, Some(_)) => "did not get away".to_owned(),
            (None, None) if self.node_down => "node is down".to_owned(),
            (None, None) if self.converting => "converting".to_owned(),
            (None, None) if self.lacks_room.is_some() => "lacks room".to_owned(),
            (None, None) if self.tasks > 0 => "in use".to_owned(),
            (None, None) => "idle".to_owned(),
        }
    }

    fn used(&self) -> String {
        match (self.used_bytes, self.size_bytes) {
            (None, _) => "-".to_owned(),
            (Some(used), None) => bytes(used),
            (Some(used), Some(size)) => format!("{} of {}", bytes(used), bytes(size)),
        }
    }

    /// `worker-3, 7 seconds old`
    fn second(&self, protection: &ProtectionView) -> String {
        let Some(second) = &self.second_copy else {
            return if protection.copies > 1 { "missing" } else { "none" }.to_owned();
        };
        let facts = [
            Some(second.node.clone()),
            second.node_down.then(|| "down".to_owned()),
            // On a node that is down it gets nothing, whatever was last known of it.
            (!second.is(CopyStatus::Current) || second.age_ms.is_none() && !second.node_down)
                .then(|| second.state.clone()),
            second.age_ms.map(|ms| format!("{} old", duration::rounded(ms))),
        ];
        facts.into_iter().flatten().collect::<Vec<_>>().join(", ")
    }

    /// `worker-4, filling: no space left on device`
    fn describe_replacement(&self) -> Option<String> {
        let copy = self.replacement.as_ref()?;
        let down = if copy.node_down { ", down" } else { "" };
        let why = copy.trouble.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
        Some(format!("{}{down}, {}{why}", copy.node, copy.state))
    }

    /// `2 hours ago, overdue`
    fn last_backup(&self, now_ms: u64) -> String {
        let backup = &self.backup;
        let has_failed =
            |outcome: &Option<OutcomeView>| outcome.iter().any(|it| it.error.is_some());
        let facts = [
            Some(backup.last.as_ref().map_or("none".to_owned(), |last| ago(last.at_ms, now_ms))),
            backup.last.as_ref().filter(|it| it.is_of_files_in_use()).map(|it| it.how().to_owned()),
            backup.overdue.then(|| "overdue".to_owned()),
            has_failed(&backup.backed_up).then(|| "last try failed".to_owned()),
            has_failed(&backup.checked).then(|| "check failed".to_owned()),
            backup.running.as_ref().map(|work| format!("{work} runs")),
        ];
        facts.into_iter().flatten().collect::<Vec<_>>().join(", ")
    }

    fn has_met_backups(&self) -> bool {
        let backup = &self.backup;
        backup.last.is_some() || backup.running.is_some() || backup.backed_up.is_some()
    }
}

pub async fn list(args: &LsArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let volumes =
        all(args.show.stale, !args.show.quiet, invocation).await?.into_iter().map(VolumeView::from);
    let wanted = volumes.filter(|volume| !args.unused || volume.services.is_empty());
    let volumes: Vec<VolumeView> = wanted.collect();
    let (now_ms, printer) = (invocation.clock.now_ms(), &mut invocation.printer);
    if args.show.quiet {
        return volumes.iter().try_for_each(|volume| printer.data(&volume.name));
    }
    if args.show.output == Format::Json {
        return printer.json(&volumes);
    }
    // The last three columns appear only if some volume has something to show in them.
    let header =
        ["VOLUME", "NODE", "STATE", "USED", "SERVICES", "SECOND COPY", "BACKUP", "REPLACEMENT"];
    let is_protected = |volume: &VolumeView| {
        volume.protection.copies > 1
            || volume.protection.backup_every_ms.is_some()
            || volume.parts.iter().any(PartView::has_met_backups)
    };
    let columns = if volumes.iter().flat_map(|it| &it.parts).any(|it| it.replacement.is_some()) {
        header.len()
    } else if volumes.iter().any(is_protected) {
        header.len() - 1
    } else {
        header.len() - 3
    };
    let shown = |row: [String; 8]| -> Vec<String> {
        let cells = header.into_iter().zip(row).take(columns);
        cells
            .filter(|(title, _)| !args.no_usage || *title != "USED")
            .map(|(_, cell)| cell)
            .collect()
    };
    let mut table = Table::of(shown(header.map(str::to_owned)));
    for volume in volumes {
        let services = volume.services.join(" ");
        if volume.parts.is_empty() {
            let state = if volume.options.is_empty() { "no data yet" } else { "mounted" };
            let none = || "-".to_owned();
            let row =
                [volume.name, none(), state.to_owned(), none(), services, none(), none(), none()];
            table.push(shown(row));
            continue;
        }
        for part in volume.parts {
            let state = if volume.plain { "plain".to_owned() } else { part.state() };
            let name = format!("{}/{}", volume.name, part.name);
            let used = part.used();
            let (second, backup) = (part.second(&volume.protection), part.last_backup(now_ms));
            let replacement = part.describe_replacement().unwrap_or_else(|| "-".to_owned());
            let node = if part.lost { "-".to_owned() } else { part.node };
            let row = [name, node, state, used, services.clone(), second, backup, replacement];
            table.push(shown(row));
        }
    }
    printer.table(&table)
}

pub async fn inspect(args: &InspectArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let known = all(args.show.stale, true, invocation).await?;
    let known: Vec<VolumeView> = known.into_iter().map(VolumeView::from).collect();
    for_each(invocation, &args.names, async |invocation, wanted| {
        let found =
            known.iter().find(|volume| volume.name == *wanted).ok_or_else(|| unknown(wanted))?;
        let now_ms = invocation.clock.now_ms();
        args.show.one(&mut invocation.printer, &found.name, found, |it| describe(it, now_ms))
    })
    .await
}

fn describe(volume: &VolumeView, now_ms: u64) -> String {
    let join = |pairs: &BTreeMap<String, String>| {
        let texts: Vec<String> =
            pairs.iter().map(|(key, value)| format!("{key}={value}")).collect();
        texts.join(", ")
    };
    let per = match (&volume.per, volume.plain) {
        (_, true) => "node, made by an earlier release",
        (Some(per), _) => per,
        (None, _) => "",
    };
    let part = |part: &PartView| {
        let why = part.trouble.as_ref().or(part.lacks_room.as_ref());
        let why = why.map(|why| format!(": {why}")).unwrap_or_default();
        let used = part.used_bytes.map(|_| format!(", {} used", part.used())).unwrap_or_default();
        let home = if part.lost { String::new() } else { format!(" on {}", part.node) };
        format!("{}{home}{used}, {}{why}", part.name, part.state())
    };
    let parts: Vec<String> = volume.parts.iter().map(part).collect();
    let created = if volume.plain { String::new() } else { moment(volume.created_at_ms) };
    let mut text = pairs(&[
        ("name", volume.name.clone()),
        ("created", created),
        ("per", per.to_owned()),
        ("options", join(&volume.options)),
        ("size", volume.size_bytes.map(bytes).unwrap_or_default()),
        ("parts", parts.join("; ")),
        ("services", volume.services.join(", ")),
        ("labels", join(&volume.labels)),
        ("protection", protection(&volume.protection)),
    ]);
    let zone = Zone::local_or_utc();
    for part in &volume.parts {
        let rows = what_protects(volume, part, &zone, now_ms);
        if !rows.is_empty() {
            text.push_str(&format!("\n{}/{}\n", volume.name, part.name));
            text.extend(rows.lines().map(|line| format!("  {line}\n")));
        }
    }
    text
}

fn protection(set: &ProtectionView) -> String {
    let every = set
        .backup_every_ms
        .map(|ms| format!("a backup every {}, keeping {}", duration::exact(ms), set.backup_keep));
    let facts = [
        (set.copies > 1)
            .then(|| format!("a second copy, at most {} behind", duration::exact(set.max_loss_ms))),
        (set.snapshots > 0).then(|| format!("snapshots before the last {} updates", set.snapshots)),
        every,
        set.backup_command.as_ref().map(|command| format!("dumps by `{command}`")),
        set.restore_command.as_ref().map(|command| format!("restores by `{command}`")),
        set.backup_stop.then(|| "tasks stop for backups of files".to_owned()),
    ];
    facts.into_iter().flatten().collect::<Vec<_>>().join("; ")
}

/// Where else a part's data is, and how old. Empty if nowhere.
fn what_protects(volume: &VolumeView, part: &PartView, zone: &Zone, now_ms: u64) -> String {
    let when = |at_ms| format!("{}, {}", zone.show(at_ms), ago(at_ms, now_ms));
    let ended = |outcome: &OutcomeView| match &outcome.error {
        Some(error) => format!("{}, failed: {error}", when(outcome.at_ms)),
        None => format!("{}, went well", when(outcome.at_ms)),
    };
    let mut rows = Vec::new();
    if volume.protection.copies > 1 {
        let trouble = part.second_copy.as_ref().and_then(|second| second.trouble.as_ref());
        let why = trouble.or(part.lacks_second.as_ref()).map(|why| format!(": {why}"));
        rows.push(("second copy", part.second(&volume.protection) + &why.unwrap_or_default()));
    }
    rows.extend(part.describe_replacement().map(|text| ("replacement", text)));
    rows.extend(part.snapshots.iter().map(|it| {
        (
            "snapshot",
            format!("{} of {}, before revision {}", it.number, when(it.at_ms), it.before_revision),
        )
    }));
    rows.extend(part.set_aside.iter().map(|it| {
        let (at, until) = (zone.show(it.at_ms), zone.show(it.until_ms));
        (
            "set aside",
            format!("{} on {}, by a {} at {at}, until {until}", it.name, it.node, it.cause),
        )
    }));
    let backup = &part.backup;
    let overdue = if backup.overdue { ", overdue" } else { "" };
    let last = backup
        .last
        .as_ref()
        .map(|it| format!("{} of {} ({})", it.short_id(), when(it.at_ms), it.facts()));
    let last = last.or_else(|| volume.protection.backup_every_ms.map(|_| "none yet".to_owned()));
    rows.extend(last.map(|last| ("backup", last + overdue)));
    rows.extend(backup.running.clone().map(|work| ("under way", work)));
    rows.extend(
        backup.backed_up.iter().filter(|it| it.error.is_some()).map(|it| ("last try", ended(it))),
    );
    rows.extend(backup.checked.iter().map(|it| ("last check", ended(it))));
    rows.extend(part.restored.iter().map(|it| ("last restore", ended(it))));
    if !rows.is_empty() {
        rows.insert(0, ("stored as", part.stored_as.clone().unwrap_or_default()));
    }
    pairs(&rows)
}
