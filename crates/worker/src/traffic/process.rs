//! The traffic process: the routing mesh and the resolver of tasks, as its worker requests them.

use std::collections::HashSet;
use std::fs;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use async_trait::async_trait;
use clap::Args;
use cluster_daemon::metrics::Registry;
use cluster_daemon::telemetry::{self, LogFormat};
use cluster_daemon::{Backoff, Scope, chain, lock, memory, panics};
use cluster_identity::{Identity, TlsIdentity};
use cluster_network::Containers;
use cluster_network::mesh::{self, IdentityTls, Mesh, MeshConfig};
use cluster_network::names::Resolver;
use cluster_network::router::Door;
use futures::future::BoxFuture;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::runtime::{Builder, Handle, Runtime};

use super::messages::{Reply, Request, Settings, TrafficKind, Wanted};
use crate::companion::Kind as _;
use crate::companion::serve::{self, Service};

const STACK_BYTES: usize = 1 << 20;
/// How soon a renewed identity is used.
const IDENTITY_PERIOD: Duration = Duration::from_secs(1);

/// Carry published ports and names for the worker of this machine, which starts this by itself.
#[derive(Debug, Args)]
pub struct TrafficArgs {
    /// Where it listens for the worker's requests.
    socket: PathBuf,
    /// Form of the log: text, json or journal.
    #[arg(long, default_value = "text", env = "CLUSTER_WORKER_LOG_FORMAT")]
    log_format: LogFormat,
}

pub fn run(args: &TrafficArgs) -> anyhow::Result<()> {
    // Otherwise `ps`, `ss` and `clusterctl doctor` would call it `exe`.
    nix::sys::prctl::set_name(c"cluster-traffic").context("setting the process name")?;
    telemetry::init(args.log_format, "info")?;
    panics::record_with_parent("traffic");
    memory::keep_private().context("keeping this process's memory out of core dumps")?;
    if let Err(error) = raise_open_files() {
        tracing::warn!(%error, "the limit of open files could not be raised");
    }
    let runtime = runtime_of(mesh::threads())?;
    // DNS queries must not wait behind the bytes of connections.
    let names = runtime_of(1)?;
    let serving = serve::run::<TrafficKind, TrafficService>(&args.socket, names.handle().clone());
    let outcome = runtime.block_on(serving);
    runtime.shutdown_timeout(Duration::from_secs(1));
    names.shutdown_background();
    outcome
}

/// As many as the machine allows: each connection is two at least, and each name that is asked for outside one. A worker
/// that was started by hand has the 1024 of its terminal.
fn raise_open_files() -> nix::Result<()> {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most, most)
}

fn runtime_of(threads: usize) -> anyhow::Result<Runtime> {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(threads).thread_stack_size(STACK_BYTES).enable_all();
    builder.build().context("starting the async runtime")
}

/// What runs once the process has its settings.
struct TrafficService {
    tls: TlsIdentity,
    mesh: Mesh,
    metrics: Registry,
    resolver: Option<Resolver>,
    /// Cancelled when a successor answers the queries.
    resolver_scope: Scope,
    /// Owns the task that reloads the node's certificate.
    _scope: Scope,
    removed: Mutex<HashSet<String>>,
}

#[async_trait]
impl Service<TrafficKind> for TrafficService {
    /// The runtime of the resolver.
    type Context = Handle;

    async fn begin(
        names: &Handle,
        settings: &Settings,
        lent: Option<Vec<TcpListener>>,
    ) -> anyhow::Result<Self> {
        let tls = TlsIdentity::new(Identity::load_any_age(&settings.identity)?)?;
        let node_id = tls.identity().node_id.clone();
        let mut config = MeshConfig::new(node_id, settings.mesh);
        let metrics = config.metrics.clone();
        config.publish_addr = settings.publish;
        config.worker.clone_from(&settings.worker);
        config.names_senders = settings.names_senders;
        config.ingress.clone_from(&settings.ingress);
        let scope = Scope::root("traffic");
        let resolver_scope = scope.child("resolver");
        let backoff = || Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
        let mut resolver = None;
        if let Some(router) = &settings.router {
            let door = Door::open(router)?.context("the router of this node is gone")?;
            let (within, outside) = (door.clone(), settings.resolv_conf.clone());
            let shares = lent.is_some();
            let opened = names
                .spawn(async move { Resolver::open(&within, outside, shares).await })
                .await?
                .context("opening the resolver of tasks")?;
            let (serving, _on_resolver_thread) = (opened.clone(), names.enter());
            resolver_scope.spawn_restarting("resolver", backoff(), move || {
                let serving = serving.clone();
                async move { serving.serve().await }
            });
            resolver = Some(opened);
            config.containers = Containers::new(settings.bridge, door);
        }
        let mesh = Mesh::start_beside(config, Arc::new(IdentityTls::new(&tls)), lent).await;
        let mesh = mesh.context("field `--mesh-port`: another process may be using it")?;
        let (renewed, folder) = (tls.clone(), settings.identity.clone());
        scope.spawn_restarting("identity", backoff(), move || {
            renew(renewed.clone(), folder.clone())
        });
        let removed = Mutex::default();
        Ok(Self { tls, mesh, metrics, resolver, resolver_scope, _scope: scope, removed })
    }

    async fn handle(&self, request: Request, wanted: &Mutex<Wanted>) -> Reply {
        let mesh = &self.mesh;
        match request {
            Request::Follow(endpoints) => return Reply::Version(mesh.apply(endpoints).await),
            Request::SetNames(names) => {
                if let Some(resolver) = &self.resolver {
                    resolver.know(Arc::unwrap_or_clone(names));
                }
            }
            Request::SetLocal { task, ip, default_port } => {
                mesh.set_local(&task, ip);
                if let Some(port) = default_port {
                    mesh.set_default_port(&task, port);
                }
            }
            Request::RemoveLocal { task } => mesh.remove_local(&task),
            Request::KeepLocal { tasks } => mesh.keep_local(&tasks),
            Request::Unanswered { task } => return Reply::Count(mesh.unanswered(&task)),
            Request::OpenHost { task, ports, insist } => {
                if let Err(error) = mesh.open_host(&task, &ports, insist).await {
                    TrafficKind::note(&mut lock(wanted), &Request::CloseHost { task });
                    return Reply::PortTaken(error);
                }
            }
            Request::CloseHost { task } => mesh.close_host(&task).await,
            Request::Drained { task } => mesh.drained(&task).await,
            Request::RequestsDrained { task } => mesh.requests_drained(&task).await,
            Request::Remove { nodes } => self.remove(nodes),
            Request::Metrics => return Reply::Metrics(self.metrics.render()),
        }
        Reply::Done
    }

    fn share(&self, shares: bool) -> io::Result<()> {
        let of_resolver = self.resolver.as_ref().map_or(Ok(()), |it| it.share(shares));
        self.mesh.share(shares).and(of_resolver)
    }

    fn listening(&self, after: Option<SocketAddr>, max: usize) -> io::Result<Vec<TcpListener>> {
        self.mesh.listening(after, max)
    }

    fn retire(&self) -> BoxFuture<'static, ()> {
        self.resolver_scope.cancel();
        let mesh = self.mesh.clone();
        Box::pin(async move { mesh.leave().await })
    }
}

impl TrafficService {
    fn remove(&self, nodes: HashSet<String>) {
        self.tls.deny(nodes.clone());
        let mut removed = lock(&self.removed);
        nodes.difference(&removed).for_each(|node| self.mesh.node_gone(node));
        *removed = nodes;
    }
}

/// Follows the identity that the worker keeps.
async fn renew(tls: TlsIdentity, folder: PathBuf) {
    let changed = || {
        let file = fs::metadata(Identity::path(&folder));
        file.and_then(|file| file.modified()).unwrap_or(SystemTime::UNIX_EPOCH)
    };
    let mut last = changed();
    loop {
        tokio::time::sleep(IDENTITY_PERIOD).await;
        let now = changed();
        if now == last {
            continue;
        }
        last = now;
        let problem = match Identity::load_any_age(&folder) {
            Ok(identity) => tls.replace(identity).err().map(|error| chain(&error)),
            Err(error) => Some(chain(&error)),
        };
        if let Some(error) = problem {
            tracing::warn!(error, "the renewed identity cannot be used");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_many_files_may_be_open_as_the_machine_allows() {
        let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, most - 1, most).unwrap();
        raise_open_files().unwrap();
        assert_eq!(getrlimit(Resource::RLIMIT_NOFILE).unwrap(), (most, most));
    }
}
