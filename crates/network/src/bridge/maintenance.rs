//! Reconciles firewall rules and IP forwarding, at start-up and whenever another program changes them.
//!
//! `systemctl reload nftables`, an Ansible firewall role or `sysctl --system` can remove settings that containers need.
//! This module subscribes to the kernel's change notifications and restores the missing settings.

use std::io;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use cluster_daemon::lock;

use super::config::{BridgeConfig, NetworkNotice};
use super::firewall;
use super::forwarding::{self, OriginalForwarders};
use super::host_firewall::{InboundPorts, TrafficPath};
use super::ruleset::{HostRuleset, has_legacy_filter_table};
use super::setup::default_route_link;
use crate::kernel::changes::ChangeSubscription;
use crate::kernel::netfilter::generation::GenerationReader;
use crate::kernel::netlink::{KernelRoute, Link, Netlink};
use crate::kernel::nft;

/// Minimum delay between reconciliations, because changes arrive in bursts.
const DEBOUNCE_DELAY: Duration = Duration::from_secs(1);
/// Interval of reconciliation without a change notification. Legacy iptables sends no notifications.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
/// Lifetime of a cached result that can become outdated while its inputs stay the same. It is shorter than the resync
/// interval, so that each resync then reads all rules.
const CACHE_TTL: Duration = Duration::from_secs(55);
/// This file exists once IPVS, the kernel's load balancer, is loaded. IPVS mostly bypasses conntrack, so on such a host
/// we do not load the rules that drop TCP segments which conntrack considers invalid.
const IPVS_PATH: &str = "/proc/thread-self/net/ip_vs";

/// Keeps the firewall rules and forwarding settings of one bridge in their desired state.
#[derive(Debug)]
pub struct FirewallReconciler {
    changes: ChangeSubscription,
    generation_reader: GenerationReader,
    loaded_table: Mutex<Option<LoadedTable>>,
    forwarders: OriginalForwarders,
    /// The inputs, time and result of the last full reconciliation.
    cache: Mutex<Option<(ReconcileInputs, Instant, Vec<NetworkNotice>)>>,
}

/// All inputs that determine the result of a reconciliation, except legacy iptables. They serve as a cache key, because
/// reading the rules spawns a process.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ReconcileInputs {
    /// The generation of the nftables ruleset, or `None` if the kernel does not provide it.
    generation: Option<u32>,
    links: Vec<Link>,
    routes: Vec<KernelRoute>,
    inbound: InboundPorts,
    is_global_forwarding_on: bool,
    has_ipvs: bool,
}

/// The state of the bridge's nftables table when it was last loaded.
#[derive(Debug, Clone)]
struct LoadedTable {
    /// The table as nft listed it.
    listing: String,
    has_ipvs: bool,
}

impl FirewallReconciler {
    /// Creates a reconciler for the network namespace of the calling thread.
    pub fn new() -> io::Result<Self> {
        Ok(FirewallReconciler {
            changes: ChangeSubscription::subscribe()?,
            generation_reader: GenerationReader::open()?,
            loaded_table: Mutex::default(),
            forwarders: OriginalForwarders::default(),
            cache: Mutex::default(),
        })
    }

    /// Waits until the next reconciliation is due.
    pub async fn wait_until_due(&self) {
        tokio::time::sleep(DEBOUNCE_DELAY).await;
        if let Ok(Err(error)) = tokio::time::timeout(RESYNC_INTERVAL, self.changes.changed()).await
        {
            tracing::debug!(%error, "failed to receive firewall change notifications");
            tokio::time::sleep(RESYNC_INTERVAL).await;
        }
    }

    /// Repairs the rules and forwarding settings, and returns notices for the remaining problems.
    pub async fn reconcile(
        &self,
        config: &BridgeConfig,
        inbound: &InboundPorts,
        netlink: &Netlink,
    ) -> io::Result<Vec<NetworkNotice>> {
        let (links, routes) = (netlink.links().await?, netlink.routes().await?);
        // Capture the inputs first, so that the next run detects any later change, including our own.
        let inputs = ReconcileInputs {
            generation: self.generation_reader.current().ok(),
            links,
            routes,
            inbound: inbound.clone(),
            is_global_forwarding_on: forwarding::is_global_forwarding_on(),
            has_ipvs: std::path::Path::new(IPVS_PATH).exists(),
        };
        if let Some(cached) = self.cached_notices(&inputs) {
            forwarding::enable_on_devices(&config.bridge_name, &inputs.links)?;
            return Ok(cached);
        }
        if let Err(error) = self.ensure_table(config, inputs.has_ipvs).await {
            return Ok(vec![NetworkNotice::no_nftables(&error)]);
        }
        let (links, routes) = (&inputs.links, &inputs.routes);
        forwarding::ensure(&config.bridge_name, links, &self.forwarders).await?;
        let path = TrafficPath {
            bridge: &config.bridge_name,
            subnet: config.subnet,
            uplink: default_route_link(routes, links).map(|link| link.name.as_str()),
        };
        let find_blockers = async {
            let mut ruleset = HostRuleset::read().await?;
            if path.allow_container_traffic(&ruleset).await {
                ruleset = HostRuleset::read().await?;
            }
            let mut blockers = path.container_blockers(&ruleset);
            blockers.extend(path.inbound_blockers(inbound, &ruleset));
            Ok::<_, nft::NftError>(blockers)
        };
        match find_blockers.await {
            Ok(blockers) => {
                let notices: Vec<NetworkNotice> =
                    blockers.into_iter().map(NetworkNotice::from_blocker).collect();
                let cache = Some((inputs, Instant::now(), notices.clone()));
                *lock(&self.cache) = cache;
                Ok(notices)
            }
            Err(error) => {
                tracing::debug!(%error, "failed to read the host's firewall rules");
                Ok(Vec::new())
            }
        }
    }

    fn cached_notices(&self, inputs: &ReconcileInputs) -> Option<Vec<NetworkNotice>> {
        let cache = lock(&self.cache);
        let (cached_inputs, cached_at, notices) = cache.as_ref()?;
        let is_same = inputs.generation.is_some() && cached_inputs == inputs;
        // Legacy iptables does not change the generation, and an attempt to open the firewall may succeed next time.
        let is_expired =
            cached_at.elapsed() >= CACHE_TTL && (!notices.is_empty() || has_legacy_filter_table());
        (is_same && !is_expired).then(|| notices.clone())
    }

    /// Loads the bridge's nftables table if it is missing or was modified.
    async fn ensure_table(
        &self,
        config: &BridgeConfig,
        has_ipvs: bool,
    ) -> Result<(), nft::NftError> {
        let table = &config.nft_table;
        let loaded = lock(&self.loaded_table).clone();
        if let Some(loaded) = loaded.filter(|loaded| loaded.has_ipvs == has_ipvs) {
            if nft::list_table(table).await == Some(loaded.listing) {
                return Ok(());
            }
            tracing::warn!(table, "our nftables table was removed or modified; reloading it");
        }
        nft::load(&firewall::bridge_rules(config)).await?;
        if !has_ipvs
            && let Err(error) = nft::load(&firewall::untranslated_segment_rules(table)).await
        {
            tracing::warn!(%error, "failed to load the rules for untranslated segments; packet loss may reset outbound connections");
        }
        let listing = nft::list_table(table).await;
        let loaded = listing.map(|listing| LoadedTable { listing, has_ipvs });
        *lock(&self.loaded_table) = loaded;
        Ok(())
    }
}
