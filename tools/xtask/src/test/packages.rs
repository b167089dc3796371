//! Selects the packages whose tests a change can affect, and the suites that it asks for.
//!
//! The selection follows cargo's dependency graph and a few known files. It can miss a test, so CI never uses it.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::cargo::{CargoPackage, FEATURES_PACKAGE, WorkspaceMetadata};
use crate::git;

/// The package of the end-to-end tests.
pub const END_TO_END_PACKAGE: &str = "cluster-tests";
/// The packages whose binaries the end-to-end tests start. Cargo does not know of this dependency.
pub const PROGRAM_PACKAGES: [&str; 5] =
    ["cluster-chaos", "cluster-ctl", "cluster-manager", "cluster-runtime", "cluster-worker"];

/// Paths with the packages that read them from outside their own directories. Any other file that belongs to no package
/// affects all packages, except for Markdown.
const SHARED_INPUTS: &[(&str, &[&str])] = &[
    (".ci", &["xtask"]),
    (".github", &["xtask"]),
    ("deploy", &["cluster-lab", "cluster-manager", "cluster-manual", "cluster-setup"]),
    ("docs", &["cluster-manual", "xtask"]),
    ("docs/reference/alerts.md", &["cluster-manager"]),
    ("examples/web", &["cluster-demo-image"]),
    ("proto", &["cluster-pb"]),
    ("vendor/web", &["cluster-console"]),
];

/// The page with the table of suites.
const SUITES_PAGE: &str = "docs/dev/testing.md";

/// Returns the files that differ from the common ancestor of `base` and `HEAD`, including uncommitted and untracked
/// files. The paths are relative to the checkout.
pub fn changed_files(checkout: &Path, base: &str) -> Result<Vec<PathBuf>> {
    let diff =
        ["diff", "--name-only", "--no-renames", "--relative", "-z", "--merge-base", base, "--"];
    let untracked = ["ls-files", "--others", "--exclude-standard", "-z"];
    let names = git::output(checkout, &diff)? + &git::output(checkout, &untracked)?;
    Ok(names.split_terminator('\0').map(PathBuf::from).collect())
}

/// Returns the packages that these files belong to, and all packages whose code or tests depend on them.
pub fn affected(metadata: &WorkspaceMetadata, files: &[PathBuf]) -> BTreeSet<String> {
    let mut rebuilt: BTreeSet<&str> =
        files.iter().flat_map(|file| readers(metadata, file)).collect();
    let uses = |package: &CargoPackage, names: &BTreeSet<&str>, in_tests: bool| {
        package.dependencies.iter().any(|dependency| {
            let is_dev = dependency.kind.as_deref() == Some("dev");
            is_dev == in_tests && names.contains(dependency.name.as_str())
        })
    };
    while let Some(dependent) = metadata
        .packages
        .iter()
        .find(|package| !rebuilt.contains(package.name.as_str()) && uses(package, &rebuilt, false))
    {
        rebuilt.insert(&dependent.name);
    }
    // A dependency of a package's tests does not affect the users of that package.
    let is_program_rebuilt = PROGRAM_PACKAGES.iter().any(|program| rebuilt.contains(program));
    let affected = metadata.packages.iter().filter(|package| {
        rebuilt.contains(package.name.as_str())
            || uses(package, &rebuilt, true)
            || (package.name == END_TO_END_PACKAGE && is_program_rebuilt)
    });
    affected.map(|package| package.name.clone()).filter(|name| name != FEATURES_PACKAGE).collect()
}

/// Returns the packages that contain or read this file.
fn readers<'a>(metadata: &'a WorkspaceMetadata, file: &Path) -> Vec<&'a str> {
    let shared = SHARED_INPUTS.iter().filter(|(path, _)| file.starts_with(path));
    let mut readers: Vec<&str> = shared.flat_map(|(_, names)| *names).copied().collect();
    // Packages can be nested, and the innermost one owns the file.
    let owner = metadata.workspace_root.join(file).ancestors().find_map(|dir| {
        metadata.packages.iter().find(|package| package.manifest_path.parent() == Some(dir))
    });
    readers.extend(owner.map(|package| package.name.as_str()));
    if !readers.is_empty() {
        readers
    } else if file.extension().is_some_and(|extension| extension == "md") {
        vec!["cluster-manual"]
    } else {
        metadata.packages.iter().map(|package| package.name.as_str()).collect()
    }
}

/// Returns the full name of a package. The prefix `cluster-` is optional.
pub fn resolve_name(metadata: &WorkspaceMetadata, name: &str) -> Result<String> {
    let mut names = metadata.packages.iter().map(|package| &package.name);
    let found = names.find(|full| *full == name || full.strip_prefix("cluster-") == Some(name));
    found.cloned().with_context(|| format!("the workspace has no package `{name}`"))
}

/// Returns the suites that the manual asks for after a change of these files.
pub fn recommended_suites(checkout: &Path, files: &[PathBuf]) -> Result<Vec<String>> {
    let is_changed = |path: &PathBuf| files.iter().any(|file| file.starts_with(path));
    let suites = suite_paths(checkout)?.into_iter();
    Ok(suites.filter(|(_, paths)| paths.iter().any(is_changed)).map(|(name, _)| name).collect())
}

/// Reads each suite with the paths in its column "run it after changing". These are below `crates` or the checkout.
fn suite_paths(checkout: &Path) -> Result<Vec<(String, Vec<PathBuf>)>> {
    let page = fs::read_to_string(checkout.join(SUITES_PAGE))
        .with_context(|| format!("reading {SUITES_PAGE}"))?;
    let locate = |path: &str| {
        let below_crates = Path::new("crates").join(path);
        if checkout.join(&below_crates).exists() { below_crates } else { path.into() }
    };
    let table = page.lines().skip_while(|line| !line.starts_with("| suite |")).skip(2);
    let rows = table.map_while(|row| {
        let cells: Vec<&str> = row.split('|').collect();
        let paths = cells.get(3)?.split('`').skip(1).step_by(2).map(locate);
        Some((cells[1].trim_matches([' ', '`']).to_owned(), paths.collect()))
    });
    Ok(rows.collect())
}

#[cfg(test)]
mod tests {
    use super::super::suites::SUITES;
    use super::*;
    use crate::cargo;

    fn affected_by(file: &str) -> BTreeSet<String> {
        affected(&cargo::metadata().unwrap(), &[file.into()])
    }

    #[test]
    fn change_affects_dependents_and_end_to_end_tests() {
        let packages = affected_by("crates/planner/src/lib.rs");
        for name in ["cluster-planner", "cluster-manager", "cluster-sim", END_TO_END_PACKAGE] {
            assert!(packages.contains(name), "{name}: {packages:?}");
        }
        for name in ["cluster-model", "cluster-network", "xtask", FEATURES_PACKAGE] {
            assert!(!packages.contains(name), "{name}: {packages:?}");
        }
    }

    #[test]
    fn dependency_of_tests_affects_only_these_tests() {
        let packages = affected_by("tools/registries/src/lib.rs");
        assert!(
            packages.contains("cluster-image") && !packages.contains("cluster-volume"),
            "{packages:?}"
        );
    }

    #[test]
    fn files_are_assigned_to_their_readers() {
        let metadata = cargo::metadata().unwrap();
        let readers = |file: &str| readers(&metadata, Path::new(file));
        assert_eq!(readers("tests/sim/src/deleted.rs"), ["cluster-sim"]);
        assert_eq!(readers("proto/types/v1/types.proto"), ["cluster-pb"]);
        assert_eq!(readers("README.md"), ["cluster-manual"]);
        assert_eq!(readers("Cargo.lock").len(), metadata.packages.len());
    }

    #[test]
    fn listed_paths_and_packages_exist() {
        let metadata = cargo::metadata().unwrap();
        let suites = suite_paths(&metadata.workspace_root).unwrap();
        let names: Vec<&str> = SUITES[1..].iter().map(|suite| suite.name).collect();
        assert_eq!(suites.iter().map(|(name, _)| name).collect::<Vec<_>>(), names);
        let shared = SHARED_INPUTS.iter().map(|(path, _)| PathBuf::from(path));
        for path in suites.into_iter().flat_map(|(_, paths)| paths).chain(shared) {
            assert!(metadata.workspace_root.join(&path).exists(), "{}", path.display());
        }
        for name in SHARED_INPUTS.iter().flat_map(|(_, names)| *names).chain(&PROGRAM_PACKAGES) {
            assert_eq!(resolve_name(&metadata, name).unwrap(), *name);
        }
    }

    #[test]
    fn suites_are_recommended_by_path() {
        let checkout = cargo::metadata().unwrap().workspace_root;
        let files = ["crates/raft/src/lib.rs".into(), "Cargo.lock".into()];
        assert_eq!(recommended_suites(&checkout, &files).unwrap(), ["cluster", "release", "sim"]);
    }
}
