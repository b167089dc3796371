//! `cargo xtask bench page`: runs the benchmarks that the performance page marks, with one build, and writes their tables.
//!
//! The page itself lists the benchmarks. The text between `<!-- cargo xtask bench ARGUMENTS -->` and `<!-- end -->` is
//! replaced by the output of that command. The README's rows are copied from the page.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use xtask::cluster::{BuildProfile, LabCluster};
use xtask::{cargo, setup};

const PAGE: &str = "docs/reference/performance.md";
const COMMAND_MARKER: &str = "<!-- cargo xtask bench ";
const MACHINE_MARKER: &str = "<!-- machine -->\n";
const END_MARKER: &str = "<!-- end -->";
/// The programs that the benchmarks compare with. They would skip a missing one, and leave gaps in the page.
const PEERS: [&str; 5] = ["dockerd", "docker", "nginx", "haproxy", "caddy"];

#[derive(clap::Args)]
pub struct PageArgs {
    /// Use the binaries in this directory instead of building them.
    #[arg(long)]
    bin_dir: Option<PathBuf>,
    /// Run only the benchmarks whose arguments begin with one of these texts, to complete an interrupted run.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
}

pub fn run(args: &PageArgs) -> Result<()> {
    ensure!(
        PEERS.into_iter().all(setup::has_binary),
        "the page compares with other programs: run `apt install docker.io nginx haproxy caddy`"
    );
    let root = cargo::metadata()?.workspace_root;
    let page_path = root.join(PAGE);
    let mut commands = commands_of(&fs::read_to_string(&page_path)?);
    commands.retain(|command| {
        args.only.is_empty() || args.only.iter().any(|start| command.starts_with(start))
    });
    ensure!(!commands.is_empty(), "--only matches no benchmark of {PAGE}");
    let bin_dir = match &args.bin_dir {
        Some(dir) => dir.canonicalize().context("opening --bin-dir")?,
        None => {
            super::scale::build()?;
            LabCluster::build_binaries(None, BuildProfile::Release)?
        }
    };
    write_block(&page_path, MACHINE_MARKER, &describe_machine()?)?;
    let mut failed = Vec::new();
    for command in commands {
        eprintln!("bench: {command}");
        let mut bench = Command::new(std::env::current_exe()?);
        bench.args(command.split(' ')).arg("--bin-dir").arg(&bin_dir).stderr(Stdio::inherit());
        let output = bench.output().with_context(|| format!("running `{command}`"))?;
        let text = String::from_utf8_lossy(&output.stdout);
        eprint!("{text}");
        if output.status.success() {
            write_block(&page_path, &format!("{COMMAND_MARKER}{command} -->\n"), &text)?;
        } else {
            failed.push(command);
        }
    }
    let (readme_path, page) = (root.join("README.md"), fs::read_to_string(&page_path)?);
    fs::write(&readme_path, copy_rows(&page, &fs::read_to_string(&readme_path)?))?;
    ensure!(failed.is_empty(), "these benchmarks failed, so their tables are old: {failed:?}");
    Ok(())
}

fn commands_of(page: &str) -> Vec<String> {
    let command =
        |line: &str| Some(line.strip_prefix(COMMAND_MARKER)?.strip_suffix(" -->")?.into());
    page.lines().filter_map(command).collect()
}

fn find_block(page: &str, marker: &str) -> Option<Range<usize>> {
    let start = page.find(marker)? + marker.len();
    Some(start..start + page[start..].find(END_MARKER)?)
}

fn write_block(path: &Path, marker: &str, text: &str) -> Result<()> {
    let mut page = fs::read_to_string(path)?;
    let block = find_block(&page, marker);
    let block = block.with_context(|| format!("{PAGE} lacks {marker:?}, or its {END_MARKER:?}"))?;
    page.replace_range(block, &format!("\n{}\n\n", text.trim()));
    Ok(fs::write(path, page)?)
}

fn describe_machine() -> Result<String> {
    let cpus = fs::read_to_string("/proc/cpuinfo")?;
    let model = cpus.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let release = fs::read_to_string("/proc/sys/kernel/osrelease")?;
    Ok(format!(
        "The machine has {} cores ({}) and Linux {}.",
        std::thread::available_parallelism()?,
        model.map_or(std::env::consts::ARCH, |(_, model)| model),
        release.trim().split('.').take(2).collect::<Vec<_>>().join(".")
    ))
}

/// Replaces each table row of the README with the page's row of the same title, without the ranges of its figures.
fn copy_rows(page: &str, readme: &str) -> String {
    let title = |row: &str| Some(row.strip_prefix("| ")?.split_once(" | ")?.0.to_owned());
    let copy = |line: &str| {
        let row = page.lines().find(|row| line.ends_with(" s |") && title(row) == title(line))?;
        let cells = row.split(" | ").map(|cell| match cell.split_once(" s (") {
            Some((median, rest)) => format!("{median} s{}", &rest[rest.find(')')? + 1..]).into(),
            None => Some(cell.to_owned()),
        });
        Some(cells.collect::<Option<Vec<_>>>()?.join(" | "))
    };
    readme.lines().map(|line| copy(line).unwrap_or_else(|| line.to_owned()) + "\n").collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[test]
    fn page_has_a_block_and_valid_arguments_for_each_benchmark() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..").join(PAGE);
        let page = fs::read_to_string(path).unwrap();
        assert!(find_block(&page, MACHINE_MARKER).is_some() && !commands_of(&page).is_empty());
        for command in commands_of(&page) {
            let block = find_block(&page, &format!("{COMMAND_MARKER}{command} -->\n")).unwrap();
            assert!(!page[block].contains("<!--"), "{command}");
            let arguments = format!("bench {command} --bin-dir x");
            assert!(crate::BenchArgs::try_parse_from(arguments.split(' ')).is_ok(), "{command}");
        }
    }

    #[test]
    fn readme_gets_the_medians_of_its_rows() {
        let page =
            "| create | 0.10 s (0.09 to 0.30) | 1.31 s (1.27 to 1.32) |\n| other | 1 s | 2 s |\n";
        let readme = "Text.\n| --- | --- | --- |\n| create | 9 s | 9 s |\n";
        assert_eq!(copy_rows(page, readme), readme.replace("9 s | 9 s", "0.10 s | 1.31 s"));
    }
}
