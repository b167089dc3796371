//! `cluster init --ssh USER@HOST… [--workers USER@HOST… | --managers-only]`

mod recovery;

use std::io::Write as _;
use std::time::Duration;

use cluster_client::contexts::{self, Store};
use cluster_client::ssh::{SshAccess, parse_host};
use cluster_client::{Client, Error};
use cluster_identity::Context;
use cluster_pb::control::v1::GetClusterRequest;

use self::recovery::{Recovery, RecoveryArgs};
use crate::compat::{CompatLevel, Release};
use crate::invocation::Invocation;
use crate::maintenance::destinations;
use crate::provision::remote::RemoteInput;
use crate::provision::{
    DaemonRole, Machine, ProvisionArgs, Provisioner, even_managers_warning, manager_addresses,
    nothing_changed,
};
use crate::text::count_noun;

const ADMIN_CONTEXT_PATH: &str = "/var/lib/cluster-manager/admin.json";
/// Timeout for finding out whether this machine can reach the first manager without SSH.
const DIRECT_CONNECTION_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Checks each machine, installs the packages that it lacks, and joins it. If the command is interrupted, \
                  run it again. This machine needs only SSH to reach the servers, also for later commands."
)]
pub struct ClusterInitArgs {
    /// Machines that become managers, as ssh names them; the first one creates the cluster. Use one, three or five:
    /// three managers tolerate the loss of one. Without --workers, they also become workers
    #[arg(long, required = true, num_args = 1.., value_name = "USER@HOST", value_delimiter = ',', value_parser = parse_host)]
    ssh: Vec<String>,

    /// Machines that become workers; the managers then run no tasks, unless they are listed here too
    #[arg(long, num_args = 1.., value_name = "USER@HOST", value_delimiter = ',', value_parser = parse_host)]
    workers: Vec<String>,

    /// Create managers only, and no workers
    #[arg(long, conflicts_with = "workers")]
    managers_only: bool,

    /// Name of the new cluster, and of its context here
    #[arg(long, value_name = "NAME", default_value = "cluster", conflicts_with = "from_backup")]
    cluster_name: String,

    /// Address at which others reach the first manager, if that machine has several
    #[arg(long, value_name = "IP[:PORT]")]
    advertise: Option<String>,

    #[command(flatten)]
    provision: ProvisionArgs,

    #[command(flatten)]
    recovery: RecoveryArgs,
}

pub async fn run(args: &ClusterInitArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let (store, timeout) = (Store::of_user()?, invocation.global.timeout);
    let compat = invocation.global.compat;
    let mut recovery = args.recovery.read()?;
    let provisioner = Provisioner::new(&args.provision, &mut invocation.printer);
    let mut hosts: Vec<String> = Vec::new();
    for host in args.ssh.iter().chain(&args.workers) {
        if !hosts.contains(host) {
            hosts.push(host.clone());
        }
    }
    let mut machines = provisioner.inspect(&hosts).await?;
    machines.iter_mut().for_each(|machine| assign_roles(args, compat, machine, &provisioner));
    let [first, others @ ..] = machines.as_slice() else {
        return Err(Error::usage("--ssh names no machine"));
    };
    let count = |role| machines.iter().filter(|machine| machine.has_role(role)).count();
    if let Some(recovery) = &mut recovery {
        recovery.options.push(format!("--wait-for-workers={}", count(DaemonRole::Worker)));
    }
    let is_name_taken = recovery.is_none() && store.names()?.contains(&args.cluster_name);
    if !first.facts.is_member(DaemonRole::Manager) {
        check_new_cluster(args, &machines, is_name_taken).map_err(nothing_changed)?;
    }
    provisioner.install(&machines).await?;
    let mut context = bootstrap(args, recovery.as_ref(), first, &provisioner, &store).await?;
    let is_direct = is_directly_reachable(&context).await?;
    let ssh = SshAccess::new(args.ssh.clone(), is_direct);
    // A repeated command keeps the hosts that `node add` or `context update` has stored since.
    let context_file = store.path(&context.name);
    let has_new_servers = recovery.is_some() && !first.facts.is_member(DaemonRole::Manager);
    if has_new_servers || SshAccess::load(&context_file, &context.cluster_id)?.hosts.is_empty() {
        ssh.save(&context_file, &context.cluster_id)?;
    }
    destinations::remember(&context_file, &context.cluster_id, &machines);
    let mut client = Client::new(&context, timeout)?.with_ssh(ssh);
    provisioner.join(others, DaemonRole::Manager, &mut client).await?;
    // The first manager's context lists only that manager. Save all addresses, so that the context still works if that
    // manager is lost.
    context.managers = manager_addresses(&mut client).await?;
    store.save(&context, false)?;
    provisioner.join(&machines, DaemonRole::Worker, &mut client).await?;

    even_managers_warning(context.managers.len()).iter().for_each(|line| provisioner.report(line));
    provisioner.report(&format!(
        "done: {}, {}; `{}` is the current context{}",
        count_noun(count(DaemonRole::Manager), "manager"),
        count_noun(count(DaemonRole::Worker), "worker"),
        context.name,
        if is_direct { "" } else { ", and connects through SSH" }
    ));
    if recovery.is_some() {
        provisioner.report(
            "volumes and images are now being restored; `clusterctl volume ls` and `clusterctl service ls` show how far",
        );
    }
    invocation.printer.print_line(&context.cluster_id)
}

fn assign_roles(
    args: &ClusterInitArgs,
    compat: CompatLevel,
    machine: &mut Machine,
    provisioner: &Provisioner<'_>,
) {
    let host = &machine.ssh.host;
    let managers_only = args.managers_only || compat.expects(Release::V0_3);
    let mut is_worker = args.workers.contains(host) || args.workers.is_empty() && !managers_only;
    // Up to 0.3.0, a call without `--workers` created managers alone, on machines that had only the manager's package.
    // Such a call must still succeed.
    let has_only_manager = machine.facts.has_program(DaemonRole::Manager.program())
        && !machine.facts.has_program(DaemonRole::Worker.program())
        && !machine.facts.has_unfinished_installation();
    if is_worker
        && args.workers.is_empty()
        && has_only_manager
        && !provisioner.has_packages_option()
    {
        provisioner.report(&format!(
            "warning: {host} will run no tasks, because it lacks the package cluster-worker; --packages installs it"
        ));
        is_worker = false;
    }
    machine.roles.extend(args.ssh.contains(host).then_some(DaemonRole::Manager));
    machine.roles.extend(is_worker.then_some(DaemonRole::Worker));
}

/// Rejects the mistakes that would otherwise show only after a new cluster has been created.
fn check_new_cluster(
    args: &ClusterInitArgs,
    machines: &[Machine],
    is_name_taken: bool,
) -> Result<(), Error> {
    let is_member =
        |machine: &&Machine| machine.roles.iter().any(|role| machine.facts.is_member(*role));
    if let Some(member) = machines.iter().find(is_member) {
        return Err(Error::refused(format!("{} belongs to a cluster already", member.ssh.host)).hint(
            "to resume, name the machine that created that cluster first; to extend it, use `clusterctl node add`; to \
             start again, `apt purge cluster-manager cluster-worker` there, which deletes their data",
        ));
    }
    // A manager with its own data directory is not detected as a member, so the name may be its own.
    if is_name_taken && !machines[0].facts.has_program(DaemonRole::Manager.program()) {
        let name = &args.cluster_name;
        return Err(Error::refused(format!("the context `{name}` already exists and belongs to another cluster")).hint(format!(
            "choose another --cluster-name, or remove the old context with `clusterctl context rm {name}`"
        )));
    }
    Ok(())
}

/// Creates the cluster on the first manager, and imports its admin context as the current context.
async fn bootstrap(
    args: &ClusterInitArgs,
    recovery: Option<&Recovery>,
    first: &Machine,
    provisioner: &Provisioner<'_>,
    store: &Store,
) -> Result<Context, Error> {
    let action = if recovery.is_some() { "recovering" } else { "creating" };
    provisioner.report(&format!("{}: {action} the cluster", first.ssh.host));
    let mut argv = vec!["cluster-manager", "init", "--quiet", "--cluster-name", &args.cluster_name];
    let advertise = args.advertise.clone().or_else(|| provisioner.node_address(first));
    argv.extend(advertise.iter().flat_map(|address| ["--advertise", address]));
    argv.extend(recovery.iter().flat_map(|recovery| &recovery.options).map(String::as_str));
    let input = recovery.map_or("", |recovery| &recovery.input);
    provisioner.run_with_progress(first, &provisioner.with_preflight_options(&argv), input).await?;
    let argv = ["cat", ADMIN_CONTEXT_PATH].map(str::to_owned);
    let output = first.ssh.run(&argv, RemoteInput::Text(""), &|_| {}).await?;
    // A login script may print a greeting before the file.
    let json = output.find("\n{\n").map_or(output.as_str(), |start| &output[start..]);
    let file = tempfile::NamedTempFile::new()
        .and_then(|mut file| file.write_all(json.as_bytes()).map(|()| file))
        .map_err(|error| Error::refused("storing the context").cause(error.to_string()))?;
    let mut context = contexts::load(file.path())?;
    if recovery.is_some() {
        context.name = recovery::context_name(store, &context);
    }
    store.save(&context, false).map_err(|error| {
        error.hint(format!(
            "`clusterctl context rm {}` removes the other one; then run the same command again",
            context.name
        ))
    })?;
    store.set_current(&context.name)?;
    Ok(context)
}

async fn is_directly_reachable(context: &Context) -> Result<bool, Error> {
    let request = GetClusterRequest { stale: true, ..Default::default() };
    Ok(Client::new(context, DIRECT_CONNECTION_TIMEOUT)?.get_cluster(request).await.is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Cli;
    use crate::commands::Command;
    use crate::commands::cluster::ClusterCommand;
    use crate::provision::facts::MachineFacts;
    use crate::provision::remote::SshSession;
    use crate::testing::CapturedOutput;

    /// Returns the roles of the machine `a`, which has both packages.
    fn roles(flags: &str) -> Vec<DaemonRole> {
        let cli = Cli::parse_args(
            format!("clusterctl cluster init --ssh a b c {flags}").split_whitespace(),
        )
        .unwrap();
        let Command::Cluster(ClusterCommand::Init(args)) = &cli.command else { panic!("{cli:?}") };
        let facts = MachineFacts::parse("program.cluster-manager=yes\nprogram.cluster-worker=yes");
        let mut machine =
            Machine { ssh: SshSession::new("ssh".as_ref(), "a"), facts, roles: Vec::new() };
        let (mut printer, ..) = CapturedOutput::printer(false);
        assign_roles(
            args,
            cli.global.compat,
            &mut machine,
            &Provisioner::new(&args.provision, &mut printer),
        );
        machine.roles
    }

    #[test]
    fn managers_become_workers_except_with_compat_0_3() {
        assert_eq!(roles(""), [DaemonRole::Manager, DaemonRole::Worker]);
        assert_eq!(roles("--compat=0.3"), [DaemonRole::Manager]);
        assert_eq!(roles("--compat=0.3 --workers a"), [DaemonRole::Manager, DaemonRole::Worker]);
    }
}
