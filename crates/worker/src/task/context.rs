//! State that the task supervisors share with each other and with the manager session.

use std::sync::Arc;

use cluster_volume::LocalVolumes;
use tokio::sync::{Semaphore, watch};

use super::shared_networks::SharedNetworks;
use super::task_info::TaskInfoMap;
use crate::contact::{ManagerContact, SessionState};
use crate::docker_socket::SessionManager;
use crate::forwarding::LogForwarder;
use crate::logs::LogService;
use crate::node::Node;
use crate::probe::CheckExecutor;
use crate::report::ReportOutbox;
use crate::secrets::SecretStore;

/// Maximum number of tasks that are set up or started concurrently. It is enough to keep the cores busy.
const MAX_CONCURRENT_STARTS: usize = 6;

/// The shared state of all supervisors. The session updates the fields from `session` to `logs` and drains `outbox`.
/// Metrics collection reads `task_info`. Only the supervisors use the remaining fields.
pub struct SupervisorContext {
    pub session: watch::Sender<SessionState>,
    pub(crate) manager: watch::Sender<Option<SessionManager>>,
    pub manager_contact: ManagerContact,
    pub secrets: Arc<SecretStore>,
    pub volumes: Arc<LocalVolumes>,
    pub log_forwarder: Arc<LogForwarder>,
    pub logs: Arc<LogService>,
    pub outbox: ReportOutbox,
    pub task_info: TaskInfoMap,
    pub(super) check_executor: Arc<CheckExecutor>,
    pub(super) shared_networks: SharedNetworks,
    pub(super) start_permits: Semaphore,
}

impl SupervisorContext {
    /// Creates the context, and loads the time of the last manager contact from the data directory. Blocking.
    pub fn new(node: &Arc<Node>) -> Self {
        let secrets = Arc::new(SecretStore::default());
        Self {
            session: watch::Sender::default(),
            manager: watch::Sender::default(),
            manager_contact: ManagerContact::load(node.data.last_contact_file()),
            check_executor: Arc::new(CheckExecutor::new(node.clone(), secrets.clone())),
            secrets,
            volumes: Arc::new(crate::volumes::new(node)),
            log_forwarder: Arc::new(LogForwarder::new(&node.data, &node.name)),
            logs: Arc::default(),
            outbox: ReportOutbox::default(),
            task_info: TaskInfoMap::default(),
            shared_networks: SharedNetworks::default(),
            start_permits: Semaphore::new(MAX_CONCURRENT_STARTS),
        }
    }
}
