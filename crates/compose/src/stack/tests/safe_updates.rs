//! Tests of the choice of services that get safe updates.

use cluster_pb::types::v1::update_policy::Order;

use super::redeploy::as_deployed;
use super::*;

const ROUTE: &str = "x-routes: [a.test]";

fn deploy(keys: &str, deployed: &[pb::Service], is_default: bool) -> Stack {
    let text = format!("services: {{web: {{image: nginx, {keys}}}}}");
    let mut stack = redeploy(tempfile::tempdir().unwrap().path(), &text, deployed);
    stack.decide_safe_updates(deployed, is_default);
    stack
}

/// Returns whether updates are verified, and whether the order is automatic.
fn choice(stack: &Stack) -> (bool, bool) {
    let policy = stack.services[0].spec.update.clone().unwrap_or_default();
    (policy.verify(), policy.auto_order() && policy.order() == Order::StartFirst)
}

#[test]
fn new_routed_service_gets_safe_updates() {
    for (keys, expected) in [
        ("", (true, true)),
        ("deploy: {replicas: 2}", (true, true)),
        ("container_name: web", (true, false)),
        ("container_name: web, x-safe-updates: true", (true, true)),
        ("deploy: {update_config: {order: stop-first}}", (true, false)),
        ("x-safe-updates: false", (false, false)),
    ] {
        assert_eq!(choice(&deploy(&format!("{ROUTE}, {keys}"), &[], true)), expected, "{keys}");
    }
    assert_eq!(choice(&deploy("", &[], true)), (false, false), "a queue worker has no route");
}

#[test]
fn deployed_service_keeps_its_choice_until_the_file_changes_it() {
    let old = as_deployed(&deploy(ROUTE, &[], false));
    let unchanged = deploy(ROUTE, &old, true);
    assert_eq!(as_deployed(&unchanged), old);
    let notices = Vec::from_iter(unchanged.notices.iter().map(|notice| &notice.message));
    assert!(
        matches!(notices[..], [only] if only.contains("add `x-safe-updates: true`")),
        "{notices:?}"
    );

    let opted_in = deploy(&format!("{ROUTE}, x-safe-updates: true"), &old, true);
    assert_eq!((choice(&opted_in), opted_in.notices.len()), ((true, true), 0));
    assert_eq!(
        Some(&opted_in.services[0].spec.task),
        old[0].spec.as_ref().map(|spec| &spec.task),
        "no task restarts"
    );
    assert_eq!(choice(&deploy(ROUTE, &as_deployed(&opted_in), false)), (true, true));
}

#[test]
fn later_update_config_keeps_the_order_unless_it_names_one() {
    let safe = as_deployed(&deploy(ROUTE, &[], true));
    let with =
        |config| deploy(&format!("{ROUTE}, deploy: {{update_config: {{{config}}}}}"), &safe, true);
    assert_eq!(choice(&with("monitor: 30s")), (true, true));
    assert_eq!(
        with("order: stop-first").services[0].spec.rollback,
        None,
        "a rollback stops first too"
    );
}

#[test]
fn switch_at_the_top_level_gets_a_notice() {
    let stack = stack("x-safe-updates: true\nservices: {web: {image: nginx}}").unwrap();
    let notices = format!("{:?}", stack.notices);
    assert!(notices.contains("has no effect here"), "{notices}");
}
