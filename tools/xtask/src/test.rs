//! `cargo xtask test`: from a fresh clone to a tested one, with all set-up.

mod panics;
mod programs;
mod runner;
mod skipped;

use std::fs;
use std::path::Path;
use std::thread;

use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};

use crate::cargo;
use crate::deb;
use crate::image;
use crate::images;
use crate::lint;
use crate::phases::Phases;
use crate::setup;
use crate::tidy;
use crate::verify;

pub use self::programs::{Program, build};
use self::runner::{Group, Job, Tally};

#[derive(clap::Args)]
pub struct Args {
    /// Run only tests whose name contains one of these.
    filters: Vec<String>,
    /// Make all images of other people's software, and run only the tests of these.
    #[arg(long)]
    software: bool,
    /// Also fail for any warning, clippy's too, for crates that deny.toml refuses, and for tests that are skipped.
    #[arg(long)]
    strict: bool,
}

pub fn run(args: &Args) -> Result<()> {
    let mut phases = Phases::new();
    let programs = match args.software {
        true => software(&mut phases)?,
        false => everything(args, &mut phases)?,
    };
    let tally = phases.run("tests", || tests(&programs, args))?;
    println!("test: {tally}; {}", phases.summary());
    tally.verdict(args.strict)
}

/// Tests that were built on another computer.
#[derive(Serialize, Deserialize)]
pub struct Plan {
    pub programs: Vec<Program>,
    pub filters: Vec<String>,
}

/// Runs the [`Plan`] in this file, on a machine that has no cargo and is too slow for several labs at once.
pub fn run_prebuilt(file: &Path) -> Result<()> {
    let text = fs::read(file).with_context(|| format!("reading {}", file.display()))?;
    let Plan { programs, filters } = serde_json::from_slice(&text).context("reading the plan")?;
    let mut jobs: Vec<Job> = programs::list(&programs, false)?.into_iter().map(Job::from).collect();
    jobs.retain(|job| filters.iter().any(|filter| job.name.contains(filter.as_str())));
    for job in jobs.iter_mut().filter(|job| job.group == Group::Clusters) {
        job.group = Group::Alone;
    }
    let tally = runner::run(jobs, &file.with_file_name("test-times.txt"))?;
    println!("test: {tally}");
    tally.verdict(false)
}

fn everything(args: &Args, phases: &mut Phases) -> Result<Vec<Program>> {
    let tools = [
        setup::LAB,
        setup::TESTS,
        setup::HTTP,
        setup::VISITORS,
        setup::DATA,
        setup::MONITORING,
        setup::DOCKER,
        setup::python::TOOLS,
        setup::VALGRIND,
        setup::firewalls(),
        lint::TOOLS,
        images::TOOLS,
        deb::TOOLS,
    ];
    phases.run("set-up", || setup::ensure(&tools))?;
    // What costs nothing comes first: if it is broken, the rest is moot.
    phases.run("tidy", tidy::run)?;
    phases.run("scripts and units", lint::run)?;
    if args.strict || verify::has("fmt") {
        phases.run("format", verify::format)?;
    } else {
        eprintln!("==> format: skipped, rustfmt is not installed (`rustup component add rustfmt`)");
    }
    if args.strict {
        phases.run("dependencies", || verify::dependencies::check(true))?;
    }
    phases.run("image", || image::build().map(drop))?;
    thread::scope(|scope| {
        // Packages are fetched and unpacked while crates are built.
        let images = scope.spawn(|| {
            setup::docker_clients::ensure()?;
            setup::python::moto()?;
            setup::python::otlp()?;
            setup::conda::traefik()?;
            images::build(&[images::FEW, images::DATABASES].concat())
        });
        let programs = phases.run("build", || programs::build(args.strict));
        let images = phases.run("images of software", || {
            images.join().unwrap_or_else(|_| bail!("the thread that makes images panicked"))
        });
        let programs = programs?;
        images.map(|_| programs)
    })
}

/// Also what every run leaves out because it takes long.
fn software(phases: &mut Phases) -> Result<Vec<Program>> {
    phases.run("set-up", || {
        setup::ensure(&[
            setup::LAB,
            setup::TESTS,
            setup::DATA,
            setup::MONITORING,
            setup::DOCKER,
            setup::python::TOOLS,
        ])?;
        setup::docker_clients::ensure()?;
        setup::conda::traefik()?;
        setup::python::moto()
    })?;
    let mut programs = phases.run("build", || programs::build(false))?;
    programs.retain(|program| program.target == "software");
    phases.run("images", || images::build(&[]).map(drop))?;
    Ok(programs)
}

fn tests(programs: &[Program], args: &Args) -> Result<Tally> {
    let target = cargo::metadata()?.target_directory;
    // The longest first.
    let mut jobs = if args.software { Vec::new() } else { own(&target).to_vec() };
    jobs.extend(programs::list(programs, args.software)?.into_iter().map(Job::from));
    let is_wanted = |name: &str| args.filters.iter().any(|filter| name.contains(filter.as_str()));
    jobs.retain(|job| args.filters.is_empty() || is_wanted(&job.name));
    runner::run(jobs, &target.join("test-times.txt"))
}

/// Commands of this program that are tests, on what the build has made.
fn own(target: &Path) -> [Job; 2] {
    let programs = target.join("debug");
    let job = |name: &str, group, args: &[&str], path| {
        let mut args: Vec<_> = args.iter().map(Into::into).collect();
        args.push(path);
        Job {
            name: format!("xtask {name}"),
            group,
            program: programs.join("xtask"),
            args,
            folder: ".".into(),
        }
    };
    let counts = programs.join("cluster-counts").into();
    [
        job("packages", Group::Pure, &["deb", "--programs"], programs.clone().into()),
        job("instructions", Group::Patient, &["bench", "check", "--program"], counts),
    ]
}
