//! Checks the dependencies between our crates, as reported by `cargo metadata`, against the allowed layering.

use crate::cargo::{CargoPackage, WorkspaceMetadata};

use super::TidyFindings;

/// Every product crate with the workspace crates that it may depend on. An unlisted crate fails the check, so that each
/// new crate is assigned to a layer.
const LAYERS: &[(&str, &[&str])] = &[
    // Pure crates, which take values and return values.
    ("cluster-input", &[]),
    ("cluster-model", &["cluster-input"]),
    ("cluster-planner", &["cluster-input", "cluster-model"]),
    // The wire protocol.
    ("cluster-pb", &[]),
    ("cluster-wire", &["cluster-input", "cluster-model", "cluster-pb"]),
    // The state archive, which managers write and clusterctl reads.
    ("cluster-archive", &["cluster-model"]),
    // Components that do not depend on the cluster state.
    ("cluster-identity", &["cluster-input"]),
    ("cluster-daemon", &[]),
    ("cluster-image", &["cluster-daemon", "cluster-input"]),
    ("cluster-copy", &[]),
    ("cluster-restic", &[]),
    // Only the feature `testing` uses `cluster-test-programs`.
    (
        "cluster-runtime",
        &["cluster-copy", "cluster-daemon", "cluster-image", "cluster-test-programs"],
    ),
    ("cluster-network", &["cluster-daemon", "cluster-identity"]),
    ("cluster-scrape", &["cluster-daemon", "cluster-identity", "cluster-pb"]),
    ("cluster-ingress", &[]),
    ("cluster-lab", &[]),
    ("cluster-demo-image", &[]),
    // The client side: conversion of Compose files to specs, and connections to managers.
    ("cluster-values", &["cluster-input", "cluster-model", "cluster-pb", "cluster-wire"]),
    (
        "cluster-compose",
        &["cluster-input", "cluster-model", "cluster-pb", "cluster-values", "cluster-wire"],
    ),
    (
        "cluster-client",
        &["cluster-input", "cluster-model", "cluster-pb", "cluster-wire", "cluster-identity"],
    ),
    // The Docker API on top of ours, for `clusterctl` and for managers.
    (
        "cluster-docker",
        &["cluster-input", "cluster-model", "cluster-pb", "cluster-values", "cluster-wire"],
    ),
    // The web console, which calls the API through the client.
    (
        "cluster-console",
        &[
            "cluster-client",
            "cluster-copy",
            "cluster-input",
            "cluster-model",
            "cluster-pb",
            "cluster-values",
            "cluster-wire",
        ],
    ),
    // What runs on Docker in, Compose files out; moving it into a cluster and back.
    (
        "cluster-import",
        &[
            "cluster-client",
            "cluster-compose",
            "cluster-input",
            "cluster-model",
            "cluster-pb",
            "cluster-values",
            "cluster-wire",
        ],
    ),
    // Installation of a daemon on a host: preflight checks, settings and systemd.
    (
        "cluster-setup",
        &[
            "cluster-model",
            "cluster-pb",
            "cluster-restic",
            "cluster-identity",
            "cluster-network",
            "cluster-daemon",
            "cluster-input",
        ],
    ),
    // The managers' replicated log and its state machine.
    ("cluster-raft", &["cluster-model", "cluster-archive", "cluster-pb", "cluster-daemon"]),
    // The volumes of one node, without its tasks and its session.
    (
        "cluster-volume",
        &[
            "cluster-model",
            "cluster-pb",
            "cluster-wire",
            "cluster-identity",
            "cluster-daemon",
            "cluster-restic",
            "cluster-runtime",
            "cluster-network",
        ],
    ),
    // The binaries, which form the top layer and never depend on each other.
    (
        "cluster-manager",
        &[
            "cluster-model",
            "cluster-archive",
            "cluster-planner",
            "cluster-pb",
            "cluster-wire",
            "cluster-identity",
            "cluster-daemon",
            "cluster-setup",
            "cluster-raft",
            "cluster-restic",
            "cluster-scrape",
            "cluster-input",
            "cluster-docker",
            "cluster-client",
            "cluster-console",
        ],
    ),
    (
        "cluster-worker",
        &[
            "cluster-model",
            "cluster-pb",
            "cluster-wire",
            "cluster-identity",
            "cluster-daemon",
            "cluster-setup",
            "cluster-image",
            "cluster-ingress",
            "cluster-restic",
            "cluster-runtime",
            "cluster-scrape",
            "cluster-network",
            "cluster-volume",
        ],
    ),
    (
        "cluster-ctl",
        &[
            "cluster-model",
            "cluster-planner",
            "cluster-archive",
            "cluster-pb",
            "cluster-wire",
            "cluster-identity",
            "cluster-lab",
            "cluster-demo-image",
            "cluster-setup",
            "cluster-input",
            "cluster-copy",
            "cluster-values",
            "cluster-compose",
            "cluster-import",
            "cluster-client",
            "cluster-console",
            "cluster-docker",
        ],
    ),
];

/// Crates in these directories may depend on any crate. No product crate is located there.
const TOOL_DIRS: &[&str] = &["tools", "tests", "examples"];

/// The replicated state and the leader's decisions must not depend on clocks, randomness or I/O.
const PURE_CRATES: &[&str] = &["cluster-model", "cluster-planner"];
const IMPURE_DEPENDENCIES: &[&str] = &[
    "async-trait",
    "chrono",
    "futures",
    "getrandom",
    "hyper",
    "log",
    "mio",
    "nix",
    "openraft",
    "prost",
    "rand",
    "rand_core",
    "reqwest",
    "rustls",
    "socket2",
    "tempfile",
    "time",
    "tokio",
    "tokio-stream",
    "tokio-util",
    "tonic",
    "tower",
    "tracing",
    "tracing-subscriber",
];

pub(super) fn check(metadata: &WorkspaceMetadata, findings: &mut TidyFindings) {
    let is_tool = |package: &CargoPackage| {
        let path = package.manifest_path.strip_prefix(&metadata.workspace_root);
        path.is_ok_and(|path| TOOL_DIRS.iter().any(|dir| path.starts_with(dir)))
    };
    let workspace_crates: Vec<&str> =
        metadata.packages.iter().map(|package| package.name.as_str()).collect();
    for package in metadata.packages.iter().filter(|package| !is_tool(package)) {
        let Some((_, allowed)) = LAYERS.iter().find(|(name, _)| *name == package.name) else {
            findings
                .problems
                .push(format!("{}: new crate; add it to xtask's layer table", package.name));
            continue;
        };
        for dependency in
            non_dev_dependencies(package).filter(|dependency| workspace_crates.contains(dependency))
        {
            if !allowed.contains(&dependency) {
                findings.problems.push(format!("{} must not depend on {dependency}", package.name));
            }
        }
        if PURE_CRATES.contains(&package.name.as_str()) {
            for dependency in non_dev_dependencies(package)
                .filter(|dependency| IMPURE_DEPENDENCIES.contains(dependency))
            {
                findings
                    .problems
                    .push(format!("{} is pure and must not depend on {dependency}", package.name));
            }
        }
    }
}

/// Returns the names of a package's dependencies, except development dependencies, which are unrestricted.
fn non_dev_dependencies(package: &CargoPackage) -> impl Iterator<Item = &str> {
    let dependencies = package.dependencies.iter();
    dependencies
        .filter(|dependency| dependency.kind.as_deref() != Some("dev"))
        .map(|dependency| dependency.name.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cargo::{self, CargoDependency};

    /// Returns the crate's directory as in the real workspace. In these tests, only `cluster-tests` is not a product
    /// crate.
    fn parent_dir(name: &str) -> &str {
        if name == "cluster-tests" { "tests" } else { "crates" }
    }

    fn problems(packages: &[(&str, &[&str])]) -> Vec<String> {
        let packages = packages.iter().map(|(name, uses)| CargoPackage {
            name: (*name).to_owned(),
            description: None,
            metadata: serde_json::Value::Null,
            version: "0.0.0".to_owned(),
            manifest_path: format!("/{}/Cargo.toml", parent_dir(name)).into(),
            dependencies: uses
                .iter()
                .map(|name| CargoDependency { name: (*name).to_owned(), kind: None })
                .collect(),
            targets: Vec::new(),
        });
        let metadata = WorkspaceMetadata {
            packages: packages.collect(),
            target_directory: "/t".into(),
            workspace_root: "/".into(),
        };
        let mut findings = TidyFindings::default();
        check(&metadata, &mut findings);
        findings.problems
    }

    #[test]
    fn workspace_respects_the_layers() {
        let mut findings = TidyFindings::default();
        check(&cargo::metadata().unwrap(), &mut findings);
        assert_eq!(findings.problems, Vec::<String>::new());
    }

    #[test]
    fn impure_dependency_of_pure_crate_is_reported() {
        for impure in ["tokio", "tonic", "rand", "time"] {
            let found = problems(&[("cluster-model", &["serde", impure])]);
            assert_eq!(found, [format!("cluster-model is pure and must not depend on {impure}")]);
        }
    }

    #[test]
    fn dependency_between_binaries_is_reported() {
        let found = problems(&[("cluster-worker", &["cluster-manager"]), ("cluster-manager", &[])]);
        assert_eq!(found, ["cluster-worker must not depend on cluster-manager"]);
    }

    #[test]
    fn product_dependency_on_a_tool_is_reported() {
        let found = problems(&[("cluster-ctl", &["cluster-tests"]), ("cluster-tests", &[])]);
        assert_eq!(found, ["cluster-ctl must not depend on cluster-tests"]);
    }

    #[test]
    fn unlisted_product_crate_is_reported() {
        assert_eq!(problems(&[("cluster-misc", &[])]).len(), 1);
        assert_eq!(
            problems(&[("cluster-tests", &["cluster-lab"]), ("cluster-lab", &[])]),
            Vec::<String>::new()
        );
    }
}
