//! The web console: pages that show a cluster's state and its problems, and actions that change it.
//!
//! Pages are rendered on the server from the same API that the commands use, so this crate holds no rule of the
//! cluster. It opens no socket either: the caller passes a listener to [`serve`].
//!
//! - `guard` signs browsers in and rejects the requests of other sites, and `server` routes the remaining requests.
//! - `shared` does the same for the shared console, which managers serve to several users.
//! - `monitor` keeps one `snapshot` of each cluster up to date, which all open tabs share.
//! - `pages` renders a `location`, with the components of `html` and `graph`, inside the frame of `layout`.
//! - `actions` turns a button into a request, its forecast and the equivalent command. `permissions` decides
//!   which buttons a user gets.
//! - `files` streams downloads and uploads.
//! - `live`, `log_stream` and `shell` serve the WebSockets.

pub mod actions;
mod assets;
mod backups;
mod context;
mod data_loss;
mod files;
mod format;
mod graph;
mod guard;
mod html;
mod layout;
mod live;
mod location;
mod log_stream;
mod monitor;
mod pages;
mod permissions;
mod server;
mod setting_text;
pub mod shared;
mod shell;
mod snapshot;
mod status;
mod summaries;
mod terminal_text;
#[cfg(test)]
mod tests;
mod troubles;
mod visitors;

use std::sync::Arc;

use axum::Router;
use axum::serve::ListenerExt as _;
use cluster_client::{Client, Error};
use jiff::tz::TimeZone;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use self::actions::ActionLog;
use self::guard::Guard;
pub use self::guard::LINK_LIFETIME;
use self::location::Url;
use self::monitor::SharedMonitor;

/// Maximum number of open WebSockets.
const MAX_SOCKETS: usize = 256;

/// Creates a client. It is called again after a lost connection, so that it can pick up a renewed certificate.
pub type OpenClient = Arc<dyn Fn() -> Result<Client, Error> + Send + Sync>;

/// A cluster that the console shows.
pub struct Cluster {
    name: String,
    command_flags: Vec<String>,
    monitor: SharedMonitor,
    actions: ActionLog,
    /// The signed-in user, in the shared console.
    account: Option<shared::Account>,
}

impl Cluster {
    /// `command_flags` are the flags with which `clusterctl` selects this cluster, for the commands that pages show.
    pub fn new(name: String, command_flags: Vec<String>, open_client: OpenClient) -> Self {
        Self {
            name,
            command_flags,
            monitor: SharedMonitor::new(open_client),
            actions: ActionLog::default(),
            account: None,
        }
    }

    fn url(&self) -> Url {
        Url::root().join("c").join(&self.name)
    }
}

/// The pages of one user.
struct Site {
    clusters: Vec<Arc<Cluster>>,
    time_zone: TimeZone,
    sockets: Arc<Semaphore>,
}

impl Site {
    fn new(clusters: Vec<Cluster>, time_zone: TimeZone, max_sockets: usize) -> Arc<Self> {
        Arc::new(Self {
            clusters: clusters.into_iter().map(Arc::new).collect(),
            time_zone,
            sockets: Arc::new(Semaphore::new(max_sockets)),
        })
    }
}

/// The local console, for one user.
pub struct Console {
    site: Arc<Site>,
    guard: Guard,
}

impl Console {
    /// `authority` is the host and port under which browsers reach the console. Requests for other hosts are rejected.
    pub fn new(authority: String, clusters: Vec<Cluster>, time_zone: TimeZone) -> Arc<Self> {
        Arc::new(Self {
            site: Site::new(clusters, time_zone, MAX_SOCKETS),
            guard: Guard::new(authority),
        })
    }

    /// Returns a link that signs one browser in within the next minute, and invalidates the previous link. It leads to
    /// the given service of the given cluster, or else to the start page.
    pub fn sign_in_link(&self, cluster_and_service: Option<(&str, &str)>) -> String {
        let page = match cluster_and_service {
            Some((cluster, service)) => {
                Url::root().join("c").join(cluster).join("services").join(service)
            }
            None => Url::root(),
        };
        format!("{}{page}#{}", self.guard.origin(), self.guard.new_key())
    }

    fn router(self: &Arc<Self>) -> Router {
        Router::new().fallback(server::handle).with_state(self.clone())
    }
}

/// Serves the console on a listener, until the future is dropped.
pub async fn serve(listener: TcpListener, console: Arc<Console>) -> std::io::Result<()> {
    // Without `TCP_NODELAY`, the echo of a key in the shell would wait for the previous acknowledgement.
    let listener = listener.tap_io(|connection| drop(connection.set_nodelay(true)));
    axum::serve(listener, console.router()).await
}

/// Returns a random name that browsers resolve to the loopback address. Cookies belong to a host and not to a port, so
/// such a name keeps the console's cookie from other local servers.
pub fn random_host_name() -> String {
    format!("{:012x}.localhost", rand::random::<u64>() >> 16)
}
