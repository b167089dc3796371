//! The traffic process. It runs the routing mesh and the DNS resolver for tasks, as configured by its worker.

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
use cluster_daemon::metrics::MetricsRegistry;
use cluster_daemon::telemetry::{self, LogFormat};
use cluster_daemon::{Backoff, Scope, error_chain, lock, memory, panics};
use cluster_identity::{Identity, TlsIdentity};
use cluster_network::ContainerDialer;
use cluster_network::dns::DnsResolver;
use cluster_network::mesh::{self, IdentityTls, Mesh, MeshConfig};
use cluster_network::router::RouterSockets;
use futures::future::BoxFuture;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::runtime::{Builder, Handle, Runtime};

use super::messages::{
    DesiredTrafficState, TrafficKind, TrafficReply, TrafficRequest, TrafficSettings,
};
use crate::companion::CompanionKind as _;
use crate::companion::serve::{self, CompanionService};

const STACK_BYTES: usize = 1 << 20;
/// Interval between checks for a renewed identity.
const IDENTITY_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Serve published ports and DNS for this host's worker, which starts this command automatically.
#[derive(Debug, Args)]
pub struct TrafficArgs {
    /// Socket on which to listen for the worker's requests.
    socket: PathBuf,
    /// Log format: text, json or journal.
    #[arg(long, default_value = "text", env = "CLUSTER_WORKER_LOG_FORMAT")]
    log_format: LogFormat,
}

pub fn run(args: &TrafficArgs) -> anyhow::Result<()> {
    // Otherwise `ps`, `ss` and `clusterctl doctor` would show the process as `exe`.
    nix::sys::prctl::set_name(c"cluster-traffic").context("setting the process name")?;
    telemetry::init(args.log_format, "info")?;
    panics::record_in_inherited_file("traffic");
    memory::disable_dumps().context("excluding this process's memory from core dumps")?;
    if let Err(error) = raise_open_file_limit() {
        tracing::warn!(%error, "failed to raise the open file limit");
    }
    let runtime = build_runtime(mesh::runtime_threads())?;
    // The resolver has its own runtime, so that DNS queries do not queue behind proxied traffic.
    let dns_runtime = build_runtime(1)?;
    let server =
        serve::run::<TrafficKind, TrafficService>(&args.socket, dns_runtime.handle().clone());
    let outcome = runtime.block_on(server);
    runtime.shutdown_timeout(Duration::from_secs(1));
    dns_runtime.shutdown_background();
    outcome
}

/// Raises the open file limit to the hard limit. Each connection needs at least two descriptors, and each upstream DNS
/// query needs one. A worker that was started manually inherits its terminal's limit of 1024.
fn raise_open_file_limit() -> nix::Result<()> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard)
}

fn build_runtime(threads: usize) -> anyhow::Result<Runtime> {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(threads).thread_stack_size(STACK_BYTES).enable_all();
    builder.build().context("starting the async runtime")
}

/// The services that run once the process has received its settings.
struct TrafficService {
    tls: TlsIdentity,
    mesh: Mesh,
    metrics: MetricsRegistry,
    resolver: Option<DnsResolver>,
    /// Cancelled when a successor process takes over DNS queries.
    resolver_scope: Scope,
    /// Owns the task that reloads the node's certificate.
    _scope: Scope,
    removed_nodes: Mutex<HashSet<String>>,
}

#[async_trait]
impl CompanionService<TrafficKind> for TrafficService {
    /// A handle to the resolver's runtime.
    type Context = Handle;

    async fn start(
        dns_runtime: &Handle,
        settings: &TrafficSettings,
        inherited_listeners: Option<Vec<TcpListener>>,
    ) -> anyhow::Result<Self> {
        let tls = TlsIdentity::new(Identity::load_ignoring_expiry(&settings.identity)?)?;
        let node_id = tls.identity().node_id.clone();
        let mut config = MeshConfig::new(node_id, settings.mesh);
        let metrics = config.metrics.clone();
        config.publish_addr = settings.publish;
        config.volume_data_socket.clone_from(&settings.volume_data_socket);
        config.sends_peer_id = settings.sends_peer_id;
        config.ingress.clone_from(&settings.ingress);
        let scope = Scope::root("traffic");
        let resolver_scope = scope.child("resolver");
        let backoff = || Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
        let mut resolver = None;
        if let Some(router) = &settings.router {
            let namespace =
                RouterSockets::open(router)?.context("the router of this node is gone")?;
            let (resolver_namespace, resolv_conf) =
                (namespace.clone(), settings.resolv_conf.clone());
            let share_ports = inherited_listeners.is_some();
            let opened = dns_runtime
                .spawn(async move {
                    DnsResolver::open(&resolver_namespace, resolv_conf, share_ports).await
                })
                .await?
                .context("opening the resolver of tasks")?;
            let (server, _on_resolver_thread) = (opened.clone(), dns_runtime.enter());
            resolver_scope.spawn_restarting("resolver", backoff(), move || {
                let server = server.clone();
                async move { server.serve().await }
            });
            resolver = Some(opened);
            config.container_dialer = ContainerDialer::new(settings.bridge, namespace);
        }
        let mesh =
            Mesh::start_with_sockets(config, Arc::new(IdentityTls::new(&tls)), inherited_listeners)
                .await;
        let mesh = mesh.context("field `--mesh-port`: another process may be using it")?;
        let (reloaded_tls, dir) = (tls.clone(), settings.identity.clone());
        scope.spawn_restarting("identity", backoff(), move || {
            watch_identity(reloaded_tls.clone(), dir.clone())
        });
        let removed_nodes = Mutex::default();
        Ok(Self { tls, mesh, metrics, resolver, resolver_scope, _scope: scope, removed_nodes })
    }

    async fn handle(
        &self,
        request: TrafficRequest,
        desired: &Mutex<DesiredTrafficState>,
    ) -> TrafficReply {
        let mesh = &self.mesh;
        match request {
            TrafficRequest::SetEndpoints(endpoints) => {
                return TrafficReply::Version(mesh.apply(endpoints).await);
            }
            TrafficRequest::SetNames(names) => {
                if let Some(resolver) = &self.resolver {
                    resolver.set_directory(Arc::unwrap_or_clone(names));
                }
            }
            TrafficRequest::SetLocal { task, ip, default_port } => {
                mesh.register_container(&task, ip);
                if let Some(port) = default_port {
                    mesh.set_default_port(&task, port);
                }
            }
            TrafficRequest::RemoveLocal { task } => mesh.unregister_container(&task),
            TrafficRequest::KeepLocal { tasks } => mesh.retain_containers(&tasks),
            TrafficRequest::CountUnanswered { task } => {
                return TrafficReply::Count(mesh.unanswered_connections(&task));
            }
            TrafficRequest::OpenHost { task, ports, keep_retrying } => {
                if let Err(error) = mesh.open_host_ports(&task, &ports, keep_retrying).await {
                    // Remove the ports from the desired state, or a successor process would try to open them.
                    TrafficKind::record(&mut lock(desired), &TrafficRequest::CloseHost { task });
                    return TrafficReply::PortTaken(error);
                }
            }
            TrafficRequest::CloseHost { task } => mesh.close_host_ports(&task).await,
            TrafficRequest::WaitDrained { task } => mesh.wait_drained(&task).await,
            TrafficRequest::WaitRequestsDrained { task } => mesh.wait_requests_drained(&task).await,
            TrafficRequest::WaitBusyServices { known } => {
                return TrafficReply::Services(mesh.next_busy_services(&known).await);
            }
            TrafficRequest::SetRemovedNodes { nodes } => self.set_removed_nodes(nodes),
            TrafficRequest::Metrics => return TrafficReply::Metrics(self.metrics.render()),
        }
        TrafficReply::Done
    }

    fn set_port_sharing(&self, enabled: bool) -> io::Result<()> {
        let resolver_result =
            self.resolver.as_ref().map_or(Ok(()), |resolver| resolver.set_reuse_port(enabled));
        self.mesh.set_port_sharing(enabled).and(resolver_result)
    }

    fn listeners(&self, after: Option<SocketAddr>, max: usize) -> io::Result<Vec<TcpListener>> {
        self.mesh.listening_sockets(after, max)
    }

    fn retire(&self) -> BoxFuture<'static, ()> {
        self.resolver_scope.cancel();
        let mesh = self.mesh.clone();
        Box::pin(async move { mesh.drain().await })
    }
}

impl TrafficService {
    fn set_removed_nodes(&self, nodes: HashSet<String>) {
        self.tls.set_denied_nodes(nodes.clone());
        let mut removed = lock(&self.removed_nodes);
        nodes.difference(&removed).for_each(|node| self.mesh.abort_node_connections(node));
        *removed = nodes;
    }
}

/// Reloads the TLS identity whenever the worker updates its file.
async fn watch_identity(tls: TlsIdentity, dir: PathBuf) {
    let modified_at = || {
        let metadata = fs::metadata(Identity::path(&dir));
        metadata.and_then(|metadata| metadata.modified()).unwrap_or(SystemTime::UNIX_EPOCH)
    };
    let mut last_modified = modified_at();
    loop {
        tokio::time::sleep(IDENTITY_POLL_INTERVAL).await;
        let modified = modified_at();
        if modified == last_modified {
            continue;
        }
        last_modified = modified;
        let failure = match Identity::load_ignoring_expiry(&dir) {
            Ok(identity) => tls.replace(identity).err().map(|error| error_chain(&error)),
            Err(error) => Some(error_chain(&error)),
        };
        if let Some(error) = failure {
            tracing::warn!(error, "failed to load the renewed identity");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_file_limit_is_raised_to_hard_limit() {
        let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, hard - 1, hard).unwrap();
        raise_open_file_limit().unwrap();
        assert_eq!(getrlimit(Resource::RLIMIT_NOFILE).unwrap(), (hard, hard));
    }
}
