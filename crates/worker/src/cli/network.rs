//! The networks of `cluster-worker`: the bridge for containers of its own, the router for those that share
//! the cluster's networks, the process that carries published ports and names.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use cluster_daemon::chain;
use cluster_model::node::Encryption;
use cluster_network::mesh::IngressSocket;
use cluster_network::router::Encrypter;
use cluster_network::{Bridge, BridgeConfig, Notice, Router, RouterConfig, router};
use tokio::sync::watch;

use super::{RunArgs, clock};
use crate::contact::SessionState;
use crate::ingress;
use crate::node::data_dir::DataDir;
use crate::node::host::Bridged;
use crate::node::routed::{Own, Routed};
use crate::node::{Network, Node, RESOLV_CONF};
use crate::node::{key, panic_notice};
use crate::traffic::{Settings, Traffic};

/// What was made ready before anything runs.
pub(super) struct Prepared {
    bridge: Bridge,
    /// None where the machine cannot have one.
    shared: Option<Routing>,
    /// Why there is no router.
    lack: Option<String>,
    pub traffic: Traffic,
}

#[derive(Clone)]
struct Routing {
    routed: Routed,
    router: Router,
}

pub(super) async fn prepare(
    args: &RunArgs,
    advertise: IpAddr,
    data: &DataDir,
    node_id: &str,
    ingress_user: ingress::User,
) -> anyhow::Result<Prepared> {
    let usual = args.bridge == BridgeConfig::new(PathBuf::new()).bridge_name;
    let bridge = bridge(args, usual).await?;
    // Of two workers on one machine only one can have the cluster's addresses.
    let (router, lack) = match usual {
        false => (None, None),
        true => match router(args, data).await {
            Ok(router) => (Some(router), None),
            // Without the router nobody would reach them; the next start may do better.
            Err(error) if has_tasks(&args.run_dir) => {
                return Err(error.context("taking over the router, behind which tasks run"));
            }
            // The machine is busy, for example after a boot. The service manager starts the worker again.
            Err(error) if is_first_timeout(&error, &args.run_dir) => {
                return Err(error.context("setting up the router"));
            }
            Err(error) => {
                let reason = chain(error.as_ref());
                tracing::warn!(reason, "tasks of this node find no others by name");
                (None, Some(format!("tasks here find no others by name: {reason}")))
            }
        },
    };
    let listen = args.listen_address(advertise);
    let settings = Settings {
        node: node_id.to_owned(),
        identity: data.root().to_owned(),
        publish: listen,
        mesh: SocketAddr::new(listen, args.mesh_port),
        bridge: bridge.config().subnet,
        router: router.is_some().then(|| pinned(&args.run_dir)).transpose()?,
        resolv_conf: RESOLV_CONF.into(),
        worker: Some(data.volumes().worker_socket()),
        names_senders: true,
        ingress: Some(IngressSocket { path: ingress::tasks_socket(data), uid: ingress_user.uid }),
    };
    let traffic = Traffic::begin(&std::path::absolute(&args.run_dir)?, settings).await?;
    let mut shared = None;
    if let Some((router, encryption)) = router {
        let mtu = router.mtu(advertise).await.context("finding the size of packets")?;
        let own = Own { node: node_id.to_owned(), underlay: advertise, mtu, encryption };
        let (bridged, names) = (Bridged(bridge.clone()), Arc::new(traffic.clone()));
        let routed = Routed::new(own, bridged, router.clone(), names, tasks(&args.run_dir));
        shared = Some(Routing { routed, router });
    }
    Ok(Prepared { bridge, shared, lack, traffic })
}

/// Whether this is the first timeout since the boot, which emptied `run_dir`. After a second one the worker runs without
/// a router, because it might otherwise never start.
fn is_first_timeout(error: &anyhow::Error, run_dir: &Path) -> bool {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<std::io::Error>());
    causes.any(|cause| cause.kind() == std::io::ErrorKind::TimedOut)
        && std::fs::File::create_new(run_dir.join("router-timed-out")).is_ok()
}

/// The file that pins the router's namespace.
fn pinned(run_dir: &Path) -> std::io::Result<PathBuf> {
    Ok(std::path::absolute(run_dir)?.join("router"))
}

/// Where namespaces of tasks behind the router are pinned. A reboot empties it.
fn tasks(run_dir: &Path) -> PathBuf {
    run_dir.join("tasks")
}

fn has_tasks(run_dir: &Path) -> bool {
    std::fs::read_dir(tasks(run_dir)).is_ok_and(|mut entries| entries.next().is_some())
}

async fn bridge(args: &RunArgs, usual: bool) -> anyhow::Result<Bridge> {
    let mut config = BridgeConfig::new(args.run_dir.join("netns"));
    config.subnet = args.subnet;
    config.bridge_name.clone_from(&args.bridge);
    if !usual {
        // Two workers on one machine have two bridges, and rules of their own.
        let plain = |c: char| if c.is_ascii_alphanumeric() { c } else { '_' };
        config.nft_table =
            format!("cluster_{}", args.bridge.chars().map(plain).collect::<String>());
    }
    Ok(Bridge::ensure(config).await?)
}

/// The router, and its encryption as it is reported to managers.
async fn router(args: &RunArgs, data: &DataDir) -> anyhow::Result<(Router, Option<Encryption>)> {
    // What cannot work here is known before a task needs it.
    cluster_daemon::blocking(router::attempt).await?.context("trying a router")??;
    let encryption = encryption(data).await?;
    let told = encryption.as_ref().map(|encryption| Encryption {
        public_key: encryption.key.public().to_string(),
        by_kernel: encryption.by == Encrypter::Kernel,
    });
    let config = RouterConfig {
        netns: pinned(&args.run_dir)?,
        mesh_port: args.mesh_port,
        encryption,
        mtu: args.mtu,
        direct: args.direct,
        ..RouterConfig::default()
    };
    Ok((Router::ensure(config).await?, told))
}

/// How this machine takes part in encrypted networks, if it can.
async fn encryption(data: &DataDir) -> anyhow::Result<Option<router::Encryption>> {
    let by = cluster_daemon::blocking(router::encrypter).await?.context("trying encryption")?;
    let Some(by) = by else {
        tracing::info!(
            "neither the kernel nor wireguard-go encrypts here: no tasks of encrypted networks"
        );
        return Ok(None);
    };
    let data = data.clone();
    let key = cluster_daemon::blocking(move || key::load_or_make(&data)).await??;
    Ok(Some(router::Encryption { by, key }))
}

impl Prepared {
    pub fn handle(&self) -> Arc<dyn Network> {
        match &self.shared {
            Some(shared) => Arc::new(shared.routed.clone()),
            None => Arc::new(Bridged(self.bridge.clone())),
        }
    }

    /// What works less well than it should, for people.
    pub fn notices(&self) -> Vec<String> {
        let words = |notices: &[Notice]| notices.iter().map(ToString::to_string).collect();
        let mut all: Vec<String> = words(&self.bridge.notices().borrow());
        if let Some(shared) = &self.shared {
            let of_router: Vec<String> = words(&shared.router.notices().borrow());
            all.extend(
                of_router.into_iter().filter(|notice| !all.contains(notice)).collect::<Vec<_>>(),
            );
        }
        all.extend(self.lack.clone());
        all
    }

    /// Keeps networks as they must be, and the managers informed of what is wrong with them.
    pub async fn look_after(self, node: Arc<Node>, session: watch::Receiver<SessionState>) {
        let mut of_bridge = self.bridge.notices();
        let of_router = self.shared.as_ref().map(|shared| shared.router.notices());
        let tell = async {
            let mut of_router = of_router;
            loop {
                let router = async {
                    match &mut of_router {
                        Some(notices) => notices.changed().await.is_ok(),
                        None => std::future::pending().await,
                    }
                };
                let goes_on = tokio::select! {
                    changed = of_bridge.changed() => changed.is_ok(),
                    changed = router => changed,
                };
                if !goes_on {
                    return;
                }
                node.announced.notices.send_replace(panic_notice::refreshed(self.notices()));
            }
        };
        let route = async {
            if let Some(Routing { router, .. }) = &self.shared {
                router.keep().await;
            }
        };
        tokio::join!(
            self.bridge.keep(),
            route,
            self.traffic.keep(),
            tell,
            clock::follow(&node, session)
        );
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;

    #[test]
    fn only_the_first_timeout_of_the_router_causes_a_restart() {
        let run_dir = tempfile::tempdir().unwrap();
        let failure = |kind: ErrorKind| {
            let error = router::Error::Router { step: "adding a device", source: kind.into() };
            anyhow::Error::from(error).context("trying a router")
        };
        assert!(!is_first_timeout(&failure(ErrorKind::Unsupported), run_dir.path()));
        assert!(is_first_timeout(&failure(ErrorKind::TimedOut), run_dir.path()));
        assert!(!is_first_timeout(&failure(ErrorKind::TimedOut), run_dir.path()));
    }
}
