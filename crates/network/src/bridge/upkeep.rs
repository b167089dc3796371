//! Rules and forwarding, put right at the start and whenever somebody else changed them.
//!
//! `systemctl reload nftables`, a firewall role of Ansible, `sysctl --system`: all of them may take away
//! what containers need, and know nothing of it. So the kernel is asked to tell of changes, and what is
//! missing is put back.

use std::io;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use cluster_daemon::lock;

use super::config::{BridgeConfig, Notice};
use super::filters::Filters;
use super::firewall;
use super::forwarding::{self, Forwarders};
use super::passage::{Entrance, Path};
use super::setup::uplink;
use crate::kernel::changes::Changes;
use crate::kernel::netfilter::generation::Generation;
use crate::kernel::netlink::{Link, Netlink, Route};
use crate::kernel::nft;

/// Changes come in crowds; nothing is looked at more often.
const PAUSE: Duration = Duration::from_secs(1);
/// Without a change, in case one was not told: the old iptables tell of none.
const PERIOD: Duration = Duration::from_secs(60);
/// How long findings hold without a change that was told: less than the period, so that each of its looks reads all.
const KNOWN: Duration = Duration::from_secs(55);
/// There once the kernel can balance connections by IPVS, mostly without tracking them.
const IPVS: &str = "/proc/thread-self/net/ip_vs";

#[derive(Debug)]
pub struct Upkeep {
    changes: Changes,
    generation: Generation,
    loaded: Mutex<Option<Loaded>>,
    forwarders: Forwarders,
    /// What the last look found, when, and upon what.
    last: Mutex<Option<(Ground, Instant, Vec<Notice>)>>,
}

/// All that the findings depend on: as long as it is the same, so are they. Reading the rules takes a process each time.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Ground {
    /// How often the packet filter was changed. None where the kernel has none.
    generation: Option<u32>,
    links: Vec<Link>,
    routes: Vec<Route>,
    entrance: Entrance,
    is_router: bool,
    beside_ipvs: bool,
}

/// How our table was loaded.
#[derive(Debug, Clone)]
struct Loaded {
    /// As nft told it.
    listing: String,
    beside_ipvs: bool,
}

impl Upkeep {
    /// For the network namespace of the calling thread.
    pub fn begin() -> io::Result<Self> {
        Ok(Upkeep {
            changes: Changes::subscribe()?,
            generation: Generation::open()?,
            loaded: Mutex::default(),
            forwarders: Forwarders::default(),
            last: Mutex::default(),
        })
    }

    /// Resolves when it is time to look again.
    pub async fn due(&self) {
        tokio::time::sleep(PAUSE).await;
        if let Ok(Err(error)) = tokio::time::timeout(PERIOD, self.changes.next()).await {
            tracing::debug!(%error, "changes of the packet filter are not heard of");
            tokio::time::sleep(PERIOD).await;
        }
    }

    /// Puts right what is not, and tells what stays wrong.
    pub async fn look(
        &self,
        config: &BridgeConfig,
        entrance: &Entrance,
        netlink: &Netlink,
    ) -> io::Result<Vec<Notice>> {
        let (links, routes) = (netlink.links().await?, netlink.routes().await?);
        // What changes while the rules are read is for the next look, our own changes too.
        let ground = Ground {
            generation: self.generation.now().ok(),
            links,
            routes,
            entrance: entrance.clone(),
            is_router: forwarding::is_router(),
            beside_ipvs: std::path::Path::new(IPVS).exists(),
        };
        if let Some(known) = self.known(&ground) {
            forwarding::allow(&config.bridge_name, &ground.links)?;
            return Ok(known);
        }
        if let Err(error) = self.load(config, ground.beside_ipvs).await {
            return Ok(vec![Notice::no_packet_filter(&error)]);
        }
        let (links, routes) = (&ground.links, &ground.routes);
        forwarding::ensure(&config.bridge_name, links, &self.forwarders).await?;
        let path = Path {
            bridge: &config.bridge_name,
            subnet: config.subnet,
            uplink: uplink(routes, links).map(|link| link.name.as_str()),
        };
        let obstacles = async {
            let mut filters = Filters::read().await?;
            if path.clear(&filters).await {
                filters = Filters::read().await?;
            }
            let mut found = path.obstacles(&filters);
            found.extend(path.at(entrance, &filters));
            Ok::<_, nft::Error>(found)
        };
        match obstacles.await {
            Ok(found) => {
                let notices: Vec<Notice> = found.into_iter().map(Notice::of).collect();
                let last = Some((ground, Instant::now(), notices.clone()));
                *lock(&self.last) = last;
                Ok(notices)
            }
            Err(error) => {
                tracing::debug!(%error, "filters of other programs cannot be read");
                Ok(Vec::new())
            }
        }
    }

    fn known(&self, ground: &Ground) -> Option<Vec<Notice>> {
        let last = lock(&self.last);
        let (before, at, notices) = last.as_ref()?;
        let is_same = ground.generation.is_some() && before == ground;
        (is_same && at.elapsed() < KNOWN).then(|| notices.clone())
    }

    /// Loads our table if it is not as it was.
    async fn load(&self, config: &BridgeConfig, beside_ipvs: bool) -> Result<(), nft::Error> {
        let table = &config.nft_table;
        let loaded = lock(&self.loaded).clone();
        if let Some(loaded) = loaded.filter(|loaded| loaded.beside_ipvs == beside_ipvs) {
            if nft::listing(table).await == Some(loaded.listing) {
                return Ok(());
            }
            tracing::warn!(
                table,
                "somebody removed or changed our packet filter table: loading it again"
            );
        }
        nft::load(&firewall::rules(table, &config.bridge_name, config.subnet)).await?;
        if !beside_ipvs && let Err(error) = nft::load(&firewall::untranslated(table)).await {
            tracing::warn!(%error, "lost segments may end connections of containers to the outside");
        }
        let listing = nft::listing(table).await;
        let loaded = listing.map(|listing| Loaded { listing, beside_ipvs });
        *lock(&self.loaded) = loaded;
        Ok(())
    }
}
