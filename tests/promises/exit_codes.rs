//! Lists the exit codes of `clusterctl`, by error code and by kind of failure.

use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};

use cluster_identity::Context;
use cluster_tests::wait;
use cluster_wire::{ApiError, Code};
use tonic::Status;

use crate::fake_manager::{FakeManager, ProtoDescriptors};
use crate::lists::{BuildArtifacts, LineSet};

pub fn lines(build: &BuildArtifacts) -> LineSet {
    let dir = tempfile::tempdir().expect("a directory");
    let context = dir.path().join("context");
    let next_error = Arc::new(Mutex::new(None::<Status>));
    let (descriptors, shared_error) = (ProtoDescriptors::current(), next_error.clone());
    let handler = move |rpc: &str| match shared_error.lock().expect("not poisoned").clone() {
        Some(status) => Err(status),
        None => Ok(descriptors.full_response(rpc, 1)),
    };
    let _manager = FakeManager::start(&context, Arc::new(handler));
    let mut lines = LineSet::new();
    let exit_code = |args: &str| run_clusterctl(build, &context, args).0;
    lines.insert(format!("an answer: exit {}", exit_code("service ls")));
    lines.insert(format!("wrong usage: exit {}", exit_code("service ls --no-such-flag")));
    for code in Code::ALL {
        *next_error.lock().expect("not poisoned") =
            Some(ApiError::new(*code, "said by a test").into());
        let (exit, stderr) = run_clusterctl(build, &context, "service ls");
        // A binary that does not know the error code does not print it.
        if stderr.starts_with(&format!("error[{}]", code.as_str())) {
            lines.insert(format!("{} {:?}: exit {exit}", code.as_str(), code.grpc()));
        }
    }
    // This listener never accepts a connection. After it is dropped, connections are refused.
    let unresponsive = TcpListener::bind("127.0.0.1:0").expect("a port");
    let mut dead_context = Context::load(&context).expect("the context");
    dead_context.managers = vec![unresponsive.local_addr().expect("the port").to_string()];
    dead_context.save(&context).expect("the context");
    lines.insert(format!(
        "a silent manager: exit {}",
        run_clusterctl(build, &context, "service ls").0
    ));
    drop(unresponsive);
    lines.insert(format!("no manager: exit {}", run_clusterctl(build, &context, "service ls").0));
    lines
}

/// Runs `clusterctl`, and returns its exit code and stderr.
fn run_clusterctl(build: &BuildArtifacts, context: &Path, args: &str) -> (i32, String) {
    let mut command = Command::new(build.bin_dir.join("clusterctl"));
    // The first response must arrive within this timeout. Errors that are retried use up all of it.
    let timeout = format!("{}s", 3 * wait::slowdown());
    command.arg("--context-file").arg(context).args(["--timeout", &timeout]).args(args.split(' '));
    let output = command.env_clear().output().expect("clusterctl runs");
    let code = output.status.code().expect("an exit code");
    (code, String::from_utf8_lossy(&output.stderr).into_owned())
}
