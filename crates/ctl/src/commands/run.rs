//! `run [-it] [--rm] [--like SERVICE] IMAGE [ARG]…`: a program that runs once, such as a migration. A job
//! service underneath, so it runs to its end also when nobody looks any more. With `-i` or `-t` the program waits
//! for us, has our streams, and ends with us.

use std::path::PathBuf;

use cluster_client::{Client, Error, Exit};
use cluster_compose::stack::LABEL;
use cluster_model::spec::ATTENDED_LABEL;
use cluster_pb::control::v1::{
    CreateServiceRequest, ExecStart, RemoveServiceRequest, WatchServiceRequest,
};
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::restart_policy::Condition;
use cluster_pb::types::v1::service_spec::Mode;
use cluster_values::mount::mount;
use cluster_values::words::{Words, words};
use cluster_wire::Code;
use cluster_wire::states::{HasState, Observed, is_over};

use super::exec;
use super::service::create::name_for;
use super::service::registry::{RegistryArgs, warn};
use super::service::{converge, doubts, logs};
use crate::flags;
use crate::invocation::Invocation;
use crate::output::Printer;

/// So often in a row a manager may break a watch off.
const BREAKS_MAX: u32 = 60;
const RETRY_PAUSE: std::time::Duration = std::time::Duration::from_millis(500);
/// The exit code that shells use for Ctrl-C.
const INTERRUPTED: i32 = 130;
/// When the service goes if we cannot remove it ourselves.
const TTL_MS: u64 = 3_600_000;

#[derive(Debug, clap::Args)]
#[command(
    override_usage = "clusterctl run [OPTIONS] IMAGE [ARG]...",
    after_help = "Prints the program's output and exits with its exit code. The program is not \
                  restarted if it fails, but it is if its node is lost. Ctrl-C stops it. With -i \
                  or -t, it gets standard input or a terminal, ends with this command, and leaves \
                  no log."
)]
pub struct Args {
    /// The image, then the arguments that replace the image's own command
    #[arg(
        required = true,
        num_args = 1..,
        trailing_var_arg = true,
        value_names = ["IMAGE", "ARG"]
    )]
    image_and_args: Vec<String>,

    /// Pass standard input to the program
    #[arg(long, short)]
    interactive: bool,

    /// Run the program in a terminal; with --interactive, connect yours to it
    #[arg(long, short)]
    tty: bool,

    /// Take variables, mounts, user, limits and constraints from this service
    #[arg(long, value_name = "SERVICE")]
    like: Option<String>,

    /// Remove the service that was created for the program, with its log, when the program has
    /// ended
    #[arg(long)]
    rm: bool,

    /// Name of the service that is created for the program (default: derived from the image)
    #[arg(long, value_name = "NAME")]
    name: Option<String>,

    /// Environment variable; KEY alone takes the value from your environment
    #[arg(long, short, value_name = "KEY[=VALUE]")]
    env: Vec<String>,

    /// File with environment variables, one per line
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,

    /// Command that replaces the image's entrypoint, split as a shell would
    #[arg(long, value_name = "COMMAND", value_parser = words, allow_hyphen_values = true)]
    entrypoint: Option<Words>,

    /// User to run as: NAME|UID[:GROUP|GID]
    #[arg(long, short, value_name = "USER")]
    user: Option<String>,

    /// Working directory in the container
    #[arg(long, short, value_name = "FOLDER")]
    workdir: Option<String>,

    /// type=bind|volume|tmpfs,source=…,target=…[,readonly][,subpath=…][,nocopy][,per=slot|node|all][,size=20G][,volume-opt=KEY=VALUE][,tmpfs-size=…]
    #[arg(long, value_name = "MOUNT", value_parser = mount)]
    mount: Vec<pb::Mount>,

    #[command(flatten)]
    registry: RegistryArgs,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<i32, Error> {
    let terminal = exec::terminal(args.interactive, args.tty)?;
    let mut client = invocation.client()?;
    let like = match &args.like {
        Some(name) => converge::read(&mut client, name).await?.spec.unwrap_or_default(),
        None => pb::ServiceSpec::default(),
    };
    let mut doubts = Vec::new();
    let spec = build(args, like, &mut doubts)?;
    doubts::warn(invocation, &doubts);
    args.registry.hand_over(&mut client, &spec, invocation).await?;
    let name = spec.name.clone();
    let keep_tag = args.registry.no_resolve_image;
    let request = CreateServiceRequest { spec: Some(spec), keep_tag, ..Default::default() };
    let created = client.create_service(request).await?;
    warn(invocation, &created.warnings);
    let ended = if args.is_attended() {
        let start = ExecStart { input: args.interactive, terminal, ..Default::default() };
        attend(invocation, &mut client, &created.id, start).await
    } else {
        tokio::select! {
            ended = follow(invocation, &mut client, &created.id) => ended.map(Some),
            _ = tokio::signal::ctrl_c() => Ok(None),
        }
    };
    if args.rm || matches!(ended, Ok(None)) {
        client.remove_service(RemoveServiceRequest { service: created.id, version: None }).await?;
    }
    match ended? {
        None => Ok(INTERRUPTED),
        Some(Ended::Code(code)) => Ok(code),
        Some(Ended::Without(why)) => {
            Err(Error::refused(format!("{name} did not complete")).cause(why))
        }
    }
}

/// How the program ended.
enum Ended {
    Code(i32),
    /// Without a code of its own, for this reason.
    Without(String),
}

impl From<pb::Task> for Ended {
    fn from(task: pb::Task) -> Self {
        match task.exit_code {
            Some(code) => Self::Code(code),
            None => {
                let why = [task.error, task.message].into_iter().find(|text| !text.is_empty());
                Self::Without(why.unwrap_or_else(|| format!("it is {}", task.observed_state)))
            }
        }
    }
}

/// Runs the program that waits for us, on our streams; none when we were interrupted before.
async fn attend(
    invocation: &mut Invocation,
    client: &mut Client,
    service: &str,
    start: ExecStart,
) -> Result<Option<Ended>, Error> {
    let waits = |task: &pb::Task| task.is(Observed::Running) || is_over(task);
    let task = tokio::select! {
        task = task(invocation, client, service, waits) => task?,
        _ = tokio::signal::ctrl_c() => return Ok(None),
    };
    if is_over(&task) {
        return Ok(Some(task.into()));
    }
    let start = ExecStart { target: task.id, own_command: true, ..start };
    exec::join(start, invocation).await.map(|code| Some(Ended::Code(code)))
}

impl Args {
    /// The program runs on our streams.
    fn is_attended(&self) -> bool {
        self.interactive || self.tty
    }
}

fn build(
    args: &Args,
    like: pb::ServiceSpec,
    doubts: &mut Vec<String>,
) -> Result<pb::ServiceSpec, Error> {
    let (image, rest) = match args.image_and_args.as_slice() {
        [image, rest @ ..] => (image.clone(), rest.to_vec()),
        [] => return Err(Error::usage("IMAGE is missing")),
    };
    let mut task = like.task.unwrap_or_default();
    let mut container = task.container.take().unwrap_or_default();
    let own = |key: &str| std::env::var(key).ok();
    let env = flags::environment(&args.env_file, &args.env, own, doubts)?;
    let key = |entry: &str| entry.split('=').next().unwrap_or_default().to_owned();
    container.env.retain(|entry| !env.iter().any(|new| key(new) == key(entry)));
    container.env.extend(env);
    container.mounts.retain(|old| !args.mount.iter().any(|new| new.target == old.target));
    container.mounts.extend(args.mount.iter().cloned());
    if let Some(options) = &mut container.options {
        options.image_digest = None;
        // It finds others, and nobody takes it for the service.
        options.networks.iter_mut().for_each(|network| network.aliases.clear());
    }
    // By short names it finds those of the same stack.
    let stack = like.labels.get(LABEL).map(|stack| (LABEL.to_owned(), stack.clone()));
    let attended = args.is_attended().then(|| (ATTENDED_LABEL.to_owned(), "true".to_owned()));
    let container = pb::ContainerSpec {
        args: rest,
        user: args.user.clone().or(container.user),
        workdir: args.workdir.clone().or(container.workdir),
        // The service's own command, and what others know it by.
        entrypoint: args.entrypoint.clone().map(|words| words.0).unwrap_or_default(),
        hostname: None,
        labels: attended.into_iter().collect(),
        ..container
    };
    let name = args.name.clone().unwrap_or_else(|| name_for(&image));
    let task = pb::TaskSpec {
        container: Some(pb::ContainerSpec { image, ..container }),
        restart: Some(pb::RestartPolicy {
            condition: Condition::None.into(),
            ..Default::default()
        }),
        health: Some(pb::Health { ignore_image: true, ..Default::default() }),
        host_ports: Vec::new(),
        force_update: 0,
        max_per_node: 0,
        ..task
    };
    let ttl = args.rm.then_some(TTL_MS);
    Ok(pb::ServiceSpec {
        name,
        mode: Mode::ReplicatedJob.into(),
        replicas: 1,
        task: Some(task),
        job: Some(pb::JobPolicy { ttl_after_finished_ms: ttl, ..Default::default() }),
        priority: like.priority,
        labels: stack.into_iter().collect(),
        ..Default::default()
    })
}

/// Shows what the program writes.
async fn follow(
    invocation: &mut Invocation,
    client: &mut Client,
    service: &str,
) -> Result<Ended, Error> {
    let mut lost = Vec::new();
    loop {
        let task = task(invocation, client, service, |task| {
            !lost.contains(&task.id) && (task.started_at_ms > 0 || is_over(task))
        })
        .await?;
        if task.started_at_ms > 0 {
            logs::of_task(&task.id, invocation).await?;
        }
        let is_its_end = |now: &pb::Task| now.id == task.id && is_over(now);
        let ended = self::task(invocation, client, service, is_its_end).await?;
        if !ended.is(Observed::Lost) {
            return Ok(ended.into());
        }
        let line = format!("notice: node {} was lost; it runs again elsewhere", ended.node_name);
        invocation.printer.say(&line);
        lost.push(ended.id);
    }
}

/// How far a pull is, on a terminal, until it is done.
fn show_preparing(printer: &mut Printer, tasks: &[pb::Task]) {
    let prepares = |task: &&pb::Task| task.is(Observed::Preparing);
    let messages = tasks.iter().filter(prepares).map(|task| task.message.clone());
    let messages: Vec<String> = messages.filter(|message| !message.is_empty()).collect();
    if printer.is_live() && (printer.has_drawn() || !messages.is_empty()) {
        printer.draw(&messages);
    }
}

/// Waits for a task of the service, through any manager that responds.
async fn task(
    invocation: &mut Invocation,
    client: &mut Client,
    service: &str,
    is_wanted: impl Fn(&pb::Task) -> bool,
) -> Result<pb::Task, Error> {
    let mut breaks = 0;
    loop {
        let request = WatchServiceRequest { service: service.to_owned() };
        let error = match client.watch_service(request).await {
            Ok(mut changes) => loop {
                match changes.message().await {
                    Ok(Some(change)) => {
                        breaks = 0;
                        show_preparing(&mut invocation.printer, &change.tasks);
                        if let Some(task) = change.tasks.into_iter().find(&is_wanted) {
                            return Ok(task);
                        }
                    }
                    // The service was removed, or the manager is stopping: the next request shows which.
                    Ok(None) => break Error::unreachable("the manager ended the watch"),
                    Err(status) => break Error::from_status(&status),
                }
            },
            Err(error) if error.code == Some(Code::NotFound) => {
                return Err(Error::refused("its service was removed meanwhile"));
            }
            Err(error) => error,
        };
        breaks += 1;
        if error.exit != Exit::Unreachable || breaks > BREAKS_MAX {
            return Err(error);
        }
        client.leave_manager();
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::Cli;
    use crate::commands::Command;

    fn built(words: &[&str], like: pb::ServiceSpec) -> pb::ServiceSpec {
        let line = ["clusterctl", "run"].iter().chain(words);
        let Command::Run(args) = Cli::parse_from(line).command else { panic!("{words:?}") };
        build(&args, like, &mut Vec::new()).expect("a spec")
    }

    #[test]
    fn a_program_is_like_a_service_but_for_what_others_see() {
        let container = pb::ContainerSpec {
            image: "web:1".into(),
            entrypoint: vec!["/serve".into()],
            env: vec!["DB=a".into(), "KEEP=1".into()],
            user: Some("web".into()),
            labels: [("route".to_owned(), "web".to_owned())].into(),
            ..Default::default()
        };
        let task = pb::TaskSpec {
            container: Some(container),
            constraints: vec!["node.labels.zone==a".into()],
            health: Some(pb::Health::default()),
            ..Default::default()
        };
        let labels =
            [(LABEL, "shop"), ("route", "web")].map(|(key, value)| (key.into(), value.into()));
        let labels = labels.into();
        let like = pb::ServiceSpec { replicas: 5, task: Some(task), labels, ..Default::default() };
        let words = ["--rm", "--name", "m", "-e", "DB=b", "web:2", "migrate", "-v", "--rm"];
        let spec = built(&words, like);
        assert_eq!((spec.name.as_str(), spec.replicas, spec.mode()), ("m", 1, Mode::ReplicatedJob));
        assert_eq!(spec.labels.into_values().collect::<Vec<_>>(), ["shop"]);
        let task = spec.task.expect("a task");
        assert_eq!(task.constraints, ["node.labels.zone==a"]);
        assert_eq!(task.restart.expect("a policy").condition(), Condition::None);
        let container = task.container.expect("a container");
        assert_eq!((container.image.as_str(), container.user.as_deref()), ("web:2", Some("web")));
        assert_eq!(container.args, ["migrate", "-v", "--rm"]);
        assert_eq!(container.env, ["KEEP=1", "DB=b"]);
        assert!(container.labels.is_empty() && container.entrypoint.is_empty());
    }

    #[test]
    fn a_program_with_our_streams_waits_for_them() {
        let container = |words: &[&str]| {
            built(words, pb::ServiceSpec::default()).task.unwrap().container.unwrap()
        };
        for flags in [&["-it"][..], &["-i"], &["--tty", "--rm"]] {
            let container = container(&[flags, &["-u", "web", "web:1", "sh", "-it"]].concat());
            assert!(container.labels.contains_key(ATTENDED_LABEL), "{flags:?}");
            assert_eq!(
                (container.args.join(" "), container.user.as_deref()),
                ("sh -it".into(), Some("web"))
            );
        }
        assert!(container(&["web:1"]).labels.is_empty());
    }
}
