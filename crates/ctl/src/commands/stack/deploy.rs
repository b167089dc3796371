//! `stack deploy [STACK]`
//!
//! *Flow.* Everything is read and checked first. Then networks, secrets and configs are made, volumes are updated,
//! and the services follow, see `steps`.

mod left;
mod order;
mod steps;

use std::collections::BTreeMap;

use cluster_client::{Client, Error};
use cluster_compose::stack::{LABEL, Resolve, Stack, StoredFile};
use cluster_pb::control::v1 as control;
use cluster_pb::types::v1 as pb;
use cluster_values::secrets::kind_number;
use cluster_wire::Code;

use self::steps::Deploy;
use super::compare::{admit, gone, notices, place_by_role, refuse_ports_left_behind};
use super::files::{Files, refuse_missing};
use super::present::{Present, changed_configs, name_of, unseen_secrets};
use super::{build, forecast, protection, queue, routes, teardown};
use crate::commands::service::converge::Patience;
use crate::commands::service::dry_run::{self, DryRun};
use crate::flags;
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Changes only what differs from the file: the same file again restarts nothing. The managers start and \
                  update services after those that they depend on; if one fails, its dependents stay as they were. \
                  Ctrl-C and --detach only end the wait; `clusterctl stack cancel` withdraws what has not begun. \
                  Volumes and their data are never removed."
)]
pub struct Args {
    #[command(flatten)]
    files: Files,

    /// Build the images that the file says how to build, with this machine's Docker or Podman, and hand them to the
    /// workers
    #[arg(long)]
    build: bool,

    /// Remove services of the stack that the file does not have any more
    #[arg(long)]
    prune: bool,

    /// When to look up what an image's tag leads to: at each deploy, for a new or changed image, or never. A service's
    /// `pull_policy` may ask for less
    #[arg(long, value_name = "WHEN", default_value = "always", value_parser = flags::resolve())]
    resolve_image: Resolve,

    /// Send this machine's Docker logins for the images' registries to the workers that pull them
    #[arg(long)]
    with_registry_auth: bool,

    /// Even with --detach, wait until every service is created or updated, and fail if a dependency fails
    #[arg(
        long,
        env = "CLUSTERCTL_LEGACY_DEFAULTS",
        hide_env_values = true,
        value_parser = clap::builder::FalseyValueParser::new()
    )]
    wait_queued: bool,

    #[command(flatten)]
    dry_run: DryRun,

    #[command(flatten)]
    pub(super) patience: Patience,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let mut project = args.files.read()?;
    project.builds = args.build;
    // Mistakes in the file are told before anybody is asked.
    let missing = project.read_alone()?.missing;
    if !args.dry_run.dry_run {
        refuse_missing(&missing)?;
    }
    let mut client = invocation.client()?;
    let mut present = Present::read(&mut client, false).await?;
    project.prunes = args.prune;
    project.learn(&present);
    project.check_writable_secrets(&mut client).await?;
    let mut stack = project.stack(invocation)?;
    for member in &mut stack.services {
        if let Some(notice) = place_by_role(member, &present) {
            invocation.printer.say(&format!("notice: {notice}"));
        }
    }
    let updates = protection::take_updates(&mut stack, &present);
    admit(&stack, &present)?;
    if !args.prune {
        refuse_ports_left_behind(&stack, &present)?;
    }
    notices(&stack, &present).iter().for_each(|line| invocation.printer.say(line));
    protection::notices(&updates).iter().for_each(|line| invocation.printer.say(line));
    if args.dry_run.dry_run {
        unseen_secrets(&stack, &present).iter().for_each(|line| invocation.printer.say(line));
        queue::report_waiting(&mut client, &stack.name, invocation).await?;
        let changed = changed_configs(&stack, &present, &mut client).await?;
        let changes = forecast::all_changes(&stack, &present, &changed, args.prune);
        let routes = routes::changes(&stack, &present, args.prune);
        let volumes = updates.iter().flat_map(|update| update.changes()).collect();
        let plan = dry_run::Plan { changes, routes, volumes };
        dry_run::show_all(invocation, &mut client, &args.dry_run, plan).await?;
        return refuse_missing(&stack.missing);
    }
    // A Traefik that stays needs its files too.
    refuse_missing(&stack.missing)?;
    dry_run::refuse_invalid(&mut client, forecast::without_removals(&stack, &present)).await?;
    build::images(&mut stack, invocation).await?;
    // The later deploy wins. A change of the earlier one may have been made since the services were read.
    let withdrawn = queue::withdraw_all(&mut client, &stack.name).await?;
    if !withdrawn.is_empty() {
        present.reload_services(&mut client).await?;
    }
    for queued in withdrawn.iter().filter(|queued| queued.failure.is_empty()) {
        if stack.services.iter().all(|member| member.spec.name != queued.service) {
            let what = queue::untouched(&queued.service, !queued.creates);
            invocation
                .printer
                .say(&format!("notice: {what}: only an earlier deploy had queued it"));
        }
    }
    let gone: Vec<&pb::Service> = gone(&stack, &present).collect();
    if args.prune {
        Box::pin(teardown::remove_services(gone, &mut client, invocation)).await?;
    } else {
        for name in gone.into_iter().map(name_of) {
            let line = format!("notice: service {name} is not in the file; --prune removes it");
            invocation.printer.say(&line);
        }
    }
    make_networks(&stack, &mut present, &mut client, invocation).await?;
    let versions = store_files(&stack, &present, &mut client, invocation).await?;
    protection::apply(&updates, &args.patience, &mut client, invocation).await?;
    let mut deploy = Deploy::new(args, &stack, present, versions, client)?;
    deploy.write_all(invocation).await?;
    deploy.finish(invocation).await?;
    invocation.printer.data(&stack.name)
}

async fn make_networks(
    stack: &Stack,
    present: &mut Present,
    client: &mut Client,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    for request in &stack.networks {
        if present.networks.iter().any(|known| known.name == request.name) {
            continue;
        }
        match client.create_network(request.clone()).await {
            Ok(_) => invocation.printer.say(&format!("network {} is created", request.name)),
            // Another deploy was quicker, perhaps of another file.
            Err(error) if error.code == Some(Code::NameTaken) => {
                let request = control::ListNetworksRequest { stale: false };
                present.networks = client.list_networks(request).await?.networks;
                admit(stack, present)?;
            }
            Err(error) => {
                let message = format!("network {}: {error}", request.name);
                return Err(Error { message, ..error });
            }
        }
    }
    Ok(())
}

/// The versions that files have then. Services take them with their next update, not before.
async fn store_files(
    stack: &Stack,
    present: &Present,
    client: &mut Client,
    invocation: &mut Invocation,
) -> Result<BTreeMap<(i32, String), u32>, Error> {
    let mut versions = BTreeMap::new();
    for file in &stack.files {
        let StoredFile { kind, name, content, template, place } = file.clone();
        let (word, number) = (kind.name(), kind_number(kind));
        let explain =
            |error: Error| Error { message: format!("{place}: {word} {name}: {error}"), ..error };
        let known = present.file(kind, &name).and_then(|known| known.versions.last());
        if known.is_none() {
            let request = control::CreateFileRequest {
                kind: number,
                name: name.clone(),
                labels: [(LABEL.to_owned(), stack.name.clone())].into(),
                content: content.clone(),
                template,
            };
            match client.create_file(request).await {
                Ok(_) => {
                    invocation.printer.say(&format!("{word} {name} is created"));
                    versions.insert((number, name), 1);
                    continue;
                }
                // Another deploy was quicker, perhaps with another content.
                Err(error) if error.code == Some(Code::NameTaken) => {}
                Err(error) => return Err(explain(error)),
            }
        }
        let request = control::UpdateFileRequest {
            kind: number,
            name: name.clone(),
            content,
            keep_services: true,
        };
        let version = client.update_file(request).await.map_err(explain)?.version;
        if known != Some(&version) {
            invocation.printer.say(&format!("{word} {name} has a new version"));
        }
        versions.insert((number, name), version);
    }
    Ok(versions)
}
