//! The manual, typed as it is written: every block of commands, in order, on one lab.
//!
//! `pages` reads the blocks and `shell` types them. docs/testing.md explains how a page marks its blocks.

pub mod pages;
pub mod shell;

use std::time::Instant;

use cluster_tests::{Cluster, install};

use self::pages::Page;
use self::shell::Shell;

/// The pages whose `sh` blocks are typed. The first starts the lab, and the last removes it.
const ORDER: [&str; 20] = [
    "docs/lab.md",
    "docs/routes.md",
    "docs/services.md",
    "docs/logs.md",
    "docs/containers.md",
    "docs/health.md",
    "docs/rollouts.md",
    "docs/placement.md",
    "docs/jobs.md",
    "docs/networks.md",
    "docs/secrets.md",
    "docs/volumes.md",
    "docs/copies.md",
    "docs/stacks.md",
    "docs/exec.md",
    "docs/events.md",
    "docs/images.md",
    "docs/metrics.md",
    "docs/security.md",
    "docs/recovery.md",
];

const TYPED: &str = "sh";
/// The other info strings that a block may have.
const NOT_TYPED: [&str; 8] = [
    // Needs real machines, or the packages.
    "sh machines",
    // Needs a registry, or Docker.
    "sh registry",
    // Builds or tests this repository.
    "sh checkout",
    // The README's, which `readme` types.
    "sh tour",
    "text",
    "ini",
    "yaml",
    "console",
];

/// The images that the lab has. Any other name would send its workers to Docker Hub.
const IMAGES: [&str; 4] = ["web:1", "web:2", "web:${VERSION:-1}", "postgres:15"];
/// What commands that name an image contain.
const NAMES_AN_IMAGE: [&str; 5] =
    ["service create", "clusterctl run", "--image", "--toolbox", "image:"];

const LAB: &str = "manual";
/// Where the pages expect a lab's folder.
const USUAL_FOLDER: &str = "/var/lib/cluster-lab/lab";

/// All commands in the order of typing, each with its page.
fn script() -> Vec<(&'static str, String)> {
    let of_page = |path| {
        let blocks = Page::read(path).blocks().into_iter().filter(|block| block.info == TYPED);
        let commands: Vec<String> = blocks.flat_map(|block| block.commands()).collect();
        assert!(!commands.is_empty(), "{path} has nothing to type");
        commands.into_iter().map(move |command| (path, command))
    };
    let script: Vec<_> = ORDER.into_iter().flat_map(of_page).collect();
    for (page, command) in &script {
        let named = NAMES_AN_IMAGE.iter().any(|words| command.contains(words));
        let loaded = command.split_whitespace().any(|word| IMAGES.contains(&word));
        assert!(loaded || !named, "{page}: `{command}` names none of the images {IMAGES:?}");
    }
    script
}

/// Types a command and checks what its comment promises: `# fails`, `# prints TEXT`, or else only success.
fn check(shell: &mut Shell, page: &str, command: &str) {
    let begin = Instant::now();
    let (code, output) = shell.run(command);
    println!("{:5.1} s  {page}: {command}", begin.elapsed().as_secs_f64());
    let comment = command.rsplit_once("  # ").map_or("", |(_, comment)| comment);
    // Wrong usage is never the failure that a page wants to show.
    let as_promised = if comment == "fails" { code != 0 && code != 2 } else { code == 0 };
    assert!(as_promised, "{page}: `{command}` ended with {code}:\n{output}");
    if let Some(text) = comment.strip_prefix("prints ") {
        assert!(output.contains(text), "{page}: `{command}` printed:\n{output}");
    }
}

#[test]
fn the_commands_of_the_manual_work_as_typed() {
    let mut script = script().into_iter();
    let mut shell = Shell::new();
    shell.succeed("export PATH=$PWD/target/release:$PATH CLUSTERCTL_SETTLE=100ms");

    let (page, up) = script.next().expect("a first command");
    assert!(up.starts_with("clusterctl lab up "), "{page} begins with `{up}`");
    // In memory, since a disk may take half a minute to remove three copies of PostgreSQL's files.
    let up = format!("{up} --name {LAB} --disk 2G");
    let cluster = Cluster::started(LAB, || check(&mut shell, page, &up));
    let postgres = install::bin_dir().with_file_name("images").join("postgres.tar");
    assert!(postgres.exists(), "make {} with `cargo xtask images postgres`", postgres.display());
    shell.succeed(&format!("clusterctl lab load-image '{}'", postgres.display()));

    let folder = cluster.lab().folder().display().to_string();
    for (page, command) in script {
        check(&mut shell, page, &command.replace(USUAL_FOLDER, &folder));
    }
    assert!(!cluster.lab().folder().exists(), "the last page leaves the lab behind");
}

#[test]
fn every_block_of_the_manual_is_typed_or_says_why_not() {
    let mut problems = Vec::new();
    for page in Page::all() {
        for block in page.blocks() {
            let typed = block.info == TYPED && ORDER.contains(&page.path.as_str());
            if !typed && !NOT_TYPED.contains(&block.info.as_str()) {
                problems.push(format!("{}:{}: ```{}", page.path, block.line, block.info));
            }
        }
    }
    assert!(
        problems.is_empty(),
        "mark these blocks `{TYPED}` and list their page in ORDER, or use one of {NOT_TYPED:?}: {problems:#?}"
    );
}
