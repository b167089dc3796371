//! Commands, flags and environment variables, as the programs' own help tells them.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::process::Command;

use crate::lists::{Lines, NEEDS, Source};

const PROGRAMS: [&str; 3] = ["clusterctl", "cluster-manager", "cluster-worker"];

/// Options that a release showed and that are hidden now: program, option, variable and a value.
const HIDDEN: [[&str; 4]; 2] = [
    ["cluster-worker", "bridge", "CLUSTER_WORKER_BRIDGE", "VALUE"],
    ["cluster-worker", "runtime", "CLUSTER_WORKER_RUNTIME", "embedded"],
];

pub fn lines(source: &Source) -> Lines {
    let mut lines = Lines::new();
    for program in PROGRAMS {
        of_command(&source.programs, &[program], &mut lines);
    }
    for option in HIDDEN {
        of_hidden(&source.programs, option, &mut lines);
    }
    lines
}

/// The help does not show these, so the program is tried. Neither call gets beyond its command line.
fn of_hidden(programs: &Path, [program, name, variable, value]: [&str; 4], lines: &mut Lines) {
    let command = || {
        let mut command = Command::new(programs.join(program));
        command.env_clear();
        command
    };
    let flag = format!("{program} --{name}");
    let given = command().arg(format!("--{name}={value}")).arg("-h").output();
    if given.expect("the program runs").status.success() {
        lines.extend([format!("{flag}=VALUE"), format!("{flag}={value}")]);
    }
    // No option accepts what is not UTF-8, so a program that reads the variable refuses it.
    let set = command().env(variable, OsStr::from_bytes(b"\xff")).output();
    if String::from_utf8_lossy(&set.expect("the program runs").stderr).contains("invalid") {
        lines.insert(format!("{flag} reads {variable}"));
    }
}

/// A command and all below it.
fn of_command(programs: &Path, words: &[&str], lines: &mut Lines) {
    let help = help(programs, words);
    let command = words.join(" ");
    lines.insert(command.clone());
    let usage = usage(&help);
    let usage = usage.strip_prefix(&command).unwrap_or_else(|| panic!("{command}: {usage}"));
    arguments(&command, usage, lines);
    for option in options(&help) {
        of_option(&command, &option, lines);
    }
    for name in subcommands(&help) {
        of_command(programs, &[words, &[name]].concat(), lines);
    }
}

fn help(programs: &Path, words: &[&str]) -> String {
    let mut command = Command::new(programs.join(words[0]));
    // Without variables, which the help would show the values of.
    let output =
        command.args(&words[1..]).arg("-h").env_clear().output().expect("the program runs");
    assert!(output.status.success(), "{words:?} -h: {output:?}");
    String::from_utf8(output.stdout).expect("text")
}

/// The first form of a call.
fn usage(help: &str) -> &str {
    let (_, rest) = help.split_once("Usage: ").expect("a usage");
    rest.lines().next().unwrap_or_default()
}

fn subcommands(help: &str) -> Vec<&str> {
    let below = help.split_once("\nCommands:\n").map_or("", |(_, rest)| rest);
    let lines = below.lines().take_while(|line| !line.is_empty());
    // Further lines of a description are indented more.
    let names = lines.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    names.filter(|name| !matches!(*name, "" | "help")).collect()
}

/// An option with its description, in one line.
fn options(help: &str) -> Vec<String> {
    let mut options: Vec<String> = Vec::new();
    let mut inside = false;
    for line in help.lines() {
        let text = line.trim_start();
        // Descriptions begin further to the right, and may begin with a dash, too.
        if text.starts_with('-') && line.len() - text.len() <= 6 {
            options.push(text.to_owned());
            inside = true;
        } else if text.is_empty() || line == text {
            inside = false;
        } else if let Some(last) = options.last_mut().filter(|_| inside) {
            last.push(' ');
            last.push_str(text);
        }
    }
    options
}

fn of_option(command: &str, option: &str, lines: &mut Lines) {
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

/// What a call has to give, and how many arguments it may.
fn arguments(command: &str, usage: &str, lines: &mut Lines) {
    let mut place = 0;
    let mut words = parts(usage).into_iter().peekable();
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
            let ways: Vec<&str> = inner
                .split('|')
                .filter_map(|way| way.trim_start_matches('<').split(' ').next())
                .collect();
            lines.extend((!optional).then(|| format!("{command}{NEEDS}{}", ways.join("|"))));
            continue;
        }
        place += 1;
        lines.insert(format!("{command} takes argument {place}"));
        lines.extend(word.ends_with("...").then(|| format!("{command} takes more arguments")));
        lines.extend((!optional).then(|| format!("{command}{NEEDS}argument {place}")));
    }
}

/// The words of a usage; what stands in brackets is one.
fn parts(usage: &str) -> Vec<String> {
    let mut parts = vec![String::new()];
    let mut depth = 0_i32;
    for letter in usage.chars() {
        match letter {
            '<' | '[' => depth += 1,
            '>' | ']' => depth -= 1,
            _ => {}
        }
        match parts.last_mut() {
            Some(part) if letter != ' ' || depth > 0 => part.push(letter),
            _ => parts.push(String::new()),
        }
    }
    parts.retain(|part| !part.is_empty());
    parts
}

#[test]
fn what_a_call_needs_is_read_from_its_usage() {
    let read = |usage: &str| {
        let mut lines = Lines::new();
        arguments("x", usage, &mut lines);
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
