//! Obtains and renews the certificates of routes: from the internal CA, and from an ACME server by HTTP-01.
//!
//! The planner says what is due. Whatever waits for DNS or the CA is a job of its own, which stores each step, so the
//! next leader goes on where this one stopped. The cluster's own CA is another matter: see `ca_rotation`.

mod account;
mod failure;
mod host;
mod http;
mod key_change;
mod look_up;
mod order;
mod renewal;
mod revocation;

use std::sync::Arc;
use std::time::Duration;

use cluster_model::ingress::certificates::CertificateChange;
use cluster_model::{Command, State};
use cluster_planner::acme::{self, Job, Memory, Outcome, Plan};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use self::account::Accounts;
use self::host::Host;
use crate::context::Context;
use crate::route_ca;

pub use account::binding_key;
pub use key_change::rotate_account_keys;

/// The date may be set at any time.
const PERIOD: Duration = Duration::from_secs(60);
const DEBOUNCE: Duration = Duration::from_millis(10);
const AFTER_FAILURE: Duration = Duration::from_secs(1);

pub async fn run(context: Context) -> anyhow::Result<()> {
    let accounts = Arc::new(Accounts::default());
    let issuing = issue(context.clone(), accounts.clone());
    tokio::try_join!(issuing, Box::pin(revocation::run(&context, &accounts))).map(drop)
}

async fn issue(context: Context, accounts: Arc<Accounts>) -> anyhow::Result<()> {
    let mut feed = context.raft.feed();
    let (mut memory, mut last_ms) = (Memory::default(), 0);
    // Dropped with this loop, which ends the jobs.
    let mut jobs = JoinSet::new();
    loop {
        feed.mark_unchanged();
        let (state, now_ms) = (context.raft.view().state, context.clock.date_ms());
        if now_ms < std::mem::replace(&mut last_ms, now_ms) {
            memory.forget_moments();
        }
        let begun = Instant::now();
        let mut plan;
        (memory, plan) = make_plan(&context, &state, memory, now_ms).await?;
        // A pass looks at every host: the more there are, the rarer it is.
        let earliest = Instant::now() + DEBOUNCE.max(begun.elapsed() * 10);
        let wait = plan.wake_at_ms.map(|at_ms| Duration::from_millis(at_ms - now_ms));
        let mut wake = begun + wait.map_or(PERIOD, |wait| wait.min(PERIOD));
        for (name, job) in std::mem::take(&mut plan.jobs) {
            memory.begin(&name, job, now_ms);
            let mut host = Host::new(&context, &state, name);
            let accounts = accounts.clone();
            jobs.spawn(async move { (do_job(job, &mut host, &accounts).await, host) });
        }
        if let Err(error) = store(&context, &state, plan, now_ms).await {
            tracing::warn!(error = format!("{error:#}"), "certificates of routes wait");
            sleep(AFTER_FAILURE).await;
            wake = Instant::now();
        }
        let mut ended = loop {
            tokio::select! {
                biased;
                Some(ended) = jobs.join_next() => break Some(ended),
                () = sleep_until(wake) => break None,
                changed = feed.changed() => changed?,
            }
            if concerns_certificates(&state, &context.raft.view().state) {
                break None;
            }
        };
        sleep_until(earliest).await;
        while let Some(job) = ended.take().or_else(|| jobs.try_join_next()) {
            let (outcome, host) = job?;
            memory.end(&host.state, &host.name, outcome, context.clock.date_ms());
        }
    }
}

fn concerns_certificates(before: &State, now: &State) -> bool {
    let is_served = |state| acme::serving_nodes(state).next().is_some();
    !now.has_ingress_of(before)
        || now.route_count() != before.route_count()
        || now.has_routes() && is_served(now) != is_served(before)
}

async fn make_plan(
    context: &Context,
    state: &State,
    mut memory: Memory,
    now_ms: u64,
) -> anyhow::Result<(Memory, Plan)> {
    let state = state.clone();
    let pass = move || {
        memory.retain_routed(&state);
        let plan = acme::plan(&state, &memory, now_ms);
        (memory, plan)
    };
    Ok(context.background.run(pass).await?)
}

/// The part of a plan that needs nobody outside.
async fn store(context: &Context, state: &State, plan: Plan, now_ms: u64) -> anyhow::Result<()> {
    let Plan { cleanup: mut steps, internal, .. } = plan;
    if !internal.is_empty() {
        let (ca, state) = (route_ca::get_or_create(context, state).await?, state.clone());
        let issue = move || route_ca::issue(&ca, &state, internal, now_ms);
        steps.extend(context.background.run(issue).await??);
    }
    if !steps.is_empty() {
        context.propose(Command::ChangeCertificates(CertificateChange::Advance(steps))).await?;
    }
    Ok(())
}

async fn do_job(job: Job, host: &mut Host, accounts: &Accounts) -> Outcome {
    let outcome = match job {
        Job::LookUp => look_up::run(host).await,
        Job::Order => Box::pin(order::run(host, accounts)).await,
        Job::AskRenewal => renewal::ask(host, accounts).await,
        Job::UpdateContact => accounts.update_contact(host).await,
    };
    outcome.unwrap_or(Outcome::Interrupted)
}
