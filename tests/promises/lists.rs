//! The interfaces that scripts and other programs rely on, as lists of lines. A later release must have every line of
//! an earlier one, and may add more. Lines with ` needs ` describe required arguments and follow the opposite rule:
//! they may be removed, but not added to an existing command. A release's file holds only the lines that are new in it.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use cluster_tests::install;

use crate::isolated_network::run_isolated;
use crate::{commands, exit_codes, json_output, protocol, stored_names};

/// The binaries and sources of a build, from which the lists are computed.
pub struct BuildArtifacts {
    /// The directory of the binaries.
    pub bin_dir: PathBuf,
    /// The `proto` directory.
    pub proto_dir: PathBuf,
    /// The sources of `cluster-model`.
    pub model_dir: PathBuf,
}

impl BuildArtifacts {
    pub const SOURCE_DIRS: [&str; 2] = ["proto", "crates/model/src"];

    pub fn current() -> Self {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        Self::new(install::bin_dir(), &root)
    }

    pub fn new(bin_dir: PathBuf, checkout: &Path) -> Self {
        let [proto_dir, model_dir] = Self::SOURCE_DIRS.map(|dir| checkout.join(dir));
        Self { bin_dir, proto_dir, model_dir }
    }
}

pub type LineSet = BTreeSet<String>;

/// The list for one kind of interface.
pub struct CompatibilityList {
    pub file: &'static str,
    lines: fn(&BuildArtifacts) -> LineSet,
    /// The advice that is printed on failure: who is affected by a broken line, and how to stay compatible.
    advice: &'static str,
}

impl CompatibilityList {
    pub fn compute(&self, build: &BuildArtifacts) -> LineSet {
        run_isolated(|| (self.lines)(build))
    }

    /// Returns the recorded lines of each release, with the path of their file.
    pub fn recorded(&self) -> Vec<(PathBuf, LineSet)> {
        let releases = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("promises"));
        let paths =
            releases.expect("the fixture directory").map(|entry| entry.expect("an entry").path());
        let files = paths.map(|release| release.join(self.file)).filter(|file| file.is_file());
        let read = |file: PathBuf| {
            let text = fs::read_to_string(&file).expect("a list");
            (file, text.lines().map(str::to_owned).collect())
        };
        files.map(read).collect()
    }
}

pub const STORED_NAMES: CompatibilityList = CompatibilityList {
    file: "stored.txt",
    lines: stored_names::lines,
    advice: "Logs and snapshots of releases contain these names. Keep a renamed field, variant or type under its old \
           name with `#[serde(rename)]`.",
};

pub const LISTS: [CompatibilityList; 5] = [
    CompatibilityList {
        file: "protocol.txt",
        lines: protocol::lines,
        advice: "Programs of two releases talk to each other during an upgrade. Fields, enum values and RPCs \
               keep their numbers, names, types and labels: add a new one, and keep filling the old one.",
    },
    CompatibilityList {
        file: "commands.txt",
        lines: commands::lines,
        advice: "Scripts and units call these. A command, flag or variable that has a better name now stays as \
               an alias; a value that is now required gets a default.",
    },
    CompatibilityList {
        file: "answers.txt",
        lines: json_output::lines,
        advice: "Scripts read these fields of `--output json`. Add a field beside the old one, which keeps its \
               name, its type and its values.",
    },
    CompatibilityList {
        file: "failures.txt",
        lines: exit_codes::lines,
        advice: "Scripts distinguish failures by exit code and error code. A new kind of failure gets a new error \
               code; existing codes keep their meaning.",
    },
    STORED_NAMES,
];

/// Lists the recorded lines that are missing now, and the requirements that were added to existing commands.
fn breaking_changes(recorded: &LineSet, current: &LineSet) -> Vec<String> {
    let gone =
        recorded.iter().filter(|line| !line.contains(REQUIRES_MARKER) && !current.contains(*line));
    let gone = gone.map(|line| format!("gone: {line}"));
    let required = current.iter().filter(|line| {
        line.split_once(REQUIRES_MARKER).is_some_and(|(command, choice)| {
            recorded.contains(command)
                && !recorded.iter().any(|old| is_implied_by(old, command, choice))
        })
    });
    gone.chain(required.map(|line| format!("new: {line}"))).collect()
}

pub const REQUIRES_MARKER: &str = " needs ";

/// Returns whether every invocation that satisfied the old requirement satisfies the new one, which may have more
/// alternatives.
fn is_implied_by(old: &str, command: &str, choice: &str) -> bool {
    let alternatives: BTreeSet<&str> = choice.split('|').collect();
    old.split_once(REQUIRES_MARKER).is_some_and(|(old_command, old)| {
        old_command == command
            && old.split('|').all(|alternative| alternatives.contains(alternative))
    })
}

fn assert_compatible(list: &CompatibilityList) {
    let current = list.compute(&BuildArtifacts::current());
    let recorded = list.recorded();
    assert!(!recorded.is_empty(), "no {} is recorded for any release", list.file);
    for (path, lines) in recorded {
        let changes = breaking_changes(&lines, &current);
        let (path, advice) = (path.display(), list.advice);
        assert!(changes.is_empty(), "{path} is violated.\n{advice}\n{}", changes.join("\n"));
    }
}

#[test]
fn protocol_is_backward_compatible() {
    assert_compatible(&LISTS[0]);
}

#[test]
fn commands_flags_and_variables_are_backward_compatible() {
    assert_compatible(&LISTS[1]);
}

#[test]
fn json_output_is_backward_compatible() {
    assert_compatible(&LISTS[2]);
}

#[test]
fn exit_and_error_codes_are_stable() {
    assert_compatible(&LISTS[3]);
}

#[test]
fn stored_names_are_kept() {
    assert_compatible(&STORED_NAMES);
}

#[test]
fn removed_lines_and_new_requirements_are_detected() {
    let lines = |text: &str| text.lines().map(str::to_owned).collect::<LineSet>();
    let recorded = lines("ls\nls --all\nrm\nrm needs --all|--one");
    assert_eq!(breaking_changes(&recorded, &recorded), [""; 0]);
    let more = lines("ls\nls --all\nls --new\nrm\nrm needs --all|--one|--two\nup\nup needs --new");
    assert_eq!(breaking_changes(&recorded, &more), [""; 0]);
    assert_eq!(breaking_changes(&recorded, &lines("ls\nls --all\nrm")), [""; 0]);
    let less = lines("ls\nls needs --new\nrm\nrm needs --all");
    assert_eq!(
        breaking_changes(&recorded, &less),
        ["gone: ls --all", "new: ls needs --new", "new: rm needs --all"]
    );
}
