//! Files for `--env-file`, as Docker reads them: `KEY=VALUE` or `KEY` on each line, with the value unchanged to the end
//! of the line. Lines that Docker Compose would read differently get a warning.

use std::fmt;

use cluster_input::quote::shown;

use super::{check_key, key_of};

/// A variable and the number of its line.
#[derive(Debug, PartialEq, Eq)]
pub struct Line {
    pub number: usize,
    /// `KEY=VALUE`, or `KEY` alone.
    pub pair: String,
    pub doubt: Option<Doubt>,
}

/// A probable mistake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Doubt {
    Quotes,
    Comment,
    Blank,
    Variable,
}

impl fmt::Display for Doubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Quotes => "the quotes are part of the value, as with `docker run`; leave them out",
            Self::Comment => "what begins with # is part of the value, as with `docker run`; give it a line of its own",
            Self::Blank => "the value ends with a blank; remove it",
            Self::Variable => "${…} is not expanded; write the value itself",
        })
    }
}

/// Returns all variables, or the number of a bad line and its problem.
pub fn lines(text: &str) -> Result<Vec<Line>, (usize, String)> {
    let numbered = (1..).zip(text.lines().map(str::trim_start));
    let kept = numbered.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    kept.map(|(number, line)| read(number, line).map_err(|problem| (number, problem))).collect()
}

fn read(number: usize, line: &str) -> Result<Line, String> {
    // As shells and Docker Compose have it.
    let exported = line.strip_prefix("export").filter(|rest| rest.starts_with([' ', '\t']));
    let line = exported.unwrap_or(line).trim_start();
    let Some((key, value)) = line.split_once('=') else {
        let key = line.trim_end();
        return match key.contains(char::is_whitespace) {
            true => Err(format!("`{}` is not KEY=VALUE; write for example A=1", shown(key))),
            false => Ok(Line { number, pair: key.to_owned(), doubt: None }),
        };
    };
    check_key(key, value)?;
    Ok(Line { number, pair: line.to_owned(), doubt: doubt(value) })
}

fn doubt(value: &str) -> Option<Doubt> {
    if value.starts_with(['"', '\'']) {
        Some(Doubt::Quotes)
    } else if value.contains(" #") || value.contains("\t#") {
        Some(Doubt::Comment)
    } else if value.ends_with(char::is_whitespace) {
        Some(Doubt::Blank)
    } else if value.split("${").skip(1).any(|rest| rest.contains('}')) {
        Some(Doubt::Variable)
    } else {
        None
    }
}

/// One text for each kind of doubt, with the lines and keys it is about.
pub fn doubts(lines: &[Line]) -> Vec<String> {
    let mut kinds: Vec<Doubt> = lines.iter().filter_map(|line| line.doubt).collect();
    kinds.sort_unstable();
    kinds.dedup();
    let warnings = kinds.into_iter().map(|kind| {
        let mut of = lines.iter().filter(|line| line.doubt == Some(kind));
        let first =
            of.next().map(|line| format!("line {} ({})", line.number, shown(key_of(&line.pair))));
        let more = match of.count() {
            0 => String::new(),
            1 => " and another".to_owned(),
            more => format!(" and {more} others"),
        };
        format!("{}{more}: {kind}", first.unwrap_or_default())
    });
    warnings.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_read_as_docker_reads_them() {
        for (line, pair, doubt) in [
            ("A=1", "A=1", None),
            ("  A=b=c", "A=b=c", None),
            ("A=", "A=", None),
            ("HOME", "HOME", None),
            ("HOME  ", "HOME", None),
            ("export A=1", "A=1", None),
            ("export=1", "export=1", None),
            ("A=x y", "A=x y", None),
            ("A=a#b", "A=a#b", None),
            ("A= 1", "A= 1", None),
            ("A=\"x y\"", "A=\"x y\"", Some(Doubt::Quotes)),
            ("A='x'", "A='x'", Some(Doubt::Quotes)),
            ("A=one # note", "A=one # note", Some(Doubt::Comment)),
            ("A=1 ", "A=1 ", Some(Doubt::Blank)),
            ("A=${HOME}/x", "A=${HOME}/x", Some(Doubt::Variable)),
        ] {
            let read = lines(line).unwrap();
            assert_eq!(read, [Line { number: 1, pair: pair.into(), doubt }], "{line}");
        }
        assert_eq!(lines("# a\n\n  # b\n").unwrap(), []);
    }

    #[test]
    fn what_is_no_variable_is_refused_with_its_line() {
        for (line, wanted) in [
            ("A = 1", "write A=1"),
            ("- A=1", "write A=1"),
            ("A: 1", "not KEY=VALUE"),
            ("=1", "no key"),
            ("set X Y=1", "write KEY=VALUE"),
        ] {
            let (number, said) = lines(&format!("# first\n{line}\n")).unwrap_err();
            assert!(number == 2 && said.contains(wanted), "{line}: {number}: {said}");
        }
    }

    #[test]
    fn doubts_of_a_kind_are_told_once() {
        let warnings = doubts(&lines("A=\"1\"\nB=1\nC='2'\nD='3'\nE=1 # x\n").unwrap());
        assert_eq!(warnings.len(), 2, "{warnings:?}");
        assert!(warnings[0].starts_with("line 1 (A) and 2 others: the quotes"), "{warnings:?}");
        assert!(warnings[1].starts_with("line 5 (E): what begins with #"), "{warnings:?}");
    }
}
