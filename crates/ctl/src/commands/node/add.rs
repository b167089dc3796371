//! `node add USER@HOST…`

use std::path::Path;

use cluster_client::ssh::{SshAccess, parse_host};
use cluster_client::{Client, Error, contexts};
use cluster_pb::types::v1::Node;
use cluster_wire::states::{HasState, NodeRole};

use crate::invocation::Invocation;
use crate::maintenance::destinations;
use crate::provision::{
    DaemonRole, Machine, ProvisionArgs, Provisioner, even_managers_warning, manager_addresses,
    name_conflict, nothing_changed,
};

/// The number of managers up to which a new machine becomes one by default. Three tolerate the loss of one, and each
/// further manager slows down writes.
const DEFAULT_MANAGER_COUNT: usize = 3;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Checks each machine, installs the packages that it lacks, and joins it. If the command is interrupted, \
                  run it again."
)]
pub struct NodeAddArgs {
    /// The machines, as ssh names them
    #[arg(required = true, value_name = "USER@HOST", value_delimiter = ',', value_parser = parse_host)]
    hosts: Vec<String>,

    /// The role of the machines [default: both until the cluster has three managers, then worker]
    #[arg(long)]
    role: Option<RoleChoice>,

    #[command(flatten)]
    provision: ProvisionArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum RoleChoice {
    Both,
    Manager,
    Worker,
}

pub async fn run(args: &NodeAddArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let (mut client, context_file) =
        (invocation.client()?, invocation.global.context_selection().path()?);
    let nodes = client.all_nodes(false).await?;
    let provisioner = Provisioner::new(&args.provision, &mut invocation.printer);
    let is_first_mention = |(index, host): &(usize, &String)| !args.hosts[..*index].contains(host);
    let hosts: Vec<String> = args
        .hosts
        .iter()
        .enumerate()
        .filter(is_first_mention)
        .map(|(_, host)| host.clone())
        .collect();
    let mut machines = provisioner.inspect(&hosts).await?;
    assign_roles(args.role, &mut machines, &nodes).map_err(nothing_changed)?;
    provisioner.install(&machines).await?;
    provisioner.join(&machines, DaemonRole::Manager, &mut client).await?;

    let manager_count = add_to_context(&machines, &context_file, &mut client).await?;
    provisioner.join(&machines, DaemonRole::Worker, &mut client).await?;

    for Machine { ssh, roles, .. } in &machines {
        let roles: Vec<&str> = roles.iter().map(|role| role.name()).collect();
        provisioner.report(&format!("{} is a {}", ssh.host, roles.join(" and a ")));
    }
    version_warnings(&nodes, &client.all_nodes(false).await?)
        .for_each(|line| provisioner.report(&line));
    let warning = even_managers_warning(manager_count)
        .filter(|_| machines.iter().any(|machine| machine.has_role(DaemonRole::Manager)));
    warning.iter().for_each(|line| provisioner.report(line));
    if nodes.iter().any(|node| node.tasks > 0)
        && machines.iter().any(|machine| machine.has_role(DaemonRole::Worker))
    {
        provisioner
            .report("`clusterctl cluster rebalance` spreads the running tasks over all servers");
    }
    Ok(())
}

/// Stores how this computer reaches the machines and their managers. Returns the number of managers.
pub(super) async fn add_to_context(
    machines: &[Machine],
    context_file: &Path,
    client: &mut Client,
) -> Result<usize, Error> {
    // This request also stores the new managers' addresses in the context.
    let manager_count = manager_addresses(client).await?.len();
    let (ssh, cluster_id) =
        (contexts::ssh_access(context_file, client.context())?, &client.context().cluster_id);
    if !ssh.hosts.is_empty() {
        let managers = machines.iter().filter(|machine| machine.has_role(DaemonRole::Manager));
        let hosts = ssh.hosts.into_iter().chain(managers.map(|machine| machine.ssh.host.clone()));
        SshAccess::new(hosts, ssh.tries_direct_first).save(context_file, cluster_id)?;
    }
    destinations::remember(context_file, cluster_id, machines);
    Ok(manager_count)
}

/// Warns of each new worker whose release no earlier worker has.
fn version_warnings<'a>(
    before: &'a [Node],
    after: &'a [Node],
) -> impl Iterator<Item = String> + 'a {
    let release = |node: &'a Node| {
        Some(node.description.as_ref()?.agent_version.as_str())
            .filter(|version| !version.is_empty())
    };
    after.iter().filter_map(move |node| {
        let (version, usual) = (release(node)?, before.iter().filter_map(release).max()?);
        let is_new = before.iter().all(|old| old.id != node.id && release(old) != Some(version));
        is_new.then(|| {
            format!(
                "warning: {} runs {version}, and the other workers run {usual}; see docs/guides/upgrade.md",
                node.name
            )
        })
    })
}

/// Assigns the roles, and rejects a new machine whose name one of the cluster's `nodes` has.
fn assign_roles(
    choice: Option<RoleChoice>,
    machines: &mut [Machine],
    nodes: &[Node],
) -> Result<(), Error> {
    let mut manager_count = nodes.iter().filter(|node| node.is(NodeRole::Manager)).count();
    for machine in machines {
        let is_named = |node: &&Node| node.name == machine.facts.hostname();
        let is_listed_manager =
            nodes.iter().filter(is_named).any(|node| node.is(NodeRole::Manager));
        let is_manager = match choice {
            Some(choice) => choice != RoleChoice::Worker,
            // A repeated command must assign the same roles, although the cluster has more managers by then.
            // Managers join first, so a machine that is only a worker was not meant to be a manager.
            None => {
                machine.facts.is_member(DaemonRole::Manager)
                    || !machine.facts.is_member(DaemonRole::Worker)
                        && manager_count < DEFAULT_MANAGER_COUNT
            }
        };
        manager_count += usize::from(is_manager && !is_listed_manager);
        machine.roles.extend(is_manager.then_some(DaemonRole::Manager));
        machine.roles.extend((choice != Some(RoleChoice::Manager)).then_some(DaemonRole::Worker));
        // Otherwise the machine would join as a manager before its worker refuses to.
        let is_listed_worker = nodes.iter().filter(is_named).any(|node| node.is(NodeRole::Worker));
        if machine.facts.is_member(DaemonRole::Worker) && !is_listed_worker && choice.is_none() {
            let message = format!(
                "{} is already a worker, but this cluster has no worker with its host name",
                machine.ssh.host
            );
            return Err(Error::refused(message).hint(
                "check the host; to take it from another cluster, `apt purge cluster-worker` there, which deletes its \
                 data; if it is a worker of this cluster under another name, choose a --role",
            ));
        }
        // A machine with a daemon may be that node itself. Its `join` then decides.
        let has_daemon = [DaemonRole::Manager, DaemonRole::Worker]
            .iter()
            .any(|role| machine.facts.has_program(role.program()));
        if let Some(node) = nodes.iter().find(is_named).filter(|_| !has_daemon) {
            let error = name_conflict(machine, &format!("a {} of the cluster", node.role));
            let hint = error.hint.clone().unwrap_or_default();
            return Err(error.hint(format!(
                "{hint}; if it is the same machine, reinstalled, first run `clusterctl node rm {}`",
                node.name
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::provision::MachineFacts;
    use crate::provision::remote::SshSession;

    /// Returns the initials of each machine's roles.
    fn roles(
        choice: Option<RoleChoice>,
        managers: &[&str],
        facts: &[&str],
    ) -> Result<Vec<String>, Error> {
        let manager = |name: &&str| Node {
            name: (*name).into(),
            role: "manager".into(),
            ..Default::default()
        };
        let machine = |facts: &&str| Machine {
            ssh: SshSession::new("ssh".as_ref(), "root@new"),
            facts: MachineFacts::parse(facts),
            roles: Vec::new(),
        };
        let mut machines: Vec<Machine> = facts.iter().map(machine).collect();
        assign_roles(choice, &mut machines, &managers.iter().map(manager).collect::<Vec<_>>())?;
        Ok(machines
            .iter()
            .map(|machine| machine.roles.iter().map(|role| &role.name()[..1]).collect())
            .collect())
    }

    #[test]
    fn cluster_grows_to_three_managers_also_in_a_repeated_command() {
        let new = ["hostname=b", "hostname=c", "hostname=d"];
        assert_eq!(roles(None, &["a"], &new).unwrap(), ["mw", "mw", "w"]);
        let joined = "hostname=b\nprogram.cluster-manager=yes\nidentity.cluster-manager=yes";
        assert_eq!(roles(None, &["a", "b"], &[joined, new[1], new[2]]).unwrap(), ["mw", "mw", "w"]);
        assert_eq!(roles(None, &["a", "b", "c"], &[joined]).unwrap(), ["mw"]);
        assert_eq!(roles(Some(RoleChoice::Worker), &["a"], &new[..1]).unwrap(), ["w"]);
        assert_eq!(roles(Some(RoleChoice::Manager), &["x", "y", "z"], &new[..1]).unwrap(), ["m"]);
    }

    #[test]
    fn existing_worker_does_not_become_a_manager_by_default() {
        let facts = MachineFacts::parse(
            "hostname=b\nprogram.cluster-worker=yes\nidentity.cluster-worker=yes",
        );
        let mut machines =
            [Machine { ssh: SshSession::new("ssh".as_ref(), "root@b"), facts, roles: Vec::new() }];
        let worker = Node { name: "b".into(), role: "worker".into(), ..Default::default() };
        assign_roles(None, &mut machines, &[worker]).unwrap();
        assert_eq!(machines[0].roles, [DaemonRole::Worker]);
    }

    #[test]
    fn new_machine_with_the_name_of_a_node_is_refused() {
        let error = roles(None, &["a"], &["hostname=a"]).unwrap_err();
        assert!(error.hint.unwrap().contains("clusterctl node rm a"));
    }

    #[test]
    fn worker_of_another_cluster_is_refused() {
        let error = roles(None, &["a"], &["hostname=b\nidentity.cluster-worker=yes"]).unwrap_err();
        assert!(error.message.contains("is already a worker"), "{error}");
    }
}
