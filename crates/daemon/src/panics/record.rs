//! The panic record: a file in the data directory to which every process of a node appends a line when it panics.
//!
//! A process often survives a panic or is restarted immediately, so the node would otherwise appear healthy. The record
//! makes the panic visible in `node ls`, in metrics and in tests. It omits the panic message, which may contain a
//! secret.

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::panic;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use crate::unix_time_ms;

/// Name of the record in a data directory.
pub const FILE_NAME: &str = "panics.log";
/// Environment variable that passes the record's path to child processes. The test runner sets it to collect the panics
/// of each test.
pub const PATH_VARIABLE: &str = "CLUSTER_PANIC_LOG";

/// The record is emptied before the next append once it exceeds this size.
const MAX_FILE_BYTES: u64 = 64 << 10;
const MAX_LINE_BYTES: usize = 300;
/// Duration for which a node reports a panic.
const REPORT_WINDOW_MS: u64 = 24 * 60 * 60 * 1000;

/// Path of the record that this process uses.
static RECORD_PATH: OnceLock<PathBuf> = OnceLock::new();

/// One line of the record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PanicEntry {
    pub at_ms: u64,
    pub program: String,
    /// File, line and column in the source code.
    pub location: String,
}

impl PanicEntry {
    fn parse(line: &str) -> Option<Self> {
        // Lines are untrusted: the unprivileged ingress process can write to the record, and lines are printed on
        // terminals.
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
        // A single write keeps the lines of concurrent processes from interleaving.
        file.write_all(format!("{} {} {}\n", self.at_ms, self.program, self.location).as_bytes())
    }
}

impl fmt::Display for PanicEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.program, self.location)
    }
}

/// Installs a hook that records a daemon's panics in its data directory, unless [`PATH_VARIABLE`] names another file.
/// The first panic creates the file. Call this after `telemetry::init`, which replaces the panic hook.
pub fn record_in_data_dir(data_dir: &Path, program: &'static str) {
    let default_path = || data_dir.join(FILE_NAME);
    let path = record_path()
        .unwrap_or_else(|| std::path::absolute(default_path()).unwrap_or_else(|_| default_path()));
    RECORD_PATH.get_or_init(|| path);
    record_in_inherited_file(program);
}

/// Installs a hook that records a child process's panics in the file that [`PATH_VARIABLE`] names, if it is set.
pub fn record_in_inherited_file(program: &'static str) {
    if let Some(path) = record_path() {
        add_hook(program, move || open(&path));
    }
}

/// Like [`record_in_inherited_file`], but opens the file immediately, for a process that later drops its file system
/// access.
pub fn record_in_preopened_file(program: &'static str) {
    match record_path().map(|path| open(&path)) {
        Some(Ok(file)) => add_hook(program, move || file.try_clone()),
        Some(Err(error)) => tracing::warn!(%error, "failed to open the panic record"),
        None => {}
    }
}

/// Returns the environment variable that makes a child process use the record of this process.
pub fn child_environment() -> Option<(&'static str, PathBuf)> {
    record_path().map(|path| (PATH_VARIABLE, path))
}

/// Returns all panics in the record of this process, oldest first.
pub fn read_own_record() -> Vec<PanicEntry> {
    record_path().map(|path| read(&path)).unwrap_or_default()
}

/// Returns the first panic of the last 24 hours. The first is chosen because later panics are often its consequence,
/// and because the result is part of the node's description, each change of which costs a write to the Raft log.
pub fn first_recent_panic() -> Option<PanicEntry> {
    first_recent(read_own_record(), unix_time_ms())
}

/// Reads the panics from a record. A missing file counts as empty, and malformed lines are skipped.
pub fn read(path: &Path) -> Vec<PanicEntry> {
    let mut bytes = Vec::new();
    // After a read error, the bytes read so far are still parsed.
    let _ = File::open(path).and_then(|file| file.take(2 * MAX_FILE_BYTES).read_to_end(&mut bytes));
    String::from_utf8_lossy(&bytes).lines().filter_map(PanicEntry::parse).collect()
}

fn first_recent(panics: Vec<PanicEntry>, now_ms: u64) -> Option<PanicEntry> {
    panics.into_iter().find(|panic| panic.at_ms.abs_diff(now_ms) < REPORT_WINDOW_MS)
}

fn record_path() -> Option<PathBuf> {
    let inherited = || std::env::var_os(PATH_VARIABLE).filter(|path| !path.is_empty());
    RECORD_PATH.get().cloned().or_else(|| inherited().map(PathBuf::from))
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).mode(0o600).open(path)
}

fn add_hook(program: &'static str, open: impl Fn() -> io::Result<File> + Send + Sync + 'static) {
    let previous = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        let location = info.location().map_or_else(|| "?".to_owned(), ToString::to_string);
        let panic = PanicEntry { at_ms: unix_time_ms(), program: program.to_owned(), location };
        // If this fails, the previous hook still logs the panic.
        let _ = open().and_then(|file| panic.append_to(&file));
        previous(info);
    }));
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn panic_at(at_ms: u64) -> PanicEntry {
        PanicEntry { at_ms, program: "traffic".into(), location: "src/a b.rs:1:2".into() }
    }

    #[test]
    fn record_round_trips_and_skips_malformed_lines() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE_NAME);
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
    fn full_record_is_truncated_before_appending() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE_NAME);
        let file = open(&path).unwrap();
        (0..5000).for_each(|at_ms| panic_at(at_ms).append_to(&file).unwrap());
        assert!(file.metadata().unwrap().len() <= MAX_FILE_BYTES + MAX_LINE_BYTES as u64);
        assert_eq!(read(&path).last(), Some(&panic_at(4999)));
    }

    #[test]
    fn first_panic_of_last_day_is_reported() {
        let panics = vec![panic_at(10), panic_at(20), panic_at(30)];
        assert_eq!(first_recent(panics.clone(), 40), Some(panic_at(10)));
        assert_eq!(first_recent(panics.clone(), REPORT_WINDOW_MS + 15), Some(panic_at(20)));
        assert_eq!(first_recent(panics, REPORT_WINDOW_MS + 30), None);
    }

    /// The hook is global, so the panic happens in a subprocess that runs only this test.
    #[test]
    fn thread_panic_is_recorded_without_its_message() {
        const CHILD_ENV: &str = "PANIC_RECORD_TEST_CHILD";
        if std::env::var_os(CHILD_ENV).is_some() {
            record_in_inherited_file("child");
            return assert!(std::thread::spawn(|| panic!("a secret")).join().is_err());
        }
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE_NAME);
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        child.arg("thread_panic_is_recorded").env(CHILD_ENV, "1").env(PATH_VARIABLE, &path);
        assert!(child.output().unwrap().status.success());
        let [panic] = &read(&path)[..] else { panic!("expected one line") };
        assert!(panic.to_string().starts_with(&format!("child at {}:", file!())), "{panic}");
        assert!(!fs::read_to_string(&path).unwrap().contains("secret"));
    }
}
