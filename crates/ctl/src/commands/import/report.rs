//! `import docker` without `--go`: inspects Docker, writes the Compose files, and validates them as `stack deploy`
//! would. An *application* is a Swarm stack, a Compose project, or a standalone service or container.

mod view;

use cluster_client::Error;
use cluster_compose::stack::{self, Stack, writable_dir_volumes};
use cluster_compose::{ComposeError, YamlNode};
use cluster_import::engine::DockerReader;
use cluster_import::migration::specs;
use cluster_import::{
    Application, ComposeDraft, ComposeReview, DockerSnapshot, SwarmStatus, files,
};

use self::view::ReportView;
use super::ImportDockerArgs;
use crate::commands::stack::{ComposeFileArgs, ComposeProject, LoadError, validate_stack};
use crate::invocation::Invocation;
use crate::output::OutputFormat;

pub async fn run(args: &ImportDockerArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let reader = DockerReader::open(args.docker_endpoint()?, invocation.global.timeout).await?;
    let docker = read_docker_state(&reader).await?;
    let all_apps = cluster_import::group_applications(&docker, &args.dir);
    let view =
        ReportView::new(&write_selected_apps(&docker, &all_apps, args)?, &all_apps, &docker, args);
    match args.output {
        OutputFormat::Json => invocation.printer.json(&view),
        OutputFormat::Table => invocation.printer.write_stdout(view.to_text(args).as_bytes()),
    }
}

/// Inspects Docker, then writes and validates the Compose files of all applications, or only of the one that `args`
/// names.
pub async fn review_applications(
    reader: &DockerReader,
    args: &ImportDockerArgs,
) -> Result<Vec<Application>, Error> {
    let docker = read_docker_state(reader).await?;
    write_selected_apps(&docker, &cluster_import::group_applications(&docker, &args.dir), args)
}

async fn read_docker_state(reader: &DockerReader) -> Result<DockerSnapshot, Error> {
    let docker = DockerSnapshot::read(reader).await?;
    match docker.swarm_status() {
        SwarmStatus::Locked => {
            Err(Error::refused("the Swarm is locked, so its services cannot be read")
                .hint("run `docker swarm unlock`, or run this on another manager"))
        }
        SwarmStatus::Unhealthy(state) => Err(Error::refused("the Swarm's services cannot be read")
            .cause(format!("the state of this node is: {state}"))
            .hint("run this on a manager that `docker node ls` shows as reachable")),
        SwarmStatus::None | SwarmStatus::Manager | SwarmStatus::Worker(_) => Ok(docker),
    }
}

fn write_selected_apps(
    docker: &DockerSnapshot,
    all_apps: &[Application],
    args: &ImportDockerArgs,
) -> Result<Vec<Application>, Error> {
    let is_selected = |app: &&Application| match &args.application {
        Some(name) => app.name == *name,
        None => !app.is_stopped() || files::has_migration_started(app),
    };
    let selected: Vec<&Application> = all_apps.iter().filter(is_selected).collect();
    let is_worker = matches!(docker.swarm_status(), SwarmStatus::Worker(_));
    if selected.is_empty() && (is_worker || args.application.is_some()) {
        return Err(not_found_error(docker, all_apps, args));
    }
    selected.into_iter().map(|app| write_and_validate(app.clone(), docker, all_apps)).collect()
}

fn not_found_error(
    docker: &DockerSnapshot,
    all_apps: &[Application],
    args: &ImportDockerArgs,
) -> Error {
    if let SwarmStatus::Worker(managers) = docker.swarm_status() {
        let message =
            format!("{} is a worker of its Swarm, and cannot list services", docker.hostname());
        return Error::refused(message)
            .hint(format!("run this on a manager: {}", managers.join(", ")));
    }
    let name = args.application.as_deref().unwrap_or_default();
    let error = Error::refused(format!("Docker has no application `{name}`"));
    let names: Vec<&str> = all_apps.iter().map(|app| app.name.as_str()).collect();
    match all_apps.iter().find(|app| app.members.iter().any(|member| member.name == name)) {
        Some(owner) => {
            error.hint(format!("it is a part of `{}`, which moves as a whole", owner.name))
        }
        None if all_apps.is_empty() => error.hint("it has no services and no containers"),
        None => error.hint(format!(
            "it has {}",
            cluster_input::quote::truncate_with_ellipsis(&names.join(", "), 200)
        )),
    }
}

fn write_and_validate(
    mut application: Application,
    docker: &DockerSnapshot,
    all_apps: &[Application],
) -> Result<Application, Error> {
    // If an earlier migration (`--go`) ran with another `--dir`, it has removed the replicas and ports from the
    // application's specs on Docker. A Compose file that is generated from these specs would be incomplete, so an error
    // is recorded instead.
    let move_dir = application.members.iter().find_map(|member| specs::migration_dir(&member.json));
    let other_move_dir =
        move_dir.filter(|_| !files::has_migration_started(&application)).map(str::to_owned);
    if let Some(dir) = other_move_dir {
        application.files = vec![std::path::Path::new(&dir).join("move.json")];
        let message = "a move has stopped it on Docker; give the --dir of that move";
        ComposeReview::record_error(&mut application, message);
        return Ok(application);
    }
    let draft = ComposeDraft::from_application(&mut application, docker);
    let origin = files::prepare_files(&mut application, &draft.root).map_err(|error| {
        Error::refused(format!("writing the Compose file in {}", application.folder.display()))
            .cause(error.to_string())
            .hint("name another directory with --dir")
    })?;
    // The application has already moved into the cluster and is stopped on Docker, so there is nothing to review.
    if files::has_migration_started(&application) {
        return Ok(application);
    }
    match load_project(&mut application) {
        Ok(mut project) => {
            let root = project.loaded.root.clone();
            // `--go` imports the directories that services write to as volumes, regardless of their size.
            project.cluster_volumes =
                project.with_context(|context| writable_dir_volumes(&root, context));
            let unset_variables = std::mem::take(&mut project.loaded.unset_variables);
            let review = ComposeReview {
                docker,
                all_applications: all_apps,
                draft: &draft,
                origin: &origin,
                unset_variables: &unset_variables,
            };
            review.collect_findings(&mut application, &root, |root| {
                read_and_validate_stack(&project, root)
            });
        }
        Err(LoadError::InFile(error)) => ComposeReview::record_file_error(&mut application, &error),
        Err(LoadError::Other(error)) => {
            ComposeReview::record_error(&mut application, &flatten_error(error))
        }
    }
    Ok(application)
}

/// Reads a Compose document in the project's context, and runs the checks that need no cluster.
fn read_and_validate_stack(
    project: &ComposeProject,
    root: &YamlNode,
) -> Result<Stack, ComposeError> {
    let stack = project.with_context(|context| stack::read(root, context))?;
    validate_stack(&stack).map_err(|rejection| {
        ComposeError::new(rejection.location, flatten_error(*rejection.error))
            .with_key_path(format!("services.{}", rejection.service))
    })?;
    Ok(stack)
}

fn load_project(application: &mut Application) -> Result<ComposeProject, LoadError> {
    let mut project = ComposeFileArgs::from_application(application).load_project()?;
    ComposeReview::choose_profiles(application, &project.loaded.root);
    if !application.profiles.is_empty() {
        project = ComposeFileArgs::from_application(application).load_project()?;
    }
    Ok(project)
}

/// Joins an error's message, causes and hint into one line.
fn flatten_error(error: Error) -> String {
    [error.message].into_iter().chain(error.causes).chain(error.hint).collect::<Vec<_>>().join("; ")
}
