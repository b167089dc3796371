//! `stack diff [STACK]`: shows the changes that a deploy would apply.

use std::collections::BTreeSet;

use cluster_client::Error;
use cluster_client::describe::diff::{FieldDifference, differences, table_rows};
use cluster_client::view::ServiceView;
use cluster_model::rights::UserRole;
use cluster_model::secrets::FileKind;
use cluster_pb::types::v1 as pb;
use cluster_values::safe_updates;
use cluster_wire::rights::MASK;
use cluster_wire::spec::{service_spec_from_pb, service_spec_to_pb};
use serde::Serialize;

use super::cluster_objects::{ClusterObjects, changed_configs, name_of, uncompared_secrets_notice};
use super::compare::{
    add_role_constraint, desired_spec, keeps_file_version, orphaned_services,
    validate_against_cluster,
};
use super::deploy::print_notices;
use super::files::{ComposeFileArgs, warn_if_missing};
use super::service_status::is_paused_by_failure;
use super::{build, protection, queue};
use crate::commands::service::routing;
use crate::invocation::Invocation;
use crate::output::{OutputFormat, Printer, Table};

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Changes nothing. `stack deploy --dry-run` shows which tasks would start, stop and move. Contents of \
                  secrets cannot be read, so a changed one is only seen by `stack deploy`."
)]
pub struct StackDiffArgs {
    #[command(flatten)]
    files: ComposeFileArgs,

    /// As with `stack deploy --build`: services that have both `build` and `image` get a built image; nothing is built
    #[arg(long)]
    build: bool,

    /// As with `stack deploy --prune`: services that the file does not have any more are removed
    #[arg(long)]
    prune: bool,

    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,
}

#[derive(Serialize)]
struct StackDiffView {
    stack: String,
    changes: Vec<ChangeView>,
}

#[derive(Serialize)]
struct ChangeView {
    /// The object's kind: `service`, `network`, `volume`, `secret` or `config`.
    kind: &'static str,
    name: String,
    /// One of `create`, `update`, `remove` and `leave`. `leave` marks a service that only `stack deploy --prune`
    /// removes.
    action: &'static str,
    /// The changed fields of an updated service or volume, or the routes of a new service.
    differences: Vec<FieldDifference>,
}

pub async fn run(args: &StackDiffArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let mut project = args.files.load_project()?;
    project.builds_images = args.build;
    Box::pin(args.files.branch.convert(&mut project, invocation)).await?;
    warn_if_missing(&project.to_stack_without_cluster()?.missing_prerequisites, invocation);
    let mut client = invocation.client()?;
    let cluster = ClusterObjects::read(&mut client, false).await?;
    args.files.reject_file_as_name(&cluster, invocation.global.compat)?;
    project.prunes_orphans = args.prune;
    project.set_cluster_objects(&cluster, invocation.global.compat);
    project.check_cluster_features(&mut client).await?;
    let mut stack = project.to_stack_with_notices(invocation)?;
    for member in &mut stack.services {
        add_role_constraint(member, &cluster);
    }
    build::assume_deployed_images(&mut stack, &cluster)
        .iter()
        .for_each(|line| invocation.printer.message(line));
    let volume_updates = protection::take_volume_updates(&mut stack, &cluster);
    validate_against_cluster(&stack, &cluster)?;
    print_notices(&stack, &cluster, &volume_updates, &mut client, invocation).await;
    queue::warn_about_queued(&mut client, &stack.name, invocation).await?;
    let mut changes = Vec::new();
    let mut has_masked_values = false;
    let mut record = |kind, name: &str, action, differences| {
        changes.push(ChangeView { kind, name: name.to_owned(), action, differences });
    };
    for network in &stack.networks {
        if cluster.networks.iter().all(|existing| existing.name != network.name) {
            record("network", &network.name, "create", Vec::new());
        }
    }
    for file in &stack.files {
        if cluster.secret_or_config(file.kind, &file.name).is_none() {
            record(file.kind.name(), &file.name, "create", Vec::new());
        }
    }
    let changed = changed_configs(&stack, &cluster, &mut client, &mut invocation.printer).await?;
    for (_, name) in &changed {
        record(FileKind::Config.name(), name, "update", Vec::new());
    }
    for update in &volume_updates {
        let changes = update.changes().into_iter();
        let differences =
            changes.map(|change| difference(change.field, change.from, change.to)).collect();
        record("volume", update.name(), "update", differences);
    }
    let changed = BTreeSet::from_iter(changed);
    let keeps_version = keeps_file_version(&stack, &cluster);
    for member in &stack.services {
        let existing = cluster.service(&member.spec.name);
        let spec = desired_spec(member, existing, |file_use| {
            !changed.contains(&(file_use.kind, file_use.name.clone())) && keeps_version(file_use)
        });
        let name = &member.spec.name;
        let old_routing = existing.and_then(|service| service.routing.as_ref());
        let route_diffs = routing::changes(name, old_routing, &member.routing).into_iter();
        let route_diffs =
            route_diffs.map(|change| difference(change.field, change.from, change.to));
        let Some(before) = existing.and_then(|service| service.spec.clone()) else {
            record("service", name, "create", route_diffs.collect());
            continue;
        };
        let mut differences = spec_differences(before, spec)?;
        differences.extend(route_diffs);
        if differences
            .iter()
            .any(|difference| difference.from.as_ref().is_some_and(|from| from == MASK))
            && (has_masked_values || is_masked_for_caller(&mut client).await)
        {
            has_masked_values |= remove_masked_variables(&mut differences);
        }
        if !differences.is_empty() {
            record("service", name, "update", differences);
        }
    }
    for service in orphaned_services(&stack, &cluster) {
        let action = if args.prune { "remove" } else { "leave" };
        record("service", name_of(service), action, Vec::new());
    }
    let view = StackDiffView { stack: stack.name.clone(), changes };
    let printer = &mut invocation.printer;
    uncompared_secrets_notice(&stack, &cluster).iter().for_each(|line| printer.message(line));
    if has_masked_values {
        printer.message(MASKED_NOTICE);
    }
    for service in
        cluster.stack_services(&stack.name).filter(|service| is_paused_by_failure(service))
    {
        let name = name_of(service);
        printer.message(&format!("warning: the last update of {name} has failed, so its tasks may not have the compared settings"));
    }
    if args.output == OutputFormat::Json {
        printer.json(&view)
    } else {
        print_table(view, has_masked_values, printer)
    }
}

fn spec_differences(
    before: pb::ServiceSpec,
    after: pb::ServiceSpec,
) -> Result<Vec<FieldDifference>, Error> {
    let [old_flags, new_flags] = [&before, &after].map(safe_updates::flags);
    let mut differences = differences(&spec_view(before), &spec_view(after))?;
    let changed_flags = old_flags.into_iter().zip(new_flags).filter(|(old, new)| old != new);
    differences.extend(changed_flags.map(|((name, old), (_, new))| {
        difference(&format!("update.{name}"), old.to_string(), new.to_string())
    }));
    Ok(differences)
}

const MASKED_NOTICE: &str =
    "notice: your role cannot read the values of variables, so they are not compared";

/// For a higher role, `***` is an ordinary value.
async fn is_masked_for_caller(client: &mut cluster_client::Client) -> bool {
    let caller = client.get_caller(cluster_pb::control::v1::GetCallerRequest {}).await;
    let role = caller.ok().and_then(|caller| caller.rights?.role.parse::<UserRole>().ok());
    role.is_none_or(|role| role < UserRole::Deployer)
}

/// Removes the variables that differ only because their stored value is masked, and returns whether there were any.
fn remove_masked_variables(differences: &mut Vec<FieldDifference>) -> bool {
    let count = differences.len();
    differences.retain(|difference| {
        difference.to.is_none() || difference.from.as_ref().is_none_or(|from| from != MASK)
    });
    differences.len() < count
}

fn print_table(view: StackDiffView, is_masked: bool, printer: &mut Printer) -> Result<(), Error> {
    if view.changes.is_empty() {
        printer.message(if is_masked {
            "all other settings match the file"
        } else {
            "the cluster matches the file"
        });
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

fn difference(field: &str, from: String, to: String) -> FieldDifference {
    let non_empty = |text: String| (!text.is_empty()).then(|| text.into());
    FieldDifference { field: field.to_owned(), from: non_empty(from), to: non_empty(to) }
}

/// Returns a view that contains only the spec, with defaults filled in.
fn spec_view(spec: pb::ServiceSpec) -> ServiceView {
    let spec = match service_spec_from_pb(spec.clone()) {
        Ok(decoded) => service_spec_to_pb(&decoded),
        Err(_) => spec,
    };
    let (ports, desired) = (spec.ports.clone(), spec.replicas);
    pb::Service { spec: Some(spec), ports, desired, ..Default::default() }.into()
}
