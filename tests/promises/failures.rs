//! How `clusterctl` ends: exit codes, by error code and by kind of trouble.

use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};

use cluster_identity::Context;
use cluster_tests::wait;
use cluster_wire::{Code, Failure};
use tonic::Status;

use crate::everything::{Definitions, FakeManager};
use crate::lists::{Lines, Source};

pub fn lines(source: &Source) -> Lines {
    let folder = tempfile::tempdir().expect("a folder");
    let context = folder.path().join("context");
    let next = Arc::new(Mutex::new(None::<Status>));
    let (definitions, told) = (Definitions::today(), next.clone());
    let answer = move |call: &str| match told.lock().expect("the next answer").clone() {
        Some(status) => Err(status),
        None => Ok(definitions.answer(call, 1)),
    };
    let _manager = FakeManager::start(&context, Arc::new(answer));
    let mut lines = Lines::new();
    let ends = |words: &str| ended(source, &context, words).0;
    lines.insert(format!("an answer: exit {}", ends("service ls")));
    lines.insert(format!("wrong usage: exit {}", ends("service ls --no-such-flag")));
    for code in Code::ALL {
        *next.lock().expect("the next answer") = Some(Failure::new(*code, "said by a test").into());
        let (exit, stderr) = ended(source, &context, "service ls");
        // A program that does not know the code prints none.
        if stderr.starts_with(&format!("error[{}]", code.as_str())) {
            lines.insert(format!("{} {:?}: exit {exit}", code.as_str(), code.grpc()));
        }
    }
    // Nobody accepts what comes there; without the listener it is refused.
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    let mut nobody = Context::load(&context).expect("the context");
    nobody.managers = vec![silent.local_addr().expect("the port").to_string()];
    nobody.save(&context).expect("the context");
    lines.insert(format!("a silent manager: exit {}", ended(source, &context, "service ls").0));
    drop(silent);
    lines.insert(format!("no manager: exit {}", ended(source, &context, "service ls").0));
    lines
}

/// Exit code, and what was said on stderr.
fn ended(source: &Source, context: &Path, words: &str) -> (i32, String) {
    let mut command = Command::new(source.programs.join("clusterctl"));
    // The first answer must arrive within this time. Errors that are retried then take all of it.
    let timeout = format!("{}s", 3 * wait::slowdown());
    command.arg("--context-file").arg(context).args(["--timeout", &timeout]).args(words.split(' '));
    let output = command.env_clear().output().expect("clusterctl runs");
    let code = output.status.code().expect("an exit code");
    (code, String::from_utf8_lossy(&output.stderr).into_owned())
}
