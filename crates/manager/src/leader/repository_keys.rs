//! Adds the missing [passwords](crate::backup_passwords) to backup repositories. Only a manager can, because workers do
//! not have the backup key.
//!
//! *New repositories:* a worker creates one with its own password, and the leader adds the key after the backup.
//!
//! *Repositories of 0.3.0* have only the key. The leader adds the workers' password to those of all volumes and the
//! state's password to its repository, and then proposes `SeparatePasswords`. Until that is applied, which needs all
//! managers to be upgraded, workers receive the key.
//!
//! *On failure* a step is retried, and `cluster info` warns once it has failed for some minutes. Progress is only in
//! memory: all steps are idempotent, and a new leader repeats them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cluster_daemon::chain;
use cluster_model::alerts::WarningKind;
use cluster_model::volume::change::DataChange;
use cluster_model::volume::protection::state_repository;
use cluster_model::{Command, State};
use cluster_restic::Error;

use crate::backup_passwords::{self, for_state, for_volumes};
use crate::context::Context;

const PERIOD: Duration = Duration::from_secs(1);
/// The delay after the first failure. It doubles with each further one.
const RETRY_DELAY: Duration = Duration::from_secs(10);
const DOUBLINGS_MAX: u32 = 5;
/// This many failures take five minutes, unless backups are more frequent.
const FAILURES_BEFORE_WARNING: u32 = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Action {
    AddWorkerPassword,
    AddKey,
    /// Adds the state's password and proposes the change.
    SeparatePasswords,
}

/// An action and the address of its repository.
type Step = (Action, String);

struct Wanted {
    /// The step is repeated when this changes, because a user may have replaced the repository.
    version: String,
    /// The repository is known to exist. Otherwise a failure is ignored.
    has_backups: bool,
}

#[derive(Default)]
struct Attempt {
    version: String,
    /// The number of consecutive failures.
    failures: u32,
    error: String,
    /// The last attempt found no repository, although a worker has stored a backup in it.
    is_missing: bool,
    /// It is `None` when the step is done.
    retry_at: Option<Instant>,
}

pub async fn run(context: Context) -> anyhow::Result<()> {
    let mut attempts = BTreeMap::<Step, Attempt>::new();
    loop {
        tokio::time::sleep(PERIOD).await;
        let wanted = wanted(&context.raft.view().state);
        attempts.retain(|step, _| wanted.contains_key(step));
        let mut are_volumes_ready = true;
        for (step, Wanted { version, has_backups }) in wanted {
            let attempt = attempts.entry(step.clone()).or_default();
            let is_due = attempt.version != version
                || attempt.retry_at.is_some_and(|at| at <= Instant::now());
            if is_due && (step.0 != Action::SeparatePasswords || are_volumes_ready) {
                let outcome = Box::pin(carry_out(&context, &step)).await;
                attempt.version = version;
                attempt.record(
                    outcome.or_else(|error| if has_backups { Err(error) } else { Ok(true) }),
                );
            }
            are_volumes_ready &= attempt.retry_at.is_none();
        }
        context.wellbeing.set_warning(WarningKind::BackupPasswords, warning(&attempts));
        context.wellbeing.set_warning(WarningKind::BackupTargetNotShared, not_shared(&attempts));
    }
}

impl Attempt {
    /// `Ok(false)` means that the step has to wait, which is no failure.
    fn record(&mut self, outcome: anyhow::Result<bool>) {
        let delay = RETRY_DELAY * (1u32 << self.failures.min(DOUBLINGS_MAX));
        self.retry_at = (!matches!(outcome, Ok(true))).then(|| Instant::now() + delay);
        let error = outcome.as_ref().err().and_then(|error| error.downcast_ref());
        self.is_missing = matches!(error, Some(Error::Missing { .. }));
        match outcome {
            Ok(_) => self.failures = 0,
            Err(error) => {
                (self.failures, self.error) =
                    (self.failures.saturating_add(1), chain(error.as_ref()));
                tracing::warn!(error = %self.error, "failed to add a password to a backup repository");
            }
        }
    }
}

/// The steps that this state needs. Their order puts [`Action::SeparatePasswords`] last.
fn wanted(state: &State) -> BTreeMap<Step, Wanted> {
    let (settings, mut steps) = (state.data_settings(), BTreeMap::new());
    let is_separate = settings.separate_passwords;
    // Without a stored state there is nothing to protect, and the managers may be unable to reach the target.
    if settings.backup_to.is_empty() || (!is_separate && settings.state_backup_at_ms == 0) {
        return steps;
    }
    for (name, volume) in state.volumes() {
        for (part_name, part) in &volume.parts {
            let backups = &part.backups;
            if backups.backed_up.is_none() && backups.checked.is_none() {
                continue;
            }
            let address = settings.part_repository(name, *part_name);
            let has_backups = backups.last.is_some();
            // Work may have failed because the repository lacks the workers' password.
            let outcomes = backups.backed_up.iter().chain(&backups.checked);
            let failed: Vec<u64> =
                outcomes.filter(|it| it.error.is_some()).map(|it| it.ticket).collect();
            if !is_separate || !failed.is_empty() {
                let wanted = Wanted { version: format!("{has_backups} {failed:?}"), has_backups };
                steps.insert((Action::AddWorkerPassword, address.clone()), wanted);
            }
            if let Some(last) = backups.last.as_ref().filter(|_| is_separate) {
                steps.insert(
                    (Action::AddKey, address),
                    Wanted { version: last.id.clone(), has_backups },
                );
            }
        }
    }
    if !is_separate {
        let wanted = Wanted { version: "once".to_owned(), has_backups: true };
        steps.insert((Action::SeparatePasswords, state_repository(&settings.backup_to)), wanted);
    }
    steps
}

/// Returns false if the step has to wait, for example for the upgrade of a manager.
async fn carry_out(context: &Context, (action, address): &Step) -> anyhow::Result<bool> {
    let (repository, key) = {
        let state = context.raft.view().state;
        let settings = state.data_settings();
        // The credentials of a new target must not be sent to the previous one.
        let target = format!("{}/", settings.backup_to.trim_end_matches('/'));
        if settings.backup_to.is_empty() || !address.starts_with(&target) {
            return Ok(false);
        }
        (backup_passwords::repository(&state, address)?, backup_passwords::key(settings).to_owned())
    };
    let (repository, password) = match action {
        Action::AddWorkerPassword => (repository, for_volumes(&key)),
        Action::AddKey => (repository.with_password(&for_volumes(&key)), key),
        Action::SeparatePasswords => (repository, for_state(&key)),
    };
    match Box::pin(repository.add_password(&password)).await {
        Err(error @ Error::Denied { .. }) if repository.target().path().is_some() => {
            anyhow::bail!(
                "{error}; give the backup target to the managers with `chown -R cluster-manager`"
            )
        }
        added => added?,
    };
    if *action != Action::SeparatePasswords {
        return Ok(true);
    }
    let (change, at_ms) = (DataChange::SeparatePasswords, context.clock.now_ms());
    let proposed = context.propose(Command::ChangeData { change, at_ms }).await;
    match &proposed {
        Ok(_) => tracing::info!("workers no longer receive the backup key"),
        Err(failure) => {
            tracing::debug!(reason = %failure, "workers receive the backup key for now")
        }
    }
    Ok(proposed.is_ok())
}

/// Names the first repository that a worker has written to a path where the leader does not see it.
fn not_shared(attempts: &BTreeMap<Step, Attempt>) -> Option<String> {
    let ((_, address), _) = attempts.iter().find(|(step, attempt)| is_not_shared(step, attempt))?;
    Some(format!(
        "a worker stored a backup in {address}, but the leader does not find it there, so it may be on that worker's \
         own disk; mount the same storage on all machines, and move the backups to it"
    ))
}

fn is_not_shared((action, address): &Step, attempt: &Attempt) -> bool {
    attempt.is_missing && *action == Action::AddKey && address.starts_with('/')
}

/// Describes the first step that keeps failing.
fn warning(attempts: &BTreeMap<Step, Attempt>) -> Option<String> {
    let ((action, address), attempt) = attempts.iter().find(|(step, attempt)| {
        attempt.failures >= FAILURES_BEFORE_WARNING && !is_not_shared(step, attempt)
    })?;
    let is_migrating = attempts.keys().any(|(action, _)| *action == Action::SeparatePasswords);
    let consequence = match action {
        _ if is_migrating => "workers still receive the backup key",
        Action::AddKey => "plain restic may not accept the backup key",
        Action::AddWorkerPassword | Action::SeparatePasswords => {
            "workers may be unable to open a backup repository"
        }
    };
    Some(format!("{consequence}: the leader cannot add a password to {address}: {}", attempt.error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_failures_cause_a_warning() {
        let step = (Action::SeparatePasswords, "/backups/state".to_owned());
        let mut attempts = BTreeMap::from([(step.clone(), Attempt::default())]);
        let mut record = |outcome| {
            attempts.get_mut(&step).unwrap().record(outcome);
            warning(&attempts)
        };
        for _ in 1..FAILURES_BEFORE_WARNING {
            assert_eq!(record(Err(anyhow::anyhow!("denied"))), None);
        }
        let text = record(Err(anyhow::anyhow!("denied"))).unwrap();
        assert!(
            text.starts_with("workers still receive the backup key") && text.ends_with("denied")
        );
        assert_eq!(record(Ok(false)), None, "waiting for an upgrade is no failure");
    }
}
