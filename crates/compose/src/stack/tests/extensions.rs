//! Tests `x-` keys that are misspelled, or that belong to other tools.

use super::redeploy::as_deployed;
use super::traefik::notices_of;
use super::*;

fn file_with(key: &str) -> String {
    format!("services:\n  web:\n    image: web:1.4.2\n    {key}\n")
}

#[test]
fn value_for_another_tool_gets_a_notice() {
    let plain = stack(&file_with("")).unwrap();
    for key in [
        "x-follow: true",
        "x-follow: [logs]",
        "x-follow: {logs: true}",
        "x-schedule: nightly",
        "x-schedule: every 5 minutes",
        "x-schedule: [mon, tue]",
    ] {
        for deployed in [Vec::new(), as_deployed(&plain)] {
            let stack = redeploy(Path::new("/nonexistent"), &file_with(key), &deployed);
            assert_eq!(stack.services[0].spec, plain.services[0].spec, "{key}");
            assert!(notices_of(&stack).contains("ignored, because"), "{key}");
        }
    }
}

#[test]
fn near_miss_is_refused() {
    for key in [
        "x-follow: tags",
        "x-follow: 1.4.x",
        "x-follow: '1.*.*'",
        "x-follow: ['1.4.*']",
        "x-follow: {tag: '1.4.*'}",
        "x-schedule: ''",
        "x-schedule: '@nightly'",
        "x-schedule: {corn: '@daily', timezone: UTC}",
    ] {
        assert!(error_of(&file_with(key)).starts_with("compose.yaml:4: services.web.x-"), "{key}");
    }
}

#[test]
fn unknown_value_does_not_end_a_deployed_setting() {
    let reread = |before: &str, after: &str| {
        let deployed = as_deployed(&stack(&file_with(before)).unwrap());
        let context = StackContext {
            deployed_services: &deployed,
            ..default_context(Path::new("/nonexistent"))
        };
        read_text(&file_with(after), &context)
    };
    assert!(reread("x-follow: tag", "x-follow: true").is_err());
    // The value stays a schedule, which the caller's check of cron expressions refuses.
    assert!(reread("x-schedule: '@daily'", "x-schedule: nightly").unwrap().services[0].is_job());
}

#[test]
fn misspelled_key_gets_a_notice() {
    let notices = |text: &str| notices_of(&stack(text).unwrap());
    for (key, expected) in [
        ("x-shedule: '@daily'", "did you mean `x-schedule`?"),
        ("x-cron: '@daily'", "did you mean `x-schedule`?"),
        ("x-folow: tag", "did you mean `x-follow`?"),
        ("x-routs: [a.test]", "did you mean `x-routes`?"),
        ("x-route: [a.test]", "did you mean `x-routes`?"),
        ("x-Scaling: {}", "did you mean `x-scaling`?"),
        ("deploy: {x-shedule: '@daily'}", "write `x-schedule` beside `image`"),
    ] {
        assert!(notices(&file_with(key)).contains(expected), "{key}");
    }
    assert!(
        notices(&format!("x-own-trafik: keep\n{}", file_with(""))).contains("`x-own-traefik`?")
    );
    for key in ["x-notes: a", "x-roles: a", "x-logging: a", "x-: a"] {
        assert_eq!(notices(&file_with(key)), "", "{key}");
    }
}
