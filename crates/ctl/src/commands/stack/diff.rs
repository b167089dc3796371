//! `stack diff [STACK]`

use std::collections::BTreeSet;

use cluster_client::Error;
use cluster_client::view::ServiceView;
use cluster_model::secrets::FileKind;
use cluster_pb::types::v1 as pb;
use cluster_wire::spec::{service_spec_from_pb, service_spec_to_pb};
use serde::Serialize;

use super::compare::{admit, gone, is_kept, notices, place_by_role, wanted};
use super::files::{Files, warn_of_missing};
use super::present::{Present, changed_configs, name_of, unseen_secrets};
use super::{protection, queue};
use crate::commands::service::diff::{Difference, differences, table_rows};
use crate::commands::service::routing;
use crate::invocation::Invocation;
use crate::output::{Format, Table};

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Changes nothing. `stack deploy --dry-run` shows which tasks would start, stop and move. Contents of \
                  secrets cannot be read, so a changed one is only seen by `stack deploy`."
)]
pub struct Args {
    #[command(flatten)]
    files: Files,

    /// As with `stack deploy --prune`: services that the file does not have any more are removed
    #[arg(long)]
    prune: bool,

    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: Format,
}

#[derive(Serialize)]
struct StackDiffView {
    stack: String,
    changes: Vec<ChangeView>,
}

#[derive(Serialize)]
struct ChangeView {
    /// service, network, volume, secret or config
    kind: &'static str,
    name: String,
    /// create, update, remove, or leave: `stack deploy --prune` removes it
    action: &'static str,
    /// Of a service or volume that is updated, and the routes of a new one.
    differences: Vec<Difference>,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let mut project = args.files.read()?;
    warn_of_missing(&project.read_alone()?.missing, invocation);
    let mut client = invocation.client()?;
    let present = Present::read(&mut client, false).await?;
    project.prunes = args.prune;
    project.learn(&present);
    project.check_writable_secrets(&mut client).await?;
    let mut stack = project.stack(invocation)?;
    for member in &mut stack.services {
        place_by_role(member, &present);
    }
    let updates = protection::take_updates(&mut stack, &present);
    admit(&stack, &present)?;
    notices(&stack, &present).iter().for_each(|line| invocation.printer.say(line));
    protection::notices(&updates).iter().for_each(|line| invocation.printer.say(line));
    queue::report_waiting(&mut client, &stack.name, invocation).await?;
    let mut changes = Vec::new();
    let mut note = |kind, name: &str, action, differences| {
        changes.push(ChangeView { kind, name: name.to_owned(), action, differences });
    };
    for network in &stack.networks {
        if present.networks.iter().all(|known| known.name != network.name) {
            note("network", &network.name, "create", Vec::new());
        }
    }
    for file in &stack.files {
        if present.file(file.kind, &file.name).is_none() {
            note(file.kind.name(), &file.name, "create", Vec::new());
        }
    }
    let changed = changed_configs(&stack, &present, &mut client).await?;
    for (_, name) in &changed {
        note(FileKind::Config.name(), name, "update", Vec::new());
    }
    for update in &updates {
        let changes = update.changes().into_iter();
        let differences = changes.map(|it| difference(it.field, it.from, it.to)).collect();
        note("volume", update.name(), "update", differences);
    }
    let changed = BTreeSet::from_iter(changed);
    let is_kept = is_kept(&stack, &present);
    for member in &stack.services {
        let existing = present.service(&member.spec.name);
        let spec = wanted(member, existing, |used| {
            !changed.contains(&(used.kind, used.name.clone())) && is_kept(used)
        });
        let name = &member.spec.name;
        let routed = existing.and_then(|service| service.routing.as_ref());
        let of_routes = routing::changes(name, routed, &member.routing).into_iter();
        let of_routes = of_routes.map(|it| difference(it.field, it.from, it.to));
        let Some(before) = existing.and_then(|service| service.spec.clone()) else {
            note("service", name, "create", of_routes.collect());
            continue;
        };
        let mut differences = differences(&view(before), &view(spec))?;
        differences.extend(of_routes);
        if !differences.is_empty() {
            note("service", name, "update", differences);
        }
    }
    for service in gone(&stack, &present) {
        let action = if args.prune { "remove" } else { "leave" };
        note("service", name_of(service), action, Vec::new());
    }
    let view = StackDiffView { stack: stack.name.clone(), changes };
    let printer = &mut invocation.printer;
    unseen_secrets(&stack, &present).iter().for_each(|line| printer.say(line));
    if args.output == Format::Json {
        return printer.json(&view);
    }
    if view.changes.is_empty() {
        printer.say("the cluster is as the file says");
        return Ok(());
    }
    let mut table = Table::new(["CHANGE", "OBJECT", "FIELD", "FROM", "TO"]);
    for ChangeView { kind, name, action, differences } in view.changes {
        let object = format!("{kind} {name}");
        if differences.is_empty() {
            table.row([action.to_owned(), object, String::new(), String::new(), String::new()]);
            continue;
        }
        for [field, from, to] in table_rows(differences) {
            table.row([action.to_owned(), object.clone(), field, from, to]);
        }
    }
    printer.table(&table)
}

fn difference(field: &str, from: String, to: String) -> Difference {
    let side = |text: String| (!text.is_empty()).then(|| text.into());
    Difference { field: field.to_owned(), from: side(from), to: side(to) }
}

/// The spec alone, with defaults written out.
fn view(spec: pb::ServiceSpec) -> ServiceView {
    let spec = match service_spec_from_pb(spec.clone()) {
        Ok(read) => service_spec_to_pb(&read),
        Err(_) => spec,
    };
    let (ports, desired) = (spec.ports.clone(), spec.replicas);
    pb::Service { spec: Some(spec), ports, desired, ..Default::default() }.into()
}
