//! A leader whose jobs take no time, with DNS and a CA that do what the test says.

use std::collections::BTreeSet;
use std::sync::Arc;

use cluster_model::cluster::Secret;
use cluster_model::command::ServiceChange;
use cluster_model::command::ServiceWrite;
use cluster_model::ingress::certificates::{
    Account, Certificate, CertificateChange, DnsProblem, HostStep, IssuanceStep, Order, Source,
};
use cluster_model::ingress::{IngressChange, Route, Routing, SettingsChange};
use cluster_model::{Command, Reply, ServiceId, State};
use cluster_planner::acme::{self, Job, Memory, Outcome, Plan};

use crate::world::{World, spec};

pub const MINUTE: u64 = 60_000;
pub const HOUR: u64 = 60 * MINUTE;
pub const DAY: u64 = 24 * HOUR;
pub const START: u64 = 20_000 * DAY;

pub struct Leader {
    pub state: State,
    pub memory: Memory,
    pub now_ms: u64,
    pub life_ms: u64,
    pub without_address: BTreeSet<String>,
    /// Orders fail, with this `Retry-After`.
    pub refusal: Option<Option<u64>>,
    /// When, counted from the start, and for which host.
    pub jobs: Vec<(u64, Job, String)>,
    pub index: u64,
}

impl Leader {
    pub fn new() -> Self {
        let mut leader = Self {
            state: World::with_nodes(1).state,
            memory: Memory::default(),
            now_ms: START,
            life_ms: 90 * DAY,
            without_address: BTreeSet::new(),
            refusal: None,
            jobs: Vec::new(),
            index: 1000,
        };
        leader.order_from("https://ca.example.com/directory");
        leader
    }

    fn apply(&mut self, command: Command) {
        self.index += 1;
        let reply = cluster_model::apply(&mut self.state, self.index, &command).reply;
        let is_taken = !matches!(reply, Err(_) | Ok(Reply::Counted { refused: 1.., .. }));
        assert!(is_taken, "{command:?}: {reply:?}");
    }

    pub fn change(&mut self, change: CertificateChange) {
        self.apply(Command::ChangeCertificates(change));
    }

    pub fn order_from(&mut self, directory: &str) {
        let change =
            SettingsChange { acme_directory: Some(directory.into()), ..Default::default() };
        self.apply(Command::ChangeIngress(IngressChange::Settings(Box::new(change))));
    }

    pub fn route<T: AsRef<str>>(&mut self, id: u64, hosts: &[T]) {
        let spec = Arc::new(spec(&format!("web-{id}"), 0));
        let routes = hosts.iter().map(|host| Route::new(host.as_ref())).collect();
        self.apply(Command::from(ServiceWrite {
            routing: Some(Routing { routes, scaling: None }),
            ..ServiceWrite::new(ServiceChange::Create { id: ServiceId(id), spec }, 0)
        }));
    }

    pub fn remove(&mut self, id: u64) {
        self.apply(Command::RemoveService { id: ServiceId(id), at_ms: 0, version: None });
    }

    pub fn certificate(&self, source: Source) -> Certificate {
        Certificate {
            chain_pem: self.index.to_string(),
            key_pem: Secret::new(String::new()),
            source,
            issuer: String::new(),
            not_before_ms: self.now_ms,
            not_after_ms: self.now_ms + self.life_ms,
            ca_generation: self.state.certificates().ca_generation(),
        }
    }

    pub fn step(&mut self, host: &str, step: IssuanceStep) {
        let version = self.state.certificates().issuance(host).map_or(0, |it| it.version);
        self.change(CertificateChange::Advance(vec![HostStep {
            host: host.into(),
            version,
            step,
        }]));
    }

    pub fn plan(&self) -> Plan {
        acme::plan(&self.state, &self.memory, self.now_ms)
    }

    /// Wakes only when a plan asks for it.
    pub fn live(&mut self, span_ms: u64) {
        let end_ms = self.now_ms + span_ms;
        for _ in 0..100_000 {
            let Plan { cleanup, internal, jobs, wake_at_ms } = self.plan();
            if cleanup.is_empty() && internal.is_empty() && jobs.is_empty() {
                assert!(wake_at_ms.is_none_or(|at_ms| at_ms > self.now_ms));
                self.now_ms = wake_at_ms.unwrap_or(u64::MAX).min(end_ms);
                if self.now_ms == end_ms {
                    return;
                }
                continue;
            }
            if !cleanup.is_empty() {
                self.change(CertificateChange::Advance(cleanup));
            }
            internal.iter().for_each(|host| self.issue(host, Source::Internal));
            for (host, job) in jobs {
                self.memory.begin(&host, job, self.now_ms);
                let outcome = self.work(&host, job);
                self.memory.end(&self.state, &host, outcome, self.now_ms);
                self.jobs.push((self.now_ms - START, job, host));
            }
        }
        panic!("the planner does not come to rest");
    }

    /// When these jobs were done, counted from the start.
    pub fn times(&self, job: Job) -> Vec<u64> {
        self.jobs.iter().filter(|it| it.1 == job).map(|it| it.0).collect()
    }

    pub fn problem(&self, host: &str) -> String {
        acme::status(&self.state, &Route::new(host), self.now_ms).problem
    }

    fn issue(&mut self, host: &str, source: Source) {
        let certificate = Arc::new(self.certificate(source));
        self.step(host, IssuanceStep::Issued { certificate, at_ms: self.now_ms });
    }

    fn work(&mut self, host: &str, job: Job) -> Outcome {
        let known = self.state.certificates().issuance(host).cloned().unwrap_or_default();
        match (job, self.refusal) {
            (Job::LookUp, _) => {
                let leads_here = !self.without_address.contains(host);
                if known.dns.is_some() == leads_here {
                    let dns = DnsProblem { problem: "no name".into(), since_ms: self.now_ms };
                    self.step(host, IssuanceStep::LookedUp((!leads_here).then_some(dns)));
                }
                return Outcome::LookedUp { leads_here };
            }
            (Job::AskRenewal, _) => {
                return Outcome::Asked { about: known.obtained_ms, again_in_ms: None };
            }
            (Job::Order, Some(asked_ms)) => {
                let failure =
                    acme::failed_order(&self.state, host, "no\nway", asked_ms, self.now_ms);
                self.step(host, IssuanceStep::Failed { failure, keeps_order: false });
            }
            (Job::Order, None) => self.order(host),
            (Job::UpdateContact, _) => panic!("no test sets a mail address"),
        }
        Outcome::Done
    }

    fn order(&mut self, host: &str) {
        let directory = self.state.ingress_settings().acme.directory_url().to_owned();
        let (url, key, none) = (directory.clone(), Secret::new(String::new()), String::new);
        let order =
            Order { url: none(), account_url: url.clone(), profile: none(), key_pem: key.clone() };
        if self.state.certificates().account(&directory).is_none() {
            let directory = directory.clone();
            let account =
                Account { directory: url.clone(), url, key, email: none(), binding_key_id: None };
            self.change(CertificateChange::SetAccount {
                directory,
                before: None,
                account: Some(account),
            });
        }
        self.step(host, IssuanceStep::Ordered(order));
        self.issue(host, Source::Acme { directory });
    }
}
