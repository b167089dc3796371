//! Fuzz targets for user-written routes: `--route` values and Traefik labels.

use std::collections::BTreeSet;
use std::path::Path;

use cluster_compose::stack::{self, StackContext, routing_problem, traefik_rule};
use cluster_compose::{ComposeSource, LoadContext, load};
use cluster_values::route::{format_route, route};

/// Parses the input as a `--route` value, which must round-trip through its printed form.
pub fn route_flag(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let Ok(parsed) = route(text) else { return };
    let printed = format_route(&parsed);
    assert_eq!(route(&printed), Ok(parsed), "`{text}` does not round-trip through `{printed}`");
}

/// Parses the input as one Traefik rule, and its lines as service labels. Labels must never make a Compose file
/// invalid.
pub fn traefik(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    match traefik_rule::parse(text) {
        Ok(alternatives) => assert!(alternatives.len() <= traefik_rule::MAX_ALTERNATIVES),
        Err(problem) => assert!(!problem.contains(char::is_control), "{problem:?}"),
    }
    let labels: Vec<String> = text.lines().map(|line| format!("traefik.{line}")).collect();
    let file = serde_json::json!({ "services": { "web": { "image": "web", "labels": labels } } });
    let source = ComposeSource { name: "compose.yaml".into(), text: file.to_string() };
    let load_context =
        LoadContext { lookup_variable: &|_| None, read_file: &|_| Err("no such file".to_owned()) };
    let Ok(loaded) = load(&[source], &load_context) else { return };
    let stack_context = StackContext {
        name: "shop",
        dir: Path::new("/nonexistent"),
        lookup_variable: &|_| None,
        profiles: &[],
        builds_images: false,
        existing_volumes: &BTreeSet::new(),
        deployed_services: &[],
        prunes_services: false,
        allows_writable_secrets: true,
        has_dns_hook: false,
    };
    for member in
        stack::read(&loaded.root, &stack_context).expect("labels are never rejected").services
    {
        assert_eq!(routing_problem(&member.spec, &member.routing), None);
    }
}
