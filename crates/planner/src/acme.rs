//! Which certificates of routes are due, and what the leader does about them next.
//!
//! A public name is looked up, then ordered. A renewal is ordered without a look-up: that name has worked, and a
//! leader that cannot reach the cluster's public address must not let it expire. All moments are dates.
//!
//! *Guarantees*: at most [`ORDERS_MAX`] orders at once; look-ups and questions to the CA are paced whatever the number
//! of names; an empty [`Memory`] costs only repeated look-ups and questions.

mod due;
mod memory;
mod status;
mod waits;

use cluster_model::ingress::Route;
use cluster_model::ingress::certificates::{HostStep, Issuance, IssuanceStep, Revocation, Source};
use cluster_model::{Node, NodeState, State};

pub use due::{Issuer, Obstacle, is_due, issuer};
pub use memory::{Job, Memory, Outcome};
pub use status::{Status, status, typed_warnings, warnings};
pub use waits::failed_order;

pub const ORDERS_MAX: usize = 5;
/// Under way at once, and begun in a second.
pub const LOOK_UPS_MAX: usize = 16;
pub const QUESTIONS_MAX: usize = 4;
/// Of one command.
const STEPS_MAX: usize = 100;
/// Hosts whose certificates are kept though no route uses them.
const UNUSED_MAX: usize = 10_000;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// What is no longer needed.
    pub cleanup: Vec<HostStep>,
    /// Hosts for the internal CA to sign.
    pub internal: Vec<String>,
    /// With their hosts.
    pub jobs: Vec<(String, Job)>,
    /// When to plan again, unless the state changes or a job ends before.
    pub wake_at_ms: Option<u64>,
}

/// The first route of each host.
fn hosts(state: &State) -> impl Iterator<Item = &Route> {
    let mut last = "";
    let routes = state.routes().map(|(route, _)| route);
    routes.filter(move |route| std::mem::replace(&mut last, &route.host) != route.host)
}

/// Workers that would answer a challenge.
pub fn serving_nodes(state: &State) -> impl Iterator<Item = &Node> {
    state.nodes().filter(|node| {
        node.state == NodeState::Ready
            && state.serves_routes(node)
            && !state.ingress_troubles().contains_key(&node.id)
    })
}

/// Returns the compromised certificates that no route serves any more.
pub fn due_revocations(state: &State) -> impl Iterator<Item = &Revocation> {
    let is_served = |revocation: &Revocation| {
        let serving = state.certificates().serving(&revocation.host);
        serving.is_some_and(|(_, certificate)| certificate.chain_pem == revocation.chain_pem)
            && state.routes_of_host(&revocation.host).any(|(route, _)| route.is_https())
    };
    state.certificates().revocations().iter().map(|it| &**it).filter(move |it| !is_served(it))
}

pub fn plan(state: &State, memory: &Memory, now_ms: u64) -> Plan {
    let mut pass = Pass {
        state,
        memory,
        now_ms,
        settings: waits::digest(&state.ingress_settings().acme),
        plan: Plan::default(),
        orders: Vec::new(),
        look_ups: Vec::new(),
        questions: Vec::new(),
    };
    let nothing = Issuance::default();
    for route in hosts(state) {
        let issuance = state.certificates().issuance(&route.host).unwrap_or(&nothing);
        pass.consider(route, issuance);
    }
    pass.drop_unused();
    pass.choose_jobs();
    pass.plan.cleanup.truncate(STEPS_MAX);
    pass.plan.internal.truncate(STEPS_MAX);
    pass.plan
}

/// The lower one goes first.
type Rank = (u64, u64);

struct Pass<'a> {
    state: &'a State,
    memory: &'a Memory,
    now_ms: u64,
    settings: u64,
    plan: Plan,
    orders: Vec<(Rank, &'a str)>,
    look_ups: Vec<(Rank, &'a str)>,
    questions: Vec<(Rank, &'a str)>,
}

impl<'a> Pass<'a> {
    /// Whether a moment has come. If not, the plan wakes then.
    fn has_come(&mut self, at_ms: u64) -> bool {
        if at_ms > self.now_ms {
            self.plan.wake_at_ms = Some(self.plan.wake_at_ms.map_or(at_ms, |it| it.min(at_ms)));
        }
        at_ms <= self.now_ms
    }

    fn clean(&mut self, host: &str, issuance: &Issuance, step: IssuanceStep) {
        self.plan.cleanup.push(HostStep { host: host.to_owned(), version: issuance.version, step });
    }

    fn consider(&mut self, route: &'a Route, issuance: &Issuance) {
        let (host, issuer) = (route.host.as_str(), issuer(self.state, route));
        let is_due = self.has_come(due::renew_at_ms(self.state, host, issuer, self.now_ms));
        match issuer {
            Issuer::Nobody => {}
            Issuer::Internal if is_due => self.plan.internal.push(host.to_owned()),
            Issuer::Acme if is_due => self.obtain(host, issuance),
            _ if issuance.has_attempt() => self.clean(host, issuance, IssuanceStep::Abandon),
            Issuer::Acme => {
                let at_ms = self.memory.question_at_ms(host, issuance.obtained_ms);
                if self.is_from_directory(issuance) && self.is_free(host) && self.has_come(at_ms) {
                    self.questions.push(((at_ms, 0), host));
                }
            }
            Issuer::Internal | Issuer::Impossible(_) => {}
        }
    }

    fn obtain(&mut self, host: &'a str, issuance: &Issuance) {
        let retry_at_ms = waits::retry_at_ms(issuance, self.settings, self.now_ms);
        if !self.is_free(host) || !self.has_come(retry_at_ms) {
            return;
        }
        let end_ms = issuance.certificate.as_ref().map(|certificate| certificate.not_after_ms);
        let is_renewal = self.is_from_directory(issuance) && end_ms > Some(self.now_ms);
        let is_under_way = self.state.certificates().challenge(host).is_some();
        let rank = match () {
            () if is_under_way => (0, 0),
            () if issuance.is_forced => (1, 0),
            () if issuance.order.is_some() => (2, 0),
            () if is_renewal => (3, end_ms.unwrap_or(0)),
            () if self.memory.leads_here(host, self.now_ms) => (4, 0),
            () => return self.look_up(host, issuance),
        };
        if is_under_way || issuance.is_forced || self.has_come(self.pause_ms()) {
            self.orders.push((rank, host));
        }
    }

    fn look_up(&mut self, host: &'a str, issuance: &Issuance) {
        let last_ms = self.memory.looked_up_ms(host);
        let at_ms = match (&issuance.dns, last_ms) {
            (Some(dns), Some(last_ms)) => waits::next_look_up_ms(dns.since_ms, last_ms),
            _ => 0,
        };
        if self.has_come(at_ms) && self.has_come(self.pause_ms()) {
            // A new name does not wait behind thousands that are known to lead nowhere.
            self.look_ups.push(((issuance.dns.is_some().into(), last_ms.unwrap_or(0)), host));
        }
    }

    fn pause_ms(&self) -> u64 {
        self.memory.paused_until_ms(self.settings)
    }

    fn is_free(&mut self, host: &str) -> bool {
        !self.memory.is_running(host) && self.has_come(self.memory.rests_until_ms(host))
    }

    fn is_from_directory(&self, issuance: &Issuance) -> bool {
        let directory = self.state.ingress_settings().acme.directory_url();
        issuance.certificate.as_ref().is_some_and(|certificate| certificate.is_from(directory))
    }

    /// A host without a route keeps its certificate and its back-off while they last, so that deploying it again spends
    /// none of the CA's limits.
    fn drop_unused(&mut self) {
        let state = self.state;
        let mut kept = Vec::new();
        for (host, issuance) in state.certificates().issuances() {
            let route = state.routes_of_host(host).next();
            if route.is_some_and(|(route, _)| issuer(state, route) != Issuer::Nobody) {
                continue;
            }
            let issued = issuance.certificate.as_ref().filter(|it| it.source != Source::Uploaded);
            let end_ms = issued.map_or(0, |it| it.not_after_ms);
            let end_ms = end_ms.max(waits::retry_at_ms(issuance, self.settings, self.now_ms));
            if self.has_come(end_ms) {
                self.clean(host, issuance, IssuanceStep::Forget);
            } else if issuance.order.is_some() || issuance.is_forced {
                self.clean(host, issuance, IssuanceStep::Abandon);
            } else {
                kept.push((end_ms, host, issuance));
            }
        }
        kept.sort_by_key(|(end_ms, ..)| std::cmp::Reverse(*end_ms));
        for (_, host, issuance) in kept.into_iter().skip(UNUSED_MAX) {
            self.clean(host, issuance, IssuanceStep::Forget);
        }
    }

    fn choose_jobs(&mut self) {
        let Self { orders, look_ups, questions, .. } = self;
        let [orders, look_ups, questions] = [orders, look_ups, questions].map(std::mem::take);
        self.start(Job::AskRenewal, questions, QUESTIONS_MAX);
        let acme = &self.state.ingress_settings().acme;
        let account = self.state.certificates().account(acme.directory_url());
        if account.is_some_and(|account| account.email != acme.email)
            && self.is_free("")
            && self.has_come(self.memory.question_at_ms("", self.settings))
        {
            self.plan.jobs.push((String::new(), Job::UpdateContact));
        }
        // Every check would fail, and count against the CA's limits.
        if serving_nodes(self.state).next().is_none() {
            return;
        }
        // While orders queue up, more look-ups would only grow old.
        if orders.len() <= LOOK_UPS_MAX {
            self.start(Job::LookUp, look_ups, LOOK_UPS_MAX);
        }
        self.start(Job::Order, orders, ORDERS_MAX);
    }

    fn start(&mut self, job: Job, mut waiting: Vec<(Rank, &str)>, most: usize) {
        let (taken, next_free_ms) = self.memory.places_taken(job, self.now_ms);
        let room = most.saturating_sub(taken);
        if waiting.len() > room {
            waiting.select_nth_unstable(room);
            waiting.truncate(room);
            self.has_come(next_free_ms.unwrap_or(0));
        }
        waiting.sort_unstable();
        self.plan.jobs.extend(waiting.into_iter().map(|(_, host)| (host.to_owned(), job)));
    }
}
