//! Lists commands, flags and environment variables by parsing the binaries' help output.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::process::Command;

use crate::lists::{BuildArtifacts, LineSet, REQUIRES_MARKER};

const BINARIES: [&str; 3] = ["clusterctl", "cluster-manager", "cluster-worker"];

/// Options that a release documented and that are now hidden. Each has a binary, a flag, a variable and a valid value.
const HIDDEN_OPTIONS: [[&str; 4]; 2] = [
    ["cluster-worker", "bridge", "CLUSTER_WORKER_BRIDGE", "VALUE"],
    ["cluster-worker", "runtime", "CLUSTER_WORKER_RUNTIME", "embedded"],
];

pub fn lines(build: &BuildArtifacts) -> LineSet {
    let mut lines = LineSet::new();
    for program in BINARIES {
        add_command(&build.bin_dir, &[program], &mut lines);
    }
    for option in HIDDEN_OPTIONS {
        add_hidden_option(&build.bin_dir, option, &mut lines);
    }
    lines
}

/// Adds the lines for a hidden option by running the binary with it. Both invocations exit while parsing their
/// arguments.
fn add_hidden_option(
    bin_dir: &Path,
    [program, name, variable, value]: [&str; 4],
    lines: &mut LineSet,
) {
    let command = || {
        let mut command = Command::new(bin_dir.join(program));
        command.env_clear();
        command
    };
    let flag = format!("{program} --{name}");
    let with_flag = command().arg(format!("--{name}={value}")).arg("-h").output();
    if with_flag.expect("the program runs").status.success() {
        lines.extend([format!("{flag}=VALUE"), format!("{flag}={value}")]);
    }
    // No option accepts invalid UTF-8, so a binary that reads the variable fails with an error.
    let with_variable = command().env(variable, OsStr::from_bytes(b"\xff")).output();
    if String::from_utf8_lossy(&with_variable.expect("the program runs").stderr).contains("invalid")
    {
        lines.insert(format!("{flag} reads {variable}"));
    }
}

/// Adds the lines for a command and, recursively, its subcommands.
fn add_command(bin_dir: &Path, words: &[&str], lines: &mut LineSet) {
    let help = read_help(bin_dir, words);
    let command = words.join(" ");
    lines.insert(command.clone());
    let usage = first_usage(&help);
    let usage = usage.strip_prefix(&command).unwrap_or_else(|| panic!("{command}: {usage}"));
    add_arguments(&command, usage, lines);
    for option in options(&help) {
        add_option(&command, &option, lines);
    }
    for name in subcommands(&help) {
        add_command(bin_dir, &[words, &[name]].concat(), lines);
    }
}

fn read_help(bin_dir: &Path, words: &[&str]) -> String {
    let mut command = Command::new(bin_dir.join(words[0]));
    // Clear the environment, because the help would show the variables' values.
    let output =
        command.args(&words[1..]).arg("-h").env_clear().output().expect("the program runs");
    assert!(output.status.success(), "{words:?} -h: {output:?}");
    String::from_utf8(output.stdout).expect("a string")
}

/// Returns the first usage line.
fn first_usage(help: &str) -> &str {
    let (_, rest) = help.split_once("Usage: ").expect("a usage");
    rest.lines().next().unwrap_or_default()
}

fn subcommands(help: &str) -> Vec<&str> {
    // The top-level page of clusterctl has several groups of commands, which are followed by the options.
    let groups =
        help.split_once("\nApplications:\n").and_then(|(_, rest)| rest.split_once("\nOptions:"));
    let section = help.split_once("\nCommands:\n").and_then(|(_, rest)| rest.split("\n\n").next());
    let lines = section.or(groups.map(|(groups, _)| groups)).unwrap_or_default().lines();
    // Continuation lines of a description are indented further.
    let names = lines.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    names.filter(|name| !matches!(*name, "" | "help")).collect()
}

/// Returns each option with its description, joined into one line.
fn options(help: &str) -> Vec<String> {
    let mut options: Vec<String> = Vec::new();
    let mut in_option = false;
    for line in help.lines() {
        let text = line.trim_start();
        // Descriptions are indented further, and may also begin with a dash.
        if text.starts_with('-') && line.len() - text.len() <= 6 {
            options.push(text.to_owned());
            in_option = true;
        } else if text.is_empty() || line == text {
            in_option = false;
        } else if let Some(last) = options.last_mut().filter(|_| in_option) {
            last.push(' ');
            last.push_str(text);
        }
    }
    options
}

fn add_option(command: &str, option: &str, lines: &mut LineSet) {
    let (short, rest) = match option.split_once(", --") {
        Some((short, rest)) if short.len() == 2 => (Some(short), rest),
        _ => (None, option.trim_start_matches("--")),
    };
    let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '-').unwrap_or(rest.len());
    let (name, rest) = rest.split_at(end);
    if matches!(name, "help" | "version") {
        return;
    }
    let flag = format!("{command} --{name}");
    if let Some(short) = short {
        lines.insert(format!("{command} {short} is --{name}"));
    }
    let (may_have_value, has_value) = (rest.starts_with("[="), rest.starts_with(" <"));
    lines.extend((!has_value).then(|| flag.clone()));
    lines.extend((has_value || may_have_value).then(|| format!("{flag}=VALUE")));
    if let Some((_, variable)) = rest.split_once("[env: ") {
        let end = variable.find(|c: char| !c.is_ascii_uppercase() && c != '_');
        lines.insert(format!("{flag} reads {}", &variable[..end.unwrap_or(variable.len())]));
    }
    if let Some((_, values)) = rest.split_once("[possible values: ") {
        let values = values.split(']').next().unwrap_or_default();
        lines.extend(values.split(", ").map(|value| format!("{flag}={value}")));
    }
}

/// Adds the lines for a command's required arguments, and for the number of positional arguments that it accepts.
fn add_arguments(command: &str, usage: &str, lines: &mut LineSet) {
    let mut position = 0;
    let mut words = split_usage(usage).into_iter().peekable();
    while let Some(word) = words.next() {
        let optional = word.starts_with('[');
        let inner = word.trim_end_matches("...").trim_matches(['[', ']', '<', '>']);
        if matches!(inner, "OPTIONS" | "COMMAND" | "--") {
            continue;
        }
        if inner.contains("--") {
            words.next_if(|next| {
                next.starts_with('<') && !next.contains("--") && word.starts_with("--")
            });
            let alternatives: Vec<&str> = inner
                .split('|')
                .filter_map(|alternative| alternative.trim_start_matches('<').split(' ').next())
                .collect();
            lines.extend(
                (!optional)
                    .then(|| format!("{command}{REQUIRES_MARKER}{}", alternatives.join("|"))),
            );
            continue;
        }
        position += 1;
        lines.insert(format!("{command} takes argument {position}"));
        lines.extend(word.ends_with("...").then(|| format!("{command} takes more arguments")));
        lines.extend((!optional).then(|| format!("{command}{REQUIRES_MARKER}argument {position}")));
    }
}

/// Splits a usage line into words. A bracketed group counts as one word.
fn split_usage(usage: &str) -> Vec<String> {
    let mut parts = vec![String::new()];
    let mut depth = 0_i32;
    for character in usage.chars() {
        match character {
            '<' | '[' => depth += 1,
            '>' | ']' => depth -= 1,
            _ => {}
        }
        match parts.last_mut() {
            Some(part) if character != ' ' || depth > 0 => part.push(character),
            _ => parts.push(String::new()),
        }
    }
    parts.retain(|part| !part.is_empty());
    parts
}

#[test]
fn required_arguments_are_parsed_from_usage() {
    let read = |usage: &str| {
        let mut lines = LineSet::new();
        add_arguments("x", usage, &mut lines);
        lines.into_iter().collect::<Vec<_>>().join(", ")
    };
    assert_eq!(read("[OPTIONS] <COMMAND>"), "");
    assert_eq!(
        read("[OPTIONS] --data-dir <DIR> [NAME]..."),
        "x needs --data-dir, x takes argument 1, x takes more arguments"
    );
    assert_eq!(
        read("<--a <A B>|--b> <on|off>"),
        "x needs --a|--b, x needs argument 1, x takes argument 1"
    );
}
