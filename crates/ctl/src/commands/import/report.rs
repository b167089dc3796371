//! `import docker` without `--go`: reads Docker, writes the files, and reads them again as `stack deploy` would.

mod view;

use cluster_client::Error;
use cluster_compose::stack::{self, Stack, written_folders};
use cluster_compose::{Node, Problem};
use cluster_import::engine::Reader;
use cluster_import::moving::specs;
use cluster_import::{Application, Draft, Review, Snapshot, Swarm, files};

use self::view::ReportView;
use super::Args;
use crate::commands::stack::{Files, Project, check};
use crate::invocation::Invocation;
use crate::output::Format;

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let reader = Reader::open(args.host()?, invocation.global.timeout).await?;
    let docker = snapshot(&reader).await?;
    let all = cluster_import::applications(&docker, &args.dir);
    let view = ReportView::of(&reviewed(&docker, &all, args)?, &all, &docker, args);
    match args.output {
        Format::Json => invocation.printer.json(&view),
        Format::Table => invocation.printer.raw(view.text(args).as_bytes()),
    }
}

/// Reads what runs, writes the files and reads them again: all applications, or exactly the one that is named.
pub async fn applications(reader: &Reader, args: &Args) -> Result<Vec<Application>, Error> {
    let docker = snapshot(reader).await?;
    reviewed(&docker, &cluster_import::applications(&docker, &args.dir), args)
}

async fn snapshot(reader: &Reader) -> Result<Snapshot, Error> {
    let docker = Snapshot::read(reader).await?;
    match docker.swarm() {
        Swarm::Locked => Err(Error::refused("the Swarm is locked, so its services cannot be read")
            .hint("run `docker swarm unlock`, or run this on another manager")),
        Swarm::Unwell(state) => Err(Error::refused("the Swarm's services cannot be read")
            .cause(format!("the state of this node is: {state}"))
            .hint("run this on a manager that `docker node ls` shows as reachable")),
        Swarm::None | Swarm::Manager | Swarm::Worker(_) => Ok(docker),
    }
}

fn reviewed(
    docker: &Snapshot,
    all: &[Application],
    args: &Args,
) -> Result<Vec<Application>, Error> {
    let is_wanted = |it: &&Application| match &args.application {
        Some(name) => it.name == *name,
        None => !it.is_stopped() || files::has_moved(it),
    };
    let wanted: Vec<&Application> = all.iter().filter(is_wanted).collect();
    let is_worker = matches!(docker.swarm(), Swarm::Worker(_));
    if wanted.is_empty() && (is_worker || args.application.is_some()) {
        return Err(none_found(docker, all, args));
    }
    wanted.into_iter().map(|it| review(it.clone(), docker, all)).collect()
}

fn none_found(docker: &Snapshot, all: &[Application], args: &Args) -> Error {
    if let Swarm::Worker(managers) = docker.swarm() {
        let message =
            format!("{} is a worker of its Swarm, and cannot list services", docker.hostname());
        return Error::refused(message)
            .hint(format!("run this on a manager: {}", managers.join(", ")));
    }
    let name = args.application.as_deref().unwrap_or_default();
    let error = Error::refused(format!("Docker has no application `{name}`"));
    let names: Vec<&str> = all.iter().map(|it| it.name.as_str()).collect();
    match all.iter().find(|it| it.members.iter().any(|member| member.name == name)) {
        Some(owner) => {
            error.hint(format!("it is a part of `{}`, which moves as a whole", owner.name))
        }
        None if all.is_empty() => error.hint("it has no services and no containers"),
        None => error
            .hint(format!("it has {}", cluster_input::quote::shortened(&names.join(", "), 200))),
    }
}

fn review(
    mut application: Application,
    docker: &Snapshot,
    all: &[Application],
) -> Result<Application, Error> {
    // Its specs have lost replicas and ports, and so would a file that is written from them.
    let stopped = application.members.iter().find_map(|member| specs::stopped_by(&member.json));
    let elsewhere = stopped.filter(|_| !files::has_moved(&application)).map(str::to_owned);
    if let Some(folder) = elsewhere {
        application.files = vec![std::path::Path::new(&folder).join("move.json")];
        let message = "a move has stopped it on Docker; give the --dir of that move";
        Review::refuse(&mut application, message);
        return Ok(application);
    }
    let draft = Draft::of(&mut application, docker);
    let origin = files::provide(&mut application, &draft.root).map_err(|error| {
        Error::refused(format!("writing the Compose file in {}", application.folder.display()))
            .cause(error.to_string())
            .hint("name another folder with --dir")
    })?;
    // What Docker has of it now is what `--go` left there.
    if files::has_moved(&application) {
        return Ok(application);
    }
    match load(&mut application) {
        Ok(mut project) => {
            let root = project.loaded.root.clone();
            // `--go` imports them, however large they are.
            project.volumes = project.with_surroundings(|around| written_folders(&root, around));
            let unset = std::mem::take(&mut project.loaded.unset);
            let review = Review { docker, all, draft: &draft, origin: &origin, unset: &unset };
            review.judge(&mut application, &root, |root| read_checked(&project, root));
        }
        Err(error) => Review::refuse(&mut application, &told(error)),
    }
    Ok(application)
}

/// Reads a tree in the project's surroundings, with the checks that need no cluster.
fn read_checked(project: &Project, root: &Node) -> Result<Stack, Problem> {
    let stack = project.with_surroundings(|around| stack::read(root, around))?;
    check(&stack).map_err(|refusal| Problem::new(refusal.place, told(refusal.error)))?;
    Ok(stack)
}

fn load(application: &mut Application) -> Result<Project, Error> {
    let mut project = Files::of(application).read()?;
    Review::choose_profiles(application, &project.loaded.root);
    if !application.profiles.is_empty() {
        project = Files::of(application).read()?;
    }
    Ok(project)
}

fn told(error: Error) -> String {
    [error.message].into_iter().chain(error.causes).chain(error.hint).collect::<Vec<_>>().join("; ")
}
