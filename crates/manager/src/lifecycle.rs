//! The lifecycle of a manager: load its identity, start Raft, serve, and shut down.
//!
//! The submodules handle rare operations: bootstrapping, joining or recovering a cluster, and unlocking a data
//! directory. `setup` installs a manager on a host permanently, and leaves the rest to this module.

mod bootstrap;
pub mod host;
mod identity;
mod join;
mod markers;
mod membership;
pub mod recover;
pub mod setup;
pub mod unlock;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use cluster_daemon::{Backoff, DataDirLock, OnError, Scope, shutdown, systemd};
use cluster_identity::{ChannelOptions, TlsClient, TlsIdentity, connect_lazy};
use cluster_raft::{RaftConfig, RaftNode};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use self::bootstrap::BootstrapRecord;
use self::host::HostEnvironment;
use crate::cli::ManagerArgs;
use crate::clock::ClusterClock;
use crate::context::ManagerContext;
use crate::credentials::certificates;
use crate::credentials::keys::KeyStore;
use crate::dispatch::{DispatchState, reports, router};
use crate::managers::{address, disk, handover, membership_check, scheduled_snapshots};
use crate::peers::PeerClients;
use crate::{leader, scraping, server, usage};

pub use crate::managers::membership_check::ManagerRemovedError;

/// Time that the manager's async tasks get to finish after a stop signal.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay between refusing new connections and closing the open ones, so that a client that has just connected can still
/// send its request.
const SHUTDOWN_DELAY: Duration = Duration::from_millis(300);
const MIN_RESTART_DELAY: Duration = Duration::from_secs(1);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(60);

/// Runs a manager until it receives a stop signal or fails. The settings must have passed [`ManagerArgs::check`].
pub async fn run(cli: ManagerArgs, host: HostEnvironment) -> anyhow::Result<()> {
    let mut signals = shutdown::SignalListener::listen()?;
    let data_dir = cli.data_dir.clone();
    systemd::notify_status("starting");
    let raft_cell = Arc::new(OnceLock::new());
    // A manager that waits for its unlock key counts as ready, so the watchdog must already run.
    let _watchdog = AbortOnDropHandle::new(tokio::spawn(watchdog(raft_cell.clone())));
    // A locked manager may wait a long time for its key, so stop signals are handled during start-up.
    let mut manager = tokio::select! {
        started = Box::pin(RunningManager::start(cli, &host)) => started?,
        signal = signals.recv() => {
            tracing::info!(?signal, "stopping before the start was complete");
            systemd::notify_stopping("stopping");
            return Ok(());
        }
    };
    raft_cell.get_or_init(|| manager.context.raft.clone());
    // Serve metrics on the low-priority runtime for user requests, so that they do not delay Raft.
    let metrics_address = SocketAddr::new(manager.cli.listen.ip(), manager.cli.metrics_port);
    let runtime = host.user_runtime.clone().unwrap_or_else(Handle::current);
    let _scraping = AbortOnDropHandle::new(
        runtime.spawn(scraping::run(manager.context.clone(), metrics_address)),
    );
    let _disk =
        AbortOnDropHandle::new(runtime.spawn(disk::run(manager.context.clone(), data_dir.clone())));
    systemd::notify_status("becoming a member");
    let early_signal = tokio::select! {
        joined = Box::pin(manager.join_and_start_loops()) => match joined {
            Ok(()) => None,
            Err(error) => return handle_join_error(error, &data_dir),
        },
        signal = signals.recv() => Some(signal),
    };
    if early_signal.is_none() {
        systemd::notify_ready("serving");
    }
    manager
        .run_until(async {
            let signal = match early_signal {
                Some(signal) => signal,
                None => signals.recv().await,
            };
            systemd::notify_stopping("stopping");
            signal
        })
        .await
}

/// Pings the systemd watchdog while the manager's own threads run and Raft, once it has started, responds.
async fn watchdog(raft_cell: Arc<OnceLock<RaftNode>>) {
    systemd::run_watchdog(|| async {
        match raft_cell.get() {
            Some(raft) => raft.is_responsive().await,
            None => true,
        }
    })
    .await;
}

/// Handles a failure to become a member. A manager that was removed from the cluster exits successfully.
fn handle_join_error(error: anyhow::Error, data_dir: &Path) -> anyhow::Result<()> {
    if error.downcast_ref::<join::ManagerRemovedError>().is_none() {
        return Err(error);
    }
    membership_check::write_removal_marker(data_dir, &error.to_string());
    tracing::warn!(reason = %error, "this manager is exiting: its data directory can no longer be used");
    Ok(())
}

/// A running manager. Its owner decides when it stops.
pub struct RunningManager {
    cli: ManagerArgs,
    name: String,
    bootstrap: Option<BootstrapRecord>,
    context: ManagerContext,
    /// Whether this is the first start after `cluster-manager recover`.
    recovered: bool,
    /// Cancelling this token makes the server refuse new connections.
    stop_accepting: CancellationToken,
    keys: Arc<KeyStore>,
    scope: Arc<Scope>,
    _lock: DataDirLock,
}

impl RunningManager {
    /// Loads the manager's identity, starts Raft and starts serving. The manager may not be a member of the Raft group
    /// yet.
    pub async fn start(cli: ManagerArgs, host: &HostEnvironment) -> anyhow::Result<Self> {
        let name = identity::manager_name(&cli)?;
        let lock = DataDirLock::acquire(&cli.data_dir)
            .with_context(|| format!("cannot use {} (--data-dir)", cli.data_dir.display()))?;
        if recover::finish_swap(&cli.data_dir)? {
            tracing::warn!("finished a recovery that was interrupted");
        }
        // This must follow `finish_swap`, which installs a recovery's files and moves the previous manager's removal
        // marker away.
        membership_check::ensure_not_removed(&cli.data_dir)?;
        let recovery = recover::load_pending(&cli.data_dir)?;
        let recovered = recovery.is_some();
        // This must follow `finish_swap` too, which installs new keys.
        let keys = Arc::new(unlock::open_key_store(&cli).await?);
        // Bind before bootstrapping or joining, so that a port in use leaves nothing half done.
        let cannot_listen = || format!("cannot listen on {} (--listen)", cli.listen);
        let socket = host.net.bind(cli.listen).await.with_context(cannot_listen)?;
        let (identity, bootstrap) = identity::load_or_obtain(&cli, &name, host, &keys).await?;
        keys.persist()?;
        let to_tls = |identity| {
            let tls = TlsIdentity::new(identity).context("cannot use the manager's certificate")?;
            anyhow::Ok(tls.with_transport(&host.net))
        };
        let mut identity = to_tls(identity)?;
        let mut raft = start_raft(&cli, &identity, host, &keys).await?;
        let can_join = bootstrap.is_none() && !cli.join.is_empty() && cli.token.is_some();
        if can_join
            && identity::needs_rejoin(&identity, &raft)
            && let Some(renewed) = identity::rejoin(&cli, &name, host, &keys, &raft).await?
        {
            identity = to_tls(renewed)?;
            raft = start_raft(&cli, &identity, host, &keys).await?;
        }
        // Set the marker now that the log exists, and before any request is served.
        markers::LOG_CREATED
            .set(&cli.data_dir)
            .context("cannot write a marker file in the data directory")?;
        let (clock, peers) = (ClusterClock::start(), PeerClients::new(&raft, &identity));
        let (dispatch, report_queue) =
            DispatchState::new(&raft, &clock, &peers, cli.full_endpoints_max_nodes);
        let context = ManagerContext {
            node_id: raft.id(),
            raft,
            clock,
            identity,
            peers,
            dispatch,
            health: Arc::default(),
            computations: Arc::default(),
            usage_history: Arc::default(),
            metrics: Default::default(),
            background_executor: host.background_executor(),
            audit: Arc::default(),
            user: Arc::default(),
            rights: Arc::new(cluster_model::rights::Rights::ADMIN),
        };
        if let Some(recovery) = recovery {
            // Complete the recovery before serving, because the state still lists the old managers.
            recover::commit_recovery(&context, &cli.data_dir, recovery).await?;
        }
        certificates::reissue_if_invalid(&context, &keys).await?;
        // Deny removed nodes before serving. The loop that keeps this list up to date starts later.
        certificates::deny_removed(&context.identity, &context.raft.view().state);
        let scope = Arc::new(Scope::root("manager"));
        // Stop for good if other managers detect that this manager's log was rolled back.
        scope.spawn("recall", OnError::Shutdown, {
            let (raft, data_dir) = (context.raft.clone(), cli.data_dir.clone());
            async move {
                let reason = raft.wait_for_log_rollback().await;
                // Persist this, because the managers that detected the rollback may be gone at the next start.
                membership_check::write_removal_marker(&data_dir, &reason);
                Err::<(), _>(anyhow::anyhow!(reason))
            }
        });
        scope.spawn("clock", OnError::Shutdown, context.clock.clone().follow_wall_clock());
        scope.spawn("reports", OnError::Shutdown, reports::run(context.raft.clone(), report_queue));
        scope.spawn("router", OnError::Shutdown, router::run(context.dispatch.clone()));
        let stop_accepting = CancellationToken::new();
        // Listen only when requests can be served. Loading a large state takes seconds, during which workers would wait
        // for this manager instead of trying another one.
        let listener = socket.listen().with_context(cannot_listen)?;
        // The server shuts down gracefully: requests in flight are completed.
        scope.spawn_cooperative("server", OnError::Shutdown, |stop| {
            server::run(
                context.clone(),
                listener,
                &context.identity,
                stop_accepting.clone(),
                stop,
                host,
            )
        });
        Ok(Self {
            cli,
            name,
            bootstrap,
            context,
            recovered,
            stop_accepting,
            keys,
            scope,
            _lock: lock,
        })
    }

    /// Returns the context that the manager's components share.
    pub fn context(&self) -> &ManagerContext {
        &self.context
    }

    /// Makes the manager a member if it is not one yet, and starts its leader or follower loops.
    pub async fn join_and_start_loops(&mut self) -> anyhow::Result<()> {
        let bootstrap = self.bootstrap.take();
        let Self { cli, name, context, keys, scope, recovered, .. } = &*self;
        let recovered = *recovered;
        if membership::ensure_member(cli, name, context, bootstrap, scope).await? {
            markers::MEMBER
                .set(&cli.data_dir)
                .context("cannot write a marker file in the data directory")?;
        }
        scope.spawn("leadership", OnError::Shutdown, {
            let (context, child) = (context.clone(), scope.child("roles"));
            async move {
                leader::run(context, child, recovered).await;
            }
        });
        scope.spawn("address", OnError::Shutdown, {
            let (context, own_address) = (context.clone(), cli.own_address());
            async move {
                address::run(context, own_address).await;
            }
        });
        let in_data_dir = cli.snapshot_dir.is_none();
        let snapshot_dir =
            cli.snapshot_dir.clone().unwrap_or(cli.data_dir.join(scheduled_snapshots::DEFAULT_DIR));
        scope.spawn_restarting("schedule", Backoff::new(MIN_RESTART_DELAY, MAX_RESTART_DELAY), {
            let context = context.clone();
            move || scheduled_snapshots::run(context.clone(), snapshot_dir.clone(), in_data_dir)
        });
        scope.spawn_restarting(
            "certificates",
            Backoff::new(Duration::from_millis(500), Duration::from_secs(5)),
            {
                let (context, keys) = (context.clone(), keys.clone());
                let data_dir = cli.data_dir.clone();
                move || certificates::run(context.clone(), keys.clone(), data_dir.clone())
            },
        );
        scope.spawn_restarting(
            "usage history",
            Backoff::new(MIN_RESTART_DELAY, MAX_RESTART_DELAY),
            {
                let context = context.clone();
                move || usage::history::run(context.clone())
            },
        );
        let (node_id, address) = (context.node_id, cli.advertised());
        tracing::info!(%node_id, name, %address, "manager ready");
        Ok(())
    }

    /// Runs until `stop` resolves or the manager fails, and then shuts down gracefully.
    pub async fn run_until(self, stop: impl Future<Output: std::fmt::Debug>) -> anyhow::Result<()> {
        let raft = &self.context.raft;
        let result = tokio::select! {
            signal = stop => {
                tracing::info!(?signal, "stopping");
                handover::transfer_if_leader(&self.context).await;
                self.stop_accepting.cancel();
                tokio::time::sleep(SHUTDOWN_DELAY).await;
                Ok(())
            }
            reason = membership_check::wait_for_removal(self.context.clone(), &self.cli.data_dir) => {
                tracing::warn!(reason, "this manager is exiting: its data directory can no longer be used");
                Ok(())
            }
            failure = self.scope.failed() => Err(anyhow::anyhow!("{failure}")),
            reason = raft.wait_for_failure() => Err(anyhow::anyhow!("{reason}")),
        };
        if let Err(stuck) = self.scope.drain(DRAIN_TIMEOUT).await {
            tracing::warn!(reason = %stuck, "some tasks did not stop in time and were aborted");
        }
        raft.shutdown().await;
        result
    }
}

/// Returns the directory of the Raft log and snapshots, which is separate from the certificate.
fn raft_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("raft")
}

async fn start_raft(
    cli: &ManagerArgs,
    tls: &TlsIdentity,
    host: &HostEnvironment,
    keys: &KeyStore,
) -> anyhow::Result<RaftNode> {
    let identity = tls.identity();
    let node_id = identity.node_id.parse().context("the certificate names no node id")?;
    let cluster_id = identity.cluster_id.parse().context("the certificate names no cluster id")?;
    let mut config =
        RaftConfig::new(raft_dir(&cli.data_dir), cluster_id, node_id, cli.advertised().to_string());
    config.keys = Some(keys.keyring());
    let client = TlsClient::for_any_manager(tls);
    let connector = move |address: &str, connect_timeout| {
        let options = ChannelOptions { connect_timeout, ..Default::default() };
        Ok(connect_lazy(address, &client, &options)?)
    };
    RaftNode::start(host.apply_to_raft_config(config), Arc::new(connector))
        .await
        .context("cannot start consensus")
}
