//! `--constraint node.labels.zone==a`.

use cluster_model::constraint::{Constraint, Key, Rule};
use cluster_model::validate::CONSTRAINT_BYTES_MAX;

use super::shown;

/// The constraint for nodes beside a manager, as managers write it.
pub const ON_MANAGERS: &str = "node.role==manager";

/// Checks the constraint and writes it the way the managers do.
pub fn constraint(text: &str) -> Result<String, String> {
    let read = parse(text)?.in_words_of_nodes();
    for value in read.rule.values() {
        check(text, &read.key, value)?;
    }
    // In one spelling, by which clients recognise it.
    let only_manager =
        matches!(&read.rule, Rule::Equal(role) if role.eq_ignore_ascii_case("manager"));
    Ok(match read.key == Key::NodeRole && only_manager {
        true => ON_MANAGERS.to_owned(),
        false => read.to_string(),
    })
}

/// Parses a constraint that is to be removed. Accepts also those that can no longer be added.
pub fn existing(text: &str) -> Result<String, String> {
    parse(text).map(|read| read.to_string())
}

/// How a list names what is to be removed from it: as given, or as [`constraint`] writes it.
pub fn name_in(list: &[String], gone: &str) -> String {
    let written = || constraint(gone).ok().filter(|written| list.contains(written));
    if list.iter().any(|known| known == gone) { None } else { written() }
        .unwrap_or_else(|| gone.to_owned())
}

fn parse(text: &str) -> Result<Constraint, String> {
    if text.len() > CONSTRAINT_BYTES_MAX {
        return Err(format!(
            "is {} characters long, more than {CONSTRAINT_BYTES_MAX}; write for example \
             node.labels.zone==a",
            text.len()
        ));
    }
    text.parse::<Constraint>().map_err(|error| error.to_string())
}

/// Conditions and quotes inside a value are probably mistakes.
fn check(text: &str, key: &Key, value: &str) -> Result<(), String> {
    if ["&&", "||", "==", "!="].iter().any(|sign| value.contains(sign)) {
        return Err(format!(
            "`{}` has several conditions; repeat the flag for each, all must match; of several \
             values, write {key} in (a, b)",
            shown(text)
        ));
    }
    if value.starts_with(['"', '\'']) && value.ends_with(['"', '\'']) {
        return Err(format!("`{}` has quotes around the value; leave them out", shown(text)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constraints_are_checked_before_anything_is_sent() {
        assert!(constraint("node.labels.zone == a").is_ok());
        assert!(constraint("node.hostname!=x").is_ok());
        assert!(constraint("node.labels.zone=a").unwrap_err().contains("=="));
        let long = format!("node.labels.zone=={}", "x".repeat(10_000));
        assert!(constraint(&long).unwrap_err().contains("10018 characters"));
        assert!(constraint("zone==a").unwrap_err().contains("node.labels"));
    }

    #[test]
    fn what_could_never_hold_is_refused_and_can_be_removed() {
        for (text, wanted) in [
            ("node.labels.rack==a && node.role==worker", "repeat the flag for each"),
            ("node.labels.rack==a,node.labels.zone==b", "repeat the flag for each"),
            ("node.labels.rack==\"a\"", "leave them out"),
        ] {
            assert!(constraint(text).unwrap_err().contains(wanted), "{text}");
            assert!(existing(text).is_ok(), "{text}");
        }
        assert!(constraint("node.role!=manager").is_ok());
        assert_eq!(constraint("node.role == Manager").unwrap(), ON_MANAGERS);
    }

    #[test]
    fn architectures_have_one_name_here() {
        let amd64 = "node.platform.arch==amd64";
        assert_eq!(constraint("node.platform.arch == x86_64").as_deref(), Ok(amd64));
        assert_eq!(
            constraint("node.platform.arch in (aarch64, AMD64)").as_deref(),
            Ok("node.platform.arch in (arm64, AMD64)")
        );
        let gone = "node.platform.arch==x86_64";
        assert_eq!(name_in(&[amd64.to_owned()], gone), amd64);
        assert_eq!(name_in(&[gone.to_owned()], gone), gone, "stored by an older release");
    }
}
