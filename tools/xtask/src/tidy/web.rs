//! Checks that the console's third-party assets are unchanged, and that its pages bypass neither escaping nor the
//! content policy.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result};

use super::TidyFindings;
use super::files::find_files;
use crate::cargo::WorkspaceMetadata;

/// Forbidden text in the console's source files, each with the reason.
const FORBIDDEN: [(&str, &str); 2] = [
    ("PreEscaped", "text must be escaped; build markup with `html!`"),
    (" style=", "the content policy forbids inline styles; use a class or an attribute of SVG"),
];

pub(super) fn check(metadata: &WorkspaceMetadata, findings: &mut TidyFindings) -> Result<()> {
    let root = &metadata.workspace_root;
    let mut sums = Command::new("sha256sum");
    sums.args(["--check", "--quiet", "SHA256SUMS"]).current_dir(root.join("vendor/web"));
    let output = sums.output().context("running sha256sum")?;
    if !output.status.success() {
        let changed = String::from_utf8_lossy(&output.stdout);
        findings
            .problems
            .push(format!("vendor/web differs from its SHA256SUMS: {}", changed.trim()));
    }
    for path in find_files(&root.join("crates/console/src"), "rs")? {
        let text =
            fs::read_to_string(&path).with_context(|| format!("reading {}", path.display()))?;
        for (forbidden, reason) in
            FORBIDDEN.iter().filter(|(forbidden, _)| text.contains(forbidden))
        {
            findings.problems.push(format!("{}: `{}`: {reason}", path.display(), forbidden.trim()));
        }
    }
    Ok(())
}
