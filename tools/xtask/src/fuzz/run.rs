//! Runs one fuzz target under libFuzzer, and parses its output.

use std::fmt;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use crate::cargo;
use crate::phases::format_elapsed;

/// An input that takes longer counts as a crash, like a panic.
const INPUT_TIMEOUT_SECS: u32 = 10;
/// Memory limit of the whole process. The target itself limits single allocations.
const RSS_LIMIT_MB: u32 = 1024;
/// Longer inputs are expensive and find few additional bugs.
const MAX_INPUT_BYTES: u32 = 16 << 10;
/// Interval between two progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Number of final output lines that are searched for the cause of a crash.
const TAIL_LINES: usize = 60;

pub struct FuzzRun<'a> {
    pub name: &'a str,
    pub binary: &'a Path,
    /// Directory of the inputs that are committed to the repository.
    pub corpus_dir: PathBuf,
    /// Directory of the inputs with new coverage that earlier runs found on this host.
    pub local_corpus_dir: PathBuf,
    pub crash_dir: PathBuf,
}

/// The result of fuzzing one target.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FuzzOutcome {
    pub runs: u64,
    /// Number of code locations that were reached.
    pub coverage: u64,
    pub crash: Option<FuzzCrash>,
}

#[derive(Debug, PartialEq, Eq)]
pub struct FuzzCrash {
    pub input: PathBuf,
    pub reason: String,
}

impl fmt::Display for FuzzOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = if self.crash.is_some() { "CRASHED after" } else { "passed" };
        write!(f, "{verdict} {} runs, {} locations covered", self.runs, self.coverage)
    }
}

impl FuzzRun<'_> {
    /// Fuzzes for `duration`, starting from the committed corpus and the local corpus.
    pub fn fuzz(&self, duration: Duration) -> Result<FuzzOutcome> {
        for dir in [&self.local_corpus_dir, &self.crash_dir, &self.corpus_dir] {
            fs::create_dir_all(dir).with_context(|| format!("creating {}", dir.display()))?;
        }
        let mut command = fuzzer_command(self.binary, self.name);
        command
            .arg(&self.local_corpus_dir)
            .arg(&self.corpus_dir)
            .arg(format!("-max_total_time={}", duration.as_secs()))
            .arg(format!("-timeout={INPUT_TIMEOUT_SECS}"))
            .arg(format!("-rss_limit_mb={RSS_LIMIT_MB}"))
            .arg(format!("-max_len={MAX_INPUT_BYTES}"))
            .arg(format!("-artifact_prefix={}/", self.crash_dir.display()))
            .args(["-print_final_stats=1", "-reload=0"])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        let mut child =
            command.spawn().with_context(|| format!("running {}", self.binary.display()))?;
        let stderr = child.stderr.take().context("the target's output")?;
        let (mut outcome, mut tail, mut last_progress) =
            (FuzzOutcome::default(), Vec::new(), Instant::now());
        for line in BufReader::new(stderr).split(b'\n') {
            let line = String::from_utf8_lossy(&line?).into_owned();
            outcome.update_from_line(&line);
            if last_progress.elapsed() >= PROGRESS_INTERVAL {
                last_progress = Instant::now();
                eprintln!(
                    "    {}: {} runs, {} locations covered",
                    self.name, outcome.runs, outcome.coverage
                );
            }
            if tail.len() == TAIL_LINES {
                tail.remove(0);
            }
            tail.push(line);
        }
        let status = child.wait().context("waiting for the target")?;
        if !status.success() {
            outcome.crash = Some(parse_crash(&tail).with_context(|| {
                format!(
                    "{} exited ({status}) without saving an input:\n{}",
                    self.name,
                    tail.join("\n")
                )
            })?);
        }
        Ok(outcome)
    }

    /// Merges the local inputs that reach new code into the committed corpus.
    pub fn merge_corpus(&self) -> Result<()> {
        let started = Instant::now();
        let mut command = fuzzer_command(self.binary, self.name);
        command
            .arg("-merge=1")
            .arg(format!("-max_len={MAX_INPUT_BYTES}"))
            .args([&self.corpus_dir, &self.local_corpus_dir])
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        cargo::run(&mut command)?;
        let count = fs::read_dir(&self.corpus_dir)?.count();
        eprintln!("    {}: {count} inputs kept, {}", self.name, format_elapsed(started.elapsed()));
        Ok(())
    }
}

/// Runs a target on one input, and shows all its output.
pub fn run_input(binary: &Path, target: &str, input: &Path) -> Result<()> {
    if !input.is_file() {
        bail!("--input {}: there is no such file", input.display());
    }
    cargo::run(
        fuzzer_command(binary, target).arg(format!("-timeout={INPUT_TIMEOUT_SECS}")).arg(input),
    )
}

fn fuzzer_command(binary: &Path, target: &str) -> Command {
    let mut command = Command::new(binary);
    command.env("CLUSTER_FUZZ_TARGET", target);
    command
}

impl FuzzOutcome {
    /// Updates the counters from a line such as `#8192 pulse cov: 540 ft: 900 corp: 31/1Kb …` or
    /// `stat::number_of_executed_units: 9000`.
    fn update_from_line(&mut self, line: &str) {
        let mut words = line.split_ascii_whitespace();
        match words.next() {
            Some("stat::number_of_executed_units:") => {
                self.runs = words.next().and_then(|word| word.parse().ok()).unwrap_or(self.runs);
            }
            Some(first) if first.starts_with('#') => {
                self.runs = first[1..].parse().unwrap_or(self.runs);
                let mut rest = words.skip_while(|word| *word != "cov:").skip(1);
                self.coverage =
                    rest.next().and_then(|word| word.parse().ok()).unwrap_or(self.coverage);
            }
            _ => {}
        }
    }
}

/// Extracts the cause of a crash and the path of the crashing input from the last lines of output.
fn parse_crash(tail: &[String]) -> Option<FuzzCrash> {
    let marker = "Test unit written to ";
    let input = tail.iter().rev().find_map(|line| line.split_once(marker))?.1.trim();
    let panic = tail.iter().position(|line| line.contains("panicked at"));
    let reason = match panic {
        // The panic's location is on this line, and its message on the next.
        Some(index) => tail[index..tail.len().min(index + 2)].join(" "),
        None => {
            let markers = ["an input caused", "ERROR: libFuzzer"];
            let line_with_reason =
                tail.iter().find(|line| markers.iter().any(|text| line.contains(text)));
            line_with_reason.cloned().unwrap_or_else(|| "terminated by a signal".to_owned())
        }
    };
    Some(FuzzCrash { input: input.into(), reason: reason.trim().to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libfuzzer_statistics_are_parsed() {
        let mut outcome = FuzzOutcome::default();
        for line in [
            "INFO: Seed: 17",
            "#2\tINITED cov: 12 ft: 13 corp: 1/1b exec/s: 0 rss: 33Mb",
            "#8192\tpulse  cov: 540 ft: 900 corp: 31/1Kb lim: 80 exec/s: 4096 rss: 40Mb",
            "stat::number_of_executed_units: 9000",
            "stat::new_units_added:          31",
        ] {
            outcome.update_from_line(line);
        }
        assert_eq!((outcome.runs, outcome.coverage), (9000, 540));
        assert_eq!(outcome.to_string(), "passed 9000 runs, 540 locations covered");
    }

    #[test]
    fn crash_reason_and_input_are_parsed() {
        let lines = |text: &str| text.lines().map(str::to_owned).collect::<Vec<_>>();
        let panic = lines(
            "thread 'main' panicked at crates/x.rs:5:9:\nindex out of bounds\nnote: run\n\
             ==1== ERROR: libFuzzer: deadly signal\n\
             artifact_prefix='/a/'; Test unit written to /a/crash-1\nBase64: YQ==",
        );
        let parsed = parse_crash(&panic).unwrap();
        assert_eq!(parsed.input, Path::new("/a/crash-1"));
        assert!(
            parsed.reason.contains("crates/x.rs:5:9: index out of bounds"),
            "{}",
            parsed.reason
        );
        let slow = lines(
            "==1== ERROR: libFuzzer: timeout after 11 seconds\n\
             artifact_prefix='/a/'; Test unit written to /a/timeout-1",
        );
        assert!(parse_crash(&slow).unwrap().reason.contains("timeout"));
        assert_eq!(parse_crash(&lines("nothing of interest")), None);
    }
}
