use std::sync::Arc;

use proptest::prelude::*;

use super::*;
use crate::id::NodeId;
use crate::node::{NodeDescription, NodeSpec, NodeState};

fn node(labels: &[(&str, &str)]) -> Node {
    let labels = labels.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect();
    Node {
        id: NodeId(1),
        version: 1,
        created_at_ms: 1,
        name: "node-1".into(),
        spec: NodeSpec { labels, ..NodeSpec::default() },
        description: NodeDescription { address: "10.1.2.3".into(), ..NodeDescription::default() },
        state: NodeState::Ready,
        message: Arc::from(""),
        state_since_ms: 1,
        last_down_ms: 0,
        down_index: 0,
        spec_version: 0,
        pause_allowance: Default::default(),
        host: Default::default(),
        instance: Default::default(),
        is_manager_host: false,
    }
}

fn parse(text: &str) -> Constraint {
    text.parse().unwrap_or_else(|error| panic!("{text}: {error}"))
}

#[test]
fn swarm_constraints_round_trip() {
    for text in ["node.labels.rack==a", "node.hostname!=worker-1", "node.role==worker"] {
        assert_eq!(parse(text).to_string(), text);
    }
    assert_eq!(parse("node.labels.rack == a").to_string(), "node.labels.rack==a");
    assert_eq!(parse("node.labels.x==a!=b").rule, ConstraintRule::Equal("a!=b".into()));
}

#[test]
fn operators_evaluate_as_documented() {
    let node = node(&[("rack", "A"), ("disks", "12"), ("kernel", "v5.15.0"), ("empty", "")]);
    for (text, expected) in [
        ("node.labels.rack==a", true),
        ("node.labels.rack!=a", false),
        ("node.labels.none==a", false),
        ("node.labels.none!=a", true),
        ("node.labels.rack in (b, a)", true),
        ("node.labels.rack in(b)", false),
        ("node.labels.rack !in (b,c)", true),
        ("node.labels.rack not in (a)", false),
        ("node.labels.none !in (a)", true),
        ("node.labels.disks > 9", true),
        ("node.labels.disks<=12.0", true),
        ("node.labels.disks<12", false),
        ("node.labels.rack<12", false),
        ("node.labels.rack>=12", false),
        ("node.labels.none<12", false),
        ("node.labels.kernel>=5.4.0", true),
        ("node.labels.kernel>5.15", false),
        ("node.labels.empty exists", true),
        ("node.labels.none exists", false),
        ("node.labels.none !exists", true),
        ("node.ip in (10.2.0.0/16, 10.1.0.0/16)", true),
        ("node.ip exists", true),
        ("node.platform.os exists", false),
    ] {
        assert_eq!(parse(text).matches_node(&node), expected, "{text}");
    }
}

#[test]
fn parse_errors_suggest_a_fix() {
    let error = |t: &str| t.parse::<Constraint>().expect_err(t).to_string();
    assert!(error("node.role").contains("no operator"));
    assert!(error("node.labels.a=b").contains("KEY==VALUE"));
    assert!(error("node.role==").contains("no value"));
    assert!(error("rack==a").contains("node.labels.NAME"));
    assert!(error("==a").contains("is not a key"));
    assert!(error("node.labels.a < fast").contains("neither a number nor a version"));
    assert!(error("node.labels.a in b").contains("node.labels.zone in (a, b)"));
    assert!(error("node.labels.a in ()").contains("parentheses"));
    assert!(error("node.labels.a in (b,,c)").contains("parentheses"));
    assert!(error("node.labels.a exists b").contains("takes no value"));
    let long_list_text = format!("node.labels.a in ({})", vec!["x"; 65].join(","));
    assert!(error(&long_list_text).contains("65 values in its list, at most 64"));
    let length_error = error(&format!("node.labels.a=={}", "x".repeat(10_000)));
    assert!(length_error.contains("10015 characters long, at most 1024"), "{length_error}");
    let escaped_error = error(&"\u{7}".repeat(500));
    assert!(escaped_error.len() < 1_000 && !escaped_error.contains('\u{7}'), "{escaped_error}");
}

#[test]
fn ip_addresses_match_cidr_blocks() {
    assert!(ip_matches("10.1.2.3", "10.1.0.0/16"));
    assert!(!ip_matches("10.2.2.3", "10.1.0.0/16"));
    assert!(ip_matches("10.2.2.3", "0.0.0.0/0"));
    assert!(ip_matches("10.2.2.3", "10.2.2.3"));
    assert!(!ip_matches("", "10.2.2.3"));
}

fn key() -> impl Strategy<Value = ConstraintKey> {
    prop_oneof![
        Just(ConstraintKey::NodeId),
        Just(ConstraintKey::NodeIp),
        Just(ConstraintKey::NodeRole),
        "[a-z./(),-]{1,12}".prop_map(ConstraintKey::NodeLabel),
        "in|exists|not|[a-zA-Z0-9_.]{1,12}".prop_map(ConstraintKey::EngineLabel),
    ]
}

fn rule() -> impl Strategy<Value = ConstraintRule> {
    let value = || "[!-~]([ -~]{0,10}[!-~])?";
    let comparable = || "v?[0-9]{1,3}(\\.[0-9]{1,3}){0,2}(-rc\\.[0-9])?";
    let list = || prop::collection::vec("[a-z0-9=!<>./]{1,6}", 1..5);
    prop_oneof![
        value().prop_map(ConstraintRule::Equal),
        value().prop_map(ConstraintRule::NotEqual),
        comparable().prop_map(ConstraintRule::Less),
        comparable().prop_map(ConstraintRule::AtMost),
        comparable().prop_map(ConstraintRule::Greater),
        comparable().prop_map(ConstraintRule::AtLeast),
        list().prop_map(ConstraintRule::In),
        list().prop_map(ConstraintRule::NotIn),
        Just(ConstraintRule::Exists),
        Just(ConstraintRule::NotExists),
    ]
}

proptest! {
    #[test]
    fn formatted_constraint_parses_back((key, rule) in (key(), rule())) {
        let constraint = Constraint { key, rule };
        let text = constraint.to_string();
        prop_assert_eq!(text.parse::<Constraint>(), Ok(constraint), "{}", text);
    }

    #[test]
    fn arbitrary_input_does_not_panic(text in "(node\\.labels\\.a)?[ -~\u{e9}]{0,40}") {
        if let Ok(constraint) = text.parse::<Constraint>() {
            let again = constraint.to_string().parse::<Constraint>();
            prop_assert_eq!(again, Ok(constraint.clone()));
            constraint.matches_node(&node(&[("a", "1")]));
        }
    }
}
