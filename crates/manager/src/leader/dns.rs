//! Keeps the DNS records of routed hosts on the servers that work.
//!
//! *Flow:* each second, the planner chooses the public nodes, and the choice is stored. The provider is brought up to date
//! whenever its inputs change, and every five minutes. Each change is computed from a fresh listing, so that it never rests
//! on a record that a person has edited since.
//!
//! *On failure* the records stay, the error is stored, and the attempt is repeated with back-off.

pub mod cloudflare;
pub mod hook;

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_daemon::Backoff;
use cluster_model::ingress::IngressChange;
use cluster_model::ingress::dns::{DnsChange, DnsProvider, DnsSync, RouteDns};
use cluster_model::secrets::{FileContent, FileKind};
use cluster_model::{Command, State};
use cluster_planner::dns::records::RecordPlanner;
use cluster_planner::dns::{plan_nodes, routed_hosts};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until};

use self::cloudflare::{Cloudflare, CloudflareError};
use crate::context::ManagerContext;

const TICK: Duration = Duration::from_secs(1);
const LISTING_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// Cloudflare refuses all requests for this long once a user has exceeded its rate limit.
const RATE_LIMIT_PERIOD: Duration = Duration::from_secs(5 * 60);
/// An adoption needs two plans, and a third shows that nothing is left.
const MAX_PLANS: usize = 4;
const MAX_STORED_CONFLICTS: usize = 1000;
const MAX_CORRECTION_EVENTS: usize = 10;
pub const NO_PUBLIC_NODE: &str = "no worker that serves routes has a public address; set one with `clusterctl node update --public-address IP NODE`";

pub fn dns_command(change: DnsChange) -> Command {
    Command::ChangeIngress(IngressChange::Dns(Box::new(change)))
}

pub async fn run(context: ManagerContext) -> anyhow::Result<()> {
    // A provider that hangs must not delay the choice of nodes, whose waits are measured in seconds.
    tokio::try_join!(choose_nodes(&context), update_provider(&context)).map(drop)
}

async fn choose_nodes(context: &ManagerContext) -> anyhow::Result<()> {
    loop {
        let state = next_state(context).await?;
        let nodes = plan_nodes(&state, context.clock.now_ms());
        if nodes != state.dns_status().nodes {
            context.propose(dns_command(DnsChange::Nodes(nodes))).await?;
        }
    }
}

/// Waits for the next tick at which there is a provider.
async fn next_state(context: &ManagerContext) -> anyhow::Result<State> {
    let mut applied = context.raft.subscribe_applied();
    loop {
        sleep_until(context.clock.next_tick(TICK)).await;
        applied.mark_unchanged();
        let state = context.raft.view().state;
        if state.ingress_settings().dns.provider != DnsProvider::None {
            return Ok(state);
        }
        drop(state);
        applied.changed().await?;
    }
}

/// Everything that the provider's records depend on.
#[derive(PartialEq)]
struct SyncInputs {
    request_index: u64,
    nodes: Vec<Value>,
    hosts: BTreeMap<String, RouteDns>,
    credentials: [Option<FileContent>; 2],
}

impl SyncInputs {
    fn new(state: &State) -> Self {
        let public =
            state.dns_status().nodes.iter().filter(|(_, entry)| !entry.addresses.is_empty());
        let nodes = public.map(|(id, entry)| {
            let (name, labels) = state
                .node(*id)
                .map(|node| (node.name.as_str(), node.spec.labels.clone()))
                .unwrap_or_default();
            json!({"name": name, "addresses": entry.addresses, "labels": labels})
        });
        let settings = state.ingress_settings();
        Self {
            request_index: state.dns_status().request_index,
            nodes: nodes.collect(),
            hosts: routed_hosts(state),
            credentials: [&settings.dns.secret, &settings.acme.dns.header_secret]
                .map(|name| secret(state, name).cloned()),
        }
    }
}

fn secret<'a>(state: &'a State, name: &str) -> Option<&'a FileContent> {
    state.file(FileKind::Secret, name)?.contents.values().next_back()
}

/// A manager that runs on a copy of a disk hears from no worker, and must not write its outdated list to production's zone.
fn has_seen_public_node(context: &ManagerContext, state: &State) -> bool {
    state.dns_status().nodes.iter().any(|(id, entry)| {
        !entry.addresses.is_empty() && context.dispatch.live_nodes.has_had_session(*id)
    })
}

async fn update_provider(context: &ManagerContext) -> anyhow::Result<()> {
    let mut backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));
    let (mut last_inputs, mut due_at) = (None, Instant::now());
    let mut zones = BTreeMap::<String, ZoneMemory>::new();
    loop {
        let state = next_state(context).await?;
        let (inputs, status) = (SyncInputs::new(&state), state.dns_status());
        let is_unchanged = last_inputs.as_ref() == Some(&inputs);
        // The nodes may just have been chosen from an earlier state.
        if is_unchanged && Instant::now() < due_at
            || inputs.nodes.is_empty() && !plan_nodes(&state, context.clock.now_ms()).is_empty()
        {
            continue;
        }
        if !inputs.nodes.is_empty() && !has_seen_public_node(context, &state) {
            continue;
        }
        let mut outcome = SyncOutcome::default();
        if inputs.nodes.is_empty() {
            outcome.error = Some(NO_PUBLIC_NODE.to_owned());
        } else if state.ingress_settings().dns.provider == DnsProvider::Hook {
            let hosts: Vec<_> = inputs
                .hosts
                .iter()
                .filter(|(_, mode)| **mode != RouteDns::Off)
                .map(|(host, _)| host)
                .collect();
            outcome.error =
                hook::post(&state, "servers", &json!({"nodes": inputs.nodes, "hosts": hosts}))
                    .await
                    .err();
        } else {
            sync_cloudflare(&state, &mut zones, context.clock.now_ms(), &mut outcome).await;
        }
        let SyncOutcome { error, is_rate_limited, mut conflicts, written_hosts } = outcome;
        let addresses = if let Some(error) = &error {
            tracing::warn!(error, "failed to update the DNS records");
            due_at = Instant::now() + backoff.next_delay();
            conflicts.extend(status.last_sync.conflicts.clone());
            status.last_sync.addresses.clone()
        } else {
            backoff.reset();
            due_at = Instant::now() + LISTING_INTERVAL;
            status.addresses()
        };
        let was_current = is_unchanged && status.last_sync.error.is_none();
        let corrected: Vec<_> =
            written_hosts.into_iter().filter(|_| was_current).take(MAX_CORRECTION_EVENTS).collect();
        let conflicts = conflicts.into_iter().take(MAX_STORED_CONFLICTS).collect();
        let sync = DnsSync { request_index: inputs.request_index, addresses, conflicts, error };
        if sync != status.last_sync || !corrected.is_empty() {
            context.propose(dns_command(DnsChange::Synced { sync, corrected })).await?;
        }
        last_inputs = Some(inputs);
        drop(state);
        if is_rate_limited {
            tokio::time::sleep(RATE_LIMIT_PERIOD).await;
        }
    }
}

#[derive(Default)]
struct SyncOutcome {
    error: Option<String>,
    is_rate_limited: bool,
    conflicts: BTreeMap<String, String>,
    /// The hosts that needed a new or changed record.
    written_hosts: Vec<String>,
}

#[derive(Default)]
struct ZoneMemory {
    id: Option<String>,
    unrouted_since: BTreeMap<String, u64>,
}

/// A zone that fails does not keep the others from being updated.
async fn sync_cloudflare(
    state: &State,
    zones: &mut BTreeMap<String, ZoneMemory>,
    now_ms: u64,
    outcome: &mut SyncOutcome,
) {
    let api = match Cloudflare::new(state).await {
        Ok(api) => api,
        Err(error) => return outcome.error = Some(error.to_string()),
    };
    let names = &state.ingress_settings().dns.zones;
    zones.retain(|name, _| names.contains(name));
    for name in names {
        let memory = zones.entry(name.clone()).or_default();
        if let Err(error) =
            sync_zone(&api, &RecordPlanner::new(state, name), name, memory, now_ms, outcome).await
        {
            // The zone may have been created again, with another id.
            memory.id = None;
            outcome.is_rate_limited = matches!(error, CloudflareError::RateLimited);
            outcome.error.get_or_insert_with(|| format!("{name}: {error}"));
            if outcome.is_rate_limited {
                return;
            }
        }
    }
}

async fn sync_zone(
    api: &Cloudflare,
    planner: &RecordPlanner,
    name: &str,
    memory: &mut ZoneMemory,
    now_ms: u64,
    outcome: &mut SyncOutcome,
) -> Result<(), CloudflareError> {
    let id = match &memory.id {
        Some(id) => id,
        None => memory.id.insert(api.zone_id(name).await?),
    };
    for _ in 0..MAX_PLANS {
        let plan = planner.plan(&api.records(id, name).await?, &mut memory.unrouted_since, now_ms);
        if plan.changes().next().is_none() {
            outcome.conflicts.extend(plan.conflicts);
            return Ok(());
        }
        // Deletions come first, so that a failed server is withdrawn even if the zone has no room for another record.
        api.apply(id, plan.deletions.chunks(1)).await?;
        api.apply(id, plan.writes.values().map(Vec::as_slice)).await?;
        outcome.written_hosts.extend(plan.writes.into_keys());
    }
    Err(CloudflareError::KeepsChanging)
}
