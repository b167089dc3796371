//! Sets up the worker's networking: the bridge for node-local containers, the router (a network namespace that forwards
//! the packets of tasks in the cluster's networks), and the traffic process, which serves published ports and DNS.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use cluster_daemon::error_chain;
use cluster_identity::Identity;
use cluster_model::node::NodeEncryption;
use cluster_network::mesh::IngressSocket;
use cluster_network::router::WireguardBackend;
use cluster_network::{
    Bridge, BridgeConfig, BridgeError, NetworkNotice, Router, RouterConfig, Subnet, router,
};
use tokio::sync::watch;

use super::{RunArgs, clock};
use crate::contact::SessionState;
use crate::ingress;
use crate::node::adapters::BridgeNetwork;
use crate::node::data_dir::DataDir;
use crate::node::routed_network::{LocalNodeConfig, RoutedNetwork};
use crate::node::{NetworkDriver, Node, RESOLV_CONF};
use crate::node::{panic_notice, wireguard_key};
use crate::traffic::{TrafficHandle, TrafficSettings};

/// The node's networking, which is set up before any task starts.
pub(super) struct NetworkSetup {
    bridge: Bridge,
    /// The router, or `None` if this host cannot have one.
    routing: Option<RouterHandles>,
    /// A notice for users that explains why there is no router.
    router_error: Option<String>,
    pub traffic: TrafficHandle,
}

#[derive(Clone)]
struct RouterHandles {
    driver: RoutedNetwork,
    router: Router,
}

pub(super) async fn prepare(
    args: &RunArgs,
    advertise: IpAddr,
    data: &DataDir,
    Identity { node_id, cluster_id, .. }: &Identity,
    ingress_user: ingress::IngressUser,
) -> anyhow::Result<NetworkSetup> {
    let is_default_bridge = args.bridge == BridgeConfig::new(PathBuf::new()).bridge_name;
    let bridge = ensure_bridge(args, is_default_bridge).await?;
    // If two workers share a host, only one of them can use the cluster's address range.
    let (router, router_error) = if is_default_bridge {
        match ensure_router(args, data).await {
            Ok(router) => (Some(router), None),
            // Running tasks would be unreachable without the router, so the start fails; the next start may succeed.
            Err(error) if has_routed_tasks(&args.run_dir) => {
                return Err(error.context("taking over the router of running tasks"));
            }
            // The host is busy, for example after a boot. The service manager restarts the worker.
            Err(error) if is_first_timeout(&error, &args.run_dir) => {
                return Err(error.context("setting up the router"));
            }
            Err(error) => {
                let reason = error_chain(error.as_ref());
                tracing::warn!(
                    reason,
                    "no router; tasks on this node cannot resolve service names"
                );
                (None, Some(format!("tasks here find no others by name: {reason}")))
            }
        }
    } else {
        (None, None)
    };
    let listen_ip = args.listen_address(advertise);
    // The traffic process puts a socket there, even if this node serves no routes. It retries if this fails.
    let _ = std::fs::create_dir_all(data.ingress_dir());
    let settings = TrafficSettings {
        node: node_id.to_owned(),
        identity: data.root().to_owned(),
        publish: listen_ip,
        mesh: SocketAddr::new(listen_ip, args.mesh_port),
        bridge: bridge.config().subnet,
        router: router.is_some().then(|| router_netns_path(&args.run_dir)).transpose()?,
        resolv_conf: RESOLV_CONF.into(),
        volume_data_socket: Some(data.volumes().worker_socket()),
        sends_peer_id: true,
        ingress: Some(IngressSocket { path: ingress::tasks_socket(data), uid: ingress_user.uid }),
    };
    let traffic = TrafficHandle::start(&std::path::absolute(&args.run_dir)?, settings).await?;
    let mut routing = None;
    if let Some((router, encryption)) = router {
        let mtu = router.mtu(advertise).await.context("detecting the MTU")?;
        let local_node = LocalNodeConfig {
            node_id: node_id.to_owned(),
            underlay_address: advertise,
            mtu,
            encryption,
            ipv6_only_prefix: cluster_id
                .parse()
                .ok()
                .filter(|_| router::is_ipv6_only(advertise))
                .and_then(|id| cluster_model::network::ipv6_prefix(id).parse().ok()),
        };
        let (bridged, dns) = (BridgeNetwork(bridge.clone()), Arc::new(traffic.clone()));
        let routed = RoutedNetwork::new(
            local_node,
            bridged,
            router.clone(),
            dns,
            task_netns_dir(&args.run_dir),
        );
        routing = Some(RouterHandles { driver: routed, router });
    }
    Ok(NetworkSetup { bridge, routing, router_error, traffic })
}

/// Returns whether `error` is the first timeout of the router setup since the host booted, and records it with a marker
/// file in `run_dir`, which a reboot empties. After a second timeout the worker runs without a router, because it might
/// otherwise never start.
fn is_first_timeout(error: &anyhow::Error, run_dir: &Path) -> bool {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<std::io::Error>());
    causes.any(|cause| cause.kind() == std::io::ErrorKind::TimedOut)
        && std::fs::File::create_new(run_dir.join("router-timed-out")).is_ok()
}

/// Returns the path of the file that pins the router's network namespace.
fn router_netns_path(run_dir: &Path) -> std::io::Result<PathBuf> {
    Ok(std::path::absolute(run_dir)?.join("router"))
}

/// Returns the directory that pins the network namespaces of tasks behind the router. A reboot empties it.
fn task_netns_dir(run_dir: &Path) -> PathBuf {
    run_dir.join("tasks")
}

fn has_routed_tasks(run_dir: &Path) -> bool {
    std::fs::read_dir(task_netns_dir(run_dir)).is_ok_and(|mut entries| entries.next().is_some())
}

fn has_address(device: &str, address: std::net::Ipv4Addr) -> bool {
    let addresses = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let addresses = addresses.filter(|found| found.interface_name == device);
    addresses
        .filter_map(|found| Some(found.address?.as_sockaddr_in()?.ip()))
        .any(|ip| ip == address)
}

async fn ensure_bridge(args: &RunArgs, is_default: bool) -> anyhow::Result<Bridge> {
    let mut config = BridgeConfig::new(args.run_dir.join("netns"));
    // Running tasks keep their addresses, even if the default subnet has become free.
    let keeps_fallback =
        args.subnet == Subnet::DEFAULT && has_address(&args.bridge, Subnet::FALLBACK.gateway());
    config.subnet = if keeps_fallback { Subnet::FALLBACK } else { args.subnet };
    config.bridge_name.clone_from(&args.bridge);
    config.blocks_iscsi = args.block_iscsi;
    if !is_default {
        // Two workers on one host each need their own bridge and nftables table.
        let sanitize = |c: char| if c.is_ascii_alphanumeric() { c } else { '_' };
        config.nft_table =
            format!("cluster_{}", args.bridge.chars().map(sanitize).collect::<String>());
    }
    match Bridge::ensure(config.clone()).await {
        Err(BridgeError::SubnetTaken { device, .. }) if config.subnet == Subnet::DEFAULT => {
            let subnet = Subnet::FALLBACK;
            tracing::info!(device, %subnet, "another device has the default subnet; using another subnet");
            Ok(Bridge::ensure(BridgeConfig { subnet, ..config }).await?)
        }
        result => Ok(result?),
    }
}

/// Sets up the router, and returns it with the encryption settings to report to managers.
async fn ensure_router(
    args: &RunArgs,
    data: &DataDir,
) -> anyhow::Result<(Router, Option<NodeEncryption>)> {
    // Probe the kernel first, so that missing support is detected before a task needs it.
    cluster_daemon::run_blocking(router::preflight_check)
        .await?
        .context("probing for router support")??;
    let encryption = detect_encryption(data).await?;
    let reported = encryption.as_ref().map(|encryption| NodeEncryption {
        public_key: encryption.key.public_key().to_string(),
        by_kernel: encryption.backend == WireguardBackend::Kernel,
    });
    let config = RouterConfig {
        netns: router_netns_path(&args.run_dir)?,
        mesh_port: args.mesh_port,
        encryption,
        mtu: args.mtu,
        direct: args.direct,
        blocks_iscsi: args.block_iscsi,
        ..RouterConfig::default()
    };
    Ok((Router::ensure(config).await?, reported))
}

/// Returns the WireGuard implementation and key for encrypted networks, or `None` if this host has no implementation.
async fn detect_encryption(data: &DataDir) -> anyhow::Result<Option<router::EncryptionConfig>> {
    let backend = cluster_daemon::run_blocking(router::detect_wireguard_backend)
        .await?
        .context("probing for encryption support")?;
    let Some(backend) = backend else {
        tracing::info!(
            "neither kernel WireGuard nor wireguard-go is available; tasks of encrypted networks cannot run here"
        );
        return Ok(None);
    };
    let data = data.clone();
    let key =
        cluster_daemon::run_blocking(move || wireguard_key::load_or_generate(&data)).await??;
    Ok(Some(router::EncryptionConfig { backend, key }))
}

impl NetworkSetup {
    pub fn driver(&self) -> Arc<dyn NetworkDriver> {
        match &self.routing {
            Some(routing) => Arc::new(routing.driver.clone()),
            None => Arc::new(BridgeNetwork(self.bridge.clone())),
        }
    }

    /// Returns warnings for users about degraded networking.
    pub fn notices(&self) -> Vec<String> {
        let to_strings =
            |notices: &[NetworkNotice]| notices.iter().map(ToString::to_string).collect();
        let mut all: Vec<String> = to_strings(&self.bridge.notices().borrow());
        if let Some(routing) = &self.routing {
            let router_notices: Vec<String> = to_strings(&routing.router.notices().borrow());
            all.extend(
                router_notices
                    .into_iter()
                    .filter(|notice| !all.contains(notice))
                    .collect::<Vec<_>>(),
            );
        }
        all.extend(self.router_error.clone());
        all
    }

    /// Keeps reconciling the bridge, the router and the traffic process, and reports their warnings to the managers.
    pub async fn maintain(self, node: Arc<Node>, session: watch::Receiver<SessionState>) {
        let mut bridge_notices = self.bridge.notices();
        let router_notices = self.routing.as_ref().map(|routing| routing.router.notices());
        let report_notices = async {
            let mut router_notices = router_notices;
            loop {
                let router_changed = async {
                    match &mut router_notices {
                        Some(notices) => notices.changed().await.is_ok(),
                        None => std::future::pending().await,
                    }
                };
                let is_open = tokio::select! {
                    changed = bridge_notices.changed() => changed.is_ok(),
                    changed = router_changed => changed,
                };
                if !is_open {
                    return;
                }
                node.advertised
                    .notices
                    .send_replace(panic_notice::refresh_panic_notice(self.notices()));
            }
        };
        let maintain_router = async {
            if let Some(RouterHandles { router, driver }) = &self.routing {
                tokio::join!(router.maintain(), driver.probe_paths());
            }
        };
        tokio::join!(
            self.bridge.run_maintenance(),
            maintain_router,
            self.traffic.supervise(),
            report_notices,
            clock::rekey_on_step_back(&node, session)
        );
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;

    #[test]
    fn only_the_first_router_timeout_causes_a_restart() {
        let run_dir = tempfile::tempdir().unwrap();
        let failure = |kind: ErrorKind| {
            let error = router::RouterError::Setup { step: "adding a device", source: kind.into() };
            anyhow::Error::from(error).context("probing for router support")
        };
        assert!(!is_first_timeout(&failure(ErrorKind::Unsupported), run_dir.path()));
        assert!(is_first_timeout(&failure(ErrorKind::TimedOut), run_dir.path()));
        assert!(!is_first_timeout(&failure(ErrorKind::TimedOut), run_dir.path()));
    }
}
