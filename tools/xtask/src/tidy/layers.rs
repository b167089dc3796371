//! Which of our crates may depend on which, read from `cargo metadata`.

use crate::cargo::{Metadata, Package};

use super::Findings;

/// Every crate of the product and what of it each may use. A crate that is not listed is a problem:
/// adding one means deciding where it belongs.
const LAYERS: &[(&str, &[&str])] = &[
    // Pure: values in, values out.
    ("cluster-input", &[]),
    ("cluster-model", &["cluster-input"]),
    ("cluster-planner", &["cluster-input", "cluster-model"]),
    // The wire.
    ("cluster-pb", &[]),
    ("cluster-wire", &["cluster-input", "cluster-model", "cluster-pb"]),
    // The state as a file: managers write it, clusterctl reads it.
    ("cluster-archive", &["cluster-model"]),
    // Parts that know nothing of the cluster's state.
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
    // The users' side: Compose files in, specs out; connections to managers.
    ("cluster-values", &["cluster-input", "cluster-model", "cluster-pb", "cluster-wire"]),
    (
        "cluster-compose",
        &["cluster-input", "cluster-model", "cluster-pb", "cluster-values", "cluster-wire"],
    ),
    (
        "cluster-client",
        &["cluster-input", "cluster-model", "cluster-pb", "cluster-wire", "cluster-identity"],
    ),
    // Docker's API over ours, for `clusterctl` and for managers.
    (
        "cluster-docker",
        &["cluster-input", "cluster-model", "cluster-pb", "cluster-values", "cluster-wire"],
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
    // Putting a daemon on a machine: checks of the machine, settings, systemd.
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
    // The replicated log of the managers, and what runs on it.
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
    // Programs, on top and never on each other.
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
            "cluster-docker",
        ],
    ),
];

/// What proves the product may use all of it; no crate of the product is below these folders.
const TOOLS: &[&str] = &["tools", "tests", "examples"];

/// Replicated history and leader's opinion must not depend on clock, chance or I/O.
const PURE: &[&str] = &["cluster-model", "cluster-planner"];
const IMPURE: &[&str] = &[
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

pub(super) fn check(metadata: &Metadata, findings: &mut Findings) {
    let is_tool = |package: &Package| {
        let folder = package.manifest_path.strip_prefix(&metadata.workspace_root);
        folder.is_ok_and(|folder| TOOLS.iter().any(|tools| folder.starts_with(tools)))
    };
    let ours: Vec<&str> = metadata.packages.iter().map(|package| package.name.as_str()).collect();
    for package in metadata.packages.iter().filter(|package| !is_tool(package)) {
        let Some((_, allowed)) = LAYERS.iter().find(|(name, _)| *name == package.name) else {
            findings.problems.push(format!(
                "{}: new crate; give it a place in xtask's layer table",
                package.name
            ));
            continue;
        };
        for used in shipped(package).filter(|used| ours.contains(used)) {
            if !allowed.contains(&used) {
                findings.problems.push(format!("{} must not depend on {used}", package.name));
            }
        }
        if PURE.contains(&package.name.as_str()) {
            for used in shipped(package).filter(|used| IMPURE.contains(used)) {
                findings
                    .problems
                    .push(format!("{} is pure and must not depend on {used}", package.name));
            }
        }
    }
}

/// What ends up in the crate; what only its tests use is free.
fn shipped(package: &Package) -> impl Iterator<Item = &str> {
    let dependencies = package.dependencies.iter();
    dependencies.filter(|used| used.kind.as_deref() != Some("dev")).map(|used| used.name.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cargo::{self, Dependency};

    /// As the workspace has them: only the tests are no product here.
    fn folder(name: &str) -> &str {
        if name == "cluster-tests" { "tests" } else { "crates" }
    }

    fn problems(packages: &[(&str, &[&str])]) -> Vec<String> {
        let packages = packages.iter().map(|(name, uses)| Package {
            name: (*name).to_owned(),
            description: None,
            metadata: serde_json::Value::Null,
            version: "0.0.0".to_owned(),
            manifest_path: format!("/{}/Cargo.toml", folder(name)).into(),
            dependencies: uses
                .iter()
                .map(|name| Dependency { name: (*name).to_owned(), kind: None })
                .collect(),
            targets: Vec::new(),
        });
        let metadata = Metadata {
            packages: packages.collect(),
            target_directory: "/t".into(),
            workspace_root: "/".into(),
        };
        let mut findings = Findings::default();
        check(&metadata, &mut findings);
        findings.problems
    }

    #[test]
    fn the_workspace_keeps_its_layers() {
        let mut findings = Findings::default();
        check(&cargo::metadata().unwrap(), &mut findings);
        assert_eq!(findings.problems, Vec::<String>::new());
    }

    #[test]
    fn a_clock_or_a_runtime_in_a_pure_crate_is_found() {
        for impure in ["tokio", "tonic", "rand", "time"] {
            let found = problems(&[("cluster-model", &["serde", impure])]);
            assert_eq!(found, [format!("cluster-model is pure and must not depend on {impure}")]);
        }
    }

    #[test]
    fn programs_do_not_use_each_other() {
        let found = problems(&[("cluster-worker", &["cluster-manager"]), ("cluster-manager", &[])]);
        assert_eq!(found, ["cluster-worker must not depend on cluster-manager"]);
    }

    #[test]
    fn the_product_never_uses_a_tool() {
        let found = problems(&[("cluster-ctl", &["cluster-tests"]), ("cluster-tests", &[])]);
        assert_eq!(found, ["cluster-ctl must not depend on cluster-tests"]);
    }

    #[test]
    fn a_new_crate_needs_a_place() {
        assert_eq!(problems(&[("cluster-misc", &[])]).len(), 1);
        assert_eq!(
            problems(&[("cluster-tests", &["cluster-lab"]), ("cluster-lab", &[])]),
            Vec::<String>::new()
        );
    }
}
