//! The one stream to a manager: it sends this machine's description and the status of its tasks, and receives what to
//! run.
//!
//! *Flow*: hello; then heartbeats, reports and acknowledgements out, assignments, endpoints and requests in. Any
//! manager will do; when one is lost, or sends something older than what is known here, the next one is dialled, with
//! back-off and jitter.
//!
//! *Guarantees*: assignments are on disk before they are acted on. Nothing here ends a container because a manager is
//! silent: the supervisors of tasks that want that do (see [`crate::contact`]).
//!
//! *On failure*: a manager that is gone closes the connection or stops answering pings; both end
//! the session within two seconds, and later where sessions keep ending that way: the managers may
//! be alive and slow. Only removal from the cluster ends the loop.
//!
//! *Slow managers*: workers that reconnect make a slow manager slower, so limits that prove too short are doubled until
//! a session lasts 30 s. For the same reason a manager listens only after it has loaded its state, initialises 64
//! sessions at a time, and without a leader dismisses its workers in small groups. Longer limits for all would restart
//! tasks at every real loss. Replies to heartbeats are no sign of life: they are withheld while there is no leader.
//!
//! The usual limits are 1.1 s of silence and 0.6 s without a reply to a ping, so that another manager is reached within
//! the lease. The price of doubling: a second failure within 30 s is noticed after 2.3 s instead of 1.7 s, and after up
//! to 11 s if sessions keep timing out.

mod assigning;
mod ended;
mod exchange;

use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::{Backoff, Scope, test_slowdown};
use cluster_identity::{ChannelOptions, ConnectError, Patience, TlsClient, TlsIdentity, connect};
use cluster_model::ClusterVersion;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::dispatcher_client::DispatcherClient;
use cluster_pb::dispatcher::v1::worker_message::Item as Sent;
use cluster_pb::types::v1::NodeDescription;
use cluster_wire::Code;
use cluster_wire::error::code_of;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use crate::assignments::Table;
use crate::docker_socket::Manager;
use crate::endpoints::Following;
use crate::images::KeptByServices;
use crate::managers::Managers;
use crate::managers::image_requests::ImageRequests;
use crate::managers::pulse::Pulse;
use crate::managers::trust::Trust;
use crate::managers::usage::UsageReports;
use crate::measure::Meter;
use crate::node::Node;
use crate::scraping::Scraping;
use crate::task::{Supervision, Tasks};
use crate::{exec, logs};

use cluster_volume::storage::image_files;
use ended::{Ended, from_status, log_end};
use exchange::{Handlers, Outgoing};

/// Messages that may wait for the connection; more means that the manager does not read.
const OUTGOING_MAX: usize = 64;
const MESSAGE_BYTES_MAX: usize = 16 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// However patient: an address that leads nowhere must not keep the node from the next one.
const CONNECT_TIMEOUT_MAX: Duration = Duration::from_secs(5);
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);
const OPEN_TIMEOUT_MAX: Duration = Duration::from_secs(10);
/// Together they bound how long a manager may be gone unnoticed. While heartbeats are acknowledged, once a second, no
/// ping is sent. With a timeout of one second, the workers of a manager that lost power would reach another one 2.1 s
/// after its last message, but their leases may end 2.0 s after it: the last heartbeat may not have reached the leader.
const PING_PERIOD: Duration = Duration::from_millis(1100);
const PING_TIMEOUT: Duration = Duration::from_millis(600);
/// How long containers may take to stop when the node was removed.
const LEAVE_MAX: Duration = Duration::from_secs(60);
const RETRY_FIRST: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(2);

/// This node is no longer a member.
#[derive(Debug, thiserror::Error)]
#[error(
    "this node was removed from the cluster, and its containers were told to stop; keep the data \
     folder, because it holds the node's volumes: move it aside, start the worker with an empty data folder \
     and a join token, and import the data with `clusterctl volume create --from`"
)]
pub struct Removed;

/// Everything a session works on; outlives sessions.
pub struct Agent {
    pub node: Arc<Node>,
    pub shared: Arc<Supervision>,
    pub kept_images: Arc<KeptByServices>,
    pub pulse: Arc<Pulse>,
    pub meter: Meter,
    pub tls: TlsIdentity,
    pub trust: Trust,
    pub scraping: Scraping,
    pub managers: Arc<Managers>,
    pub description: NodeDescription,
    pub table: Table,
    pub tasks: Tasks,
    pub following: Arc<Following>,
    pub scope: Scope,
    pub programs: Arc<exec::Programs>,
    /// When the present session received its last message, or began.
    pub last_received: Instant,
}

impl Agent {
    /// Keeps a session open for ever.
    pub async fn run(mut self) -> Result<std::convert::Infallible, Removed> {
        let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MAX);
        let mut patience = Patience::default();
        let mut failures = 0u32;
        loop {
            self.pulse.beat();
            let address = self.managers.next();
            let begun = Instant::now();
            self.last_received = begun;
            let ended = self.session(&address, patience, &mut failures).await;
            self.following.ingress.manager.send_replace(None);
            let was_connected = self.shared.session.borrow().connected;
            self.shared.session.send_modify(|session| {
                session.connected = false;
                session.present = false;
            });
            if let Ended::Status(status) = &ended
                && code_of(status) == Some(Code::Removed)
            {
                self.leave().await;
                return Err(Removed);
            }
            if matches!(ended, Ended::Connect(ConnectError::RefusedDates { .. })) {
                self.trust.refused();
            }
            let timed_out = ended.is_silence(self.last_received.elapsed());
            if matches!(ended, Ended::Noticed) {
                continue;
            }
            let steady = patience.ended(begun.elapsed(), timed_out);
            if steady || (was_connected && !timed_out) {
                backoff.reset();
            }
            failures += 1;
            log_end(&address, failures, &ended);
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Stops all tasks of a node that was removed.
    async fn leave(&mut self) {
        tracing::warn!("this node was removed from the cluster; stopping its containers");
        self.tasks.follow(&Table::default()).await;
        let begun = Instant::now();
        while self.tasks.count() > 0 && begun.elapsed() < LEAVE_MAX {
            self.pulse.beat();
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn session(&mut self, address: &str, patience: Patience, failures: &mut u32) -> Ended {
        let options = ChannelOptions {
            connect_timeout: patience.stretch(CONNECT_TIMEOUT).min(CONNECT_TIMEOUT_MAX),
            keep_alive_interval: PING_PERIOD,
            keep_alive_timeout: patience.stretch(PING_TIMEOUT) * test_slowdown(),
            ..Default::default()
        };
        let tls = TlsClient::manager(&self.tls);
        let channel = match connect(address, &tls, &options).await {
            Ok(channel) => channel,
            Err(error) => return Ended::Connect(error),
        };
        let (sender, receiver) = mpsc::channel(OUTGOING_MAX);
        let out = Outgoing(sender);
        self.description.address.clone_from(&self.node.announced.address.borrow());
        self.description.notices.clone_from(&self.node.announced.notices.borrow());
        self.description.labels.clone_from(&self.node.announced.labels.borrow());
        let description = Some(self.description.clone());
        let knows_image_requests = self.node.parts.images.stored().is_some();
        let hello = pb::Hello {
            description,
            held: self.table.digest(),
            knows_image_requests,
            understands: ClusterVersion::CURRENT.into(),
            knows_exec: true,
            metrics_port: self.scraping.chosen_port.map(u32::from),
            mtu: self.node.parts.network.mtu(),
            volume_room_bytes: image_files::room(&self.node.data.volumes()).unwrap_or(0),
            lacks_btrfs: !self.node.parts.file_systems.supports_btrfs(),
            encryption: self.node.parts.network.encryption().map(|encryption| pb::Encryption {
                public_key: encryption.public_key,
                by_kernel: encryption.by_kernel,
            }),
        };
        if let Err(ended) = out.send(Sent::Hello(hello)) {
            return ended;
        }
        let mut client =
            DispatcherClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let opened = client.session(ReceiverStream::new(receiver));
        let limit = patience.stretch(OPEN_TIMEOUT).min(OPEN_TIMEOUT_MAX);
        let inbound = match tokio::time::timeout(limit, opened).await {
            Ok(Ok(response)) => response.into_inner(),
            Ok(Err(status)) => return from_status(status),
            Err(_) => return Ended::Silent,
        };
        tracing::info!(address, attempts = *failures, "session open");
        *failures = 0;
        self.following.ingress.manager.send_replace(Some(channel.clone()));
        let manager = Manager { address: address.to_owned(), tls: tls.clone() };
        self.shared.manager.send_replace(Some(manager));
        let scope = self.scope.child("session");
        let turn = scope.child("images");
        let handlers = Handlers {
            images: ImageRequests::new(
                self.node.clone(),
                self.shared.volumes.clone(),
                channel,
                turn,
            ),
            logs: logs::Requests::new(&self.node, &self.shared.logs, tls.clone(), address, scope),
            exec: exec::Host::new(&self.node, tls, address, &self.programs),
            usage: UsageReports::begin(&self.meter, &self.tls),
        };
        match self.exchange(inbound, out, handlers).await {
            Ok(never) => match never {},
            Err(ended) => ended,
        }
    }
}
