//! Tests for mistakes in `x-routes` and `x-scaling` that would otherwise go unnoticed.

use super::traefik::{notices_of, routes_of};
use super::*;

fn file_with(keys: &str) -> String {
    format!("services:\n  web:\n    image: web\n    {keys}\n")
}

#[test]
fn route_option_split_by_yaml_is_rejected() {
    for key in ["strip", "sticky", "port=8080"] {
        let error = error_of(&file_with(&format!("x-routes: [a.test/api,{key}]")));
        assert!(
            error.contains("x-routes[1]: is a key of a route") && error.contains("quotes"),
            "{error}"
        );
    }
    let hosts = stack(&file_with("x-routes: [auth, redirect, 'strip']")).unwrap();
    assert_eq!(routes_of(&hosts), ["web auth", "web redirect", "web strip"]);
}

#[test]
fn misspelled_or_misplaced_extension_gets_a_notice() {
    for (keys, expected) in [
        ("x-route: [a.test]", "services.web.x-route: has no effect; did you mean `x-routes`?"),
        ("x-scale: {}", "did you mean `x-scaling`?"),
        ("deploy: {x-routes: [a.test]}", "deploy.x-routes: has no effect here; write `x-routes`"),
        ("deploy: {x-scaling: {}}", "deploy.x-scaling: has no effect here"),
    ] {
        let notices = notices_of(&stack(&file_with(keys)).unwrap());
        assert!(notices.contains(expected), "{notices}");
    }
    assert_eq!(notices_of(&stack(&file_with("x-own: 1")).unwrap()), "");
}
