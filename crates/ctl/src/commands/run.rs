//! `run [-it] [--rm] [--like SERVICE] IMAGE [ARG]…`: runs a one-off program, such as a migration. The program runs as a
//! job, so it completes even if the CLI disconnects. With `-i` or `-t`, it starts only when the CLI attaches, uses the
//! CLI's standard streams, and terminates with the CLI.

use std::path::PathBuf;

use cluster_client::{Client, Error, Exit};
use cluster_compose::stack::STACK_LABEL;
use cluster_model::branch::{CONTAINER_LABEL, ORIGIN_LABEL};
use cluster_model::runtime::{USERNS_AUTO, USERNS_HOST};
use cluster_model::spec::ATTACHED_LABEL;
use cluster_pb::control::v1::{
    CreateServiceRequest, ExecStart, RemoveServiceRequest, WatchServiceRequest,
};
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::restart_policy::Condition;
use cluster_pb::types::v1::service_spec::Mode;
use cluster_values::mount::mount;
use cluster_values::shell_words::{ShellWords, split_words};
use cluster_wire::Code;
use cluster_wire::states::{HasState, ObservedState, is_terminal};
use tokio::signal::unix::SignalKind;

use super::exec;
use super::service::create::generate_name;
use super::service::registry::RegistryArgs;
use super::service::warnings::print_warnings;
use super::service::{converge, logs, warnings};
use crate::flags;
use crate::invocation::Invocation;
use crate::output::Printer;
use crate::signals::SignalListener;

/// Maximum number of consecutive retries after a watch fails.
const MAX_WATCH_RETRIES: u32 = 60;
const RETRY_DELAY: std::time::Duration = std::time::Duration::from_millis(500);
/// As in a shell, the exit code after a signal is this number plus the signal's.
const SIGNAL_EXIT_BASE: i32 = 128;
/// With `--rm`, the managers remove the finished service after this time, in case the CLI could not.
const FINISHED_JOB_TTL_MS: u64 = 3_600_000;

#[derive(Debug, clap::Args)]
#[command(
    override_usage = "clusterctl run [OPTIONS] IMAGE [ARG]...",
    after_help = "Prints the program's output and exits with its exit code. The program is not \
                  restarted if it fails, but it is if its node is lost. Ctrl-C stops it. With -i \
                  or -t, it gets standard input or a terminal, ends with this command, and leaves \
                  no log."
)]
pub struct RunArgs {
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
    #[arg(long, value_name = "COMMAND", value_parser = split_words, allow_hyphen_values = true)]
    entrypoint: Option<ShellWords>,

    /// User to run as: NAME|UID[:GROUP|GID]
    #[arg(long, short, value_name = "USER")]
    user: Option<String>,

    /// Working directory in the container
    #[arg(long, short, value_name = "DIR")]
    workdir: Option<String>,

    /// type=bind|volume|tmpfs,source=…,target=…[,readonly][,subpath=…][,nocopy][,per=slot|node|all][,size=20G][,volume-opt=KEY=VALUE][,tmpfs-size=…]
    #[arg(long, value_name = "MOUNT", value_parser = mount)]
    mount: Vec<pb::Mount>,

    /// Container runtime: builtin (default), runc, crun, runsc, or another one of the nodes
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    runtime: Option<String>,

    /// auto: root in the container is not root on the node; host (default): it is
    #[arg(long, value_name = "MODE", value_parser = [USERNS_AUTO, USERNS_HOST], hide_possible_values = true)]
    userns: Option<String>,

    #[command(flatten)]
    registry: RegistryArgs,
}

pub async fn run(args: &RunArgs, invocation: &mut Invocation) -> Result<i32, Error> {
    let terminal = exec::requested_terminal(args.interactive, args.tty)?;
    let mut client = invocation.client()?;
    let base_spec = match &args.like {
        Some(name) => converge::get_service(&mut client, name).await?.spec.unwrap_or_default(),
        None => pb::ServiceSpec::default(),
    };
    let mut input_warnings = Vec::new();
    let mut spec = build_spec(args, base_spec, &mut input_warnings)?;
    if let Some(stack) = spec.labels.get(STACK_LABEL).filter(|_| args.name.is_none())
        && (spec.labels.contains_key(ORIGIN_LABEL)
            || client.caller().await?.1.is_limited_to_stacks())
    {
        spec.name =
            format!("{}{}", name_prefix(stack), spec.name.rsplit('-').next().unwrap_or_default());
    }
    warnings::print_warnings(invocation, &input_warnings);
    args.registry.send_credentials(&mut client, &spec, invocation).await?;
    let name = spec.name.clone();
    let keep_tag = args.registry.no_resolve_image;
    let request = CreateServiceRequest { spec: Some(spec), keep_tag, ..Default::default() };
    let mut signals = SignalListener::listen()?;
    let created = client.create_service(request).await?;
    print_warnings(invocation, &created.warnings);
    let outcome = if args.is_attached() {
        let start = ExecStart { input: args.interactive, terminal, ..Default::default() };
        attach(invocation, &mut client, &created.id, start, &mut signals).await
    } else {
        tokio::select! {
            ended = follow_output(invocation, &mut client, &created.id) => ended,
            signal = signals.next() => Ok(RunOutcome::Interrupted(signal)),
        }
    };
    if args.rm || matches!(outcome, Ok(RunOutcome::Interrupted(_))) {
        client.remove_service(RemoveServiceRequest { service: created.id, version: None }).await?;
    }
    match outcome? {
        RunOutcome::Interrupted(signal) => Ok(SIGNAL_EXIT_BASE + signal.as_raw_value()),
        RunOutcome::Exited(code) => Ok(code),
        RunOutcome::NoExitCode(reason) => {
            Err(Error::refused(format!("{name} did not complete")).cause(reason))
        }
    }
}

/// Returns the beginning of the names of a deployer's jobs, which must begin with the name of their stack.
pub fn name_prefix(stack: &str) -> String {
    format!("{stack}_run--")
}

/// The result of running the program.
enum RunOutcome {
    Exited(i32),
    /// The task ended without an exit code, for this reason.
    NoExitCode(String),
    Interrupted(SignalKind),
}

impl From<pb::Task> for RunOutcome {
    fn from(task: pb::Task) -> Self {
        match task.exit_code {
            Some(code) => Self::Exited(code),
            None => {
                let reason = [task.error, task.message].into_iter().find(|text| !text.is_empty());
                Self::NoExitCode(reason.unwrap_or_else(|| format!("it is {}", task.observed_state)))
            }
        }
    }
}

/// Waits for the task, then starts its program attached to the CLI's standard streams. From then on, the
/// program receives the signals other than SIGHUP.
async fn attach(
    invocation: &mut Invocation,
    client: &mut Client,
    service: &str,
    start: ExecStart,
    signals: &mut SignalListener,
) -> Result<RunOutcome, Error> {
    let is_running_or_ended =
        |task: &pb::Task| task.is(ObservedState::Running) || is_terminal(task);
    let task = tokio::select! {
        task = wait_for_task(invocation, client, service, is_running_or_ended) => task?,
        signal = signals.next() => return Ok(RunOutcome::Interrupted(signal)),
    };
    if is_terminal(&task) {
        return Ok(task.into());
    }
    // `own_command` starts the task's own program instead of an additional process.
    let start = ExecStart { target: task.id, own_command: true, ..start };
    let hangup = async { while signals.next().await != SignalKind::hangup() {} };
    tokio::select! {
        code = exec::run_attached(start, invocation) => code.map(RunOutcome::Exited),
        () = hangup => Ok(RunOutcome::Interrupted(SignalKind::hangup())),
    }
}

impl RunArgs {
    /// Returns whether the program is attached to the CLI's standard streams.
    fn is_attached(&self) -> bool {
        self.interactive || self.tty
    }
}

fn build_spec(
    args: &RunArgs,
    base_spec: pb::ServiceSpec,
    input_warnings: &mut Vec<String>,
) -> Result<pb::ServiceSpec, Error> {
    let (image, command_args) = match args.image_and_args.as_slice() {
        [image, command_args @ ..] => (image.clone(), command_args.to_vec()),
        [] => return Err(Error::usage("IMAGE is missing")),
    };
    let mut task = base_spec.task.unwrap_or_default();
    let mut container = task.container.take().unwrap_or_default();
    let lookup_env = |key: &str| std::env::var(key).ok();
    let env = flags::build_environment(&args.env_file, &args.env, lookup_env, input_warnings)?;
    let env_key = |entry: &str| entry.split('=').next().unwrap_or_default().to_owned();
    container.env.retain(|entry| !env.iter().any(|new| env_key(new) == env_key(entry)));
    container.env.extend(env);
    container.mounts.retain(|old| !args.mount.iter().any(|new| new.target == old.target));
    container.mounts.extend(args.mount.iter().cloned());
    if let Some(runtime) = &args.runtime {
        runtime.clone_into(&mut container.options.get_or_insert_default().runtime);
    }
    if let Some(mode) = &args.userns {
        mode.clone_into(&mut container.options.get_or_insert_default().userns);
    }
    if let Some(options) = &mut container.options {
        options.image_digest = None;
        // The job joins the service's networks without its aliases, so that it receives none of the service's traffic.
        options.networks.iter_mut().for_each(|network| network.aliases.clear());
    }
    // The stack label lets the job resolve the services of the same stack by their short names.
    let stack_labels = [STACK_LABEL, ORIGIN_LABEL]
        .map(|key| Some((key.to_owned(), base_spec.labels.get(key)?.clone())));
    let attached_label = args.is_attached().then(|| (ATTACHED_LABEL.to_owned(), "true".to_owned()));
    let branch_label = container
        .labels
        .get(CONTAINER_LABEL.0)
        .map(|value| (CONTAINER_LABEL.0.to_owned(), value.clone()));
    let container = pb::ContainerSpec {
        args: command_args,
        user: args.user.clone().or(container.user),
        workdir: args.workdir.clone().or(container.workdir),
        // The service's entrypoint, hostname and container labels are not inherited.
        entrypoint: args.entrypoint.clone().map(|words| words.0).unwrap_or_default(),
        hostname: None,
        labels: attached_label.into_iter().chain(branch_label).collect(),
        ..container
    };
    let name = args.name.clone().unwrap_or_else(|| generate_name(&image));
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
    let ttl = args.rm.then_some(FINISHED_JOB_TTL_MS);
    Ok(pb::ServiceSpec {
        name,
        mode: Mode::ReplicatedJob.into(),
        replicas: 1,
        task: Some(task),
        job: Some(pb::JobPolicy { ttl_after_finished_ms: ttl, ..Default::default() }),
        priority: base_spec.priority,
        labels: stack_labels.into_iter().flatten().collect(),
        ..Default::default()
    })
}

/// Streams the program's output until it ends. If its node is lost, follows the replacement task.
async fn follow_output(
    invocation: &mut Invocation,
    client: &mut Client,
    service: &str,
) -> Result<RunOutcome, Error> {
    let mut lost_task_ids = Vec::new();
    loop {
        let task = wait_for_task(invocation, client, service, |task| {
            !lost_task_ids.contains(&task.id) && (task.started_at_ms > 0 || is_terminal(task))
        })
        .await?;
        if task.started_at_ms > 0 {
            logs::follow_task_logs(&task.id, invocation).await?;
        }
        let has_ended = |latest: &pb::Task| latest.id == task.id && is_terminal(latest);
        let final_task = self::wait_for_task(invocation, client, service, has_ended).await?;
        if !final_task.is(ObservedState::Lost) {
            return Ok(final_task.into());
        }
        let line =
            format!("notice: node {} was lost; it runs again elsewhere", final_task.node_name);
        invocation.printer.message(&line);
        lost_task_ids.push(final_task.id);
    }
}

/// Shows the progress of the image pull on a terminal, and clears it when the pull is done.
fn show_pull_progress(printer: &mut Printer, tasks: &[pb::Task]) {
    let is_preparing = |task: &&pb::Task| task.is(ObservedState::Preparing);
    let messages = tasks.iter().filter(is_preparing).map(|task| task.message.clone());
    let messages: Vec<String> = messages.filter(|message| !message.is_empty()).collect();
    if printer.can_redraw() && (printer.has_live_display() || !messages.is_empty()) {
        printer.draw(&messages);
    }
}

/// Prints why no node can take the task, unless that reason was `shown` last.
fn show_pending_reason(printer: &mut Printer, tasks: &[pb::Task], shown: &mut String) {
    let pending = tasks.iter().find(|task| task.is(ObservedState::Pending));
    if let Some(task) = pending.filter(|task| !task.message.is_empty() && task.message != *shown) {
        printer.message(&format!("notice: waiting for a node: {}", task.message));
        shown.clone_from(&task.message);
    }
}

/// Watches the service until one of its tasks satisfies `predicate`. Fails over to another manager if necessary.
async fn wait_for_task(
    invocation: &mut Invocation,
    client: &mut Client,
    service: &str,
    predicate: impl Fn(&pb::Task) -> bool,
) -> Result<pb::Task, Error> {
    let (mut failures, mut shown_reason) = (0, String::new());
    loop {
        let request = WatchServiceRequest { service: service.to_owned() };
        let error = match client.watch_service(request).await {
            Ok(mut changes) => loop {
                match changes.message().await {
                    Ok(Some(change)) => {
                        failures = 0;
                        show_pull_progress(&mut invocation.printer, &change.tasks);
                        show_pending_reason(
                            &mut invocation.printer,
                            &change.tasks,
                            &mut shown_reason,
                        );
                        if let Some(task) = change.tasks.into_iter().find(&predicate) {
                            return Ok(task);
                        }
                    }
                    // Either the service was removed or the manager is stopping. In the first case, the retry fails
                    // with `NotFound`.
                    Ok(None) => break Error::unreachable("the manager ended the watch"),
                    Err(status) => break Error::from_status(&status),
                }
            },
            Err(error) if error.code == Some(Code::NotFound) => {
                return Err(Error::refused("its service was removed meanwhile"));
            }
            Err(error) => error,
        };
        failures += 1;
        if error.exit != Exit::Unreachable || failures > MAX_WATCH_RETRIES {
            return Err(error);
        }
        client.leave_manager();
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::Cli;
    use crate::commands::Command;

    fn spec_from_args(cli_args: &[&str], base_spec: pb::ServiceSpec) -> pb::ServiceSpec {
        let line = ["clusterctl", "run"].iter().chain(cli_args);
        let Command::Run(args) = Cli::parse_from(line).command else { panic!("{cli_args:?}") };
        build_spec(&args, base_spec, &mut Vec::new()).expect("the spec is valid")
    }

    #[test]
    fn like_copies_settings_but_not_service_identity() {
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
        let labels = [(STACK_LABEL, "shop"), ("route", "web")]
            .map(|(key, value)| (key.into(), value.into()));
        let labels = labels.into();
        let base_spec =
            pb::ServiceSpec { replicas: 5, task: Some(task), labels, ..Default::default() };
        let cli_args = ["--rm", "--name", "m", "-e", "DB=b", "web:2", "migrate", "-v", "--rm"];
        let spec = spec_from_args(&cli_args, base_spec);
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
    fn interactive_and_tty_flags_set_attach_label() {
        let container = |cli_args: &[&str]| {
            spec_from_args(cli_args, pb::ServiceSpec::default()).task.unwrap().container.unwrap()
        };
        for flags in [&["-it"][..], &["-i"], &["--tty", "--rm"]] {
            let container = container(&[flags, &["-u", "web", "web:1", "sh", "-it"]].concat());
            assert!(container.labels.contains_key(ATTACHED_LABEL), "{flags:?}");
            assert_eq!(
                (container.args.join(" "), container.user.as_deref()),
                ("sh -it".into(), Some("web"))
            );
        }
        assert!(container(&["web:1"]).labels.is_empty());
    }
}
