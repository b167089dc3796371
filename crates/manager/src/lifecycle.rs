//! A manager's life: find out who it is, start consensus, serve, stop.
//!
//! Beside it is what happens once or seldom: a cluster is founded, joined or recovered, a folder is
//! unlocked. `setup` puts a manager on a machine for good and leaves the rest to this.

mod founding;
pub mod host;
mod identity;
mod join;
mod marks;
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

use self::founding::Founding;
use self::host::Host;
use crate::cli::Cli;
use crate::clock::ClusterClock;
use crate::context::Context;
use crate::credentials::certificates;
use crate::credentials::keys::KeyStore;
use crate::dispatch::{Dispatch, reports, router};
use crate::managers::{address, disk, handover, schedule, standing};
use crate::peers::Peers;
use crate::{leader, scraping, server};

pub use crate::managers::standing::Removed;

/// How long what is under way may take to end after a stop signal.
const DRAIN: Duration = Duration::from_secs(3);
/// Between refusing new connections and asking the open ones to end: a client that has just connected gets its
/// request through.
const LINGER: Duration = Duration::from_millis(300);
const RESTART_MIN: Duration = Duration::from_secs(1);
const RESTART_MAX: Duration = Duration::from_secs(60);

/// Runs a manager until it receives a stop signal or cannot go on. The settings were checked ([`Cli::check`]).
pub async fn run(cli: Cli, host: Host) -> anyhow::Result<()> {
    let mut signals = shutdown::Signals::listen()?;
    let data_dir = cli.data_dir.clone();
    systemd::status("starting");
    let core = Arc::new(OnceLock::new());
    // A manager that waits for its key counts as ready, so it must be watched already.
    let _watchdog = AbortOnDropHandle::new(tokio::spawn(watchdog(core.clone())));
    // A locked manager may wait for its key for long.
    let mut manager = tokio::select! {
        started = Box::pin(Manager::start(cli, &host)) => started?,
        signal = signals.recv() => {
            tracing::info!(?signal, "stopping before the start was complete");
            systemd::stopping("stopping");
            return Ok(());
        }
    };
    core.get_or_init(|| manager.context.raft.clone());
    // On the users' threads, which step back for consensus.
    let metrics = SocketAddr::new(manager.cli.listen.ip(), manager.cli.metrics_port);
    let threads = host.users.clone().unwrap_or_else(Handle::current);
    let _scraping =
        AbortOnDropHandle::new(threads.spawn(scraping::run(manager.context.clone(), metrics)));
    let _disk =
        AbortOnDropHandle::new(threads.spawn(disk::run(manager.context.clone(), data_dir.clone())));
    systemd::status("becoming a member");
    let early = tokio::select! {
        taken = Box::pin(manager.take_part()) => match taken {
            Ok(()) => None,
            Err(error) => return ended(error, &data_dir),
        },
        signal = signals.recv() => Some(signal),
    };
    if early.is_none() {
        systemd::ready("serving");
    }
    manager
        .until(async {
            let signal = match early {
                Some(signal) => signal,
                None => signals.recv().await,
            };
            systemd::stopping("stopping");
            signal
        })
        .await
}

/// Alive is a manager whose own threads run and whose consensus, once there is one, answers.
async fn watchdog(core: Arc<OnceLock<RaftNode>>) {
    systemd::watchdog(|| async {
        match core.get() {
            Some(raft) => raft.answers().await,
            None => true,
        }
    })
    .await;
}

/// The end of a manager that did not become a member: in order, if it was removed before.
fn ended(error: anyhow::Error, data_dir: &Path) -> anyhow::Result<()> {
    if error.downcast_ref::<join::Removed>().is_none() {
        return Err(error);
    }
    standing::mark(data_dir, &error.to_string());
    tracing::warn!(reason = %error, "this manager ends: its data folder is of no more use");
    Ok(())
}

/// A manager that serves; its owner decides when it ends.
pub struct Manager {
    cli: Cli,
    name: String,
    founding: Option<Founding>,
    context: Context,
    /// This is the first start after a recovery.
    recovered: bool,
    /// Refuses new connections.
    closing: CancellationToken,
    keys: Arc<KeyStore>,
    scope: Arc<Scope>,
    _lock: DataDirLock,
}

impl Manager {
    /// Finds out who it is, starts consensus and serves. It is no member of its group yet.
    pub async fn start(cli: Cli, host: &Host) -> anyhow::Result<Self> {
        let name = identity::name(&cli)?;
        let lock = DataDirLock::acquire(&cli.data_dir)
            .with_context(|| format!("cannot use {} (--data-dir)", cli.data_dir.display()))?;
        if recover::finish_swap(&cli.data_dir)? {
            tracing::warn!("finished a recovery that was interrupted");
        }
        // After the swap, which sets the mark of an older life aside.
        standing::check(&cli.data_dir)?;
        let recovery = recover::pending(&cli.data_dir)?;
        let recovered = recovery.is_some();
        // After a swap, which brings keys of its own.
        let keys = Arc::new(unlock::open(&cli).await?);
        // Before anything is founded or joined, so that a taken port leaves nothing half-done.
        let cannot_listen = || format!("cannot listen on {} (--listen)", cli.listen);
        let bound = host.net.bind(cli.listen).await.with_context(cannot_listen)?;
        let (identity, founding) = identity::find(&cli, &name, host, &keys).await?;
        keys.keep()?;
        let usable = |identity| {
            let tls = TlsIdentity::new(identity).context("cannot use the manager's certificate")?;
            anyhow::Ok(tls.over(&host.net))
        };
        let mut identity = usable(identity)?;
        let mut raft = consensus(&cli, &identity, host, &keys).await?;
        let can_join = founding.is_none() && !cli.join.is_empty() && cli.token.is_some();
        if can_join
            && identity::is_useless(&identity, &raft)
            && let Some(another) = identity::join_again(&cli, &name, host, &keys, &raft).await?
        {
            identity = usable(another)?;
            raft = consensus(&cli, &identity, host, &keys).await?;
        }
        // Now the log is there, and nobody was answered yet.
        marks::LOG_BEGUN.set(&cli.data_dir).context("cannot mark the data folder")?;
        let (clock, peers) = (ClusterClock::start(), Peers::new(&raft, &identity));
        let (dispatch, report_queue) = Dispatch::new(&raft, &clock, &peers);
        let context = Context {
            node_id: raft.id(),
            raft,
            clock,
            identity,
            peers,
            dispatch,
            wellbeing: Arc::default(),
            computations: Arc::default(),
            metrics: Default::default(),
            background: host.background(),
            accesses: Arc::default(),
            user: Arc::default(),
        };
        if let Some(recovery) = recovery {
            // Nobody is served before: the state still names the managers of old.
            recover::complete(&context, &cli.data_dir, recovery).await?;
        }
        certificates::rescue(&context, &keys).await?;
        // Before anybody is served: what follows the state comes later.
        certificates::deny_removed(&context.identity, &context.raft.view().state);
        let scope = Arc::new(Scope::root("manager"));
        scope.spawn("recall", OnError::Shutdown, {
            let (raft, data_dir) = (context.raft.clone(), cli.data_dir.clone());
            async move {
                let reason = raft.went_back().await;
                // The managers that know this may be gone at its next start.
                standing::mark(&data_dir, &reason);
                Err::<(), _>(anyhow::anyhow!(reason))
            }
        });
        scope.spawn("clock", OnError::Shutdown, context.clock.clone().follow_date());
        scope.spawn("reports", OnError::Shutdown, reports::run(context.raft.clone(), report_queue));
        scope.spawn("router", OnError::Shutdown, router::run(context.dispatch.clone()));
        let closing = CancellationToken::new();
        // Not before it can answer: reading a large state takes seconds, for which workers would wait
        // here instead of asking another manager.
        let listener = bound.listen().with_context(cannot_listen)?;
        // It ends in its own way: what is asked already is still answered.
        scope.spawn_cooperative("server", OnError::Shutdown, |stop| {
            server::run(context.clone(), listener, &context.identity, closing.clone(), stop, host)
        });
        Ok(Self { cli, name, founding, context, recovered, closing, keys, scope, _lock: lock })
    }

    /// What its parts share.
    pub fn context(&self) -> &Context {
        &self.context
    }

    /// Makes it a member, if it is none yet, and lets it lead or follow.
    pub async fn take_part(&mut self) -> anyhow::Result<()> {
        let founding = self.founding.take();
        let Self { cli, name, context, keys, scope, recovered, .. } = &*self;
        let recovered = *recovered;
        if membership::reach(cli, name, context, founding, scope).await? {
            marks::MEMBER.set(&cli.data_dir).context("cannot mark the data folder")?;
        }
        scope.spawn("leadership", OnError::Shutdown, {
            let (context, child) = (context.clone(), scope.child("roles"));
            async move {
                leader::run(context, child, recovered).await;
            }
        });
        scope.spawn("address", OnError::Shutdown, {
            let (context, place) = (context.clone(), cli.place());
            async move {
                address::run(context, place).await;
            }
        });
        let beside = cli.snapshot_dir.is_none();
        let snapshots = cli.snapshot_dir.clone().unwrap_or(cli.data_dir.join(schedule::FOLDER));
        scope.spawn_restarting("schedule", Backoff::new(RESTART_MIN, RESTART_MAX), {
            let context = context.clone();
            move || schedule::run(context.clone(), snapshots.clone(), beside)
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
        let (node_id, address) = (context.node_id, cli.advertised());
        tracing::info!(%node_id, name, %address, "manager ready");
        Ok(())
    }

    /// Runs until `stop` resolves or it cannot go on, and shuts down in order.
    pub async fn until(self, stop: impl Future<Output: std::fmt::Debug>) -> anyhow::Result<()> {
        let raft = &self.context.raft;
        let result = tokio::select! {
            signal = stop => {
                tracing::info!(?signal, "stopping");
                handover::before_stopping(&self.context).await;
                self.closing.cancel();
                tokio::time::sleep(LINGER).await;
                Ok(())
            }
            reason = standing::lost(self.context.clone(), &self.cli.data_dir) => {
                tracing::warn!(reason, "this manager ends: its data folder is of no more use");
                Ok(())
            }
            failure = self.scope.failed() => Err(anyhow::anyhow!("{failure}")),
            reason = raft.failed() => Err(anyhow::anyhow!("{reason}")),
        };
        if let Err(stuck) = self.scope.drain(DRAIN).await {
            tracing::warn!(reason = %stuck, "some tasks were cut off");
        }
        raft.shutdown().await;
        result
    }
}

/// Log and snapshots, apart from the certificate.
fn raft_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("raft")
}

async fn consensus(
    cli: &Cli,
    tls: &TlsIdentity,
    host: &Host,
    keys: &KeyStore,
) -> anyhow::Result<RaftNode> {
    let identity = tls.identity();
    let node_id = identity.node_id.parse().context("the certificate names no node id")?;
    let cluster_id = identity.cluster_id.parse().context("the certificate names no cluster id")?;
    let mut config =
        RaftConfig::new(raft_dir(&cli.data_dir), cluster_id, node_id, cli.advertised().to_string());
    config.keys = Some(keys.ring());
    let client = TlsClient::manager(tls);
    let connector = move |address: &str, connect_timeout| {
        let options = ChannelOptions { connect_timeout, ..Default::default() };
        Ok(connect_lazy(address, &client, &options)?)
    };
    RaftNode::start(host.adapted(config), Arc::new(connector))
        .await
        .context("cannot start consensus")
}
