//! The HTTPS endpoint from which Prometheus scrapes a node's metrics, used by both workers and managers.
//!
//! The port is open only while the cluster has a metrics token, and serves one `GET` per connection. The content comes
//! from a [`PageProvider`].

mod access;
mod connection;
mod port;
#[cfg(test)]
mod tests;

pub use access::{AcceptedToken, MetricsAccess};
pub use port::serve;

/// Renders the pages that a node serves.
pub trait PageProvider: Send + Sync + 'static {
    /// Returns the page at `path`, or `None` if it does not exist. Called only for authenticated clients.
    fn page(&self, path: &str) -> impl Future<Output = Option<ScrapePage>> + Send;
}

pub enum ScrapePage {
    /// Metrics in the Prometheus text format 0.0.4.
    Metrics(String),
    Json(String),
}
