//! Takes a server out of the cluster for good, for `node replace` and `node rm --ssh`.
//!
//! *Flow.* Its tasks and data move, and visitors are sent elsewhere. Its manager is removed while it still runs, because the
//! others may have no majority without it. Its daemons stop only then, and its worker is removed last, so that a repeated
//! command still finds the server.

mod plan;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::{Args, FromArgMatches};
use cluster_client::ssh::SshAccess;
use cluster_client::{Error, Exit, contexts};
use cluster_pb::control::v1::{ChangeManagerRequest, ListManagersRequest};
use cluster_pb::types::v1::Node;
use cluster_wire::Code;
use cluster_wire::states::{HasState, NodeAvailability, NodeRole, NodeState};
use futures::{StreamExt as _, stream};

use self::plan::{DataFate, movable_parts};
use super::rm;
use crate::commands::volume::{restore, takeover};
use crate::maintenance::servers::Server;
use crate::maintenance::waits::{list_volumes, no_other_entry};
use crate::maintenance::{MaintenanceRun, PlanArgs, destinations};
use crate::provision::remote::RemoteInput;
use crate::provision::{DaemonRole, even_managers_warning, manager_addresses};

/// Time that the cluster gets to copy the images that only the old server has.
const IMAGE_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// Time within which a new worker has reported its addresses.
const HOST_REPORT_TIMEOUT: Duration = Duration::from_secs(10);
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);
const MAX_PARALLEL_LOOKUPS: usize = 16;
/// Stops all units that are installed, because a manager that is no longer a member may still run.
const STOP_SCRIPT: &str = r#"
for unit in cluster-worker cluster-containers cluster-manager; do
    if systemctl cat $unit >/dev/null 2>&1; then systemctl disable --quiet --now $unit; fi
done
"#;

#[derive(Debug, clap::Args)]
pub struct RetireArgs {
    /// Do not wait until the routed names no longer lead to the old server
    #[arg(long)]
    no_wait_dns: bool,

    #[command(flatten)]
    pub plan: PlanArgs,
}

#[derive(Clone, Copy)]
pub struct Retirement<'a> {
    pub old: &'a Server,
    /// The name of the server that takes its place.
    pub successor: Option<&'a str>,
    pub force: bool,
    pub args: &'a RetireArgs,
}

impl Retirement<'_> {
    /// Whether the old server has a worker that can still hand over its tasks and data.
    fn is_alive(&self) -> bool {
        self.old.is_running(DaemonRole::Worker)
    }

    /// Fails if a worker that the plan took for dead is back, because its data is then the newest again.
    async fn check_still_dead(&self, run: &mut MaintenanceRun<'_>) -> Result<(), Error> {
        let node =
            run.retry(async |client| super::get_node(client, self.old.worker_id()).await).await?;
        let has_changed = self
            .old
            .worker
            .as_ref()
            .is_some_and(|before| before.state_since_ms != node.state_since_ms);
        if has_changed && node.is(NodeState::Ready) {
            return Err(Error::refused(format!("{} is running again", node.name))
                .hint("run the same command again, which then moves its data"));
        }
        Ok(())
    }

    pub async fn execute(&self, run: &mut MaintenanceRun<'_>) -> Result<(), Error> {
        self.execute_with(run, "").await
    }

    /// `spare` is the id of the manager that gets the old one's vote, or is empty.
    pub async fn execute_with(
        &self,
        run: &mut MaintenanceRun<'_>,
        spare: &str,
    ) -> Result<(), Error> {
        let old = self.old;
        let takes_server_down =
            self.is_alive() || old.manager.as_ref().is_some_and(|manager| manager.heard);
        if takes_server_down {
            run.wait_until_dispensable(old).await?;
        }
        run.hold(old, false).await?;
        match &old.worker {
            Some(worker) if self.is_alive() => self.evacuate(run, worker).await?,
            Some(_) => self.recover_volumes(run).await?,
            None => {}
        }
        if takes_server_down {
            run.wait_until_dispensable(old).await?;
        }
        run.hold(old, false).await?;
        self.hand_over_vote(run, spare).await?;
        if let Some(machine) = &old.machine {
            old.gather_facts().await?;
            run.report(&format!("{}: stopping and disabling its daemons", old.name));
            machine
                .ssh
                .run_script("stopping the daemons", STOP_SCRIPT, &[], RemoteInput::Text(""))
                .await?;
        }
        self.forget_host(run)?;
        if let Some(worker) = &old.worker {
            run.hold(old, false).await?;
            if !self.is_alive() {
                self.check_still_dead(run).await?;
            }
            rm::remove_node(worker, true, &mut run.client, run.invocation).await?;
        }
        let context_file = run.invocation.global.context_selection().path()?;
        destinations::edit(&context_file, &run.client.context().cluster_id, |hosts| {
            drop(hosts.remove(&old.name))
        });
        let managers = run.retry(manager_addresses).await?.len();
        even_managers_warning(managers)
            .iter()
            .filter(|_| old.manager.is_some())
            .for_each(|line| run.report(line));
        run.report(&format!("{} has left the cluster; its disk is as it was", old.name));
        Ok(())
    }

    async fn evacuate(&self, run: &mut MaintenanceRun<'_>, worker: &Node) -> Result<(), Error> {
        run.wait_until(Some(HOST_REPORT_TIMEOUT), async |client| {
            no_other_entry(client, self.old).await
        })
        .await?;
        self.wait_for_images(run, worker).await?;
        run.report(&format!("{}: draining", worker.name));
        run.set_availability(&worker.id, NodeAvailability::Drain, false).await?;
        let drained_at = Instant::now();
        // The drain moves only the volumes of running tasks. A move may leave a second copy here, which the drain then moves.
        loop {
            run.wait_for_drain(&worker.id).await?;
            let volumes = run.retry(list_volumes).await?;
            let Some((name, volume, part)) = movable_parts(&volumes, &worker.name).next() else {
                break;
            };
            let mut others = run.retry(async |client| client.all_nodes(false).await).await?;
            others.retain(|node| {
                node.is(NodeRole::Worker)
                    && node.is(NodeState::Ready)
                    && node.is(NodeAvailability::Active)
            });
            others.sort_by_key(|node| (Some(node.name.as_str()) != self.successor, node.tasks));
            let names: Vec<String> = others.into_iter().map(|node| node.name).collect();
            if let Some(refusal) = run.move_part(volume, part, &worker.name, &names).await? {
                return Err(Error {
                    message: format!("{name} cannot move: {}", refusal.message),
                    ..refusal
                });
            }
        }
        if self.args.no_wait_dns {
            return Ok(());
        }
        run.wait_for_visitors(Some(drained_at)).await?;
        self.wait_for_other_names(run, worker).await
    }

    /// The managers keep the images of services on two workers, but no longer fetch them from a drained one.
    async fn wait_for_images(
        &self,
        run: &mut MaintenanceRun<'_>,
        worker: &Node,
    ) -> Result<(), Error> {
        let result = run.wait_until(Some(IMAGE_TIMEOUT), async |client| {
            let services = client
                .all_services(false)
                .await?
                .into_iter()
                .filter(|service| service.run.is_none());
            let used: Vec<String> =
                services.filter_map(|service| Some(service.spec?.task?.container?.image)).collect();
            let mut sole = rm::images_only_on(worker, client).await?.into_iter();
            let is_used = |name: &String| {
                used.iter()
                    .filter_map(|image| image.split('@').next())
                    .any(|image| name == image || name.ends_with(&format!("/{image}")))
            };
            Ok(sole.find(is_used).map(|name| format!("only {} has the image {name}", worker.name)))
        });
        match result.await {
            Err(error) if error.exit == Exit::TimedOut && !self.force => {
                return Err(error.hint("no other worker can fetch it while this one is drained, or run it; --force goes on without the image"));
            }
            Err(error) if error.exit == Exit::TimedOut => {
                run.report(&format!("warning: {}", error.message))
            }
            result => result?,
        }
        Ok(())
    }

    /// Waits for the names whose records the cluster does not write, as this computer's resolver sees them.
    async fn wait_for_other_names(
        &self,
        run: &mut MaintenanceRun<'_>,
        worker: &Node,
    ) -> Result<(), Error> {
        let advertised = worker.description.iter().map(|description| &description.address);
        let addresses: BTreeSet<&String> =
            worker.public_addresses.iter().chain(advertised).collect();
        let routes = run.retry(async |client| client.all_routes("", false).await).await?.routes;
        let hosts = routes
            .into_iter()
            .filter_map(|status| Some(status.route?.host))
            .filter(|host| host.contains('.') && host.parse::<std::net::IpAddr>().is_err());
        let (mut hosts, mut is_first): (BTreeSet<String>, _) = (hosts.collect(), true);
        loop {
            // A name that has led to the old server must be seen to lead elsewhere, because a lookup may fail at any time.
            let lookup = async |host: String| match tokio::net::lookup_host((
                host.replace('*', "any-name"),
                80,
            ))
            .await
            {
                Ok(found) => found
                    .map(|address| address.ip().to_string())
                    .find(|ip| addresses.contains(ip))
                    .map(|ip| (host, Some(ip))),
                Err(_) => Some((host, None)),
            };
            let found: Vec<_> =
                stream::iter(hosts).map(lookup).buffered(MAX_PARALLEL_LOOKUPS).collect().await;
            let (mut stale, mut unknown) = (Vec::new(), Vec::new());
            for (host, ip) in found.into_iter().flatten() {
                match ip {
                    None if is_first => unknown.push(host),
                    ip => stale.push((host, ip.unwrap_or_default())),
                }
            }
            if !unknown.is_empty() {
                run.report(&format!("warning: this computer cannot resolve {}; make sure that no record leads to {}", unknown.join(", "), worker.name));
            }
            if stale.is_empty() {
                return Ok(());
            }
            if std::mem::take(&mut is_first) {
                let nodes = run.retry(async |client| client.all_nodes(false).await).await?;
                let successor = nodes
                    .iter()
                    .filter(|node| Some(node.name.as_str()) == self.successor)
                    .flat_map(|node| &node.public_addresses);
                let target = Some(successor.cloned().collect::<Vec<_>>().join(" and "))
                    .filter(|text| !text.is_empty());
                let target = target
                    .unwrap_or_else(|| self.successor.unwrap_or("the other servers").to_owned());
                run.report(&format!("Change these DNS records so that they lead to {target}. The command waits for that, unless you give --no-wait-dns."));
                stale.iter().for_each(|(host, ip)| run.report(&format!("  {host} {ip}")));
            }
            hosts = stale.into_iter().map(|(host, _)| host).collect();
            tokio::time::sleep(LOOKUP_INTERVAL).await;
        }
    }

    /// Brings the volumes of a dead server back. Those that are lost stay so, and their tasks wait.
    async fn recover_volumes(&self, run: &mut MaintenanceRun<'_>) -> Result<(), Error> {
        let mut handled = BTreeSet::new();
        // One takeover or restore may bring back several parts.
        loop {
            self.check_still_dead(run).await?;
            let volumes = run.retry(list_volumes).await?;
            let Some((name, _, part)) =
                movable_parts(&volumes, &self.old.name).find(|(name, ..)| !handled.contains(name))
            else {
                return Ok(());
            };
            let fate = DataFate::of_part(part);
            if fate != DataFate::CurrentCopy && !self.force {
                return Err(Error::refused(format!(
                    "{name} has no current copy on another server"
                ))
                .hint("run the command again to see what that means"));
            }
            let is_under_way = part.restoring && !part.restore_waits_for_user
                || part.second.as_ref().is_some_and(|second| second.takes_over);
            match fate {
                _ if is_under_way => {
                    run.wait_until(None, async |client| {
                        let volumes = list_volumes(client).await?;
                        let mut parts = movable_parts(&volumes, &self.old.name).filter(|(other, ..)| *other == name);
                        let is_busy = parts.any(|(.., part)| part.restoring && !part.restore_waits_for_user || part.second.as_ref().is_some_and(|second| second.takes_over));
                        Ok(is_busy.then(|| format!("{name} is being brought back")))
                    })
                    .await?;
                    continue;
                }
                DataFate::CurrentCopy if !self.force => takeover::run(&parse_args(&[&name, "--yes"])?, run.invocation).await?,
                DataFate::CurrentCopy | DataFate::LateCopy => takeover::run(&parse_args(&[&name, "--yes", "--accept-loss", "--home-is-off"])?, run.invocation).await?,
                DataFate::Backup => restore::run(&parse_args(&[&name, "--yes", "--home-is-off"])?, run.invocation).await?,
                DataFate::Lost => run.report(&format!("{name} is lost; its tasks wait until `clusterctl volume reset {name}` lets them start empty")),
            }
            handled.insert(name);
        }
    }

    async fn hand_over_vote(&self, run: &mut MaintenanceRun<'_>, spare: &str) -> Result<(), Error> {
        let Some(old) = &self.old.manager else { return Ok(()) };
        let request = |manager: &str, change: &str| ChangeManagerRequest {
            manager: manager.to_owned(),
            change: change.to_owned(),
            force: true,
        };
        if old.voter && !spare.is_empty() {
            run.retry(async |client| client.change_manager(request(spare, "promote")).await)
                .await?;
        }
        run.report(&format!("{}: removing its manager", self.old.name));
        run.retry(async |client| {
            // The manager that answers may be the one that leaves, so its response may be lost.
            let managers = client.list_managers(ListManagersRequest::default()).await?.managers;
            if managers.iter().any(|manager| manager.id == old.id) {
                match client.change_manager(request(&old.id, "remove")).await {
                    Err(error) if matches!(error.code, Some(Code::NotNow | Code::Removed)) => {
                        return Err(Error::unreachable(error.message));
                    }
                    result => drop(result?),
                }
                client.leave_manager();
            }
            Ok(())
        })
        .await
    }

    fn forget_host(&self, run: &mut MaintenanceRun<'_>) -> Result<(), Error> {
        let (context_file, context) =
            (run.invocation.global.context_selection().path()?, run.client.context());
        let host = destinations::load(&context_file, &context.cluster_id).remove(&self.old.name);
        let access = contexts::ssh_access(&context_file, context)?;
        let others: Vec<String> =
            access.hosts.iter().filter(|other| Some(*other) != host.as_ref()).cloned().collect();
        let stored = destinations::load(&context_file, &context.cluster_id)
            .into_values()
            .filter(|other| Some(other) != host.as_ref());
        if others.len() < access.hosts.len() {
            // Any server can carry the tunnel to the managers.
            let hosts = if others.is_empty() { stored.collect() } else { others };
            SshAccess::new(hosts, access.tries_direct_first)
                .save(&context_file, &context.cluster_id)?;
            run.client = run.invocation.client()?;
        }
        Ok(())
    }
}

/// Ends a command that was interrupted after its last step. Returns whether that was the case.
pub async fn finish_if_retired(
    run: &mut MaintenanceRun<'_>,
    args: &RetireArgs,
) -> Result<bool, Error> {
    let Some(server) = run.resumed().map(|record| record.server.clone()) else { return Ok(false) };
    if run.client.all_nodes(false).await?.iter().any(|node| node.name == server) {
        return Ok(false);
    }
    run.report(&format!("{server} has left the cluster"));
    if !args.plan.dry_run {
        run.finish().await?;
    }
    Ok(true)
}

/// Builds the arguments of another command, so that it checks, prints and waits as it does for a user.
fn parse_args<T: Args + FromArgMatches>(words: &[&str]) -> Result<T, Error> {
    let matches = T::augment_args(clap::Command::new("clusterctl").no_binary_name(true))
        .try_get_matches_from(words);
    matches
        .and_then(|matches| T::from_arg_matches(&matches))
        .map_err(|error| Error::usage(error.to_string()))
}
