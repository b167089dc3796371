//! `cluster-manager`: parses flags, starts logging, runs, and turns failures into exit codes.

use std::process::ExitCode;

use cluster_daemon::telemetry;
use cluster_manager::cli::{Cli, Program};
use cluster_manager::lifecycle::host::Host;
use cluster_manager::lifecycle::{self, Removed, recover, setup, unlock};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::runtime::{Builder, Runtime};

/// By how much users' requests step back for heartbeats and consensus: a third of the weight of
/// others where the processor is short, and nothing where it is not.
const USERS_NICE: i32 = 5;

/// The cluster has removed this manager: another start would end the same way.
const REMOVED: u8 = 4;

fn main() -> ExitCode {
    match Program::parse_from(std::env::args_os()).unwrap_or_else(|error| error.exit()) {
        Program::Run(cli) => match cli.check() {
            Ok(()) => run(*cli),
            Err(problem) => Program::wrong_usage(problem).exit(),
        },
        Program::Init(cli) => ended(setup::init(&cli)),
        Program::Join(cli) => ended(setup::join(&cli)),
        Program::Recover(cli) => match recover::run(&cli, &mut say) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => fail(&error),
        },
        Program::Unlock(cli) => match unlock::ask(&cli) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => fail(&error),
        },
    }
}

fn ended(result: anyhow::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(&error),
    }
}

fn run(cli: Cli) -> ExitCode {
    if let Err(error) = telemetry::init(cli.log_format, "info,openraft=error") {
        return fail(&error.into());
    }
    cluster_daemon::panics::record_in(&cli.data_dir, "manager");
    keep_memory_private();
    raise_descriptors();
    let runtimes = || -> std::io::Result<_> {
        let own = runtime("manager", || {})?;
        Ok((own, runtime("users", step_back)?, runtime("handshakes", || {})?))
    };
    let (own, users, handshakes) = match runtimes() {
        Ok(runtimes) => runtimes,
        Err(error) => return fail(&error.into()),
    };
    let host = Host {
        users: Some(users.handle().clone()),
        handshakes: Some(handshakes.handle().clone()),
        ..Host::default()
    };
    let ended = own.block_on(lifecycle::run(cli, host));
    // What users still wait for nobody will answer.
    users.shutdown_background();
    handshakes.shutdown_background();
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.is::<Removed>() => {
            fail(&error);
            ExitCode::from(REMOVED)
        }
        Err(error) => fail(&error),
    }
}

fn runtime(name: &str, on_thread: fn()) -> std::io::Result<Runtime> {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(2).enable_all().thread_name(name).on_thread_start(on_thread).build()
}

fn keep_memory_private() {
    if let Err(error) = cluster_daemon::memory::keep_private() {
        tracing::warn!(%error, "core dumps of this manager would have the cluster's keys");
    }
}

/// As many open files as the machine allows: each session and each connection is one.
fn raise_descriptors() {
    let raised = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
    if let Err(error) = raised {
        tracing::warn!(%error, "the limit of open files could not be raised");
    }
}

/// Lets the thread that calls it step back for all others, here and in other programs.
fn step_back() {
    if let Err(error) = rustix::process::nice(USERS_NICE) {
        tracing::warn!(%error, "users' requests could not be given a lower priority");
    }
}

fn say(text: &str) {
    use std::io::Write as _;
    // A reader that left wants no more.
    let _ = writeln!(std::io::stdout(), "{text}");
}

#[expect(clippy::print_stderr, reason = "the last words of a program go to the terminal")]
fn fail(error: &anyhow::Error) -> ExitCode {
    eprintln!("error: {error:#}");
    ExitCode::from(1)
}
