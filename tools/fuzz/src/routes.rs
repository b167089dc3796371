//! Routes as people write them: for `--route`, and for Traefik.

use std::collections::BTreeSet;
use std::path::Path;

use cluster_compose::stack::{self, Surroundings, routing_problem, traefik_rule};
use cluster_compose::{Outside, Source, load};
use cluster_values::route::{route, written};

/// What is printed reads the same.
pub fn flag(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let Ok(read) = route(text) else { return };
    let printed = written(&read);
    assert_eq!(route(&printed), Ok(read), "`{text}` changes by being shown as `{printed}`");
}

/// The input as one rule, and its lines as the labels of a service: they never make a file fail.
pub fn traefik(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    match traefik_rule::parse(text) {
        Ok(alternatives) => assert!(alternatives.len() <= traefik_rule::ALTERNATIVES_MAX),
        Err(problem) => assert!(!problem.contains(char::is_control), "{problem:?}"),
    }
    let labels: Vec<String> = text.lines().map(|line| format!("traefik.{line}")).collect();
    let file = serde_json::json!({ "services": { "web": { "image": "web", "labels": labels } } });
    let source = Source { name: "compose.yaml".into(), text: file.to_string() };
    let outside = Outside { variables: &|_| None, read: &|_| Err("there is none".to_owned()) };
    let Ok(loaded) = load(&[source], &outside) else { return };
    let around = Surroundings {
        name: "shop",
        folder: Path::new("/nonexistent"),
        variables: &|_| None,
        profiles: &[],
        builds: false,
        volumes: &BTreeSet::new(),
        services: &[],
        prunes: false,
        allows_writable_secrets: true,
    };
    for member in stack::read(&loaded.root, &around).expect("labels are never refused").services {
        assert_eq!(routing_problem(&member.spec, &member.routing), None);
    }
}
