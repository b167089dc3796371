//! `cluster-manager join`: adds this host to an existing cluster as a manager.

use std::path::PathBuf;

use anyhow::{Context as _, bail};
use clap::Args;
use cluster_identity::{JoinToken, Role};
use cluster_setup::command::{print_stderr, require_root};
use cluster_setup::{EnrollOutcome, TokenSource, address};

use super::{HostSetupArgs, env_setting, print_line};

const COMMAND: &str = "cluster-manager join";

/// Add this machine to a cluster as a manager: check it, write the settings of cluster-manager.service, start it now
/// and at every boot.
///
/// Safe to repeat: it resumes where it stopped. The token does not stay on a machine that has joined.
#[derive(Clone, Debug, Args)]
pub struct JoinArgs {
    /// Managers of the cluster
    #[arg(required = true, value_name = "HOST:PORT", value_delimiter = ',')]
    pub managers: Vec<String>,

    /// Join token for managers, from `clusterctl cluster token --role manager`; `-` reads it from
    /// standard input
    #[arg(long, env = "CLUSTER_JOIN_TOKEN", hide_env_values = true)]
    pub token: Option<String>,

    /// File with the join token
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,

    /// Join as a spare: hold the log and serve, but do not vote until promoted
    #[arg(long)]
    pub spare: bool,

    #[command(flatten)]
    pub host: HostSetupArgs,
}

pub fn run(join: &JoinArgs) -> anyhow::Result<()> {
    require_root(COMMAND)?;
    let host = &join.host;
    let file = join.token_file.as_deref();
    let source = TokenSource { argument: join.token.as_deref(), file, role: "manager" };
    let token_text = source.read()?;
    let token: JoinToken = token_text.parse().context("--token is not usable")?;
    if token.role != Role::Manager {
        bail!(
            "field `--token`: this token is for joining as a {}; `clusterctl cluster token --role \
             manager` prints the one for managers",
            token.role
        );
    }
    let owner = host.data_dir_owner()?;
    let is_member = owner.is_some();
    if let Some(owner) = owner.filter(|owner| !owner.has_trusted_ca(&token.ca_digest)) {
        bail!(
            "this machine is a manager of cluster {} already, and the token is of another cluster; to \
             move it, remove it there (`clusterctl manager rm`) and use an empty data directory (now {})",
            owner.cluster_id,
            host.data_dir.display()
        );
    }
    let advertise = host.advertise_address(is_member, || {
        address::source_ip_towards(&join.managers).with_context(|| {
            format!(
                "none of {} resolves and has a route, so this machine's address is not known; check the \
                 addresses of the managers, or give --advertise IP",
                join.managers.join(", ")
            )
        })
    })?;
    let persistent = host.persistent_settings(advertise);
    let mut one_time = vec![
        env_setting("JOIN", join.managers.join(",")),
        ("CLUSTER_JOIN_TOKEN".to_owned(), token_text),
    ];
    if join.spare {
        one_time.push(env_setting("SPARE", "true"));
    }
    let mut options = host.preflight_options(&persistent, advertise);
    options.managers.clone_from(&join.managers);
    options.ca_digest = Some(token.ca_digest);
    host.run_preflight(&persistent, &one_time, options)?;
    let outcome = host.install_and_start(COMMAND, persistent, one_time)?;
    if outcome == EnrollOutcome::AlreadyMember {
        print_stderr("this machine is a manager already; nothing was changed");
    }
    print_line(&format!(
        "This machine is a manager of the cluster, at {advertise}.\n`clusterctl manager ls` shows all of \
         them, where a context of the cluster is known."
    ))
}
