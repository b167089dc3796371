//! Fixtures of this crate's tests.

pub mod fake;

use std::cell::RefCell;
use std::io::{self, Write};
use std::process::Command;
use std::rc::Rc;

use cluster_client::Context;
pub use cluster_client::testing::{ca, context, member};

use self::fake::{FakeManager, Script};
use crate::Cli;
use crate::output::Printer;

/// A writer whose text can be read afterwards.
#[derive(Clone, Default)]
pub struct Captured(Rc<RefCell<Vec<u8>>>);

impl Captured {
    /// A printer with what it writes to stdout and stderr.
    pub fn printer(terminal: bool) -> (Printer, Captured, Captured) {
        let (out, err) = (Captured::default(), Captured::default());
        let printer = Printer::to(Box::new(out.clone()), Box::new(err.clone()), terminal);
        (printer, out, err)
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.0.borrow()).into_owned()
    }
}

impl Write for Captured {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.borrow_mut().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// What a whole command line did.
#[derive(Debug)]
pub struct Ran {
    pub code: i32,
    pub out: String,
    pub err: String,
}

/// Runs `clusterctl` with these words against a context, on this thread.
pub fn clusterctl(context: &Context, words: &[&str]) -> Ran {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("context.json");
    context.save(&file).unwrap();
    let file = file.to_string_lossy().into_owned();
    let line = ["clusterctl", "--context-file", &file].into_iter().chain(words.iter().copied());
    let (printer, out, err) = Captured::printer(false);
    let code = crate::run(Cli::parse_words(line).unwrap(), printer);
    Ran { code, out: out.text(), err: err.text() }
}

/// The same against a scripted manager.
pub fn run(script: Script, words: &[&str]) -> (Ran, FakeManager) {
    let ca = ca("c1");
    let manager = FakeManager::start(&ca, script);
    let context = context(&ca, "test", vec![manager.address.to_string()]);
    (clusterctl(&context, words), manager)
}

/// Signals reach a whole process, and so does a test about them: it runs once more, alone. False: this is that run.
pub fn runs_alone_instead(test: &str) -> bool {
    const ALONE: &str = "CLUSTERCTL_TEST_ALONE";
    if std::env::var_os(ALONE).is_some() {
        return false;
    }
    let program = std::env::current_exe().unwrap();
    // Signals that a shell or `nohup` made this run ignore are delivered there.
    let mut alone = Command::new("env");
    alone.arg("--default-signal").arg(program).args(["--exact", test]).env(ALONE, "1");
    let ran = alone.output().unwrap();
    let said = String::from_utf8_lossy(&ran.stdout);
    assert!(ran.status.success() && said.contains("1 passed"), "{said}");
    true
}
