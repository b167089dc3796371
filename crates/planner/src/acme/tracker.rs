//! ACME state that the leader keeps outside the Raft log: its running jobs, and the results of DNS checks and renewal
//! queries that changed no replicated state.

use std::collections::BTreeMap;

use cluster_model::State;

use super::backoff::{HOUR_MS, MINUTE_MS, hash_acme_settings};

/// A job holds its concurrency permit for at least this long, even if it ends earlier.
const MIN_PERMIT_HOLD_MS: u64 = 1000;
/// Initial back-off after a job whose result could not be stored. The back-off doubles, because a leader with a full
/// disk would otherwise request an account or an order from the CA every second.
const INITIAL_BACKOFF_MS: u64 = 1000;
const MAX_BACKOFF_MS: u64 = 256 * INITIAL_BACKOFF_MS;
/// Duration for which new orders are paused after a failure that would affect other hosts too.
const ORDER_PAUSE_MS: u64 = 10_000;
/// Duration for which a successful DNS check stays valid.
const DNS_CHECK_TTL_MS: u64 = 5 * MINUTE_MS;
const RENEWAL_QUERY_INTERVAL_MS: u64 = 12 * HOUR_MS;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AcmeJob {
    /// Check whether the name resolves to the workers, or whether the TXT record that its order needs exists.
    CheckDns,
    /// Start or resume an order and run it to completion.
    Order,
    /// Query the CA for the suggested renewal window.
    QueryRenewal,
    /// Send the new contact email address to the CA. The host of this job is the empty string.
    UpdateContact,
}

/// The result of an ACME job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AcmeJobOutcome {
    Done,
    DnsChecked {
        points_to_cluster: bool,
    },
    /// `subject` identifies the certificate that the query was about, by the time at which it was obtained.
    RenewalQueried {
        subject: u64,
        retry_after_ms: Option<u64>,
    },
    /// The CA is unreachable, or refused for a reason that may not be specific to this host.
    CaFailed,
    /// The state changed while the job ran, or the result could not be written.
    Interrupted,
}

#[derive(Clone, Debug, Default)]
pub struct AcmeJobTracker {
    /// The running job of each host, with its start time.
    running: BTreeMap<String, (AcmeJob, u64)>,
    /// Permits that finished jobs still hold, each with its release time.
    held_permits: Vec<(AcmeJob, u64)>,
    hosts: BTreeMap<String, HostHistory>,
    /// The digest of the ACME settings, and the time until which no order starts with these settings.
    order_pause: (u64, u64),
}

#[derive(Clone, Copy, Debug, Default)]
struct HostHistory {
    dns_checked_ms: Option<u64>,
    points_to_cluster: bool,
    /// The subject of the last renewal query (see [`AcmeJobOutcome::RenewalQueried`]), and the time at which the next
    /// query is due. For a failed contact update, the subject is the digest of the ACME settings.
    renewal_query: (u64, u64),
    /// The last back-off delay. It is reset when a job other than a DNS check finishes without interruption.
    backoff_ms: u64,
    backoff_until_ms: u64,
}

impl AcmeJobTracker {
    pub fn start_job(&mut self, host: &str, job: AcmeJob, now_ms: u64) {
        self.running.insert(host.to_owned(), (job, now_ms));
    }

    /// Records the outcome of a host's job. `state` is the cluster state at the start of the job.
    pub fn finish_job(&mut self, state: &State, host: &str, outcome: AcmeJobOutcome, now_ms: u64) {
        let Some((job, started_ms)) = self.running.remove(host) else { return };
        let settings_digest = hash_acme_settings(state.ingress_settings());
        self.held_permits.retain(|(_, until_ms)| *until_ms > now_ms);
        self.held_permits.push((job, started_ms.min(now_ms) + MIN_PERMIT_HOLD_MS));
        let history = self.hosts.entry(host.to_owned()).or_default();
        history.points_to_cluster =
            outcome == AcmeJobOutcome::DnsChecked { points_to_cluster: true };
        if !matches!(outcome, AcmeJobOutcome::Interrupted | AcmeJobOutcome::DnsChecked { .. }) {
            history.backoff_ms = 0;
        }
        match outcome {
            AcmeJobOutcome::Done => {}
            AcmeJobOutcome::DnsChecked { .. } => history.dns_checked_ms = Some(now_ms),
            AcmeJobOutcome::RenewalQueried { subject, retry_after_ms } => {
                let wait_ms = retry_after_ms.unwrap_or(RENEWAL_QUERY_INTERVAL_MS);
                history.renewal_query =
                    (subject, now_ms + wait_ms.clamp(MINUTE_MS, RENEWAL_QUERY_INTERVAL_MS));
            }
            AcmeJobOutcome::CaFailed if job == AcmeJob::UpdateContact => {
                history.renewal_query = (settings_digest, now_ms + HOUR_MS);
            }
            AcmeJobOutcome::CaFailed => {
                self.order_pause = (settings_digest, now_ms + ORDER_PAUSE_MS)
            }
            AcmeJobOutcome::Interrupted => {
                history.backoff_ms =
                    (history.backoff_ms * 2).clamp(INITIAL_BACKOFF_MS, MAX_BACKOFF_MS);
                history.backoff_until_ms = now_ms + history.backoff_ms;
            }
        }
    }

    /// Forgets hosts that have no route.
    pub fn retain_routed_hosts(&mut self, state: &State) {
        self.hosts.retain(|host, _| host.is_empty() || state.routes_of_host(host).next().is_some());
    }

    /// Discards all timestamps, which are meaningless after the wall clock was set back.
    pub fn reset_timers(&mut self) {
        *self = Self { running: std::mem::take(&mut self.running), ..Self::default() };
    }

    pub(super) fn is_running(&self, host: &str) -> bool {
        self.running.contains_key(host)
    }

    /// Returns the number of permits that jobs of this kind hold, and the next time at which a finished job releases
    /// its permit.
    pub(super) fn permits_in_use(&self, job: AcmeJob, now_ms: u64) -> (usize, Option<u64>) {
        let held =
            self.held_permits.iter().filter(|(kind, until_ms)| *kind == job && *until_ms > now_ms);
        let running = self.running.values().filter(|(kind, _)| *kind == job).count();
        (running + held.clone().count(), held.map(|(_, until_ms)| *until_ms).min())
    }

    pub(super) fn dns_checked_ms(&self, host: &str) -> Option<u64> {
        self.history(host).dns_checked_ms
    }

    pub(super) fn points_to_cluster(&self, host: &str, now_ms: u64) -> bool {
        let history = self.history(host);
        history.points_to_cluster
            && history.dns_checked_ms.is_some_and(|at_ms| now_ms < at_ms + DNS_CHECK_TTL_MS)
    }

    /// Returns the time at which the next query about `subject` is due, or 0 if the last query had another subject.
    pub(super) fn next_query_ms(&self, host: &str, subject: u64) -> u64 {
        let (last_subject, at_ms) = self.history(host).renewal_query;
        if last_subject == subject { at_ms } else { 0 }
    }

    pub(super) fn backoff_until_ms(&self, host: &str) -> u64 {
        self.history(host).backoff_until_ms
    }

    pub(super) fn paused_until_ms(&self, settings_digest: u64) -> u64 {
        if self.order_pause.0 == settings_digest { self.order_pause.1 } else { 0 }
    }

    fn history(&self, host: &str) -> HostHistory {
        self.hosts.get(host).copied().unwrap_or_default()
    }
}
