//! `metrics config|token`: gives Prometheus access to the nodes' metrics.

mod config;
mod config_dir;
#[cfg(test)]
mod tests;
mod token;

use clap::Subcommand;
use cluster_client::Error;

use crate::invocation::Invocation;

#[derive(Debug, Subcommand)]
pub enum MetricsCommand {
    /// Write the files with which Prometheus scrapes all nodes
    ///
    /// They are cluster.yml, ca.pem and token. The first call creates the token, and nodes then serve metrics: workers
    /// on port 7104, managers on 7105.
    ///
    /// The cluster keeps only a hash of the token, so later calls need the token in the directory, and leave it
    /// unchanged. Run it again after adding, moving or removing a manager. New workers and a new CA need no change.
    Config(config::MetricsConfigArgs),
    /// Show the state of the token for metrics, replace it or revoke it
    Token(token::MetricsTokenArgs),
}

pub async fn run(verb: &MetricsCommand, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        MetricsCommand::Config(args) => config::run(args, invocation).await,
        MetricsCommand::Token(args) => token::run(args, invocation).await,
    }
}
