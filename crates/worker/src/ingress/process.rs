//! The ingress process: the HTTP proxy, as its worker configures it.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context as _;
use async_trait::async_trait;
use clap::Args;
use cluster_daemon::telemetry::{self, LogFormat};
use cluster_daemon::{lock, memory, panics};
use cluster_ingress::{
    Backends, Connection, Deploy, DeployOutcome, Ingress, MemoryLimit, Options, Scheme,
};
use cluster_network::RouterConfig;
use cluster_network::mesh::{self, TaskStream};
use futures::future::BoxFuture;
use tokio::runtime::Builder;

use super::messages::{Change, IngressKind, Reply, Request, Served, Settings};
use super::{HOOKS_SOCKET, LOG_FOLDER, TASKS_SOCKET, confine, hooks, load, metrics};
use crate::companion::serve::{self, Bound, Service};

/// For the requests under way of a process that was replaced.
pub(super) const GRACE: Duration = Duration::from_secs(30);
/// They check passwords and read certificates.
const BLOCKING_THREADS: usize = 16;

/// Answer on ports 80 and 443 for the worker of this machine, which starts this by itself.
#[derive(Debug, Args)]
pub struct IngressArgs {
    /// Where it listens for the worker's requests.
    socket: PathBuf,
    /// As JSON.
    settings: String,
    /// Form of the log: text, json or journal.
    #[arg(long, default_value = "text", env = "CLUSTER_WORKER_LOG_FORMAT")]
    log_format: LogFormat,
}

pub fn run(args: &IngressArgs) -> anyhow::Result<()> {
    let settings: Settings =
        serde_json::from_str(&args.settings).context("reading its settings")?;
    let sockets = confine::take_sockets(settings.listens).context("taking its sockets")?;
    telemetry::init(args.log_format, "info")?;
    panics::record_with_parent_in_open_file("ingress");
    let mut builder = match mesh::threads() {
        1 => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    builder.worker_threads(mesh::threads()).max_blocking_threads(BLOCKING_THREADS).enable_all();
    let bound = Bound::at(&args.socket)?;
    // The worker passes the reason on to the managers.
    let confined = confine::confine(&settings).map_err(|error| format!("ingress: {error:#}"));
    let runtime = builder.build().context("starting the async runtime")?;
    let prepared = Prepared { sockets: Mutex::new(sockets), confined };
    let outcome = runtime.block_on(serve::run_on::<IngressKind, IngressService>(bound, prepared));
    runtime.shutdown_background();
    outcome
}

struct Prepared {
    sockets: Mutex<[Option<TcpListener>; 2]>,
    confined: Result<Option<MemoryLimit>, String>,
}

struct IngressService {
    proxy: Ingress,
    /// For the next worker, until this process retires.
    sockets: Mutex<Vec<(TcpListener, Scheme)>>,
    /// Its own copy: a retired process goes on following changes.
    served: tokio::sync::Mutex<Served>,
}

#[async_trait]
impl Service<IngressKind> for IngressService {
    type Context = Prepared;

    async fn begin(
        prepared: &Prepared,
        settings: &Settings,
        _lent: Option<Vec<TcpListener>>,
    ) -> anyhow::Result<Self> {
        let options = Options {
            node: settings.node_name.clone(),
            access_log: Some(LOG_FOLDER.into()),
            memory: prepared.confined.clone().map_err(anyhow::Error::msg)?,
            local_tasks_address: Some(RouterConfig::default().source_address().into()),
        };
        let sockets = std::mem::take(&mut *lock(&prepared.sockets));
        let sockets = sockets.into_iter().zip([Scheme::Http, Scheme::Https]);
        Ok(Self {
            proxy: Ingress::new(Arc::new(Surroundings), options),
            sockets: Mutex::new(sockets.filter_map(|(it, scheme)| Some((it?, scheme))).collect()),
            served: tokio::sync::Mutex::default(),
        })
    }

    async fn handle(&self, request: Request, _wanted: &Mutex<Served>) -> Reply {
        match request {
            Request::Change(change) => self.change(&change).await,
            Request::Load { services } => {
                Reply::Load(load::sample(&services, || self.proxy.under_way()).await)
            }
            Request::RouteRequests => {
                Reply::RouteRequests(metrics::truncate(self.proxy.route_requests()))
            }
            Request::UnderWay => {
                let each = self.proxy.under_way().into_values();
                Reply::Count(each.fold(0, u32::saturating_add))
            }
        }
    }

    /// Its successor gets the very same sockets.
    fn share(&self, _shares: bool) -> io::Result<()> {
        Ok(())
    }

    fn listening(&self, after: Option<SocketAddr>, _max: usize) -> io::Result<Vec<TcpListener>> {
        let sockets = lock(&self.sockets);
        let later = sockets.iter().filter(|(socket, _)| socket.local_addr().ok() > after);
        later.map(|(socket, _)| socket.try_clone()).collect()
    }

    fn retire(&self) -> BoxFuture<'static, ()> {
        lock(&self.sockets).clear();
        let proxy = self.proxy.clone();
        Box::pin(async move { proxy.retire(GRACE).await })
    }
}

impl IngressService {
    async fn change(&self, change: &Change) -> Reply {
        let mut served = self.served.lock().await;
        if change.version < served.version {
            return Reply::Ahead;
        }
        let was_whole = served.is_whole;
        served.apply(change);
        let (proxy, config) = (self.proxy.clone(), served.config.clone());
        let gives_back = change.whole.is_some();
        // Requests go on while certificates are read.
        let configured = tokio::task::spawn_blocking(move || {
            proxy.configure(config);
            if gives_back {
                memory::give_back();
            }
        });
        if let Err(error) = configured.await {
            tracing::error!(%error, "a change of routes is not in effect");
        }
        // Until now its predecessor had better answers.
        if served.is_whole && !was_whole {
            self.accept();
        }
        Reply::Done
    }

    fn accept(&self) {
        for (socket, scheme) in &*lock(&self.sockets) {
            let (proxy, scheme) = (self.proxy.clone(), *scheme);
            match socket.try_clone().and_then(tokio::net::TcpListener::from_std) {
                Ok(socket) => drop(tokio::spawn(async move { proxy.serve(socket, scheme).await })),
                Err(error) => tracing::error!(%error, ?scheme, "ingress cannot accept connections"),
            }
        }
    }
}

/// The two sockets in the folder of the process.
struct Surroundings;

#[async_trait]
impl Backends for Surroundings {
    /// Tasks see their gateway as the client, because a connection carries the requests of many visitors.
    async fn connect(
        &self,
        task: &str,
        port: u16,
        _visitor: SocketAddr,
    ) -> io::Result<Box<dyn Connection>> {
        Ok(Box::new(TaskStream::connect(Path::new(TASKS_SOCKET), task, port).await?))
    }

    async fn deploy(&self, deploy: Deploy) -> DeployOutcome {
        hooks::call(Path::new(HOOKS_SOCKET), &deploy).await
    }
}
