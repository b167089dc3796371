//! `stack ls|services|ps|inspect`

use std::collections::BTreeMap;

use cluster_client::Error;
use cluster_client::view::ServiceView;
use cluster_pb::control::v1::QueuedChange;
use cluster_pb::types::v1::Service;
use cluster_wire::states::{HasState, JobOutcome};
use serde::Serialize;

use super::present::{Present, is_of, stack_of, unknown};
use super::queue;
use crate::commands::service::{TaskList, in_order, ls};
use crate::filter::{Key, keep};
use crate::invocation::Invocation;
use crate::output::{Choice, Format, Show, Table, pairs};

#[derive(Debug, clap::Args)]
pub struct LsArgs {
    #[command(flatten)]
    choice: Choice,

    #[command(flatten)]
    show: Show,
}

#[derive(Debug, clap::Args)]
pub struct ServicesArgs {
    stack: String,

    #[command(flatten)]
    list: ls::Args,
}

#[derive(Debug, clap::Args)]
pub struct PsArgs {
    stack: String,

    #[command(flatten)]
    list: TaskList,
}

#[derive(Debug, clap::Args)]
pub struct InspectArgs {
    stack: String,

    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: Format,

    /// Read from any manager without asking the leader; the result may be slightly out of date
    #[arg(long)]
    stale: bool,
}

#[derive(Serialize)]
struct StackView {
    name: String,
    services: usize,
    /// Services with as many tasks as they should have.
    running: usize,
    /// Changes that wait for other services.
    queued: usize,
}

const KEYS: &[Key<StackView>] = &[("name", |row, name| row.name.starts_with(name))];

pub async fn ls(args: &LsArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    let services = client.all_services(args.show.stale).await?;
    let mut queue = client.queued_changes(args.show.stale).await?;
    queue.retain(|queued| queued.failure.is_empty() && !queued.stack.is_empty());
    // Each is a stack's name, and what it adds to its services, its running ones and its queued changes.
    let existing = services
        .iter()
        .filter_map(|service| Some((stack_of(service)?, true, is_complete(service), false)));
    let coming = queue.iter().map(|queued| (&*queued.stack, queued.creates, false, true));
    let mut stacks: BTreeMap<&str, StackView> = BTreeMap::new();
    for (name, is_service, is_running, is_queued) in existing.chain(coming) {
        let empty = || StackView { name: name.to_owned(), services: 0, running: 0, queued: 0 };
        let stack = stacks.entry(name).or_insert_with(empty);
        stack.services += usize::from(is_service);
        stack.running += usize::from(is_running);
        stack.queued += usize::from(is_queued);
    }
    let mut rows: Vec<StackView> = stacks.into_values().collect();
    keep(&mut rows, &args.choice.filter, KEYS)?;
    let printer = &mut invocation.printer;
    if args.show.quiet {
        return rows.iter().try_for_each(|row| printer.data(&row.name));
    }
    if args.show.output == Format::Json {
        return printer.json(&rows);
    }
    let mut table = Table::new(["NAME", "SERVICES", "RUNNING", "QUEUED"]);
    for row in rows {
        table.row([
            row.name,
            row.services.to_string(),
            row.running.to_string(),
            row.queued.to_string(),
        ]);
    }
    printer.listing(&table, args.choice.format.as_ref())
}

pub fn is_complete(service: &Service) -> bool {
    match &service.run {
        Some(run) => run.is(JobOutcome::Succeeded),
        None => service.running + service.completed >= service.desired && service.outdated == 0,
    }
}

/// The services of a stack that there is.
async fn members(
    stack: &str,
    stale: bool,
    invocation: &mut Invocation,
) -> Result<Vec<Service>, Error> {
    let mut client = invocation.client()?;
    let mut services = client.all_services(stale).await?;
    services.retain(|service| stack_of(service) == Some(stack));
    let queue = queue::of_stack(&mut client, stack, stale).await?;
    queue::report(&queue, invocation);
    match services.is_empty() && queue.is_empty() {
        true => Err(unknown(stack)),
        false => Ok(services),
    }
}

pub async fn services(args: &ServicesArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let services = members(&args.stack, args.list.show.stale, invocation).await?;
    args.list.print(services, invocation)
}

pub async fn ps(args: &PsArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let services = members(&args.stack, args.list.show.stale, invocation).await?;
    let mut client = invocation.client()?;
    let mut rows = Vec::new();
    for service in services {
        let tasks = client.all_tasks(&service.id, "", args.list.show.stale).await?;
        rows.extend(in_order(tasks));
    }
    args.list.print(rows, invocation)
}

#[derive(Serialize)]
struct WholeView {
    name: String,
    services: Vec<ServiceView>,
    networks: Vec<String>,
    volumes: Vec<String>,
    secrets: Vec<String>,
    configs: Vec<String>,
    queued: Vec<QueuedView>,
}

/// A change that waits for other services, or was given up.
#[derive(Serialize)]
struct QueuedView {
    service: String,
    waits_for: Vec<String>,
    failure: Option<String>,
}

impl From<&QueuedChange> for QueuedView {
    fn from(queued: &QueuedChange) -> Self {
        Self {
            service: queued.service.clone(),
            waits_for: queued.waits_for.iter().map(|other| other.service.clone()).collect(),
            failure: Some(queued.failure.clone()).filter(|failure| !failure.is_empty()),
        }
    }
}

pub async fn inspect(args: &InspectArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let (mut client, stack) = (invocation.client()?, args.stack.as_str());
    let present = Present::read(&mut client, args.stale).await?;
    let queue = queue::of_stack(&mut client, stack, args.stale).await?;
    let services: Vec<&Service> = present.of_stack(stack).collect();
    let networks =
        present.networks.iter().filter(|one| is_of(stack, &one.labels)).map(|one| one.name.clone());
    let volumes = present
        .volumes
        .iter()
        .filter(|one| one.spec.as_ref().is_some_and(|spec| is_of(stack, &spec.labels)));
    let files = |files: &[cluster_pb::control::v1::StoredFile]| {
        files
            .iter()
            .filter(|one| is_of(stack, &one.labels))
            .map(|one| one.name.clone())
            .collect::<Vec<_>>()
    };
    let view = WholeView {
        name: stack.to_owned(),
        networks: networks.collect(),
        volumes: volumes.map(|volume| volume.name.clone()).collect(),
        secrets: files(&present.secrets),
        configs: files(&present.configs),
        services: services.into_iter().cloned().map(ServiceView::from).collect(),
        queued: queue.iter().map(QueuedView::from).collect(),
    };
    if view.services.is_empty() && view.networks.is_empty() {
        return Err(unknown(stack));
    }
    if args.output == Format::Json {
        return invocation.printer.json(&view);
    }
    queue::report(&queue, invocation);
    let printer = &mut invocation.printer;
    let service = |row: &ServiceView| {
        let ports = ls::ways_in(row);
        format!("{} ({}/{}) {} {ports}", row.name, row.running, row.desired, row.image)
            .trim_end()
            .to_owned()
    };
    let services: Vec<String> = view.services.iter().map(service).collect();
    let list = |names: &[String]| names.join(", ");
    let text = pairs(&[
        ("name", view.name.clone()),
        ("services", services.join("\n          ")),
        ("networks", list(&view.networks)),
        ("volumes", list(&view.volumes)),
        ("secrets", list(&view.secrets)),
        ("configs", list(&view.configs)),
    ]);
    printer.raw(text.as_bytes())
}
