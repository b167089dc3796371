//! `cluster-manager init`: creates a new cluster with this host as its first manager.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Args;
use cluster_daemon::settings;
use cluster_identity::{
    ChannelOptions, Context as ContextFile, DataDirOwner, TlsClient, TlsIdentity, connect,
};
use cluster_pb::control::v1::GetTokenRequest;
use cluster_pb::control::v1::control_client::ControlClient;
use cluster_setup::command::{print_stderr, require_root};
use cluster_setup::{EnrollOutcome, address};

use super::{HostSetupArgs, env_setting, print_line};
use crate::cli::RecoverArgs;
use crate::credentials::ADMIN_CONTEXT_FILE;
use crate::credentials::admin_context::GENERATED_MARKER;
use crate::lifecycle::recover::{self, BackupSecrets};

const COMMAND: &str = "cluster-manager init";
/// Names the state backup that this command has recovered, so that it can be repeated.
const RECOVERY_RECORD_FILE: &str = "recovered-from";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Start a new cluster on this machine: check it, write the settings of cluster-manager.service,
/// start it now and at every boot.
///
/// Prints the commands that let other machines join. Safe to repeat: it resumes where it stopped.
#[derive(Clone, Debug, Args)]
pub struct InitArgs {
    #[command(flatten)]
    pub host: HostSetupArgs,

    /// Name of the new cluster
    #[arg(long, value_name = "NAME", default_value = "cluster")]
    pub cluster_name: String,

    /// How often workers of the new cluster send a heartbeat
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = settings::parse_duration)]
    pub heartbeat_period: Duration,

    /// How long a worker of the new cluster counts as alive without a heartbeat
    #[arg(long, value_name = "DURATION", default_value = "3s", value_parser = settings::parse_duration)]
    pub lease: Duration,

    /// Print the cluster's id only: no tokens
    #[arg(long, short)]
    pub quiet: bool,

    #[command(flatten)]
    pub recovery: RecoveryOptions,
}

/// The options with which `clusterctl cluster init --from-backup` recovers a cluster.
#[derive(Clone, Debug, Args)]
pub struct RecoveryOptions {
    /// Recover the cluster from this target. Standard input has the key on its first line, and then the credentials
    #[arg(long, value_name = "TARGET", hide = true)]
    from_backup: Option<String>,

    /// As for `recover`
    #[arg(long, value_name = "ID", requires = "from_backup", hide = true)]
    state_id: Option<String>,

    /// As for `recover`
    #[arg(long, value_name = "COUNT", requires = "from_backup", hide = true)]
    wait_for_workers: Option<usize>,
}

/// Recovers the state into the data directory. If that has an `owner`, an earlier attempt must have recovered it.
fn recover_state(
    init: &InitArgs,
    target: &str,
    advertise: SocketAddr,
    owner: Option<&DataDirOwner>,
) -> anyhow::Result<()> {
    let input = std::io::read_to_string(std::io::stdin()).context("reading the key")?;
    let (key, credentials) = input.split_once('\n').unwrap_or((&input, ""));
    let args = RecoverArgs {
        data_dir: init.host.data_dir.clone(),
        from_backup: Some(target.to_owned()),
        secrets: Some(BackupSecrets { key: key.to_owned(), credentials: credentials.into() }),
        state_id: init.recovery.state_id.clone(),
        machines_are_lost: true,
        wait_for_workers: init.recovery.wait_for_workers,
        advertise: Some(advertise),
        name: init.host.name.clone(),
        yes: true,
        ..RecoverArgs::default()
    };
    let record_path = args.data_dir.join(RECOVERY_RECORD_FILE);
    let record = args.state_id.as_deref().unwrap_or("newest");
    let Some(owner) = owner else {
        recover::run(&args, &mut |text| text.lines().for_each(print_stderr))?;
        return std::fs::write(&record_path, record)
            .with_context(|| format!("cannot write {}", record_path.display()));
    };
    if recover::backed_up_cluster_id(&args, target)? != owner.cluster_id {
        bail!(
            "this machine is a manager of another cluster ({}); `apt purge cluster-manager cluster-worker` deletes \
             that cluster's data here",
            owner.cluster_id
        );
    }
    if std::fs::read_to_string(&record_path).ok().as_deref() != Some(record) {
        bail!(
            "this machine is a manager of that cluster already, and a recovery needs empty servers; `clusterctl \
             volume restore` restores the volumes of a running cluster"
        );
    }
    print_stderr("an earlier run has recovered the state on this machine, so it is kept");
    Ok(())
}

pub fn run(init: &InitArgs) -> anyhow::Result<()> {
    require_root(COMMAND)?;
    let host = &init.host;
    let owner = host.data_dir_owner()?;
    let admin_path = host.data_dir.join(ADMIN_CONTEXT_FILE);
    if let Some(owner) = &owner {
        let has_joined = host.data_dir.join(GENERATED_MARKER).exists();
        let Some(context) = ContextFile::load(&admin_path).ok().filter(|_| !has_joined) else {
            bail!(
                "this machine is a manager of cluster {} already, which it joined: a new cluster needs \
                 another machine, or an empty data directory (now {})",
                owner.cluster_id,
                host.data_dir.display()
            );
        };
        let name_differs = init.cluster_name != "cluster" && init.cluster_name != context.name;
        if name_differs {
            bail!(
                "field `--cluster-name`: this machine is a manager of the cluster `{}` already, and not \
                 of `{}`",
                context.name,
                init.cluster_name
            );
        }
    }
    let advertise = host.advertise_address(owner.is_some(), || Ok(address::detect_unique()?))?;
    let persistent = host.persistent_settings(advertise);
    let millis = |duration: Duration| format!("{}ms", duration.as_millis());
    let one_time = vec![
        env_setting("BOOTSTRAP", "true"),
        env_setting("CLUSTER_NAME", &init.cluster_name),
        env_setting("HEARTBEAT_PERIOD", millis(init.heartbeat_period)),
        env_setting("LEASE", millis(init.lease)),
    ];
    host.run_preflight(&persistent, &one_time, host.preflight_options(&persistent, advertise))?;
    if let Some(target) = &init.recovery.from_backup {
        recover_state(init, target, advertise, owner.as_ref())?;
    }
    let outcome = host.install_and_start(COMMAND, persistent, one_time)?;
    let context = ContextFile::load(&admin_path).with_context(|| {
        format!("the manager runs, but {} cannot be read", admin_path.display())
    })?;
    if outcome == EnrollOutcome::AlreadyMember {
        print_stderr("this machine is a manager already; nothing was changed");
    }
    if init.quiet {
        return print_line(&context.cluster_id);
    }
    print_line(&format_next_steps(
        &context,
        &admin_path.display().to_string(),
        build_runtime()?.block_on(fetch_join_tokens(&context)),
    ))
}

fn build_runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.context("starting the async runtime")
}

/// Fetches the join tokens for workers and managers from the manager that was just started.
async fn fetch_join_tokens(context: &ContextFile) -> anyhow::Result<[String; 2]> {
    let tls = TlsIdentity::new(context.identity()?)?;
    let options = ChannelOptions { request_timeout: Some(REQUEST_TIMEOUT), ..Default::default() };
    let address = context.managers.first().context("the context names no manager")?;
    let channel = connect(address, &TlsClient::for_any_manager(&tls), &options).await?;
    let mut client = ControlClient::new(channel);
    let mut fetch_token = async |role: &str| {
        let request = GetTokenRequest { role: role.to_owned(), rotate: false };
        let response = client.get_token(request).await;
        response
            .map(|response| response.into_inner().token)
            .map_err(|status| anyhow::anyhow!("{}", status.message()))
    };
    Ok([fetch_token("worker").await?, fetch_token("manager").await?])
}

/// Formats the instructions for using the new cluster and for adding nodes.
fn format_next_steps(
    context: &ContextFile,
    admin_path: &str,
    tokens: anyhow::Result<[String; 2]>,
) -> String {
    let managers = context.managers.join(" ");
    let join_help = match tokens {
        Ok([worker, manager]) => format!(
            "To add a worker, on its machine:\n  echo {worker} | cluster-worker join --token - {managers}\n\
             To add a manager, on its machine (three in all survive the loss of one):\n  \
             echo {manager} | cluster-manager join --token - {managers}"
        ),
        Err(error) => format!(
            "The tokens could not be read just now ({error:#}). These print the commands to join:\n  \
             clusterctl cluster token --role worker\n  clusterctl cluster token --role manager"
        ),
    };
    format!(
        "The cluster `{}` ({}) is up; its first manager is {managers}.\n\n\
         To use it from here, as root:\n  clusterctl context import {admin_path}\n  clusterctl cluster info\n\
         That file is the key to the cluster: copy it only to where it is used.\n\n{join_help}",
        context.name, context.cluster_id
    )
}
