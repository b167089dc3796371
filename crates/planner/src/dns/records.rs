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
/// Marks the records of a name that existed before, and that other things than its route may use. They never expire.
const ADOPTED_SUFFIX: &str = " (adopted)";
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
    /// The public addresses of all nodes, including those that were just removed.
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
        let withdrawn = state.dns_status().last_sync.addresses.iter().copied();
        let own = state.nodes().flat_map(|node| node.public_addresses()).chain(withdrawn);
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
        let aliased =
            BTreeSet::from_iter(records.iter().filter_map(|record| match &record.target {
                RecordTarget::Alias(name) => Some(name.as_str()),
                RecordTarget::Address(_) | RecordTarget::Delegation(_) => None,
            }));
        for (&host, records) in &by_host {
            let (own, foreign): (Vec<&DnsRecord>, Vec<_>) =
                records.iter().partition(|record| self.is_own(record));
            let writes = match self.hosts.get(host) {
                Some(RouteDns::Off) => give_up(&own),
                Some(mode) => self.plan_routed(
                    host,
                    *mode,
                    own,
                    foreign,
                    &covering_records(host, &by_host),
                    &mut plan,
                ),
                None if own.is_empty() => continue,
                // A person has pointed the name elsewhere, and has left the comment.
                None if !own.iter().all(|record| self.leads_to_cluster(record)) => give_up(&own),
                None => {
                    let since_ms = previous.get(host).copied().unwrap_or(now_ms);
                    unrouted_since.insert(host.to_owned(), since_ms);
                    if now_ms.saturating_sub(since_ms) < UNROUTED_RETENTION_MS
                        || aliased.contains(host)
                    {
                        self.converge(host, &own, &foreign, &own[0].options, &mut plan)
                    } else if own
                        .iter()
                        .any(|record| record.options.comment.contains(ADOPTED_SUFFIX))
                    {
                        give_up(&own)
                    } else {
                        plan.deletions.extend(own.into_iter().cloned().map(RecordChange::Delete));
                        continue;
                    }
                }
            };
            plan.writes.extend((!writes.is_empty()).then(|| (host.to_owned(), writes)));
        }
        plan
    }

    /// Returns the writes for a routed host, and adds its deletions and its conflict to the plan.
    fn plan_routed<'a>(
        &self,
        host: &str,
        mode: RouteDns,
        mut own: Vec<&'a DnsRecord>,
        foreign: Vec<&'a DnsRecord>,
        covering: &[&'a DnsRecord],
        plan: &mut ZonePlan,
    ) -> Vec<RecordChange> {
        let is_claimed = self.claimed_host.as_deref() == Some(host) && !self.addresses.is_empty();
        let is_conflict = |record: &&&DnsRecord| {
            matches!(record.target, RecordTarget::Delegation(_))
                || !(is_claimed || self.is_own(record) || self.leads_to_cluster(record))
        };
        let conflict = foreign.iter().chain(covering).find(is_conflict);
        plan.conflicts.extend(conflict.map(|record| {
            let name =
                if record.host == host { String::new() } else { format!("{} ", record.host) };
            (host.to_owned(), format!("{name}{}", record.target))
        }));
        let (addresses, aliases): (Vec<&DnsRecord>, Vec<_>) =
            foreign.iter().partition(|record| record.address().is_some());
        if conflict.is_some() || !aliases.is_empty() && !is_claimed {
            // The cluster's own records must avoid a dead server in any case.
            return if own.is_empty() {
                Vec::new()
            } else {
                self.converge(host, &own, &foreign, &self.options(mode, &own, &[]), plan)
            };
        }
        own.extend(addresses);
        let options = self.options(mode, &[&own[..], &aliases].concat(), covering);
        let deletions = aliases.into_iter().cloned().map(RecordChange::Delete);
        deletions.chain(self.converge(host, &own, &[], &options, plan)).collect()
    }

    fn is_own(&self, record: &DnsRecord) -> bool {
        let suffixes = record
            .options
            .comment
            .strip_prefix(&self.comment)
            .filter(|_| record.address().is_some());
        suffixes.is_some_and(|rest| {
            rest.trim_end_matches(PROXIED_SUFFIX).trim_end_matches(ADOPTED_SUFFIX).is_empty()
        })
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

    fn options(
        &self,
        mode: RouteDns,
        existing: &[&DnsRecord],
        covering: &[&DnsRecord],
    ) -> RecordOptions {
        let by_route = mode == RouteDns::Proxied;
        let by_user = |record: &&DnsRecord| {
            record.options.is_proxied && !record.options.comment.ends_with(PROXIED_SUFFIX)
        };
        // A name that a proxied wildcard has served so far must not reveal the servers' addresses.
        let is_proxied = by_route
            || existing.iter().any(by_user)
            || covering.iter().any(|record| record.options.is_proxied);
        let is_adopted = existing
            .iter()
            .any(|record| !self.is_own(record) || record.options.comment.contains(ADOPTED_SUFFIX));
        let suffix = |is_set, suffix| if is_set { suffix } else { "" };
        RecordOptions {
            ttl: if is_proxied { PROXIED_TTL } else { RECORD_TTL_S },
            is_proxied,
            comment: [
                self.comment.as_str(),
                suffix(is_adopted, ADOPTED_SUFFIX),
                suffix(by_route, PROXIED_SUFFIX),
            ]
            .concat(),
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
        // Many visitors have no IPv6, so only an A record can replace the last A record.
        let is_ipv4 =
            |record: &DnsRecord| record.address().is_some_and(|address| address.is_ipv4());
        let is_replaced = |old: &DnsRecord| {
            managed
                .iter()
                .chain(foreign)
                .any(|new| is_wanted(new) && (is_ipv4(new) || !is_ipv4(old)))
        };
        let mut writes = Vec::new();
        for record in managed {
            if is_replaced(record) && !is_wanted(record) && self.is_own(record) {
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

/// Returns the records of other names that decide where `host` leads: a delegation above it, or else the closest wildcard if
/// the host has no records.
fn covering_records<'a>(
    host: &str,
    by_host: &BTreeMap<&str, Vec<&'a DnsRecord>>,
) -> Vec<&'a DnsRecord> {
    let records_of = |name: &str| by_host.get(name).cloned().unwrap_or_default();
    let parents = || host.match_indices('.').map(|(index, _)| &host[index + 1..]);
    let delegation = parents()
        .flat_map(records_of)
        .find(|record| matches!(record.target, RecordTarget::Delegation(_)));
    let wildcards = parents()
        .filter(|_| records_of(host).is_empty())
        .map(|parent| records_of(&format!("*.{parent}")));
    delegation
        .map(|record| vec![record])
        .into_iter()
        .chain(wildcards)
        .find(|records| !records.is_empty())
        .unwrap_or_default()
}

/// Removes the comments, after which the cluster never touches these records again.
fn give_up(records: &[&DnsRecord]) -> Vec<RecordChange> {
    records
        .iter()
        .map(|record| {
            record.update(RecordOptions { comment: String::new(), ..record.options.clone() })
        })
        .collect()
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
