//! Parses `--placement-pref`, `--affinity`, `--anti-affinity`, `--generic-resource` and `--on-disconnect`.

use cluster_model::constraint::ConstraintKey;
use cluster_pb::types::v1::disconnect::Policy;
use cluster_pb::types::v1::{Affinity, Disconnect};

use super::constraint::{MANAGER_CONSTRAINT, constraint};
use super::duration::milliseconds;
use super::{excerpt, parse_digits};

const DEFAULT_WEIGHT: i32 = 50;

/// Parses `spread=node.labels.rack`, and returns the key to spread over.
pub fn preference(text: &str) -> Result<String, String> {
    let Some(key) = text.strip_prefix("spread=") else {
        return Err(format!(
            "`{}` is not a preference; write for example spread=node.labels.rack",
            excerpt(text)
        ));
    };
    let parsed = key.trim().parse::<ConstraintKey>().map_err(|_| {
        format!(
            "`{}` cannot be spread over; write for example spread=node.labels.rack",
            excerpt(key)
        )
    })?;
    match parsed {
        ConstraintKey::NodeLabel(_)
        | ConstraintKey::EngineLabel(_)
        | ConstraintKey::NodeHostname => Ok(parsed.to_string()),
        _ => Err(format!(
            "`{}` cannot be spread over; use a label such as spread=node.labels.rack, or \
             spread=node.hostname",
            excerpt(key)
        )),
    }
}

/// Parses `service=db[,weight=50]` or `node.labels.ssd==true[,weight=50]`.
pub fn affinity(text: &str) -> Result<Affinity, String> {
    let (target, weight) = match text.rsplit_once(",weight=").filter(|(_, rest)| is_integer(rest)) {
        Some((target, weight)) => (target, parse_weight(weight)?),
        None => (text, DEFAULT_WEIGHT),
    };
    match target.strip_prefix("service=").filter(|name| !name.starts_with('=')) {
        Some("") => Err("service= names no service; write for example service=db".to_owned()),
        Some(name) if name.contains(',') => Err(format!(
            "`{}` is not service=NAME[,weight=N]; write for example service=db,weight=50",
            excerpt(text)
        )),
        Some(name) => Ok(Affinity { service: name.to_owned(), node: String::new(), weight }),
        None => {
            let node = constraint(target).map_err(|error| {
                format!("{error}; or name a service, such as service=db,weight=50")
            })?;
            if node == MANAGER_CONSTRAINT {
                return Err(format!(
                    "`{MANAGER_CONSTRAINT}` is for --constraint; name the nodes by a label, such as node.labels.zone==a"
                ));
            }
            Ok(Affinity { service: String::new(), node, weight })
        }
    }
}

/// Like [`affinity`], but negates the weight.
pub fn anti_affinity(text: &str) -> Result<Affinity, String> {
    affinity(text).map(|affinity| Affinity { weight: -affinity.weight, ..affinity })
}

/// Returns whether the text is an integer with an optional sign. Any other text after `weight=` is part of a
/// constraint's value.
fn is_integer(text: &str) -> bool {
    let text = text.trim();
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit())
}

fn parse_weight(text: &str) -> Result<i32, String> {
    match parse_digits(text) {
        Some(weight @ 1..=100) => Ok(weight),
        _ => {
            Err(format!("weight `{}` is not 1 to 100; write for example weight=50", excerpt(text)))
        }
    }
}

/// Parses a generic resource such as `gpu=2`.
pub fn generic_resource(text: &str) -> Result<(String, u64), String> {
    let invalid = |reason: &str| format!("{reason}; write KIND=N, such as gpu=1");
    let Some((kind, count)) = text.split_once('=') else {
        return Err(invalid(&format!("`{}` has no number", excerpt(text))));
    };
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    if kind.is_empty() || kind.len() > 63 || !kind.chars().all(is_allowed) {
        let reason = format!("`{}` is not 1-63 letters, digits, `-` and `_`", excerpt(kind));
        return Err(invalid(&reason));
    }
    match parse_digits(count) {
        Some(count @ 1..) => Ok((kind.to_owned(), count)),
        _ => Err(invalid(&format!("`{}` is not a number of 1 or more", excerpt(count)))),
    }
}

/// Parses `replace`, `wait` or `stop-after=30s`.
pub fn disconnect(text: &str) -> Result<Disconnect, String> {
    let policy = |policy: Policy, after_ms| Disconnect { policy: policy.into(), after_ms };
    match text.split_once('=') {
        None if text.is_empty() || text == "replace" => Ok(policy(Policy::Replace, 0)),
        None if text == "wait" => Ok(policy(Policy::Wait, 0)),
        Some(("stop-after", after)) => {
            let after_ms =
                milliseconds(after).map_err(|error| format!("{error}, such as stop-after=30s"))?;
            Ok(policy(Policy::StopAfter, after_ms))
        }
        _ => Err(format!(
            "`{}` is unknown; use replace, wait, or stop-after=DURATION such as stop-after=30s",
            excerpt(text)
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spread_accepts_only_labels_and_hostname() {
        assert_eq!(preference("spread=node.labels.rack"), Ok("node.labels.rack".into()));
        assert_eq!(preference("spread=node.hostname"), Ok("node.hostname".into()));
        assert!(affinity("node.role==manager").unwrap_err().contains("--constraint"));
        for text in ["node.labels.rack", "spread=", "spread=rack", "spread=node.role", "binpack=x"]
        {
            assert!(preference(text).unwrap_err().contains("spread=node.labels.rack"), "{text}");
        }
    }

    #[test]
    fn affinity_accepts_a_service_or_a_constraint() {
        let expected = |service: &str, node: &str, weight| {
            Ok(Affinity { service: service.into(), node: node.into(), weight })
        };
        assert_eq!(affinity("service=db"), expected("db", "", 50));
        assert_eq!(anti_affinity("service=db,weight=100"), expected("db", "", -100));
        assert_eq!(
            affinity("node.labels.ssd==true,weight=7"),
            expected("", "node.labels.ssd==true", 7)
        );
        for text in ["service=", "service=db,weight=0", "service=db,weight=-5", "db", "service=a,b"]
        {
            let error = affinity(text).unwrap_err();
            assert!(error.contains("service=db") || error.contains("weight=50"), "{text}: {error}");
        }
    }

    #[test]
    fn generic_resource_requires_a_positive_count() {
        assert_eq!(generic_resource("gpu=2"), Ok(("gpu".into(), 2)));
        for text in ["gpu", "gpu=0", "gpu=-1", "=1", "g p=1", "gpu=1.5"] {
            assert!(generic_resource(text).unwrap_err().contains("gpu=1"), "{text}");
        }
    }

    #[test]
    fn disconnect_policies_are_parsed() {
        let parse = |text: &str| disconnect(text).unwrap();
        assert_eq!(parse("stop-after=30s").after_ms, 30_000);
        assert_eq!(parse("wait").policy(), Policy::Wait);
        assert_eq!(parse("").policy(), Policy::Replace);
        for text in ["stop-after", "stop-after=30", "ignore", "wait=5s"] {
            assert!(disconnect(text).unwrap_err().contains("stop-after=30s"), "{text}");
        }
    }
}
