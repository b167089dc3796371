//! The host resources that a manager uses, so that a simulation can replace them.

use std::sync::Arc;

use cluster_daemon::BackgroundExecutor;
use cluster_identity::net::NetTransport;
use tokio::runtime::Handle;

use cluster_raft::RaftConfig;
use cluster_raft::disk::{Disk, OsDisk};

/// A hook that changes the Raft configuration before Raft starts.
pub type RaftConfigHook = Arc<dyn Fn(&mut RaftConfig) + Send + Sync>;

/// The network, disk and runtimes of a manager. The default is the real host.
#[derive(Clone)]
pub struct HostEnvironment {
    pub net: NetTransport,
    /// The disk that holds the log and the snapshots.
    pub disk: Arc<dyn Disk>,
    pub config_hook: Option<RaftConfigHook>,
    /// The low-priority runtime that serves users, computes plans and writes snapshots. If it is `None`, this work runs
    /// on the manager's own threads.
    pub user_runtime: Option<Handle>,
    /// The runtime for TLS handshakes. If it is `None`, they run on the manager's own threads.
    pub handshake_runtime: Option<Handle>,
}

impl Default for HostEnvironment {
    fn default() -> Self {
        Self {
            net: NetTransport::default(),
            disk: Arc::new(OsDisk),
            config_hook: None,
            user_runtime: None,
            handshake_runtime: None,
        }
    }
}

impl HostEnvironment {
    pub(crate) fn background_executor(&self) -> BackgroundExecutor {
        self.user_runtime.clone().map(BackgroundExecutor::new).unwrap_or_default()
    }

    pub(crate) fn apply_to_raft_config(&self, mut config: RaftConfig) -> RaftConfig {
        config.disk = self.disk.clone();
        config.background = self.background_executor();
        if let Some(config_hook) = &self.config_hook {
            config_hook(&mut config);
        }
        config
    }
}
