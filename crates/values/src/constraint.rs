//! Parses placement constraints, as in `--constraint node.labels.zone==a`.

use cluster_model::constraint::{Constraint, ConstraintKey, ConstraintRule};
use cluster_model::validate::CONSTRAINT_BYTES_MAX;

use super::excerpt;

/// The canonical form of the constraint for nodes that also run a manager.
pub const MANAGER_CONSTRAINT: &str = "node.role==manager";

/// Validates a constraint, and returns it in the canonical form that managers use.
pub fn constraint(text: &str) -> Result<String, String> {
    let parsed = parse(text)?.with_normalized_arch();
    for value in parsed.rule.values() {
        check_value(text, &parsed.key, value)?;
    }
    // Clients recognize the manager constraint by its exact spelling.
    let equals_manager =
        matches!(&parsed.rule, ConstraintRule::Equal(role) if role.eq_ignore_ascii_case("manager"));
    Ok(if parsed.key == ConstraintKey::NodeRole && equals_manager {
        MANAGER_CONSTRAINT.to_owned()
    } else {
        parsed.to_string()
    })
}

/// Parses a constraint that is to be removed. Also accepts constraints that older releases stored, but that
/// [`constraint`] now rejects.
pub fn constraint_to_remove(text: &str) -> Result<String, String> {
    parse(text).map(|parsed| parsed.to_string())
}

/// Returns the entry of `list` that a request to remove the constraint `removed` refers to. Older releases stored
/// constraints in other spellings, so the text as given is tried first, and then the canonical form from
/// [`constraint`].
pub fn stored_spelling(list: &[String], to_remove: &str) -> String {
    let canonical = || constraint(to_remove).ok().filter(|canonical| list.contains(canonical));
    if list.iter().any(|stored| stored == to_remove) { None } else { canonical() }
        .unwrap_or_else(|| to_remove.to_owned())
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

/// Rejects operators and quotes inside a value, which are probably mistakes.
fn check_value(text: &str, key: &ConstraintKey, value: &str) -> Result<(), String> {
    if ["&&", "||", "==", "!="].iter().any(|operator| value.contains(operator)) {
        return Err(format!(
            "`{}` has several conditions; repeat the flag for each, all must match; of several \
             values, write {key} in (a, b)",
            excerpt(text)
        ));
    }
    if value.starts_with(['"', '\'']) && value.ends_with(['"', '\'']) {
        return Err(format!("`{}` has quotes around the value; leave them out", excerpt(text)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constraints_are_validated_locally() {
        assert!(constraint("node.labels.zone == a").is_ok());
        assert!(constraint("node.hostname!=x").is_ok());
        assert!(constraint("node.labels.zone=a").unwrap_err().contains("=="));
        let long = format!("node.labels.zone=={}", "x".repeat(10_000));
        assert!(constraint(&long).unwrap_err().contains("10018 characters"));
        assert!(constraint("zone==a").unwrap_err().contains("node.labels"));
    }

    #[test]
    fn unsatisfiable_constraint_is_rejected_but_removable() {
        for (text, expected) in [
            ("node.labels.rack==a && node.role==worker", "repeat the flag for each"),
            ("node.labels.rack==a,node.labels.zone==b", "repeat the flag for each"),
            ("node.labels.rack==\"a\"", "leave them out"),
        ] {
            assert!(constraint(text).unwrap_err().contains(expected), "{text}");
            assert!(constraint_to_remove(text).is_ok(), "{text}");
        }
        assert!(constraint("node.role!=manager").is_ok());
        assert_eq!(constraint("node.role == Manager").unwrap(), MANAGER_CONSTRAINT);
    }

    #[test]
    fn architecture_names_are_normalized() {
        let amd64 = "node.platform.arch==amd64";
        assert_eq!(constraint("node.platform.arch == x86_64").as_deref(), Ok(amd64));
        assert_eq!(
            constraint("node.platform.arch in (aarch64, AMD64)").as_deref(),
            Ok("node.platform.arch in (arm64, AMD64)")
        );
        let removed = "node.platform.arch==x86_64";
        assert_eq!(stored_spelling(&[amd64.to_owned()], removed), amd64);
        assert_eq!(
            stored_spelling(&[removed.to_owned()], removed),
            removed,
            "stored by an older release"
        );
    }
}
