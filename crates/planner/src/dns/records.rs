//! Computes the changes that make the records of a zone lead to the public nodes.
//!
//! *Guarantees*: a record belongs to the cluster if its comment names the cluster. No other record is changed, unless it
//! is adopted because all records of its name lead to the cluster's nodes, or a user claims the name. A routed name loses
//! a record only once the zone lists another one of the cluster, so a change may need a second plan.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use cluster_model::State;
use cluster_model::ingress::dns::{RECORD_TTL_S, RouteDns};

/// Time for which the records of a removed route stay, so that a new deploy meets no cached negative answer.
const UNROUTED_RETENTION_MS: u64 = 3_600_000;
/// Marks the records whose proxy a route has turned on. On other records, users may switch the proxy at the provider.
const PROXIED_SUFFIX: &str = " (dns=proxied)";
/// The value `automatic`, which is the only TTL of a proxied record.
const PROXIED_TTL: u32 = 1;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsRecord {
    /// The provider's id. It is empty for a new record.
    pub id: String,
    pub host: String,
    pub target: RecordTarget,
    pub options: RecordOptions,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecordTarget {
    Address(IpAddr),
    Alias(String),
    /// An NS record below the zone's own name, beside which no other record can exist.
    Delegation(String),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecordOptions {
    pub ttl: u32,
    pub is_proxied: bool,
    pub comment: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecordChange {
    Create(DnsRecord),
    /// Sets the options of an existing record.
    Update(DnsRecord),
    Delete(DnsRecord),
}

#[derive(Debug, Default)]
pub struct ZonePlan {
    /// The deletions. They depend on no other change.
    pub deletions: Vec<RecordChange>,
    /// The other changes, by host. Those of one host belong into one transaction.
    pub writes: BTreeMap<String, Vec<RecordChange>>,
    /// The hosts with a record that the cluster must not change, each with that record.
    pub conflicts: BTreeMap<String, String>,
}

pub struct RecordPlanner {
    comment: String,
    hosts: BTreeMap<String, RouteDns>,
    /// The addresses of the public nodes.
    addresses: BTreeSet<IpAddr>,
    /// The addresses of all nodes.
    own_addresses: BTreeSet<IpAddr>,
    /// The host whose foreign records are replaced.
    pub claimed_host: Option<String>,
}

/// Returns the comment that marks a record as the cluster's.
pub fn owner_comment(state: &State) -> String {
    format!(
        "clusterctl {}",
        state.cluster().map(|cluster| cluster.id.to_string()).unwrap_or_default()
    )
}

impl RecordPlanner {
    pub fn new(state: &State, zone: &str) -> Self {
        let mut hosts = super::routed_hosts(state);
        hosts.retain(|host, _| state.ingress_settings().dns.zone_of(host) == Some(zone));
        let own = state.nodes().flat_map(|node| {
            node.public_addresses().into_iter().chain(node.description.address.parse())
        });
        let addresses = state.dns_status().addresses();
        Self {
            comment: owner_comment(state),
            hosts,
            addresses,
            own_addresses: own.collect(),
            claimed_host: None,
        }
    }

    /// `unrouted_since` has the times at which the cluster's records were first seen without a route. It is updated.
    pub fn plan(
        &self,
        records: &[DnsRecord],
        unrouted_since: &mut BTreeMap<String, u64>,
        now_ms: u64,
    ) -> ZonePlan {
        let mut by_host: BTreeMap<&str, Vec<&DnsRecord>> =
            self.hosts.keys().map(|host| (host.as_str(), Vec::new())).collect();
        records.iter().for_each(|record| by_host.entry(&record.host).or_default().push(record));
        let (mut plan, previous) = (ZonePlan::default(), std::mem::take(unrouted_since));
        for (host, records) in by_host {
            let (mut own, foreign): (Vec<_>, Vec<_>) =
                records.into_iter().partition(|record| self.is_own(record));
            let mut writes = Vec::new();
            match self.hosts.get(host) {
                None if own.is_empty() => {}
                None => {
                    let since_ms = previous.get(host).copied().unwrap_or(now_ms);
                    unrouted_since.insert(host.to_owned(), since_ms);
                    if now_ms.saturating_sub(since_ms) >= UNROUTED_RETENTION_MS {
                        plan.deletions.extend(
                            own.iter().map(|record| RecordChange::Delete((*record).clone())),
                        );
                    } else {
                        writes = self.converge(host, &own, &foreign, &own[0].options, &mut plan);
                    }
                }
                // Without its comment, the cluster never touches such a record again.
                Some(RouteDns::Off) => writes.extend(own.iter().map(|record| {
                    record
                        .update(RecordOptions { comment: String::new(), ..record.options.clone() })
                })),
                Some(mode) if self.may_adopt(host, &foreign) => {
                    let (addresses, aliases): (Vec<_>, Vec<_>) =
                        foreign.into_iter().partition(|record| record.address().is_some());
                    own.extend(addresses);
                    let options = self.options(*mode, own.iter().chain(&aliases).copied());
                    writes.extend(
                        aliases.into_iter().map(|alias| RecordChange::Delete(alias.clone())),
                    );
                    writes.extend(self.converge(host, &own, &[], &options, &mut plan));
                }
                Some(mode) => {
                    let conflict = foreign.iter().find(|record| !self.leads_to_cluster(record));
                    plan.conflicts.extend(
                        conflict.map(|record| (host.to_owned(), record.target.to_string())),
                    );
                    // The cluster's own records must avoid a dead server in any case.
                    if !own.is_empty() {
                        writes = self.converge(
                            host,
                            &own,
                            &foreign,
                            &self.options(*mode, own.iter().copied()),
                            &mut plan,
                        );
                    }
                }
            }
            plan.writes.extend((!writes.is_empty()).then(|| (host.to_owned(), writes)));
        }
        plan
    }

    fn is_own(&self, record: &DnsRecord) -> bool {
        let comment = record.options.comment.as_str();
        record.address().is_some()
            && comment.strip_suffix(PROXIED_SUFFIX).unwrap_or(comment) == self.comment
    }

    /// An alias of another routed host, as `www` often is, follows the records of that host.
    fn leads_to_cluster(&self, record: &DnsRecord) -> bool {
        match &record.target {
            RecordTarget::Address(address) => self.own_addresses.contains(address),
            RecordTarget::Alias(name) => {
                self.hosts.get(name).is_some_and(|mode| *mode != RouteDns::Off)
            }
            RecordTarget::Delegation(_) => false,
        }
    }

    fn may_adopt(&self, host: &str, foreign: &[&DnsRecord]) -> bool {
        let is_claimed = self.claimed_host.as_deref() == Some(host) && !self.addresses.is_empty();
        foreign.iter().all(|record| match record.target {
            RecordTarget::Address(_) => is_claimed || self.leads_to_cluster(record),
            RecordTarget::Alias(_) => is_claimed,
            RecordTarget::Delegation(_) => false,
        })
    }

    fn options<'a>(
        &self,
        mode: RouteDns,
        mut existing: impl Iterator<Item = &'a DnsRecord>,
    ) -> RecordOptions {
        let by_route = mode == RouteDns::Proxied;
        let by_user = |record: &DnsRecord| {
            record.options.is_proxied && !record.options.comment.ends_with(PROXIED_SUFFIX)
        };
        let is_proxied = by_route || existing.any(by_user);
        RecordOptions {
            ttl: if is_proxied { PROXIED_TTL } else { RECORD_TTL_S },
            is_proxied,
            comment: format!("{}{}", self.comment, if by_route { PROXIED_SUFFIX } else { "" }),
        }
    }

    /// Returns the writes that bring the `managed` records of a host up to date, and adds its deletions to the plan.
    fn converge(
        &self,
        host: &str,
        managed: &[&DnsRecord],
        foreign: &[&DnsRecord],
        options: &RecordOptions,
        plan: &mut ZonePlan,
    ) -> Vec<RecordChange> {
        let is_wanted = |record: &&DnsRecord| {
            record.address().is_some_and(|address| self.addresses.contains(&address))
        };
        let keeps_an_address = managed.iter().chain(foreign).any(is_wanted);
        let mut writes = Vec::new();
        for record in managed {
            if keeps_an_address && !is_wanted(record) && self.is_own(record) {
                plan.deletions.push(RecordChange::Delete((*record).clone()));
            } else if record.options != *options {
                writes.push(record.update(options.clone()));
            }
        }
        let exists = |address: IpAddr| {
            managed.iter().chain(foreign).any(|record| record.address() == Some(address))
        };
        writes.extend(self.addresses.iter().filter(|address| !exists(**address)).map(|address| {
            let target = RecordTarget::Address(*address);
            RecordChange::Create(DnsRecord {
                id: String::new(),
                host: host.to_owned(),
                target,
                options: options.clone(),
            })
        }));
        writes
    }
}

impl DnsRecord {
    pub fn address(&self) -> Option<IpAddr> {
        match self.target {
            RecordTarget::Address(address) => Some(address),
            RecordTarget::Alias(_) | RecordTarget::Delegation(_) => None,
        }
    }

    fn update(&self, options: RecordOptions) -> RecordChange {
        RecordChange::Update(Self { options, ..self.clone() })
    }
}

impl RecordChange {
    pub fn record(&self) -> &DnsRecord {
        let (Self::Create(record) | Self::Update(record) | Self::Delete(record)) = self;
        record
    }
}

impl RecordTarget {
    /// Returns the record's type and content.
    pub fn parts(&self) -> (&'static str, String) {
        match self {
            Self::Address(address) => {
                (if address.is_ipv4() { "A" } else { "AAAA" }, address.to_string())
            }
            Self::Alias(name) => ("CNAME", name.clone()),
            Self::Delegation(name) => ("NS", name.clone()),
        }
    }
}

impl fmt::Display for RecordTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, content) = self.parts();
        write!(f, "{kind} {content}")
    }
}

impl ZonePlan {
    pub fn changes(&self) -> impl Iterator<Item = &RecordChange> {
        self.writes.values().flatten().chain(&self.deletions)
    }
}

impl RecordPlanner {
    /// Describes the result of a plan. A record that is adopted only to be deleted by the next plan counts as deleted.
    pub fn describe(&self, change: &RecordChange) -> String {
        let record @ DnsRecord { host, target, options, .. } = change.record();
        let is_unwanted = !self.addresses.is_empty()
            && record.address().is_some_and(|address| !self.addresses.contains(&address));
        let verb = match change {
            RecordChange::Create(_) => "add",
            RecordChange::Update(_) if options.comment.is_empty() => "give up",
            RecordChange::Update(_) if !is_unwanted => "manage",
            RecordChange::Update(_) | RecordChange::Delete(_) => "delete",
        };
        format!("{verb} {host} {target}{}", if options.is_proxied { " (proxied)" } else { "" })
    }
}

#[cfg(test)]
mod tests;
