//! Translations and hints for command lines that are valid in Docker but that clap rejects here.
//!
//! *Flow.* Only rejected command lines reach this module, so a Docker command can never shadow a `clusterctl` command.
//! [`translate`] rewrites the line if it can, and the line is parsed again. Otherwise [`add_hint`] replaces clap's
//! suggestion, which is based only on spelling and may do the opposite, such as `--env-rm` for `--env`.

mod host_commands;
mod table;

use clap::Command;
use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use cluster_input::quote::{one_line, truncate_with_ellipsis};

use self::table::{CommandMapping, FlagMapping};

/// Maximum number of translations of one command line. The limit also breaks cycles among the aliases in the module
/// `table`.
pub const TRANSLATIONS_MAX: usize = 16;

/// The subcommand words of a command line, each with its index in the line.
struct CommandPath<'a> {
    words: Vec<(usize, &'a str)>,
    /// Number of leading words that are existing subcommands.
    known_len: usize,
}

/// Translates a Docker command line to the `clusterctl` equivalent, if there is one.
pub fn translate(root: &Command, line: &[String], error: &clap::Error) -> Option<Vec<String>> {
    match error.kind() {
        ErrorKind::InvalidSubcommand => {
            let command_path = parse_command_path(root, line);
            if command_path.words.first().is_some_and(|(_, word)| *word == "help") {
                return Some(to_help_flag(line, command_path.words[0].0));
            }
            match table::find_command(&command_path.names())? {
                (word_count, CommandMapping::Alias(words)) => {
                    Some(replace_command(line, &command_path.words[..word_count], words))
                }
                _ => None,
            }
        }
        ErrorKind::UnknownArgument => {
            translate_flag(root, line, error_context(error, ContextKind::InvalidArg)?)
        }
        ErrorKind::TooManyValues => {
            let flag = error_context(error, ContextKind::InvalidArg)?;
            let value = error_context(error, ContextKind::InvalidValue)?;
            translate_bool_flag(line, &format!("{flag}={value}"), flag, value)
        }
        _ => None,
    }
}

/// Replaces clap's suggestion with a hint about the Docker command or flag, and drops a suggestion that means the
/// opposite of the input.
pub fn add_hint(root: &Command, line: &[String], error: &mut clap::Error) {
    let command_path = parse_command_path(root, line);
    let hint = match error.kind() {
        ErrorKind::InvalidSubcommand => {
            drop_opposite_suggestions(
                error,
                ContextKind::SuggestedSubcommand,
                ContextKind::InvalidSubcommand,
            );
            command_hint(line, &command_path, error)
        }
        ErrorKind::UnknownArgument => {
            let dropped = drop_opposite_suggestions(
                error,
                ContextKind::SuggestedArg,
                ContextKind::InvalidArg,
            );
            let mut root = root.clone();
            root.build();
            let path = &command_path.names()[..command_path.known_len];
            let command = path.iter().fold(&mut root, |command, word| {
                command.find_subcommand_mut(word).expect("the path has only existing subcommands")
            });
            let input = error_context(error, ContextKind::InvalidArg);
            let hint = input.and_then(|input| flag_hint(path, command, input));
            if dropped || hint.is_some() {
                // Clap's usage line would include the suggested flag.
                let usage = ContextValue::StyledStr(command.render_usage());
                error.insert(ContextKind::Usage, usage);
            }
            hint
        }
        _ => None,
    };
    if let Some(hint) = hint {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        let hint = ContextValue::StyledStrs(vec![StyledStr::from(hint)]);
        error.insert(ContextKind::Suggested, hint);
    }
}

fn command_hint(
    line: &[String],
    command_path: &CommandPath,
    error: &mut clap::Error,
) -> Option<String> {
    let (word_count, mapping) = table::find_command(&command_path.names())?;
    let unknown_words =
        command_path.names()[command_path.known_len.min(word_count - 1)..word_count].join(" ");
    let hint = match mapping {
        CommandMapping::Hint(hint) => (*hint).to_owned(),
        CommandMapping::HostCommand(hint) => {
            hint(&line[command_path.words[word_count - 1].0 + 1..])
        }
        CommandMapping::Alias(_) => return None,
    };
    error.insert(ContextKind::InvalidSubcommand, ContextValue::String(unknown_words));
    Some(hint)
}

impl<'a> CommandPath<'a> {
    fn names(&self) -> Vec<&'a str> {
        self.words.iter().map(|(_, word)| *word).collect()
    }
}

/// Extracts the subcommands of a command line. If there is an unknown subcommand, the path ends with it and at most one
/// more word.
fn parse_command_path<'a>(root: &Command, line: &'a [String]) -> CommandPath<'a> {
    let takes_value = |word: &str| {
        root.get_arguments()
            .any(|arg| arg.get_action().takes_values() && word.strip_prefix("--") == arg.get_long())
    };
    let mut command = Some(root);
    let mut path = CommandPath { words: Vec::new(), known_len: 0 };
    let mut words = line.iter().map(String::as_str).enumerate().skip(1);
    while let Some((index, word)) = words.next() {
        if word.starts_with('-') {
            if takes_value(word) {
                words.next();
            }
            continue;
        }
        match command {
            Some(parent) if parent.has_subcommands() => {
                command = parent.find_subcommand(word);
                path.known_len += usize::from(command.is_some());
            }
            Some(_) => break,
            None if path.words.len() > path.known_len + 1 => break,
            None => {}
        }
        path.words.push((index, word));
    }
    path
}

fn error_context(error: &clap::Error, kind: ContextKind) -> Option<&str> {
    match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text),
        _ => None,
    }
}

/// Rewrites `help service create` to `service create --help`.
fn to_help_flag(line: &[String], index: usize) -> Vec<String> {
    let mut line = line.to_vec();
    line.remove(index);
    line.push("--help".to_owned());
    line
}

/// Returns the command line with its subcommand words replaced by `words`.
fn replace_command(line: &[String], old_words: &[(usize, &str)], new_words: &str) -> Vec<String> {
    let is_old = |index: usize| old_words.iter().any(|(old, _)| *old == index);
    let first_index = old_words.first().map_or(1, |(index, _)| *index);
    let before = line.iter().take(first_index).cloned();
    let after = line.iter().enumerate().skip(first_index).filter(|(index, _)| !is_old(*index));
    before
        .chain(new_words.split(' ').map(str::to_owned))
        .chain(after.map(|(_, word)| word.clone()))
        .collect()
}

fn translate_flag(root: &Command, line: &[String], input: &str) -> Option<Vec<String>> {
    // Clap parses `-d=true` as a group of short flags and rejects `-=`.
    if input == "-=" {
        let is_bool_flag =
            |word: &str| word.starts_with('-') && word.as_bytes().get(2) == Some(&b'=');
        let word = line.iter().find(|word| is_bool_flag(word))?;
        return translate_bool_flag(line, word, &word[..2], &word[3..]);
    }
    let mut line = line.to_vec();
    let value_prefix = format!("{input}=");
    let index = line.iter().position(|word| word == input || word.starts_with(&value_prefix))?;
    let command_path = parse_command_path(root, &line);
    let path = command_path.names()[..command_path.known_len].join(" ");
    match table::find_flag(&path, input)? {
        FlagMapping::Alias(name) => {
            let value = line[index].strip_prefix(input).unwrap_or_default().to_owned();
            line[index] = format!("{name}{value}");
        }
        FlagMapping::Redundant => {
            line.remove(index);
        }
        FlagMapping::Command(words) => {
            line.remove(index);
            let command_path = parse_command_path(root, &line);
            return Some(replace_command(
                &line,
                &command_path.words[..command_path.known_len],
                words,
            ));
        }
        FlagMapping::Hint(_) => return None,
    }
    Some(line)
}

/// Translates a boolean flag with a value, which Go allows: `--detach=true` becomes `--detach`, and `--detach=false` is
/// removed.
fn translate_bool_flag(
    line: &[String],
    word: &str,
    flag: &str,
    value: &str,
) -> Option<Vec<String>> {
    let index = line.iter().position(|other| other == word)?;
    let mut line = line.to_vec();
    match value.to_ascii_lowercase().as_str() {
        "true" | "1" | "t" => flag.clone_into(&mut line[index]),
        "false" | "0" | "f" => {
            line.remove(index);
        }
        _ => return None,
    }
    Some(line)
}

/// Returns a hint for a flag that the command does not have.
fn flag_hint(path: &[&str], command: &Command, input: &str) -> Option<String> {
    if let Some(FlagMapping::Hint(hint)) = table::find_flag(&path.join(" "), input) {
        return Some((*hint).to_owned());
    }
    let name = match input {
        "-e" => "env",
        "-l" => "label",
        "-p" => "publish",
        input => input.strip_prefix("--").unwrap_or_default(),
    };
    let has_flag = |long: &str| command.get_arguments().any(|arg| arg.get_long() == Some(long));
    // If a command has no positional arguments, a bare word is usually meant as a name.
    let has_positionals = command.get_positionals().next().is_some();
    if !input.starts_with('-') && !has_positionals && has_flag("name") {
        return Some(format!(
            "a name is written `--name {}`",
            truncate_with_ellipsis(&one_line(input), 60)
        ));
    }
    let (add, rm) = (format!("{name}-add"), format!("{name}-rm"));
    (has_flag(&add) && has_flag(&rm))
        .then(|| format!("`--{add}` adds or changes one, `--{rm}` takes one away"))
}

/// Drops suggestions that may do the opposite of the input, and returns whether there were any.
fn drop_opposite_suggestions(
    error: &mut clap::Error,
    suggestion_kind: ContextKind,
    input_kind: ContextKind,
) -> bool {
    let mut suggested = match error.get(suggestion_kind) {
        Some(ContextValue::String(suggested)) => vec![suggested.clone()],
        Some(ContextValue::Strings(suggested)) => suggested.clone(),
        _ => return false,
    };
    let count_before = suggested.len();
    let input = error_context(error, input_kind).unwrap_or_default();
    suggested.retain(|suggested| !may_be_opposite(input, suggested));
    if suggested.len() == count_before {
        return false;
    }
    if suggested.is_empty() {
        error.remove(suggestion_kind)
    } else {
        error.insert(suggestion_kind, ContextValue::Strings(suggested))
    };
    true
}

fn may_be_opposite(input: &str, suggested: &str) -> bool {
    let negates = |word: &str| word.starts_with("--no-");
    let is_removal_flag = |word: &str| word.contains("-r") && !word.contains("--r");
    let is_flag = input.starts_with('-');
    let first_char_differs = input.chars().next() != suggested.chars().next();
    negates(input) != negates(suggested)
        || (suggested.ends_with("-rm") && !is_removal_flag(input))
        || (!is_flag && first_char_differs)
}

#[cfg(test)]
mod tests;
