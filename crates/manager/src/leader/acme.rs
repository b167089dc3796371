//! Obtains and renews the certificates of routes: from the internal CA, and from an ACME server with
//! HTTP or DNS challenges.
//!
//! The planner decides which work is due. Each operation that waits for DNS or the CA is a separate job that stores
//! every step, so the next leader resumes where this leader stopped. For the cluster's own CA, see `ca_rotation`.

mod account;
mod dns_challenge;
mod dns_check;
mod error;
mod host;
mod http;
mod key_change;
mod order;
mod renewal;
mod revocation;
mod txt_lookup;

use std::sync::Arc;
use std::time::Duration;

use cluster_model::ingress::certificates::CertificateChange;
use cluster_model::{Command, State};
use cluster_planner::acme::{self, AcmeJob, AcmeJobOutcome, AcmeJobTracker, AcmePlan};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use self::account::AccountManager;
use self::host::HostJob;
use crate::context::ManagerContext;
use crate::route_ca;

pub use account::decode_binding_key;
pub use key_change::rotate_account_keys;

/// Maximum interval between passes, because the wall clock can be changed at any time.
const MAX_PASS_INTERVAL: Duration = Duration::from_secs(60);
const DEBOUNCE: Duration = Duration::from_millis(10);
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub async fn run(context: ManagerContext) -> anyhow::Result<()> {
    let accounts = Arc::new(AccountManager::default());
    let issuing = run_issuance(context.clone(), accounts.clone());
    tokio::try_join!(issuing, Box::pin(revocation::run(&context, &accounts))).map(drop)
}

async fn run_issuance(
    context: ManagerContext,
    accounts: Arc<AccountManager>,
) -> anyhow::Result<()> {
    let mut applied_states = context.raft.subscribe_applied();
    let (mut tracker, mut previous_pass_ms) = (AcmeJobTracker::default(), 0);
    // Dropping the set with this loop aborts the jobs.
    let mut jobs = JoinSet::new();
    loop {
        applied_states.mark_unchanged();
        let (state, now_ms) = (context.raft.view().state, context.clock.wall_clock_ms());
        if now_ms < std::mem::replace(&mut previous_pass_ms, now_ms) {
            tracker.reset_timers();
        }
        let started = Instant::now();
        let mut plan;
        (tracker, plan) = compute_plan(&context, &state, tracker, now_ms).await?;
        // A pass checks every host, so passes are less frequent when there are more hosts.
        let earliest_next_pass = Instant::now() + DEBOUNCE.max(started.elapsed() * 10);
        let wait = plan.wake_at_ms.map(|at_ms| Duration::from_millis(at_ms - now_ms));
        let mut wake_at =
            started + wait.map_or(MAX_PASS_INTERVAL, |wait| wait.min(MAX_PASS_INTERVAL));
        for (host_name, job) in std::mem::take(&mut plan.jobs) {
            tracker.start_job(&host_name, job, now_ms);
            let mut host_job = HostJob::new(&context, &state, host_name);
            let accounts = accounts.clone();
            jobs.spawn(async move { (run_job(job, &mut host_job, &accounts).await, host_job) });
        }
        if let Err(error) = commit_local_steps(&context, &state, plan, now_ms).await {
            tracing::warn!(error = format!("{error:#}"), "failed to update route certificates");
            sleep(RETRY_DELAY).await;
            wake_at = Instant::now();
        }
        let mut finished = loop {
            tokio::select! {
                biased;
                Some(ended) = jobs.join_next() => break Some(ended),
                () = sleep_until(wake_at) => break None,
                changed = applied_states.changed() => changed?,
            }
            if affects_certificates(&state, &context.raft.view().state) {
                break None;
            }
        };
        sleep_until(earliest_next_pass).await;
        while let Some(job) = finished.take().or_else(|| jobs.try_join_next()) {
            let (outcome, host_job) = job?;
            tracker.finish_job(
                &host_job.state,
                &host_job.name,
                outcome,
                context.clock.wall_clock_ms(),
            );
        }
    }
}

fn affects_certificates(before: &State, after: &State) -> bool {
    let is_served = |state| acme::serving_nodes(state).next().is_some();
    !after.has_same_ingress(before)
        || after.route_count() != before.route_count()
        || after.has_routes() && is_served(after) != is_served(before)
}

async fn compute_plan(
    context: &ManagerContext,
    state: &State,
    mut tracker: AcmeJobTracker,
    now_ms: u64,
) -> anyhow::Result<(AcmeJobTracker, AcmePlan)> {
    let state = state.clone();
    let pass = move || {
        tracker.retain_routed_hosts(&state);
        let plan = acme::plan(&state, &tracker, now_ms);
        (tracker, plan)
    };
    Ok(context.background_executor.run(pass).await?)
}

/// Commits the steps of a plan that need no external service: clean-up, and certificates from the internal CA.
async fn commit_local_steps(
    context: &ManagerContext,
    state: &State,
    plan: AcmePlan,
    now_ms: u64,
) -> anyhow::Result<()> {
    let AcmePlan { cleanup: mut steps, internal_ca_hosts, .. } = plan;
    if !internal_ca_hosts.is_empty() {
        let (ca, state) = (route_ca::get_or_create(context, state).await?, state.clone());
        let issue = move || route_ca::issue_certificates(&ca, &state, internal_ca_hosts, now_ms);
        steps.extend(context.background_executor.run(issue).await??);
    }
    if !steps.is_empty() {
        context.propose(Command::ChangeCertificates(CertificateChange::Advance(steps))).await?;
    }
    Ok(())
}

async fn run_job(
    job: AcmeJob,
    host_job: &mut HostJob,
    accounts: &AccountManager,
) -> AcmeJobOutcome {
    let outcome = match job {
        AcmeJob::CheckDns => dns_check::run(host_job).await,
        AcmeJob::Order => Box::pin(order::run(host_job, accounts)).await,
        AcmeJob::QueryRenewal => renewal::fetch_renewal_info(host_job, accounts).await,
        AcmeJob::UpdateContact => accounts.update_contact(host_job).await,
    };
    outcome.unwrap_or(AcmeJobOutcome::Interrupted)
}
