//! A running worker: from an identity and the machine's parts to a session that never ends.
//!
//! *Flow*: what was written down is loaded and supervised first, then a manager is looked for.
//! Dropping the scope ends everything here and leaves containers alone.

use std::path::PathBuf;
use std::sync::Arc;

use cluster_daemon::{OnError, Scope};
use cluster_identity::TlsIdentity;
use cluster_model::NodeDescription;
use cluster_volume::Volumes;
use cluster_wire::object::description_to_pb;
use tokio::sync::{Notify, watch};

use crate::assignments::{Table, store};
use crate::contact::SessionState;
use crate::endpoints::Following;
use crate::exec::Programs;
use crate::forwarding::Forwarding;
use crate::images::KeptByServices;
use crate::ingress;
use crate::logs::Logs;
use crate::managers::Managers;
use crate::managers::member::Member;
use crate::managers::pulse::Pulse;
use crate::managers::renewal;
use crate::managers::session::Agent;
use crate::managers::trust::Trust;
use crate::measure::Meter;
use crate::node::data_dir::DataDir;
use crate::node::health::Health;
use crate::node::{Announced, Node, Parts};
use crate::scraping::Scraping;
use crate::task::{self, Supervision, Tasks};

/// The task that fails with [`crate::managers::session::Removed`], and with nothing else.
pub const SESSION: &str = "session";

/// Who runs where.
pub struct Setup {
    pub data: DataDir,
    pub tls: TlsIdentity,
    pub member: Member,
    /// Managers from the command line.
    pub join: Vec<String>,
    pub description: NodeDescription,
    pub allowed_binds: Vec<PathBuf>,
    /// Whether tasks start with the defaults of 0.2.0 where later releases have others.
    pub legacy_defaults: bool,
    /// The limit for backups and checks with low priority, in KiB per second.
    pub backup_bandwidth_kib: Option<u32>,
    pub parts: Parts,
    /// None: this machine serves no routes.
    pub ingress: Option<ingress::Site>,
    /// Whether metrics include the machine's, under the names of node-exporter.
    pub node_metrics: bool,
}

/// What the loops that run beside the session need of a started worker.
pub struct Worker {
    pub node: Arc<Node>,
    pub volumes: Arc<Volumes>,
    pub forwarding: Arc<Forwarding>,
    pub logs: Arc<Logs>,
    pub scraping: Scraping,
    pub session: watch::Receiver<SessionState>,
    pub kept_images: Arc<KeptByServices>,
    /// Of the loop that keeps the session.
    pub pulse: Arc<Pulse>,
    /// Measures regularly only while [`Meter::run`] runs.
    pub meter: Meter,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("taking over this node's containers")]
    Adopt(#[from] task::Error),
    #[error("loading the assignments was interrupted")]
    Interrupted,
}

/// Starts the worker's tasks in `scope`; a failure that ends the worker fires [`Scope::failed`].
pub async fn start(setup: Setup, scope: &Scope) -> Result<Worker, Error> {
    let Setup {
        data,
        tls,
        member,
        join,
        description,
        allowed_binds,
        legacy_defaults,
        backup_bandwidth_kib,
        parts,
        ingress,
        node_metrics,
    } = setup;
    let labels = description.labels.iter().map(|(name, value)| (name.clone(), value.clone()));
    let node = Arc::new(Node {
        id: tls.identity().node_id.clone(),
        name: member.name.clone(),
        boot: member.boot,
        data: data.clone(),
        allowed_binds,
        legacy_defaults,
        backup_bandwidth_kib,
        parts,
        health: Health::default(),
        announced: Announced {
            address: watch::Sender::new(description.address.clone()),
            notices: watch::Sender::new(description.notices.clone()),
            labels: watch::Sender::new(labels.collect()),
            rekeyed: Notify::new(),
        },
    });
    let shared = Arc::new(Supervision::new(&node));
    let meter = Meter::new(node.clone(), shared.roster.clone(), node_metrics);
    let worker = Worker {
        node: node.clone(),
        volumes: shared.volumes.clone(),
        forwarding: shared.forwarding.clone(),
        logs: shared.logs.clone(),
        scraping: Scraping::new(
            description
                .worker
                .metrics_port
                .filter(|port| *port != cluster_model::scraping::WORKER_PORT),
        ),
        session: shared.session.subscribe(),
        kept_images: Arc::default(),
        pulse: Arc::default(),
        meter: meter.clone(),
    };

    let path = data.assignments();
    let table = cluster_daemon::blocking(move || load(&path));
    let table = table.await.map_err(|_| Error::Interrupted)?;
    let following = Arc::new(Following::default());
    if let Some(site) = ingress {
        following.ingress.start(site, &node, scope);
    }
    scope.spawn("balancers", OnError::Shutdown, {
        let (following, path) = (following.clone(), data.endpoints());
        let (balancers, network) = (node.parts.balancers.clone(), node.parts.network.clone());
        async move { following.run(balancers, network, path).await }
    });
    let tasks = Tasks::adopt(node.clone(), shared.clone(), scope.child("tasks"), &table).await?;

    let trust = Trust::new(tls.clone(), node.parts.balancers.clone());
    let managers = Arc::new(Managers::new(data.clone(), member, join));
    scope.spawn(
        "renewal",
        OnError::Shutdown,
        renewal::run(tls.clone(), data.root().to_owned(), managers.clone(), trust.subscribe()),
    );
    let agent = Agent {
        last_received: tokio::time::Instant::now(),
        node,
        shared,
        kept_images: worker.kept_images.clone(),
        pulse: worker.pulse.clone(),
        meter: worker.meter.clone(),
        tls,
        trust,
        scraping: worker.scraping.clone(),
        managers,
        description: description_to_pb(&description),
        table,
        tasks,
        following,
        scope: scope.child("sessions"),
        programs: Arc::new(Programs::new(scope.child("programs"))),
    };
    scope.spawn(SESSION, OnError::Shutdown, async move {
        match agent.run().await {
            Ok(never) => match never {},
            Err(removed) => Err(removed),
        }
    });
    Ok(worker)
}

/// What cannot be read is set aside: the managers send it again, and until they do no container is
/// touched.
fn load(path: &std::path::Path) -> Table {
    match store::load(path) {
        Ok(table) => table,
        Err(error) => {
            tracing::error!(
                error = &error as &dyn std::error::Error,
                "the kept assignments are not usable; waiting for the managers to send them again"
            );
            let aside = path.with_extension("damaged");
            if let Err(error) = std::fs::rename(path, &aside) {
                tracing::warn!(%error, "the damaged file could not be set aside");
            }
            Table::default()
        }
    }
}
