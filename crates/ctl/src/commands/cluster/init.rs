//! `cluster init --ssh USER@HOST… [--workers USER@HOST…]`
//!
//! Each step runs a command from the host's installed packages through the `ssh` binary, with the user's SSH
//! configuration. Every step is idempotent, so the whole command can be repeated. Tokens are passed on standard input,
//! because every user of a host can read command lines.

use std::ffi::OsString;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::process::Stdio;
use std::time::Duration;

use cluster_client::contexts::Store;
use cluster_client::{Client, Error};
use cluster_identity::Context;
use cluster_input::quote::{one_line, truncate_with_ellipsis};
use cluster_pb::control::v1::{GetClusterRequest, GetTokenRequest};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::invocation::Invocation;

/// Timeout for one step on one host. The remote commands have shorter timeouts of their own.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);
const ADMIN_CONTEXT_PATH: &str = "/var/lib/cluster-manager/admin.json";
/// The exit code with which ssh reports its own failures.
const SSH_FAILED: i32 = 255;
const COMMAND_NOT_FOUND: i32 = 127;

#[derive(Debug, clap::Args)]
pub struct ClusterInitArgs {
    /// Machines that become managers, as ssh names them; the first one creates the cluster. Use
    /// one, three or five: three managers tolerate the loss of one
    #[arg(long, required = true, num_args = 1.., value_name = "USER@HOST", value_delimiter = ',', value_parser = parse_host)]
    ssh: Vec<String>,

    /// Machines that become workers
    #[arg(long, num_args = 1.., value_name = "USER@HOST", value_delimiter = ',', value_parser = parse_host)]
    workers: Vec<String>,

    /// Name of the new cluster, and of its context here
    #[arg(long, value_name = "NAME", default_value = "cluster")]
    cluster_name: String,

    /// Address at which others reach the first manager, if that machine has several
    #[arg(long, value_name = "IP[:PORT]")]
    advertise: Option<String>,

    /// Ignore a failure of this preflight check; may be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    ignore_preflight: Vec<String>,

    /// The ssh program
    #[arg(long, value_name = "PROGRAM", default_value = "ssh", hide = true)]
    ssh_program: OsString,
}

/// Parses an SSH destination. A leading dash is rejected, because ssh would read it as an option.
fn parse_host(text: &str) -> Result<String, String> {
    match text {
        "" => Err("a host is needed".to_owned()),
        text if text.starts_with('-')
            || text.chars().any(|c| c.is_whitespace() || c.is_control()) =>
        {
            Err("use USER@HOST, or a host of your ssh configuration".to_owned())
        }
        text => Ok(text.to_owned()),
    }
}

pub async fn run(args: &ClusterInitArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let [first_host, other_managers @ ..] = args.ssh.as_slice() else {
        return Err(Error::usage("--ssh names no machine"));
    };
    let mut completed_steps = Vec::new();
    let mut admin_context = bootstrap(args, first_host, invocation).await?;
    completed_steps.push(format!("{first_host} is the first manager"));
    for (role, hosts) in [("manager", other_managers), ("worker", args.workers.as_slice())] {
        for host in hosts {
            let join_result = join(args, &admin_context, role, host, invocation).await;
            join_result.map_err(|error| with_completed_steps(error, &completed_steps))?;
            completed_steps.push(format!("{host} is a {role}"));
        }
        if role == "manager" {
            // The first manager's context lists only that manager. Save all addresses, so that the context still works
            // if that manager is lost.
            let addresses = manager_addresses(&admin_context, invocation)
                .await
                .map_err(|error| with_completed_steps(error, &completed_steps))?;
            admin_context.managers = addresses;
            Store::of_user()?.save(&admin_context, false)?;
        }
    }
    invocation.printer.message(&format!(
        "done: {} managers, {} workers; `{}` is the current context",
        args.ssh.len(),
        args.workers.len(),
        admin_context.name
    ));
    invocation.printer.print_line(&admin_context.cluster_id)
}

/// Adds the completed steps to `error`, and a hint on how to resume.
fn with_completed_steps(mut error: Error, completed_steps: &[String]) -> Error {
    error.causes.push(format!("so far: {}", completed_steps.join(", ")));
    error.hint("fix this, then run the same command again: it resumes from here")
}

/// Creates the cluster on the first manager, and imports its admin context as the current context.
async fn bootstrap(
    args: &ClusterInitArgs,
    first_host: &str,
    invocation: &mut Invocation,
) -> Result<Context, Error> {
    invocation.printer.message(&format!("{first_host}: creating the cluster"));
    let mut argv = vec!["cluster-manager", "init", "--quiet", "--cluster-name", &args.cluster_name];
    if let Some(advertise) = &args.advertise {
        argv.extend(["--advertise", advertise]);
    }
    let ignored_checks = args.ignore_preflight.join(",");
    if !ignored_checks.is_empty() {
        argv.extend(["--ignore-preflight", &ignored_checks]);
    }
    run_remote(args, first_host, &argv, None).await?;
    invocation.printer.message(&format!("{first_host}: fetching the context"));
    let context_json = run_remote(args, first_host, &["cat", ADMIN_CONTEXT_PATH], None).await?;
    let dir = create_temp_dir()?;
    let path = dir.path().join("admin.json");
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
    file.and_then(|mut file| file.write_all(context_json.as_bytes()))
        .map_err(|error| Error::refused("storing the context").cause(error.to_string()))?;
    let context = cluster_client::contexts::load(&path)?;
    let store = Store::of_user()?;
    store.save(&context, false).map_err(|error| {
        error.hint(format!(
            "`clusterctl context rm {}` removes the other one; then run the same command again",
            context.name
        ))
    })?;
    store.set_current(&context.name)?;
    Ok(context)
}

/// Creates a temporary directory, which is removed on drop.
fn create_temp_dir() -> Result<tempfile::TempDir, Error> {
    tempfile::tempdir()
        .map_err(|error| Error::refused("creating a folder").cause(error.to_string()))
}

async fn join(
    args: &ClusterInitArgs,
    admin_context: &Context,
    role: &'static str,
    host: &str,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    invocation.printer.message(&format!("{host}: joining as a {role}"));
    let mut client = Client::new(admin_context, invocation.global.timeout)?;
    let request = GetTokenRequest { role: role.to_owned(), rotate: false };
    let token = client.get_token(request).await?.token;
    let managers = manager_addresses(admin_context, invocation).await?;
    let program = format!("cluster-{role}");
    let mut argv = vec![program.as_str(), "join", "--token", "-"];
    let ignored_checks = args.ignore_preflight.join(",");
    if !ignored_checks.is_empty() {
        argv.extend(["--ignore-preflight", &ignored_checks]);
    }
    argv.extend(managers.iter().map(String::as_str));
    run_remote(args, host, &argv, Some(token.as_str())).await.map(drop)
}

/// Returns the addresses of all managers.
async fn manager_addresses(
    admin_context: &Context,
    invocation: &Invocation,
) -> Result<Vec<String>, Error> {
    let mut client = Client::new(admin_context, invocation.global.timeout)?;
    let response =
        client.get_cluster(GetClusterRequest { stale: true, ..Default::default() }).await?;
    Ok(response.managers.into_iter().map(|manager| manager.address).collect())
}

/// Runs a command as root on `host`, and returns its stdout.
async fn run_remote(
    args: &ClusterInitArgs,
    host: &str,
    argv: &[&str],
    stdin_text: Option<&str>,
) -> Result<String, Error> {
    let result = tokio::time::timeout(STEP_TIMEOUT, run_ssh(args, host, argv, stdin_text)).await;
    let timed_out =
        |_| Error::timed_out(format!("{host}: did not finish within {} s", STEP_TIMEOUT.as_secs()));
    let (code, stdout, stderr) = result.map_err(timed_out)??;
    if code == 0 {
        return Ok(stdout);
    }
    let message = format!("{host}: `{} {}` failed", argv[0], argv.get(1).unwrap_or(&""));
    let mut error = match code {
        SSH_FAILED => Error::unreachable(format!("{host}: ssh failed")),
        _ => Error::refused(message),
    };
    error.causes =
        stderr.lines().map(|line| truncate_with_ellipsis(&one_line(line), 300)).collect();
    Err(match code {
        SSH_FAILED => error.hint(format!(
            "`ssh {host} true` must work without a prompt: set up a key or an agent, and accept \
             the host's key once"
        )),
        COMMAND_NOT_FOUND => error.hint(format!("install the package {} there", argv[0])),
        _ => error.hint(format!("fix this on {host}, then run the same command again")),
    })
}

/// Runs a command as root through ssh, and returns its exit code, stdout and stderr.
async fn run_ssh(
    args: &ClusterInitArgs,
    host: &str,
    argv: &[&str],
    stdin_text: Option<&str>,
) -> Result<(i32, String, String), Error> {
    let ssh_error = |error: std::io::Error| {
        Error::refused(format!("cannot run {}", args.ssh_program.to_string_lossy()))
            .cause(error.to_string())
            .hint("install the package openssh-client")
    };
    let command_line = shlex::try_join(argv.iter().copied())
        .map_err(|error| Error::usage("a word cannot be quoted").cause(error.to_string()))?;
    // The sbin directories are not in every user's `PATH`.
    let script = format!(
        "PATH=$PATH:/usr/sbin:/sbin; if [ \"$(id -u)\" = 0 ]; then {command_line}; else sudo -n {command_line}; fi"
    );
    // Run the script with `sh`, because the remote user's login shell may have another syntax.
    let script = shlex::try_join(["sh", "-c", &script])
        .map_err(|error| Error::usage("a word cannot be quoted").cause(error.to_string()))?;
    let mut child = Command::new(&args.ssh_program)
        .args(["-o", "BatchMode=yes", "-o", "ConnectTimeout=15", "--", host, &script])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(ssh_error)?;
    if let Some(mut stdin) = child.stdin.take() {
        // If the command exits before reading its input, its output explains why.
        let _ = stdin.write_all(stdin_text.unwrap_or_default().as_bytes()).await;
    }
    let output = child.wait_with_output().await.map_err(ssh_error)?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Ok((output.status.code().unwrap_or(SSH_FAILED), text(&output.stdout), text(&output.stderr)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_that_looks_like_an_option_is_rejected() {
        assert!(parse_host("root@10.0.0.1").is_ok());
        for invalid in ["", "-oProxyCommand=x", "a b", "a\nb"] {
            assert!(parse_host(invalid).is_err(), "{invalid}");
        }
    }
}
