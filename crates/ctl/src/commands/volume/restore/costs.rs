//! What a restore will do, told before it begins: which data, who stops, how long, and what is kept.

use cluster_client::Error;
use cluster_pb::control::v1::VolumePart;
use cluster_wire::states::{CopyStatus, HasState};

use super::Args;
use super::earlier::{Earlier, Target};
use crate::commands::volume::ASIDE_DAYS;
use crate::commands::volume::backups::restore_time;
use crate::commands::volume::protection::is_btrfs;
use crate::commands::volume::view::BackupView;
use crate::local_time::Zone;
use crate::text::ago;

const NO_CONNECTIONS: &str = "Its clients are disconnected meanwhile. That does not work with --network host, without \
                              nftables, or before release 0.4.0. In those cases, stop the clients first, or their \
                              writes may be lost.";

/// Refuses what needs another flag, so that nobody agrees in vain.
pub fn of(
    args: &Args,
    target: &Target,
    earlier: &Earlier,
    now_ms: u64,
) -> Result<Vec<String>, Error> {
    let (shown, data) = (&target.shown, described(&target.shown, earlier, now_ms));
    let backup = match earlier {
        Earlier::Backup(backup) => Some(backup),
        Earlier::Snapshot(_) | Earlier::Aside(_) => None,
    };
    let is_dump = earlier.is_dump();
    if args.restore_command.is_some() && !is_dump {
        let message = format!("--restore-command reads dumps, but {data} consists of files");
        return Err(Error::usage(message).hint("leave it out"));
    }
    let command = is_dump.then(|| command(args, target)).transpose()?;
    let mut costs = Vec::new();
    if let Some(new) = &args.as_volume {
        costs.push(format!("The new volume {new} gets {data}. {shown} stays as it is."));
        costs.extend(
            command.map(|command| {
                format!("`{command}` reads it in the first task that mounts {new}.")
            }),
        );
    } else {
        costs.push(format!("{shown} goes back to {data}."));
        costs.extend(command.map(|command| format!("`{command}` reads it in the task.")));
        costs.extend(is_dump.then(|| NO_CONNECTIONS.to_owned()));
        costs.extend(of_away_home(args, target)?);
        costs.extend(of_present_data(args, target, earlier));
    }
    if let Some(backup) = backup.filter(|backup| backup.bytes > 0) {
        let more = if is_dump { ", and what the command needs" } else { "" };
        costs.push(format!("It takes {}{more}.", restore_time(backup.bytes)));
    }
    if backup.is_some_and(|backup| backup.method == "in-use") {
        costs
            .push("Its files were read while they changed: a database may refuse them.".to_owned());
    }
    Ok(costs)
}

fn described(shown: &str, earlier: &Earlier, now_ms: u64) -> String {
    let when = |at_ms| format!("{}, {}", Zone::local_or_utc().show(at_ms), ago(at_ms, now_ms));
    match earlier {
        Earlier::Backup(backup) => {
            let backup = BackupView::from(backup.clone());
            format!("backup {} of {} ({})", backup.short_id(), when(backup.at_ms), backup.facts())
        }
        Earlier::Snapshot(it) => {
            format!(
                "snapshot {} of {} (before revision {})",
                it.number,
                when(it.at_ms),
                it.before_revision
            )
        }
        Earlier::Aside(it) => {
            format!(
                "{shown}~{}, which a {} set aside on {} at {}",
                it.number,
                it.cause,
                it.node,
                when(it.at_ms)
            )
        }
    }
}

fn command(args: &Args, target: &Target) -> Result<String, Error> {
    args.restore_command.clone().or(target.protection().restore_command).ok_or_else(|| {
        Error::usage("this backup is a dump, and the volume has no command that reads it")
            .hint("add --restore-command; docs/backups.md has one for PostgreSQL that also removes newer tables")
    })
}

fn of_away_home(args: &Args, target: &Target) -> Result<Vec<String>, Error> {
    let Some(part) = target.part.filter(|part| part.node_down || part.lost) else {
        return Ok(Vec::new());
    };
    let (shown, home) = (&target.shown, &part.node);
    let mut costs = Vec::new();
    if !part.lost {
        if !args.home_is_off {
            let message =
                format!("{home}, the home of {shown}, is down, and a task may still run there");
            return Err(
                Error::refused(message).hint("if you know that it is off, add --home-is-off")
            );
        }
        costs.push(format!(
            "Nobody waits for {home}: if a task still runs there, two of them write at once."
        ));
    }
    costs.extend(part.second.iter().filter(|second| !second.is(CopyStatus::Filling)).map(|second| {
        format!(
            "Its second copy on {} may be newer: `clusterctl volume takeover {shown}` goes on with that instead.",
            second.node
        )
    }));
    Ok(costs)
}

/// What becomes of the data that the part has, and of its tasks.
fn of_present_data(args: &Args, target: &Target, earlier: &Earlier) -> Vec<String> {
    let Some(part) = target.part.filter(|part| !part.lost) else {
        return vec!["It has no data now, so nothing is set aside.".to_owned()];
    };
    let VolumePart { node: home, node_down, .. } = part;
    let is_in_task = earlier.is_dump() && !node_down;
    if is_in_task && !is_btrfs(part) {
        return vec![match target.protection().backup_command {
            Some(_) => "What it overwrites is dumped first; `clusterctl volume backups` lists that as set-aside.".to_owned(),
            None => format!(
                "What it overwrites is not set aside, and is lost: `clusterctl volume backup {}` saves it first.",
                target.shown
            ),
        }];
    }
    let mut costs = Vec::new();
    if let Some(volume) = target.volume.filter(|_| part.tasks > 0 && !is_in_task && !node_down) {
        costs.push(format!(
            "The tasks of {} that use it stop meanwhile.",
            volume.services.join(", ")
        ));
    }
    let is_replaced = matches!(earlier, Earlier::Backup(_)) && !is_in_task;
    let is_beside = is_replaced && !node_down && args.node.as_ref().is_none_or(|node| node == home);
    let room = if is_beside { ", so there must be room for both" } else { "" };
    costs.push(format!("What it holds now is set aside on {home} for {ASIDE_DAYS} days{room}."));
    if is_replaced && !part.snapshots.is_empty() {
        costs.push("Its snapshots from before updates are not kept.".to_owned());
    }
    if part.second.is_some() && !node_down {
        costs.push("Its second copy is filled again, and cannot take over until then.".to_owned());
    }
    costs
}
