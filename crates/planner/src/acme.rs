//! Decides which route certificates are due for issuance or renewal, and which ACME jobs the leader starts next.
//!
//! A new public name must pass a DNS check before its certificate is ordered. A renewal skips the check: the name has
//! worked before, and a leader that cannot reach the cluster's public address must not let the certificate expire. All
//! timestamps are wall-clock times.
//!
//! A name that is validated through DNS is ordered at once. If its order then needs a TXT record from a user, the DNS
//! check waits for that record.
//!
//! *Guarantees*: at most [`MAX_CONCURRENT_ORDERS`] orders run at once; DNS checks and renewal queries to the CA are
//! rate-limited regardless of the number of names; losing the [`AcmeJobTracker`], as on failover, only causes checks
//! and queries to be repeated.

mod backoff;
mod renewal;
mod status;
mod tracker;

use cluster_model::ingress::Route;
use cluster_model::ingress::certificates::{
    CertificateSource, IssuanceState, IssuanceStep, IssuanceUpdate, PendingRevocation,
};
use cluster_model::{Node, NodeState, State};

pub use backoff::failed_order;
pub use renewal::{CertificateIssuer, UnissuableReason, is_due, issuer};
pub use status::{RouteCertificateStatus, status, typed_warnings, warnings};
pub use tracker::{AcmeJob, AcmeJobOutcome, AcmeJobTracker};

pub const MAX_CONCURRENT_ORDERS: usize = 5;
/// Maximum number of DNS checks that run at once, and that start within one second.
pub const MAX_DNS_CHECKS: usize = 16;
pub const MAX_RENEWAL_QUERIES: usize = 4;
/// Maximum number of issuance steps in one command.
const MAX_STEPS_PER_COMMAND: usize = 100;
/// Maximum number of hosts whose certificates are kept although no route uses them.
const MAX_UNUSED_HOSTS: usize = 10_000;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AcmePlan {
    /// Steps that remove issuance state that is no longer needed.
    pub cleanup: Vec<IssuanceUpdate>,
    /// Hosts whose certificates the internal CA should sign.
    pub internal_ca_hosts: Vec<String>,
    /// Jobs to start, each with its host.
    pub jobs: Vec<(String, AcmeJob)>,
    /// Time of the next planning pass, unless the state changes or a job ends earlier.
    pub wake_at_ms: Option<u64>,
}

/// Returns the first route of each host.
fn first_route_per_host(state: &State) -> impl Iterator<Item = &Route> {
    let mut last_host = "";
    let routes = state.routes().map(|(route, _)| route);
    routes.filter(move |route| std::mem::replace(&mut last_host, &route.host) != route.host)
}

/// Returns the workers that would respond to an ACME challenge.
pub fn serving_nodes(state: &State) -> impl Iterator<Item = &Node> {
    state.nodes().filter(|node| {
        node.state == NodeState::Ready
            && state.serves_routes(node)
            && !state.ingress_errors().contains_key(&node.id)
    })
}

/// Returns the value of the `dns-persist-01` record that a host's order waits for. The record names the ACME account, so
/// it is obsolete once another account or the DNS hook is used.
pub fn missing_txt_record<'a>(state: &'a State, host: &str) -> Option<&'a str> {
    let (issuance, acme) = (state.certificates().issuance(host)?, &state.ingress_settings().acme);
    let record = issuance.dns.as_ref()?.missing_record.as_deref()?;
    let account = state.certificates().account(acme.directory_url())?;
    let is_current = issuance.order.as_ref()?.account_url == account.url;
    (is_current
        && state.uses_dns_challenge(host)
        && !state.ingress_settings().can_write_challenge(host))
    .then_some(record)
}

/// Returns the compromised certificates that no route serves any more.
pub fn due_revocations(state: &State) -> impl Iterator<Item = &PendingRevocation> {
    let is_served = |revocation: &PendingRevocation| {
        let served = state.served_certificate(&revocation.host);
        served.is_some_and(|(_, certificate)| certificate.chain_pem == revocation.chain_pem)
            && state.routes_of_host(&revocation.host).any(|(route, _)| route.is_https())
    };
    state
        .certificates()
        .revocations()
        .iter()
        .map(|revocation| &**revocation)
        .filter(move |revocation| !is_served(revocation))
}

pub fn plan(state: &State, tracker: &AcmeJobTracker, now_ms: u64) -> AcmePlan {
    let mut pass = AcmePass {
        state,
        tracker,
        now_ms,
        settings_digest: backoff::hash_acme_settings(state.ingress_settings()),
        plan: AcmePlan::default(),
        orders: Vec::new(),
        dns_checks: Vec::new(),
        renewal_queries: Vec::new(),
    };
    let no_issuance = IssuanceState::default();
    for route in first_route_per_host(state) {
        let issuance = state.certificates().issuance(&route.host).unwrap_or(&no_issuance);
        pass.plan_host(route, issuance);
    }
    pass.clean_up_unused_hosts();
    pass.choose_jobs();
    pass.plan.cleanup.truncate(MAX_STEPS_PER_COMMAND);
    pass.plan.internal_ca_hosts.truncate(MAX_STEPS_PER_COMMAND);
    pass.plan
}

/// Sort key of a queued job. Lower values start first.
type JobRank = (u64, u64);

struct AcmePass<'a> {
    state: &'a State,
    tracker: &'a AcmeJobTracker,
    now_ms: u64,
    settings_digest: u64,
    plan: AcmePlan,
    orders: Vec<(JobRank, &'a str)>,
    dns_checks: Vec<(JobRank, &'a str)>,
    renewal_queries: Vec<(JobRank, &'a str)>,
}

impl<'a> AcmePass<'a> {
    /// Returns whether `at_ms` has been reached. If not, schedules a wake-up for that time.
    fn is_due_or_wake(&mut self, at_ms: u64) -> bool {
        if at_ms > self.now_ms {
            self.plan.wake_at_ms =
                Some(self.plan.wake_at_ms.map_or(at_ms, |wake_ms| wake_ms.min(at_ms)));
        }
        at_ms <= self.now_ms
    }

    fn add_cleanup(&mut self, host: &str, issuance: &IssuanceState, step: IssuanceStep) {
        self.plan.cleanup.push(IssuanceUpdate {
            host: host.to_owned(),
            version: issuance.version,
            step,
        });
    }

    fn plan_host(&mut self, route: &'a Route, issuance: &IssuanceState) {
        let (host, issuer) = (route.host.as_str(), issuer(self.state, route));
        let is_due =
            self.is_due_or_wake(renewal::renew_at_ms(self.state, host, issuer, self.now_ms));
        match issuer {
            CertificateIssuer::NotNeeded | CertificateIssuer::Wildcard => {}
            CertificateIssuer::Internal if is_due => {
                self.plan.internal_ca_hosts.push(host.to_owned())
            }
            CertificateIssuer::Acme if is_due => self.queue_order(host, issuance),
            _ if issuance.has_attempt() => self.add_cleanup(host, issuance, IssuanceStep::Abandon),
            CertificateIssuer::Acme => {
                let at_ms = self.tracker.next_query_ms(host, issuance.obtained_ms);
                if self.is_from_configured_ca(issuance)
                    && self.can_start_job(host)
                    && self.is_due_or_wake(at_ms)
                {
                    self.renewal_queries.push(((at_ms, 0), host));
                }
            }
            CertificateIssuer::Internal | CertificateIssuer::Impossible(_) => {}
        }
    }

    fn queue_order(&mut self, host: &'a str, issuance: &IssuanceState) {
        let retry_at_ms = backoff::retry_at_ms(issuance, self.settings_digest, self.now_ms);
        if !self.can_start_job(host) || !self.is_due_or_wake(retry_at_ms) {
            return;
        }
        let expiry_ms = issuance.certificate.as_ref().map(|certificate| certificate.not_after_ms);
        let is_renewal = self.is_from_configured_ca(issuance) && expiry_ms > Some(self.now_ms);
        let has_challenge = self.state.certificates().challenge(host).is_some();
        let rank = match () {
            () if has_challenge => (0, 0),
            () if issuance.is_forced => (1, 0),
            () if missing_txt_record(self.state, host).is_some() => {
                return self.queue_dns_check(host, issuance);
            }
            () if issuance.order.is_some() => (2, 0),
            () if is_renewal => (3, expiry_ms.unwrap_or(0)),
            () if self.is_wildcard_pending(host) => return,
            () if self.state.uses_dns_challenge(host) => (4, 0),
            () if self.tracker.points_to_cluster(host, self.now_ms) => (4, 0),
            () => return self.queue_dns_check(host, issuance),
        };
        if has_challenge || issuance.is_forced || self.is_due_or_wake(self.paused_until_ms()) {
            self.orders.push((rank, host));
        }
    }

    /// Whether the first certificate of the wildcard above this host is about to be issued. It will also serve the host.
    fn is_wildcard_pending(&self, host: &str) -> bool {
        let Some((_, parent)) = host.split_once('.').filter(|(label, _)| *label != "*") else {
            return false;
        };
        let wildcard = format!("*.{parent}");
        let is_pending = |issuance: &IssuanceState| {
            issuance.certificate.is_none() && issuance.failure.is_none() && issuance.dns.is_none()
        };
        self.state
            .routes_of_host(&wildcard)
            .next()
            .is_some_and(|(route, _)| issuer(self.state, route) == CertificateIssuer::Acme)
            && self.state.certificates().issuance(&wildcard).is_none_or(is_pending)
    }

    fn queue_dns_check(&mut self, host: &'a str, issuance: &IssuanceState) {
        let last_check_ms = self.tracker.dns_checked_ms(host);
        let at_ms = match (&issuance.dns, last_check_ms) {
            (Some(dns), Some(last_check_ms)) => {
                backoff::next_dns_check_ms(dns.since_ms, last_check_ms)
            }
            _ => 0,
        };
        if self.is_due_or_wake(at_ms) && self.is_due_or_wake(self.paused_until_ms()) {
            // A new name goes first, so that it does not wait behind thousands of names that have already failed the
            // check.
            self.dns_checks
                .push(((issuance.dns.is_some().into(), last_check_ms.unwrap_or(0)), host));
        }
    }

    fn paused_until_ms(&self) -> u64 {
        self.tracker.paused_until_ms(self.settings_digest)
    }

    fn can_start_job(&mut self, host: &str) -> bool {
        !self.tracker.is_running(host) && self.is_due_or_wake(self.tracker.backoff_until_ms(host))
    }

    /// Returns whether the current certificate was issued by the CA at the configured ACME directory URL.
    fn is_from_configured_ca(&self, issuance: &IssuanceState) -> bool {
        let directory = self.state.ingress_settings().acme.directory_url();
        issuance.certificate.as_ref().is_some_and(|certificate| certificate.is_issued_by(directory))
    }

    /// Removes the issuance state of hosts that no longer need an issued certificate, such as hosts without a route.
    /// Such a host keeps its certificate and its back-off until they expire, so that deploying it again does not count
    /// against the CA's rate limits.
    fn clean_up_unused_hosts(&mut self) {
        let state = self.state;
        let mut retained = Vec::new();
        for (host, issuance) in state.certificates().issuances() {
            let route = state.routes_of_host(host).next();
            let unused = [CertificateIssuer::NotNeeded, CertificateIssuer::Wildcard];
            if route.is_some_and(|(route, _)| !unused.contains(&issuer(state, route))) {
                continue;
            }
            let issued = issuance
                .certificate
                .as_ref()
                .filter(|certificate| certificate.source != CertificateSource::Uploaded);
            let keep_until_ms = issued.map_or(0, |certificate| certificate.not_after_ms);
            let keep_until_ms = keep_until_ms.max(backoff::retry_at_ms(
                issuance,
                self.settings_digest,
                self.now_ms,
            ));
            if self.is_due_or_wake(keep_until_ms) {
                self.add_cleanup(host, issuance, IssuanceStep::Forget);
            } else if issuance.order.is_some() || issuance.is_forced {
                self.add_cleanup(host, issuance, IssuanceStep::Abandon);
            } else {
                retained.push((keep_until_ms, host, issuance));
            }
        }
        retained.sort_by_key(|(keep_until_ms, ..)| std::cmp::Reverse(*keep_until_ms));
        for (_, host, issuance) in retained.into_iter().skip(MAX_UNUSED_HOSTS) {
            self.add_cleanup(host, issuance, IssuanceStep::Forget);
        }
    }

    fn choose_jobs(&mut self) {
        let Self { orders, dns_checks: queued_checks, renewal_queries: queued_queries, .. } = self;
        let [orders, dns_checks, renewal_queries] =
            [orders, queued_checks, queued_queries].map(std::mem::take);
        self.start_jobs(AcmeJob::QueryRenewal, renewal_queries, MAX_RENEWAL_QUERIES);
        let acme = &self.state.ingress_settings().acme;
        let account = self.state.certificates().account(acme.directory_url());
        // The contact update belongs to no host, so its job uses the empty string as its host.
        if account.is_some_and(|account| account.email != acme.email)
            && self.can_start_job("")
            && self.is_due_or_wake(self.tracker.next_query_ms("", self.settings_digest))
        {
            self.plan.jobs.push((String::new(), AcmeJob::UpdateContact));
        }
        // Without a serving worker every challenge would fail and count against the CA's rate limits.
        if serving_nodes(self.state).next().is_none() {
            return;
        }
        // While many orders are queued, the results of further DNS checks would expire before they are used.
        if orders.len() <= MAX_DNS_CHECKS {
            self.start_jobs(AcmeJob::CheckDns, dns_checks, MAX_DNS_CHECKS);
        }
        self.start_jobs(AcmeJob::Order, orders, MAX_CONCURRENT_ORDERS);
    }

    fn start_jobs(&mut self, job: AcmeJob, mut waiting: Vec<(JobRank, &str)>, limit: usize) {
        let (in_use, next_free_ms) = self.tracker.permits_in_use(job, self.now_ms);
        let available = limit.saturating_sub(in_use);
        if waiting.len() > available {
            waiting.select_nth_unstable(available);
            waiting.truncate(available);
            self.is_due_or_wake(next_free_ms.unwrap_or(0));
        }
        waiting.sort_unstable();
        self.plan.jobs.extend(waiting.into_iter().map(|(_, host)| (host.to_owned(), job)));
    }
}
