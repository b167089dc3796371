//! Brings the volumes of a dead server back, from their second copies or backups.

use std::collections::BTreeSet;

use clap::{Args, FromArgMatches};
use cluster_client::Error;
use cluster_pb::control::v1::VolumePart;

use super::Retirement;
use super::plan::{RecoverySource, movable_parts};
use crate::commands::volume::{restore, takeover};
use crate::maintenance::MaintenanceRun;
use crate::maintenance::waits::{RECOVERY_TIMEOUT, list_volumes};

impl Retirement<'_> {
    /// The parts that have no source stay lost, and their tasks wait.
    pub(super) async fn recover_volumes(&self, run: &mut MaintenanceRun<'_>) -> Result<(), Error> {
        let (server, mut handled) = (&self.old.name, BTreeSet::new());
        // One takeover may bring back several parts, so they are listed again each time.
        loop {
            run.wait_until(Some(RECOVERY_TIMEOUT), async |client| {
                let volumes = list_volumes(client).await?;
                let mut parts = movable_parts(&volumes, server);
                Ok(parts
                    .find(|(.., part)| part.second.as_ref().is_some_and(|second| second.takes_over))
                    .map(|(name, ..)| format!("{name} is being taken over")))
            })
            .await?;
            self.check_unchanged(run).await?;
            let volumes = run.retry(list_volumes).await?;
            let mut parts = movable_parts(&volumes, server)
                .filter(|(.., part)| !is_being_restored(part))
                .map(|(name, _, part)| (name, RecoverySource::of_part(part)));
            let Some((name, source)) = parts.find(|(name, source)| {
                *source != RecoverySource::Nothing || !handled.contains(name)
            }) else {
                if !movable_parts(&volumes, server).any(|(.., part)| is_being_restored(part)) {
                    return Ok(());
                }
                // All restores have begun. They take as long as their data needs, and end after a few failures.
                run.wait_until(None, async |client| {
                    let volumes = list_volumes(client).await?;
                    let part =
                        movable_parts(&volumes, server).find(|(.., part)| is_being_restored(part));
                    Ok(part.map(|(name, ..)| format!("{name} is being restored")))
                })
                .await?;
                continue;
            };
            if !handled.insert(name.clone()) || source != RecoverySource::CurrentCopy && !self.force
            {
                return Err(Error::refused(format!("{name} is still only on {server}"))
                    .hint(format!("`clusterctl volume inspect {name}` shows why")));
            }
            // These commands do not wait, because they would take Ctrl-C for a request to go on without them.
            let mut words = vec![name.as_str(), "--yes", "--detach"];
            words.extend(self.force.then_some("--home-is-off"));
            match source {
                RecoverySource::CurrentCopy | RecoverySource::LateCopy => {
                    words.extend(self.force.then_some("--accept-loss"));
                    takeover::run(&parse_args(&words)?, run.invocation).await?;
                }
                RecoverySource::Backup => {
                    words.extend(self.successor.into_iter().flat_map(|node| ["--node", node]));
                    restore::run(&parse_args(&words)?, run.invocation).await?;
                    run.report(&format!("{name} is being restored; `clusterctl volume ls` shows when that has finished"));
                }
                RecoverySource::Nothing => {
                    run.report(&format!("{name} is lost; its tasks wait until `clusterctl volume reset {name}` lets them start empty"));
                }
            }
        }
    }
}

fn is_being_restored(part: &VolumePart) -> bool {
    part.restoring && !part.restore_waits_for_user
}

/// Builds the arguments of another command, so that it checks and prints as it does for a user.
fn parse_args<T: Args + FromArgMatches>(words: &[&str]) -> Result<T, Error> {
    let matches = T::augment_args(clap::Command::new("clusterctl").no_binary_name(true))
        .try_get_matches_from(words);
    matches
        .and_then(|matches| T::from_arg_matches(&matches))
        .map_err(|error| Error::usage(error.to_string()))
}
