//! What the supervisors of all tasks share with each other and with the session.

use std::sync::Arc;

use cluster_volume::Volumes;
use tokio::sync::{Semaphore, watch};

use super::roster::Roster;
use super::shared_networks::SharedNetworks;
use crate::contact::{Contact, SessionState};
use crate::docker_socket::Manager;
use crate::forwarding::Forwarding;
use crate::logs::Logs;
use crate::node::Node;
use crate::probe::Checker;
use crate::report::Outbox;
use crate::secrets::Secrets;

/// Tasks that are being set up or started at once: enough to keep the cores busy.
const STARTING_MAX: usize = 6;

/// The session fills the first seven and empties the outbox, and measuring reads the roster; the rest is the supervisors' own.
pub struct Supervision {
    pub session: watch::Sender<SessionState>,
    pub(crate) manager: watch::Sender<Option<Manager>>,
    pub contact: Contact,
    pub secrets: Arc<Secrets>,
    pub volumes: Arc<Volumes>,
    pub forwarding: Arc<Forwarding>,
    pub logs: Arc<Logs>,
    pub outbox: Outbox,
    pub roster: Roster,
    pub(super) checker: Arc<Checker>,
    pub(super) shared_networks: SharedNetworks,
    pub(super) starting: Semaphore,
}

impl Supervision {
    /// Reads the last contact with a manager from the node's folder. Blocking.
    pub fn new(node: &Arc<Node>) -> Self {
        let secrets = Arc::new(Secrets::default());
        Self {
            session: watch::Sender::default(),
            manager: watch::Sender::default(),
            contact: Contact::load(node.data.contact()),
            checker: Arc::new(Checker::new(node.clone(), secrets.clone())),
            secrets,
            volumes: Arc::new(crate::volumes::new(node)),
            forwarding: Arc::new(Forwarding::new(&node.data, &node.name)),
            logs: Arc::default(),
            outbox: Outbox::default(),
            roster: Roster::default(),
            shared_networks: SharedNetworks::default(),
            starting: Semaphore::new(STARTING_MAX),
        }
    }
}
