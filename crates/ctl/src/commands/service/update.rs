//! `service update [OPTIONS] SERVICE`: read, change what was asked, write back against the version
//! that was read. A version that moved on meanwhile is an error (E0105), never overwritten.

mod lists;

use std::path::PathBuf;

use cluster_client::Error;
use cluster_model::secrets::FileKind;
use cluster_pb::control::v1::forecast_request::Change;
use cluster_pb::control::v1::{FileData, UpdateServiceRequest};
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::service_spec::Mode;
use cluster_values::secrets::kind_number;
use cluster_values::words::{Words, words};

use super::converge::{self, Goal, Patience};
use super::dry_run::{self, DryRun, Plan};
use super::options::{self, UpdateFlags, drop_unset};
use super::registry::RegistryArgs;
use super::routing::{self, RouteLists};
use super::settings::{GROUPS, Settings};
use super::steer::{self, Steer};
use super::version::Expected;
use super::{check, doubts, order, scale};
use crate::flags::secret_content;
use crate::invocation::Invocation;
use crate::machines::check_roles;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "If the change affects what tasks run, they are replaced under the update policy \
                        (--update-…). Waits until that is done; Ctrl-C detaches. Exits with code 1 \
                        and the reason if the update is paused or rolled back. Without any change, \
                        a paused update is resumed. An empty value, as in --user '', resets a \
                        text, a check, or a duration whose help says so; 0 removes a limit."
)]
pub struct Args {
    /// Name, id, or at least its first six characters
    service: String,

    #[command(flatten)]
    change: Content,

    #[command(flatten)]
    lists: lists::Lists,

    #[command(flatten)]
    settings: Settings<UpdateFlags>,

    #[command(flatten)]
    wishes: lists::WishLists,

    #[command(flatten)]
    routes: RouteLists,

    #[command(flatten)]
    steering: Steering,

    #[command(flatten)]
    expected: Expected,

    #[command(flatten)]
    registry: RegistryArgs,

    #[command(flatten)]
    dry_run: DryRun,

    #[command(flatten)]
    patience: Patience,
}

#[derive(Clone, Debug, clap::Args)]
struct Content {
    /// New image
    #[arg(long, value_name = "IMAGE")]
    image: Option<String>,

    /// Arguments that replace the image's command, split as a shell would
    #[arg(long, value_name = "ARGS", value_parser = words, allow_hyphen_values = true)]
    args: Option<Words>,

    /// Store a new version of a config in one atomic step with this update
    #[arg(long, value_name = "CONFIG=FILE", value_parser = data)]
    config_data: Vec<(String, PathBuf)>,

    /// Store a new version of a secret in one atomic step with this update
    #[arg(long, value_name = "SECRET=FILE", value_parser = data)]
    secret_data: Vec<(String, PathBuf)>,

    /// Replace all tasks even if nothing else changes
    #[arg(long)]
    force: bool,
}

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Pause and resume")]
struct Steering {
    /// Pause the update; slots that are already updated stay updated
    #[arg(
        long,
        conflicts_with_all = GROUPS,
        conflicts_with_all = ["Content", "Lists", options::GROUP, "WishLists", "RouteLists", "DryRun", "Expected", "resume"]
    )]
    pause: bool,

    /// Resume a paused update
    #[arg(
        long,
        conflicts_with_all = GROUPS,
        conflicts_with_all = ["Content", "Lists", options::GROUP, "WishLists", "RouteLists", "DryRun", "Expected"]
    )]
    resume: bool,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    if args.steering.pause {
        return steer::run(invocation, &args.service, Steer::Pause, &args.patience).await;
    }
    if args.steering.resume {
        return steer::run(invocation, &args.service, Steer::Resume, &args.patience).await;
    }
    let mut client = invocation.client()?;
    let service = converge::read(&mut client, &args.service).await?;
    args.expected.check(&service)?;
    let before = service.spec.clone().unwrap_or_default();
    let mut spec = before.clone();
    change(&mut spec, args)?;
    order::keep(&mut spec, &before);
    let mut routed = service.routing.clone().unwrap_or_default();
    args.routes.apply(&mut routed.routes)?;
    routed.scaling = args.settings.scaling(routed.scaling)?;
    let routing = routing::if_changed(service.routing.as_ref(), &routed);
    check_roles(Some(&before), &spec, &mut client).await?;
    let file_data = new_contents(&mut spec, &args.change, invocation)?;
    // A tag may lead to something new by now, though it is the same text.
    let asks_for_nothing =
        args.change.image.is_none() && routing.is_none() && check::is_same(&before, &spec);
    if asks_for_nothing && is_paused(&service) && !args.dry_run.dry_run {
        let line = "notice: the paused update was resumed; nothing else was changed";
        invocation.printer.say(line);
        return steer::run(invocation, &args.service, Steer::Resume, &args.patience).await;
    }
    check::changed(&before, &spec)?;
    check::routed(check::Verb::Update, &spec, &routed)?;
    doubts::warn(invocation, &doubts::templates(&before, &spec));
    doubts::warn(invocation, &super::docker_socket::doubts(&before, &spec));
    doubts::warn(invocation, &scale::empty::slots(&mut client, &before, &spec).await);
    // Present though empty: absent would leave the options as they are.
    let container = spec.task.get_or_insert_default().container.get_or_insert_default();
    container.options.get_or_insert_default();
    let request = UpdateServiceRequest {
        id: service.id.clone(),
        version: service.version,
        spec: Some(spec.clone()),
        remove_tasks: Vec::new(),
        look_up_tag: args.change.image.is_some(),
        keep_tag: args.registry.no_resolve_image,
        file_data,
        after: Vec::new(),
        routing,
    };
    let explain = |error| check::explain(check::Verb::Update, &spec, error);
    if args.dry_run.dry_run {
        let routes = routing::changes(&spec.name, service.routing.as_ref(), &routed);
        let plan = Plan { changes: vec![Change::Update(request)], routes, ..Plan::default() };
        return dry_run::show_all(invocation, &mut client, &args.dry_run, plan)
            .await
            .map_err(explain);
    }
    args.registry.hand_over(&mut client, &spec, invocation).await?;
    let updated = client.update_service(request).await.map_err(explain)?;
    invocation.printer.data(&service.id)?;
    let goal = Goal::changed(&service, updated.version).with_warnings(updated.warnings);
    converge::wait(invocation, &mut client, &goal.with_routes(&routed), &args.patience).await
}

/// `CONFIG=FILE`.
fn data(text: &str) -> Result<(String, PathBuf), String> {
    let parted = text.split_once('=').filter(|(name, file)| !name.is_empty() && !file.is_empty());
    let (name, file) = parted.ok_or("write for example app.conf=./app.conf")?;
    Ok((name.to_owned(), file.into()))
}

/// New versions for this service. It has to use them already.
fn new_contents(
    spec: &mut pb::ServiceSpec,
    args: &Content,
    invocation: &mut Invocation,
) -> Result<Vec<FileData>, Error> {
    let configs = args.config_data.iter().map(|data| (FileKind::Config, data));
    let secrets = args.secret_data.iter().map(|data| (FileKind::Secret, data));
    let container = spec.task.get_or_insert_default().container.get_or_insert_default();
    let options = container.options.get_or_insert_default();
    let mut contents = Vec::new();
    for (kind, (name, path)) in configs.chain(secrets) {
        let number = kind_number(kind);
        let mut is_used = false;
        for using in &mut options.files {
            if using.kind == number && using.name == *name {
                (using.version, using.pinned, is_used) = (0, false, true);
            }
        }
        if !is_used {
            let kind = kind.name();
            return Err(Error::usage(format!(
                "--{kind}-data: the service does not use {kind} `{name}`"
            ))
            .hint(format!("`--{kind}-add {name}` gives it to the service")));
        }
        let content = secret_content(kind, path, &mut invocation.printer)?;
        contents.push(FileData { kind: number, name: name.clone(), content });
    }
    Ok(contents)
}

fn is_paused(service: &pb::Service) -> bool {
    service.rollout.as_ref().is_some_and(cluster_wire::states::is_paused)
}

fn change(spec: &mut pb::ServiceSpec, args: &Args) -> Result<(), Error> {
    args.settings.apply(spec)?;
    args.lists.apply(spec)?;
    let is_job = matches!(spec.mode(), Mode::ReplicatedJob | Mode::GlobalJob);
    let task = spec.task.get_or_insert_default();
    args.wishes.apply(task)?;
    if args.change.force {
        task.force_update += 1;
    }
    let container = task.container.get_or_insert_default();
    if args.change.force {
        // A new run of a job has what its secrets and configs are by now.
        if is_job && let Some(options) = &mut container.options {
            options
                .files
                .iter_mut()
                .filter(|using| !using.pinned)
                .for_each(|using| using.version = 0);
        }
    }
    args.settings.options.apply(container)?;
    drop_unset(container);
    if let Some(image) = &args.change.image {
        container.image.clone_from(image);
    }
    if let Some(words) = &args.change.args {
        container.args.clone_from(&words.0);
    }
    Ok(())
}

#[cfg(test)]
mod tests;
