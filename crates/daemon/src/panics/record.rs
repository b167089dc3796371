//! The panic record: a file in the data directory to which every process of a node appends a line when it panics.
//!
//! A process often survives a panic, or is restarted at once, so the node would look healthy. The record makes the
//! panic visible in `node ls`, in metrics and in tests. It holds no panic message, which may quote a secret.

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::panic;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use crate::date_ms;

/// Name of the record in a data directory.
pub const FILE_NAME: &str = "panics.log";
/// Passes the record's path to child processes. The test runner sets it to collect the panics of each test.
pub const PATH_VARIABLE: &str = "CLUSTER_PANIC_LOG";

/// The record is emptied when it exceeds this size.
const MAX_FILE_BYTES: u64 = 64 << 10;
const MAX_LINE_BYTES: usize = 300;
/// How long a node reports a panic.
const REPORTED_FOR_MS: u64 = 24 * 60 * 60 * 1000;

/// The record of this process.
static PATH: OnceLock<PathBuf> = OnceLock::new();

/// One line of the record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Panic {
    pub at_ms: u64,
    pub program: String,
    /// File, line and column in the source code.
    pub location: String,
}

impl Panic {
    fn parse(line: &str) -> Option<Self> {
        // The unprivileged ingress process can write to the record, and its lines end up on terminals.
        if line.len() > MAX_LINE_BYTES || line.contains(char::is_control) {
            return None;
        }
        let (at_ms, rest) = line.split_once(' ')?;
        let (program, location) = rest.split_once(' ')?;
        Some(Self {
            at_ms: at_ms.parse().ok()?,
            program: program.into(),
            location: location.into(),
        })
    }

    fn append_to(&self, mut file: &File) -> io::Result<()> {
        if file.metadata()?.len() > MAX_FILE_BYTES {
            file.set_len(0)?;
        }
        // A single write, so that the lines of concurrent processes do not interleave.
        file.write_all(format!("{} {} {}\n", self.at_ms, self.program, self.location).as_bytes())
    }
}

impl fmt::Display for Panic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.program, self.location)
    }
}

/// Records the panics of a daemon in its data directory, unless [`PATH_VARIABLE`] names another file. The file is
/// created by the first panic. Call this after `telemetry::init`, which replaces the panic hook.
pub fn record_in(data_dir: &Path, program: &'static str) {
    let default = || data_dir.join(FILE_NAME);
    let path =
        path().unwrap_or_else(|| std::path::absolute(default()).unwrap_or_else(|_| default()));
    PATH.get_or_init(|| path);
    record_with_parent(program);
}

/// Records the panics of a child process in the file that [`PATH_VARIABLE`] names, if it is set.
pub fn record_with_parent(program: &'static str) {
    if let Some(path) = path() {
        add_hook(program, move || open(&path));
    }
}

/// Like [`record_with_parent`], but opens the file now, for a process that gives up its access to the file system.
pub fn record_with_parent_in_open_file(program: &'static str) {
    match path().map(|path| open(&path)) {
        Some(Ok(file)) => add_hook(program, move || file.try_clone()),
        Some(Err(error)) => tracing::warn!(%error, "failed to open the panic record"),
        None => {}
    }
}

/// The environment variable that makes a child process use the record of this process.
pub fn child_environment() -> Option<(&'static str, PathBuf)> {
    path().map(|path| (PATH_VARIABLE, path))
}

/// All panics in the record of this process, oldest first.
pub fn recorded() -> Vec<Panic> {
    path().map(|path| read(&path)).unwrap_or_default()
}

/// The first panic of the last 24 hours. Later panics are often its consequence, and each change of a node's
/// description costs a write to the Raft log.
pub fn recent() -> Option<Panic> {
    first_recent(recorded(), date_ms())
}

/// The panics in a record. A missing file has none, and damaged lines are skipped.
pub fn read(path: &Path) -> Vec<Panic> {
    let mut bytes = Vec::new();
    // What was read before an error still counts.
    let _ = File::open(path).and_then(|file| file.take(2 * MAX_FILE_BYTES).read_to_end(&mut bytes));
    String::from_utf8_lossy(&bytes).lines().filter_map(Panic::parse).collect()
}

fn first_recent(panics: Vec<Panic>, now_ms: u64) -> Option<Panic> {
    panics.into_iter().find(|panic| panic.at_ms.abs_diff(now_ms) < REPORTED_FOR_MS)
}

fn path() -> Option<PathBuf> {
    let inherited = || std::env::var_os(PATH_VARIABLE).filter(|path| !path.is_empty());
    PATH.get().cloned().or_else(|| inherited().map(PathBuf::from))
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).mode(0o600).open(path)
}

fn add_hook(program: &'static str, open: impl Fn() -> io::Result<File> + Send + Sync + 'static) {
    let previous = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        let location = info.location().map_or_else(|| "?".to_owned(), ToString::to_string);
        let panic = Panic { at_ms: date_ms(), program: program.to_owned(), location };
        // If this fails, the previous hook still logs the panic.
        let _ = open().and_then(|file| panic.append_to(&file));
        previous(info);
    }));
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn panic_at(at_ms: u64) -> Panic {
        Panic { at_ms, program: "traffic".into(), location: "src/a b.rs:1:2".into() }
    }

    #[test]
    fn lines_keep_their_format_and_damaged_ones_are_skipped() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(FILE_NAME);
        assert_eq!(read(&path), []);
        panic_at(7).append_to(&open(&path).unwrap()).unwrap();
        let line = "7 traffic src/a b.rs:1:2\n";
        assert_eq!(fs::read_to_string(&path).unwrap(), line);
        let long = "x".repeat(MAX_LINE_BYTES);
        fs::write(&path, format!("no time\n8 ingress \x1b[2J\n9 ingress {long}\n{line}10"))
            .unwrap();
        assert_eq!(read(&path), [panic_at(7)]);
    }

    #[test]
    fn a_full_record_starts_again_and_keeps_the_newest_panic() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(FILE_NAME);
        let file = open(&path).unwrap();
        (0..5000).for_each(|at_ms| panic_at(at_ms).append_to(&file).unwrap());
        assert!(file.metadata().unwrap().len() <= MAX_FILE_BYTES + MAX_LINE_BYTES as u64);
        assert_eq!(read(&path).last(), Some(&panic_at(4999)));
    }

    #[test]
    fn the_first_panic_of_the_last_day_is_reported() {
        let panics = vec![panic_at(10), panic_at(20), panic_at(30)];
        assert_eq!(first_recent(panics.clone(), 40), Some(panic_at(10)));
        assert_eq!(first_recent(panics.clone(), REPORTED_FOR_MS + 15), Some(panic_at(20)));
        assert_eq!(first_recent(panics, REPORTED_FOR_MS + 30), None);
    }

    /// The hook is global, so the panic happens in a second process that runs only this test.
    #[test]
    fn a_panic_in_a_thread_is_recorded_although_the_process_survives() {
        const CHILD: &str = "PANIC_RECORD_TEST_CHILD";
        if std::env::var_os(CHILD).is_some() {
            record_with_parent("child");
            return assert!(std::thread::spawn(|| panic!("a secret")).join().is_err());
        }
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(FILE_NAME);
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        child.arg("a_panic_in_a_thread_is_recorded").env(CHILD, "1").env(PATH_VARIABLE, &path);
        assert!(child.output().unwrap().status.success());
        let [panic] = &read(&path)[..] else { panic!("expected one line") };
        assert!(panic.to_string().starts_with(&format!("child at {}:", file!())), "{panic}");
        assert!(!fs::read_to_string(&path).unwrap().contains("secret"));
    }
}
