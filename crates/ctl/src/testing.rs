//! Fixtures for this crate's tests.

pub mod fake;

use std::cell::RefCell;
use std::io::{self, Write};
use std::process::Command;
use std::rc::Rc;

use cluster_client::Context;
pub use cluster_client::testing::{ca, context, member};

use self::fake::{FakeManager, ManagerScript};
use crate::Cli;
use crate::output::Printer;

/// A writer whose text can be read afterwards.
#[derive(Clone, Default)]
pub struct CapturedOutput(Rc<RefCell<Vec<u8>>>);

impl CapturedOutput {
    /// Returns a printer together with its captured stdout and stderr.
    pub fn printer(is_terminal: bool) -> (Printer, CapturedOutput, CapturedOutput) {
        let (out, err) = (CapturedOutput::default(), CapturedOutput::default());
        let printer =
            Printer::with_writers(Box::new(out.clone()), Box::new(err.clone()), is_terminal);
        (printer, out, err)
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.0.borrow()).into_owned()
    }
}

impl Write for CapturedOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.borrow_mut().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The exit code, stdout and stderr of one command.
#[derive(Debug)]
pub struct CliOutput {
    pub code: i32,
    pub out: String,
    pub err: String,
}

/// Runs `clusterctl` with the given arguments and context, on this thread.
pub fn clusterctl(context: &Context, args: &[&str]) -> CliOutput {
    run_with_printer(context, args, CapturedOutput::printer(false))
}

fn run_with_printer(
    context: &Context,
    args: &[&str],
    (printer, out, err): (Printer, CapturedOutput, CapturedOutput),
) -> CliOutput {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("context.json");
    context.save(&file).unwrap();
    let file = file.to_string_lossy().into_owned();
    let argv = ["clusterctl", "--context-file", &file].into_iter().chain(args.iter().copied());
    let code = crate::run(Cli::parse_args(argv).unwrap(), printer);
    CliOutput { code, out: out.text(), err: err.text() }
}

/// Runs `clusterctl` against a new scripted manager.
pub fn run(script: ManagerScript, args: &[&str]) -> (CliOutput, FakeManager) {
    let ca = ca("c1");
    let manager = FakeManager::start(&ca, script);
    let context = context(&ca, "test", vec![manager.address.to_string()]);
    (clusterctl(&context, args), manager)
}

/// Like [`run`], on a terminal whose user types `answer` at every prompt.
pub fn run_on_terminal(
    script: ManagerScript,
    args: &[&str],
    answer: &'static str,
) -> (CliOutput, FakeManager) {
    let ca = ca("c1");
    let manager = FakeManager::start(&ca, script);
    let context = context(&ca, "test", vec![manager.address.to_string()]);
    let (printer, out, err) = CapturedOutput::printer(true);
    (run_with_printer(&context, args, (printer.with_input(answer), out, err)), manager)
}

/// Re-runs a test alone in a child process, because signals affect the whole process. Returns true in the parent, once
/// the child has passed, and false in the child.
pub fn rerun_in_subprocess(test: &str) -> bool {
    const SUBPROCESS_ENV: &str = "CLUSTERCTL_TEST_ALONE";
    if std::env::var_os(SUBPROCESS_ENV).is_some() {
        return false;
    }
    let executable = std::env::current_exe().unwrap();
    // Reset the signals that a shell or `nohup` set to ignored, so that the child receives them.
    let mut command = Command::new("env");
    command
        .arg("--default-signal")
        .arg(executable)
        .args(["--exact", test])
        .env(SUBPROCESS_ENV, "1");
    let output = command.output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && stdout.contains("1 passed"), "{stdout}");
    true
}
