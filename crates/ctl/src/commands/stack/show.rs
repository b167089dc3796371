//! `stack ls|services|ps|inspect`

use std::collections::{BTreeMap, BTreeSet};

use cluster_client::Error;
use cluster_client::view::ServiceView;
use cluster_pb::control::v1::QueuedChange;
use cluster_pb::types::v1::Service;
use cluster_values::scaling::is_asleep;
use cluster_wire::states::{HasState, JobOutcome, is_paused};
use serde::Serialize;

use super::cluster_objects::{ClusterObjects, belongs_to, stack_not_found, stack_of};
use super::project::StackNameArg;
use super::queue;
use crate::commands::service::{TaskListArgs, ls, sort_tasks};
use crate::filter::{FilterKey, apply_filters};
use crate::invocation::Invocation;
use crate::output::{DockerListArgs, OutputArgs, OutputFormat, Table, format_pairs};
use crate::text::format_until;

#[derive(Debug, clap::Args)]
pub struct StackLsArgs {
    #[command(flatten)]
    list_args: DockerListArgs,

    #[command(flatten)]
    output_args: OutputArgs,
}

#[derive(Debug, clap::Args)]
pub struct StackServicesArgs {
    #[command(flatten)]
    stack: StackNameArg,

    #[command(flatten)]
    list: ls::ServiceLsArgs,
}

#[derive(Debug, clap::Args)]
pub struct StackPsArgs {
    #[command(flatten)]
    stack: StackNameArg,

    #[command(flatten)]
    list: TaskListArgs,
}

#[derive(Debug, clap::Args)]
pub struct StackInspectArgs {
    #[command(flatten)]
    stack: StackNameArg,

    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,

    /// Read from any manager without asking the leader; the result may be slightly out of date
    #[arg(long)]
    stale: bool,
}

#[derive(Default, Serialize)]
struct StackView {
    name: String,
    services: usize,
    /// Number of services that have all their desired tasks.
    running: usize,
    /// Number of queued changes that wait for other services.
    queued: usize,
    /// Number of services whose update or rollback is paused.
    paused: usize,
    /// Number of services that have scaled to zero. They also count as running.
    asleep: usize,
    /// For a branch: the stack that it belongs to, and the time of its removal.
    branch_of: Option<String>,
    expires_at_ms: Option<u64>,
}

impl StackView {
    /// Returns the number of running services, and how many are paused or asleep.
    fn describe_running(&self) -> String {
        let counts = [(self.paused, "with a paused update"), (self.asleep, "asleep")];
        let remarks = counts.iter().filter(|(count, _)| *count > 0);
        let remarks: Vec<String> = remarks.map(|(count, text)| format!("{count} {text}")).collect();
        match remarks.as_slice() {
            [] => self.running.to_string(),
            _ => format!("{} ({})", self.running, remarks.join(", ")),
        }
    }
}

const FILTER_KEYS: &[FilterKey<StackView>] = &[("name", |row, name| row.name.starts_with(name))];

pub async fn ls(args: &StackLsArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    let services = client.all_services(args.output_args.stale).await?;
    let mut queue = client.queued_changes(args.output_args.stale).await?;
    queue.retain(|queued| queued.failure.is_empty() && !queued.stack.is_empty());
    // Each item is a stack's name and three flags: whether it counts as a service, as running, and as queued.
    let existing = without_launches(&services)
        .filter_map(|service| Some((stack_of(service)?, true, has_converged(service), false)));
    let pending = queue.iter().map(|queued| (&*queued.stack, queued.creates, false, true));
    let mut stacks: BTreeMap<&str, StackView> = BTreeMap::new();
    for (name, is_service, is_running, is_queued) in existing.chain(pending) {
        let empty = || StackView { name: name.to_owned(), ..StackView::default() };
        let stack = stacks.entry(name).or_insert_with(empty);
        stack.services += usize::from(is_service);
        stack.running += usize::from(is_running);
        stack.queued += usize::from(is_queued);
    }
    for service in &services {
        if let Some(stack) = stack_of(service).and_then(|name| stacks.get_mut(name)) {
            stack.paused += usize::from(service.rollout.as_ref().is_some_and(is_paused));
            stack.asleep += usize::from(is_asleep(service));
        }
    }
    let branches = client.branches("", args.output_args.stale).await?.branches;
    for branch in &branches {
        let stack = stacks.entry(&branch.stack).or_default();
        stack.name.clone_from(&branch.stack);
        (stack.branch_of, stack.expires_at_ms) =
            (Some(branch.origin.clone()), Some(branch.expires_at_ms));
    }
    let mut rows: Vec<StackView> = stacks.into_values().collect();
    apply_filters(&mut rows, &args.list_args.filter, FILTER_KEYS)?;
    let (printer, now_ms) = (&mut invocation.printer, invocation.clock.now_ms());
    if args.output_args.quiet {
        return rows.iter().try_for_each(|row| printer.print_line(&row.name));
    }
    if args.output_args.output == OutputFormat::Json {
        return printer.json(&rows);
    }
    let header = ["NAME", "SERVICES", "RUNNING", "QUEUED", "ORIGIN", "EXPIRES"];
    let columns = if branches.is_empty() { 4 } else { header.len() };
    let mut table = Table::from_header(header.map(str::to_owned)[..columns].to_vec());
    for row in rows {
        // Scripts get only the number.
        let running = if printer.stdout_is_terminal() {
            row.describe_running()
        } else {
            row.running.to_string()
        };
        let expires =
            row.expires_at_ms.map(|at_ms| format_until(at_ms, now_ms)).unwrap_or_default();
        let (services, queued) = (row.services.to_string(), row.queued.to_string());
        let cells =
            [row.name, services, running, queued, row.branch_of.unwrap_or_default(), expires];
        table.push(cells[..columns].to_vec());
    }
    printer.formatted_table(&table, args.list_args.format.as_ref())
}

/// Leaves out the launches of the scheduled services among `services`.
fn without_launches(services: &[Service]) -> impl Iterator<Item = &Service> {
    let ids: BTreeSet<&str> = services.iter().map(|service| service.id.as_str()).collect();
    services.iter().filter(move |service| {
        service.parent_id == service.id || !ids.contains(service.parent_id.as_str())
    })
}

/// Returns whether a job has succeeded, or a service has all its desired tasks and none of them is outdated.
pub fn has_converged(service: &Service) -> bool {
    match &service.run {
        Some(run) => run.is(JobOutcome::Succeeded),
        None => service.running + service.completed >= service.desired && service.outdated == 0,
    }
}

/// Returns the services of a stack and prints its queued changes. Fails if the stack does not exist.
async fn list_stack_services(
    stack: &str,
    stale: bool,
    invocation: &mut Invocation,
) -> Result<Vec<Service>, Error> {
    let mut client = invocation.client()?;
    let mut services = client.all_services(stale).await?;
    services.retain(|service| stack_of(service) == Some(stack));
    let queue = queue::list_for_stack(&mut client, stack, stale).await?;
    queue::print_notices(&queue, invocation);
    if services.is_empty() && queue.is_empty() { Err(stack_not_found(stack)) } else { Ok(services) }
}

pub async fn services(args: &StackServicesArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let services =
        list_stack_services(&args.stack.resolve()?, args.list.output_args.stale, invocation)
            .await?;
    args.list.print(services, invocation)
}

pub async fn ps(args: &StackPsArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let services =
        list_stack_services(&args.stack.resolve()?, args.list.output_args.stale, invocation)
            .await?;
    let mut client = invocation.client()?;
    let mut rows = Vec::new();
    // The tasks of a scheduled service include the tasks of its launches.
    for service in without_launches(&services) {
        let tasks = client.all_tasks(&service.id, "", args.list.output_args.stale).await?;
        rows.extend(sort_tasks(tasks));
    }
    args.list.print(rows, invocation)
}

#[derive(Serialize)]
struct StackDetailsView {
    name: String,
    services: Vec<ServiceView>,
    networks: Vec<String>,
    volumes: Vec<String>,
    secrets: Vec<String>,
    configs: Vec<String>,
    queued: Vec<QueuedChangeView>,
}

/// A queued change that waits for other services, or that has failed.
#[derive(Serialize)]
struct QueuedChangeView {
    service: String,
    waits_for: Vec<String>,
    failure: Option<String>,
}

impl From<&QueuedChange> for QueuedChangeView {
    fn from(queued: &QueuedChange) -> Self {
        Self {
            service: queued.service.clone(),
            waits_for: queued.waits_for.iter().map(|other| other.service.clone()).collect(),
            failure: Some(queued.failure.clone()).filter(|failure| !failure.is_empty()),
        }
    }
}

pub async fn inspect(args: &StackInspectArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let stack = &args.stack.resolve()?;
    let mut client = invocation.client()?;
    let cluster = ClusterObjects::read(&mut client, args.stale).await?;
    let queue = queue::list_for_stack(&mut client, stack, args.stale).await?;
    let services: Vec<&Service> = cluster.stack_services(stack).collect();
    let networks = cluster
        .networks
        .iter()
        .filter(|network| belongs_to(stack, &network.labels))
        .map(|network| network.name.clone());
    let volumes = cluster
        .volumes
        .iter()
        .filter(|volume| volume.spec.as_ref().is_some_and(|spec| belongs_to(stack, &spec.labels)));
    let files = |files: &[cluster_pb::control::v1::StoredFile]| {
        files
            .iter()
            .filter(|file| belongs_to(stack, &file.labels))
            .map(|file| file.name.clone())
            .collect::<Vec<_>>()
    };
    let view = StackDetailsView {
        name: stack.to_owned(),
        networks: networks.collect(),
        volumes: volumes.map(|volume| volume.name.clone()).collect(),
        secrets: files(&cluster.secrets),
        configs: files(&cluster.configs),
        services: services.into_iter().cloned().map(ServiceView::from).collect(),
        queued: queue.iter().map(QueuedChangeView::from).collect(),
    };
    if view.services.is_empty() && view.networks.is_empty() {
        return Err(stack_not_found(stack));
    }
    if args.output == OutputFormat::Json {
        return invocation.printer.json(&view);
    }
    queue::print_notices(&queue, invocation);
    let printer = &mut invocation.printer;
    let format_service = |row: &ServiceView| {
        let ports = ls::format_endpoints(row);
        format!("{} ({}/{}) {} {ports}", row.name, row.running, row.desired, row.image)
            .trim_end()
            .to_owned()
    };
    let services: Vec<String> = view.services.iter().map(format_service).collect();
    let list = |names: &[String]| names.join(", ");
    let text = format_pairs(&[
        ("name", view.name.clone()),
        ("services", services.join("\n          ")),
        ("networks", list(&view.networks)),
        ("volumes", list(&view.volumes)),
        ("secrets", list(&view.secrets)),
        ("configs", list(&view.configs)),
    ]);
    printer.write_stdout(text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_count_mentions_paused_and_sleeping_services() {
        let describe = |paused, asleep| {
            StackView { running: 3, paused, asleep, ..StackView::default() }.describe_running()
        };
        assert_eq!(describe(0, 0), "3");
        assert_eq!(describe(0, 2), "3 (2 asleep)");
        assert_eq!(describe(1, 2), "3 (1 with a paused update, 2 asleep)");
    }
}
