//! Docker's words: command lines that Docker understands and clap refuses here.
//!
//! *Flow.* Only refused lines come here, so no word of Docker's can hide a command of ours. [`ours`] translates the
//! line if it can, and the line is parsed again. Otherwise [`advise`] replaces clap's suggestion, which goes by
//! spelling and may mean the opposite.

mod machines;
mod table;

use clap::Command;
use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use cluster_input::quote::{one_line, shortened};

use self::table::{Flag, Ours};

/// The most translations of one line; this also ends a cycle in the table.
pub const TRANSLATIONS_MAX: usize = 16;

/// The words that name a command, and their places in the line.
struct Named<'a> {
    words: Vec<(usize, &'a str)>,
    /// How many of them are commands of ours.
    known: usize,
}

/// The line in our words, if there are any for it.
pub fn ours(root: &Command, line: &[String], error: &clap::Error) -> Option<Vec<String>> {
    match error.kind() {
        ErrorKind::InvalidSubcommand => {
            let named = named(root, line);
            if named.words.first().is_some_and(|(_, word)| *word == "help") {
                return Some(help_of(line, named.words[0].0));
            }
            match table::command(&named.path())? {
                (count, Ours::Is(words)) => Some(renamed(line, &named.words[..count], words)),
                _ => None,
            }
        }
        ErrorKind::UnknownArgument => {
            flag_in_ours(root, line, text(error, ContextKind::InvalidArg)?)
        }
        ErrorKind::TooManyValues => {
            let flag = text(error, ContextKind::InvalidArg)?;
            let value = text(error, ContextKind::InvalidValue)?;
            with_switch(line, &format!("{flag}={value}"), flag, value)
        }
        _ => None,
    }
}

/// Replaces clap's guess by what is known of the word, and drops a guess that means the opposite.
pub fn advise(root: &Command, line: &[String], error: &mut clap::Error) {
    let named = named(root, line);
    let advice = match error.kind() {
        ErrorKind::InvalidSubcommand => {
            drop_guess(error, ContextKind::SuggestedSubcommand, ContextKind::InvalidSubcommand);
            advice_on_command(line, &named, error)
        }
        ErrorKind::UnknownArgument => {
            let dropped = drop_guess(error, ContextKind::SuggestedArg, ContextKind::InvalidArg);
            let mut root = root.clone();
            root.build();
            let path = &named.path()[..named.known];
            let command = path.iter().fold(&mut root, |command, word| {
                command.find_subcommand_mut(word).expect("a known command")
            });
            let typed = text(error, ContextKind::InvalidArg);
            let advice = typed.and_then(|typed| advice_on_flag(path, command, typed));
            if dropped || advice.is_some() {
                // Clap's usage line would show its guess.
                let usage = ContextValue::StyledStr(command.render_usage());
                error.insert(ContextKind::Usage, usage);
            }
            advice
        }
        _ => None,
    };
    if let Some(advice) = advice {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        let advice = ContextValue::StyledStrs(vec![StyledStr::from(advice)]);
        error.insert(ContextKind::Suggested, advice);
    }
}

fn advice_on_command(line: &[String], named: &Named, error: &mut clap::Error) -> Option<String> {
    let (count, ours) = table::command(&named.path())?;
    let typed = named.path()[named.known.min(count - 1)..count].join(" ");
    let advice = match ours {
        Ours::Says(advice) => (*advice).to_owned(),
        Ours::OnMachine(advice) => advice(&line[named.words[count - 1].0 + 1..]),
        Ours::Is(_) => return None,
    };
    error.insert(ContextKind::InvalidSubcommand, ContextValue::String(typed));
    Some(advice)
}

impl<'a> Named<'a> {
    fn path(&self) -> Vec<&'a str> {
        self.words.iter().map(|(_, word)| *word).collect()
    }
}

/// The commands that a line names, and up to two words more when it goes on with an unknown one.
fn named<'a>(root: &Command, line: &'a [String]) -> Named<'a> {
    let takes_value = |word: &str| {
        root.get_arguments()
            .any(|arg| arg.get_action().takes_values() && word.strip_prefix("--") == arg.get_long())
    };
    let mut command = Some(root);
    let mut named = Named { words: Vec::new(), known: 0 };
    let mut words = line.iter().map(String::as_str).enumerate().skip(1);
    while let Some((place, word)) = words.next() {
        if word.starts_with('-') {
            if takes_value(word) {
                words.next();
            }
            continue;
        }
        match command {
            Some(parent) if parent.has_subcommands() => {
                command = parent.find_subcommand(word);
                named.known += usize::from(command.is_some());
            }
            Some(_) => break,
            None if named.words.len() > named.known + 1 => break,
            None => {}
        }
        named.words.push((place, word));
    }
    named
}

fn text(error: &clap::Error, kind: ContextKind) -> Option<&str> {
    match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text),
        _ => None,
    }
}

/// `help service create` is `service create --help`.
fn help_of(line: &[String], place: usize) -> Vec<String> {
    let mut line = line.to_vec();
    line.remove(place);
    line.push("--help".to_owned());
    line
}

/// The line with other words for its command.
fn renamed(line: &[String], places: &[(usize, &str)], words: &str) -> Vec<String> {
    let is_old = |place: usize| places.iter().any(|(old, _)| *old == place);
    let first = places.first().map_or(1, |(place, _)| *place);
    let before = line.iter().take(first).cloned();
    let after = line.iter().enumerate().skip(first).filter(|(place, _)| !is_old(*place));
    before
        .chain(words.split(' ').map(str::to_owned))
        .chain(after.map(|(_, word)| word.clone()))
        .collect()
}

fn flag_in_ours(root: &Command, line: &[String], typed: &str) -> Option<Vec<String>> {
    // Clap takes `-d=true` for three flags.
    if typed == "-=" {
        let is_switch = |word: &str| word.starts_with('-') && word.as_bytes().get(2) == Some(&b'=');
        let word = line.iter().find(|word| is_switch(word))?;
        return with_switch(line, word, &word[..2], &word[3..]);
    }
    let mut line = line.to_vec();
    let with_value = format!("{typed}=");
    let place = line.iter().position(|word| word == typed || word.starts_with(&with_value))?;
    let before = named(root, &line);
    let path = before.path()[..before.known].join(" ");
    match table::flag(&path, typed)? {
        Flag::Called(name) => {
            let value = line[place].strip_prefix(typed).unwrap_or_default().to_owned();
            line[place] = format!("{name}{value}");
        }
        Flag::Anyway => {
            line.remove(place);
        }
        Flag::Command(words) => {
            line.remove(place);
            let named = named(root, &line);
            return Some(renamed(&line, &named.words[..named.known], words));
        }
        Flag::Says(_) => return None,
    }
    Some(line)
}

/// Go's switches may have a value: `--detach=false` is no `--detach`.
fn with_switch(line: &[String], word: &str, flag: &str, value: &str) -> Option<Vec<String>> {
    let place = line.iter().position(|other| other == word)?;
    let mut line = line.to_vec();
    match value.to_ascii_lowercase().as_str() {
        "true" | "1" | "t" => flag.clone_into(&mut line[place]),
        "false" | "0" | "f" => {
            line.remove(place);
        }
        _ => return None,
    }
    Some(line)
}

/// What is known of a flag that a command does not have.
fn advice_on_flag(path: &[&str], command: &Command, typed: &str) -> Option<String> {
    if let Some(Flag::Says(advice)) = table::flag(&path.join(" "), typed) {
        return Some((*advice).to_owned());
    }
    let name = match typed {
        "-e" => "env",
        "-l" => "label",
        "-p" => "publish",
        typed => typed.strip_prefix("--").unwrap_or_default(),
    };
    let has = |long: &str| command.get_arguments().any(|arg| arg.get_long() == Some(long));
    // In a command without positional arguments, a bare word is mostly meant as a name.
    let takes_words = command.get_positionals().next().is_some();
    if !typed.starts_with('-') && !takes_words && has("name") {
        return Some(format!("a name is written `--name {}`", shortened(&one_line(typed), 60)));
    }
    let (add, rm) = (format!("{name}-add"), format!("{name}-rm"));
    (has(&add) && has(&rm))
        .then(|| format!("`--{add}` adds or changes one, `--{rm}` takes one away"))
}

/// Drops guesses that could undo what was meant, and returns whether there were any.
fn drop_guess(error: &mut clap::Error, guess: ContextKind, typed: ContextKind) -> bool {
    let mut guessed = match error.get(guess) {
        Some(ContextValue::String(guessed)) => vec![guessed.clone()],
        Some(ContextValue::Strings(guessed)) => guessed.clone(),
        _ => return false,
    };
    let before = guessed.len();
    let typed = text(error, typed).unwrap_or_default();
    guessed.retain(|guessed| !may_undo(typed, guessed));
    if guessed.len() == before {
        return false;
    }
    match guessed.is_empty() {
        true => error.remove(guess),
        false => error.insert(guess, ContextValue::Strings(guessed)),
    };
    true
}

fn may_undo(typed: &str, guessed: &str) -> bool {
    let negates = |word: &str| word.starts_with("--no-");
    let removes = |word: &str| word.contains("-r") && !word.contains("--r");
    let is_flag = typed.starts_with('-');
    let other_begin = typed.chars().next() != guessed.chars().next();
    negates(typed) != negates(guessed)
        || (guessed.ends_with("-rm") && !removes(typed))
        || (!is_flag && other_begin)
}

#[cfg(test)]
mod tests;
