//! Tests the parsing of command lines as Docker users type them.

mod cases;
mod output;

use clap::CommandFactory;
use cluster_wire::Code;
use cluster_wire::error::LIST_COMMANDS;

use self::cases::{DOCKER_COMMANDS, ExpectedResult};
use super::table::{COMMANDS, CommandMapping, FLAGS, FlagMapping};
use crate::cli::Cli;

fn parse_error(line: &str) -> String {
    let line = format!("clusterctl {line}");
    Cli::parse_args(line.split(' ')).expect_err(&line).to_string()
}

#[test]
fn docker_commands_parse_or_suggest_an_equivalent() {
    let mut failures = Vec::new();
    for (line, expected) in DOCKER_COMMANDS {
        let words = std::iter::once("clusterctl").chain(line.split(' '));
        let message = match Cli::parse_args(words) {
            Err(error) if error.exit_code() != 0 => Some(error.to_string()),
            _ => None,
        };
        let is_expected = match (expected, &message) {
            (ExpectedResult::Parses, message) => message.is_none(),
            (ExpectedResult::Suggests(hint), Some(message)) => message.contains(hint),
            (_, None) => false,
        };
        if !is_expected {
            failures.push(format!("{line}: {}", message.as_deref().unwrap_or("is accepted")));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(DOCKER_COMMANDS.len() >= 125);
}

#[test]
fn suggestions_never_reverse_the_intent() {
    for flag in ["env", "publish", "label", "constraint", "mount", "host", "ulimit"] {
        let message = parse_error(&format!("service update --{flag} 81 web"));
        assert!(message.contains(&format!("`--{flag}-add` adds")), "{message}");
        assert!(message.contains("[OPTIONS] <SERVICE>"), "{message}");
    }
    for (line, hint) in [
        ("service update -e A=2 web", "--env-add"),
        ("service update -p 81:80 web", "--publish-add"),
        ("service stop web", "service scale"),
        ("compose up", "stack deploy"),
    ] {
        let message = parse_error(line);
        assert!(message.contains(hint) && !message.contains("similar"), "{line}: {message}");
    }
    let message = parse_error("service update --healthcheck web");
    assert!(!message.contains("--no-healthcheck"), "{message}");
    let message = parse_error("node undrian worker-1");
    assert!(message.contains("undrain") && !message.contains("'drain'"), "{message}");
    let message = parse_error("service update --env-ad A=1 web");
    assert!(message.contains("'--env-add'"), "a typo still gets a suggestion: {message}");
}

#[test]
fn bare_name_suggests_the_name_flag() {
    for line in ["lab up t3", "lab down t3", "lab status t3"] {
        let message = parse_error(line);
        assert!(message.contains("a name is written `--name t3`"), "{message}");
    }
    assert!(!parse_error("node ls t3").contains("--name"));
}

/// Returns whether the subcommand path in `words` exists. Flags are ignored.
fn command_exists(words: &str) -> bool {
    let root = Cli::command();
    let mut names = words.split(' ').take_while(|word| !word.starts_with('-'));
    names.try_fold(&root, |command, word| command.find_subcommand(word)).is_some()
}

#[test]
fn mapping_table_matches_the_cli() {
    for (docker_command, mapping) in COMMANDS {
        assert!(
            !command_exists(docker_command),
            "`{docker_command}` exists here: remove its entry"
        );
        if let CommandMapping::Alias(words) = mapping {
            assert!(
                command_exists(words),
                "`{docker_command}` maps to `{words}`, which does not exist"
            );
        }
    }
    for (path, flag, mapping) in FLAGS {
        assert!(command_exists(path), "{path} {flag}");
        if let FlagMapping::Command(words) = mapping {
            assert!(command_exists(words), "{path} {flag} maps to `{words}`, which does not exist");
        }
    }
}

#[test]
fn manager_hints_name_existing_commands() {
    let hints = Code::ALL.iter().flat_map(|code| code.hint().split('`').skip(1).step_by(2));
    let commands = hints.chain(LIST_COMMANDS.iter().map(|(_, command)| *command));
    let commands: Vec<&str> =
        commands.filter_map(|line| line.strip_prefix("clusterctl ")).collect();
    assert!(commands.len() > LIST_COMMANDS.len());
    let root = Cli::command();
    for line in commands {
        // The words after a leaf command are its arguments.
        let leaf = line.split(' ').try_fold(&root, |command, word| {
            if command.has_subcommands() { command.find_subcommand(word) } else { Some(command) }
        });
        assert!(leaf.is_some_and(|verb| !verb.has_subcommands()), "no `clusterctl {line}`");
    }
}
