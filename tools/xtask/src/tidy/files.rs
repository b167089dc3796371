//! Checks the names, lengths and forbidden markers of source files, and that the documentation mentions every crate.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::cargo::WorkspaceMetadata;

use super::TidyFindings;

const SOURCE_DIRS: [&str; 3] = ["crates", "tests", "examples"];
const WARN_LINES: usize = 400;
const MAX_LINES: usize = 800;
/// Forbidden markers, each with its remedy. They are split with `concat!`, so that this file does not match them.
const FORBIDDEN_MARKERS: [(&str, &str); 4] = [
    (concat!("FIX", "ME"), "fix it before it is merged"),
    (concat!("to", "do!("), "write it"),
    (concat!("un", "implemented!("), "write it"),
    (concat!("dbg", "!("), "remove it"),
];
const TODO_MARKER: &str = concat!("TO", "DO");

pub(super) fn check(metadata: &WorkspaceMetadata, findings: &mut TidyFindings) -> Result<()> {
    let root = &metadata.workspace_root;
    for dir in SOURCE_DIRS {
        for path in find_files(&root.join(dir), "rs")? {
            let text =
                fs::read_to_string(&path).with_context(|| format!("reading {}", path.display()))?;
            let relative = path.strip_prefix(root).unwrap_or(&path).display().to_string();
            check_file(&relative, &text, findings);
        }
    }
    check_crate_docs(metadata, findings)?;
    check_crates_are_listed(metadata, findings);
    Ok(())
}

fn check_file(path: &str, text: &str, findings: &mut TidyFindings) {
    if path.ends_with("/mod.rs") {
        findings
            .problems
            .push(format!("{path}: name it after its directory instead (foo.rs beside foo/)"));
    }
    match text.lines().count() {
        ..=WARN_LINES => {}
        lines @ ..=MAX_LINES => {
            findings.warnings.push(format!("{path}: {lines} lines, aim for {WARN_LINES}"))
        }
        lines => {
            findings.problems.push(format!("{path}: {lines} lines, split it (at most {MAX_LINES})"))
        }
    }
    for (number, line) in (1..).zip(text.lines()) {
        for (marker, fix) in FORBIDDEN_MARKERS {
            if line.contains(marker) {
                findings.problems.push(format!("{path}:{number}: {marker}: {fix}"));
            }
        }
        if line.contains(TODO_MARKER) && !line.contains("TODO(#") {
            findings
                .problems
                .push(format!("{path}:{number}: {TODO_MARKER} needs an issue: {TODO_MARKER}(#12)"));
        }
    }
}

/// Checks that every crate root begins with a module doc comment.
fn check_crate_docs(metadata: &WorkspaceMetadata, findings: &mut TidyFindings) -> Result<()> {
    let kinds = ["lib", "bin", "proc-macro"];
    for package in &metadata.packages {
        let targets = package.targets.iter();
        for target in
            targets.filter(|target| target.kind.iter().any(|kind| kinds.contains(&kind.as_str())))
        {
            let path = &target.src_path;
            let text =
                fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
            let first = text.lines().find(|line| !line.trim().is_empty());
            if !first.is_some_and(|line| line.starts_with("//!")) {
                findings
                    .problems
                    .push(format!("{}: begin with a module doc (//!)", path.display()));
            }
        }
    }
    Ok(())
}

/// Checks that ARCHITECTURE.md, or README.md for the examples, mentions every crate. Readers would not find it
/// otherwise.
fn check_crates_are_listed(metadata: &WorkspaceMetadata, findings: &mut TidyFindings) {
    let read = |name: &str| fs::read_to_string(metadata.workspace_root.join(name));
    let (Ok(docs), Ok(readme)) = (read("ARCHITECTURE.md"), read("README.md")) else {
        findings.problems.push("ARCHITECTURE.md or README.md is missing".to_owned());
        return;
    };
    let docs = docs + &readme;
    for package in &metadata.packages {
        let dir = package.manifest_path.parent().and_then(Path::file_name);
        let name = dir.map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        if !docs.contains(&format!("`{name}`"))
            && !docs.contains(&format!("/{name}"))
            && !docs.contains(&package.name)
        {
            findings
                .problems
                .push(format!("neither ARCHITECTURE.md nor README.md mentions {}", package.name));
        }
    }
}

/// Returns all files with this extension below `dir`, sorted, and skips `target` directories.
pub(super) fn find_files(dir: &Path, extension: &str) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    let mut pending = vec![dir.to_owned()];
    while let Some(dir) = pending.pop() {
        let entries = fs::read_dir(&dir).with_context(|| format!("listing {}", dir.display()))?;
        for entry in entries {
            let entry = entry?;
            let path = entry.path();
            if entry.file_type()?.is_dir() {
                if entry.file_name() != "target" {
                    pending.push(path);
                }
            } else if path.extension().is_some_and(|actual| actual == extension) {
                files.push(path);
            }
        }
    }
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings_for(path: &str, text: &str) -> TidyFindings {
        let mut findings = TidyFindings::default();
        check_file(path, text, &mut findings);
        findings
    }

    #[test]
    fn forbidden_markers_are_reported_with_their_line() {
        for (marker, _) in FORBIDDEN_MARKERS {
            let result = findings_for("a/b.rs", &format!("//! Doc.\nfn f() {{ {marker} }}\n"));
            assert_eq!(result.problems.len(), 1, "{marker}");
            assert!(result.problems[0].starts_with("a/b.rs:2:"), "{:?}", result.problems);
        }
        assert_eq!(findings_for("a.rs", &format!("// {TODO_MARKER} later\n")).problems.len(), 1);
        assert!(findings_for("a.rs", &format!("// {TODO_MARKER}(#7) later\n")).problems.is_empty());
    }

    #[test]
    fn long_files_warn_and_overlong_files_fail() {
        let lines = |count: usize| "x\n".repeat(count);
        assert!(findings_for("a.rs", &lines(WARN_LINES)).warnings.is_empty());
        assert_eq!(findings_for("a.rs", &lines(WARN_LINES + 1)).warnings.len(), 1);
        assert_eq!(findings_for("a.rs", &lines(MAX_LINES + 1)).problems.len(), 1);
    }

    #[test]
    fn mod_rs_is_refused() {
        assert_eq!(findings_for("crates/a/src/b/mod.rs", "").problems.len(), 1);
    }
}
