//! `cargo xtask lint`: lints the files that are not Rust. It runs shellcheck on every shell script,
//! actionlint on every workflow, and `systemd-analyze verify` on every unit.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use crate::setup::{self, RequiredTool};
use crate::{cargo, git};

pub const TOOLS: &[RequiredTool] = &[
    RequiredTool { program: "git", package: "git", purpose: "listing the files of the repository" },
    RequiredTool {
        program: "shellcheck",
        package: "shellcheck",
        purpose: "checking shell scripts",
    },
    RequiredTool {
        program: "systemd-analyze",
        package: "systemd",
        purpose: "checking systemd units",
    },
];
/// Path prefixes of the binaries that our packages install.
const OWN_BINARY_PREFIXES: [&str; 2] = ["/usr/bin/cluster-", "/usr/lib/cluster-"];
const UNIT_DIR: &str = "deploy/systemd";
const UNIT_TYPES: [&str; 5] = ["service", "slice", "target", "timer", "socket"];

pub fn run() -> Result<()> {
    setup::ensure_tools(&[TOOLS])?;
    let root = cargo::metadata()?.workspace_root;
    lint_scripts(&root)?;
    lint_workflows(&root)?;
    lint_units(&root)
}

/// Checks the repository's workflows, and the examples in the manual.
fn lint_workflows(root: &Path) -> Result<()> {
    let actionlint = setup::conda::actionlint()?;
    cargo::run(Command::new(&actionlint).current_dir(root))?;
    let file = cargo::metadata()?.target_directory.join("example-workflow.yaml");
    for page in ["docs/guides/ci.md", "docs/guides/previews.md"] {
        let text = fs::read_to_string(root.join(page))?;
        let blocks = text.split("```").filter_map(|block| block.strip_prefix("yaml machines\n"));
        let workflows = Vec::from_iter(blocks.filter(|block| block.contains("\njobs:\n")));
        ensure!(!workflows.is_empty(), "{page} has no workflow");
        for workflow in workflows {
            fs::write(&file, workflow)?;
            cargo::run(Command::new(&actionlint).arg(&file)).context(page)?;
        }
    }
    Ok(())
}

fn lint_scripts(root: &Path) -> Result<()> {
    // Include files that are not committed yet.
    let names =
        git::output(root, &["ls-files", "--cached", "--others", "--exclude-standard", "-z"])?;
    let scripts: Vec<&str> = names.split('\0').filter(|name| is_script(&root.join(name))).collect();
    ensure!(!scripts.is_empty(), "found no shell scripts, although the repository has some");
    cargo::run(
        Command::new("shellcheck").arg("--external-sources").args(&scripts).current_dir(root),
    )?;
    println!("    shellcheck: {} scripts", scripts.len());
    Ok(())
}

/// Detects a shell script by its extension or its shebang line.
fn is_script(path: &Path) -> bool {
    use std::io::Read as _;
    if !path.is_file() {
        return false;
    }
    let mut head = Vec::new();
    let read = fs::File::open(path).and_then(|file| file.take(64).read_to_end(&mut head));
    if read.is_err() {
        return false;
    }
    let first_line = String::from_utf8_lossy(&head).lines().next().unwrap_or_default().to_owned();
    is_shell_shebang(&first_line) || path.extension().is_some_and(|extension| extension == "sh")
}

fn is_shell_shebang(first_line: &str) -> bool {
    let Some(program) = first_line.strip_prefix("#!") else { return false };
    let is_shell =
        |is_shell: &str| matches!(is_shell.rsplit('/').next(), Some("sh" | "bash" | "dash"));
    program.split_ascii_whitespace().take(2).any(is_shell)
}

/// Verifies copies of our units together with the host's units. Everything that they reference must exist, except our
/// own binaries.
fn lint_units(root: &Path) -> Result<()> {
    let dir = root.join(UNIT_DIR);
    let entries = fs::read_dir(&dir).with_context(|| format!("listing {}", dir.display()))?;
    let mut paths = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<PathBuf>>>()?;
    paths.retain(|path| {
        path.extension().is_some_and(|kind| UNIT_TYPES.iter().any(|known| kind == *known))
    });
    paths.sort();
    let temp_dir = tempfile::tempdir().context("creating a directory")?;
    let copy_dir = temp_dir.path().join("units");
    fs::create_dir(&copy_dir).context("creating a directory")?;
    let mut copies = Vec::new();
    for path in &paths {
        let name = path.file_name().context("the unit path has no file name")?;
        let text =
            fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
        let copy = copy_dir.join(name);
        fs::write(&copy, stub_own_binaries(&text)).context("copying a unit")?;
        copies.push(copy);
    }
    let mut verify = Command::new("systemd-analyze");
    verify.args(["verify", "--man=no", "--recursive-errors=yes"]).args(&copies);
    // The trailing colon appends the default search path, which has the host's units that ours refer to.
    verify.env("SYSTEMD_UNIT_PATH", format!("{}:", copy_dir.display()));
    let output = verify.output().context("running systemd-analyze")?;
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    let own_unit_lines = stderr.lines().filter(|line| {
        paths
            .iter()
            .filter_map(|path| path.file_name())
            .any(|name| line.contains(&*name.to_string_lossy()))
    });
    let warnings: Vec<&str> = own_unit_lines.collect();
    if !output.status.success() || !warnings.is_empty() {
        bail!("systemd-analyze verify ({}):\n{stderr}", output.status);
    }
    println!("    systemd-analyze verify: {} units", paths.len());
    Ok(())
}

/// Replaces our binaries with `/bin/true`, because they may not be installed on the host that verifies the units.
fn stub_own_binaries(unit: &str) -> String {
    let line = |line: &str| match line.split_once('=') {
        Some((key, program))
            if key.starts_with("Exec")
                && OWN_BINARY_PREFIXES.iter().any(|prefix| program.starts_with(prefix)) =>
        {
            format!("{key}=/bin/true")
        }
        _ => line.to_owned(),
    };
    unit.lines().map(|text| line(text) + "\n").collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_scripts_are_detected_by_shebang() {
        for shell in ["#!/bin/sh", "#!/bin/sh -e", "#!/usr/bin/env bash", "#! /bin/bash"] {
            assert!(is_shell_shebang(shell), "{shell}");
        }
        for other in
            ["", "# /bin/sh", "#!/usr/bin/env python3", "#![deny(missing_docs)]", "#!/bin/fish"]
        {
            assert!(!is_shell_shebang(other), "{other}");
        }
    }

    #[test]
    fn own_binaries_are_stubbed_in_units() {
        let unit = "[Service]\nExecStart=/usr/bin/cluster-worker\nExecStart=/bin/false\n\
                    ExecStartPost=/usr/lib/cluster-worker/x $MAINPID\n";
        let expected =
            "[Service]\nExecStart=/bin/true\nExecStart=/bin/false\nExecStartPost=/bin/true\n";
        assert_eq!(stub_own_binaries(unit), expected);
    }
}
