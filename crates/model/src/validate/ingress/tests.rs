//! Tests of route validation, including the advice in each error.

use super::*;
use crate::ingress::IngressSettingsChange;
use crate::testing;

fn route_error(edit: impl FnOnce(&mut Route)) -> String {
    let mut edited = Route::new("example.com");
    edit(&mut edited);
    route(&edited).unwrap_err().to_string()
}

#[test]
fn invalid_hosts_are_rejected_with_advice() {
    for good in [
        "a",
        "xn--bcher-kva.example",
        "*.example.com",
        "*",
        "3d.example",
        "a_b.lan",
        "192.0.2.1",
        "::1",
    ] {
        assert_eq!(host("host", good), Ok(()), "{good}");
    }
    for (bad, advice) in [
        ("https://example.com", "scheme"),
        ("example.com:8080", "port=8080"),
        ("bücher.example", "punycode"),
        ("a*.example.com", "wildcard"),
        ("*.*.example.com", "wildcard"),
        ("Example.com", "lower case"),
        ("", "for example"),
        ("a..b", "for example"),
        ("-a.example", "for example"),
        ("192.0.2.256", "for example"),
        (&"a".repeat(64), "for example"),
    ] {
        let problem = host("host", bad).unwrap_err().problem;
        assert!(problem.contains(advice), "{bad}: {problem}");
    }
}

#[test]
fn paths_must_be_plain_segments() {
    for good in ["/", "/api", "/.well-known/matrix", "/@me/a.b"] {
        assert_eq!(check_path(good), Ok(()), "{good}");
    }
    for bad in ["", "api", "/api/", "//a", "/a/../b", "/api/*", "/a%2Fb", "/a?b", "/a;b", "/a b"] {
        assert!(check_path(bad).is_err(), "{bad}");
    }
}

#[test]
fn auth_errors_name_htpasswd_and_hide_input() {
    for good in [
        "me:$2y$05$bS1MCqJDSPMCOq1.39pxr.PqvgpW8rOCnaUl/C.Py4fYR6afVf8DC",
        "me:$apr1$khNm9wDF$65Yjq2Yx5ZvN4nOEVBZvv.",
        "me:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=",
    ] {
        assert_eq!(check_htpasswd_entry(good), Ok(()), "{good}");
    }
    // The second value is the result of passing a hash through a shell without quotes.
    for bad in ["me:hunter2", "me:y5hunter2", "hunter2"] {
        let problem = check_htpasswd_entry(bad).unwrap_err().problem;
        assert!(problem.contains("htpasswd -nB") && !problem.contains("hunter2"), "{problem}");
    }
    assert!(
        check_htpasswd_entry(&format!("me:$2y$17${}", "a".repeat(53)))
            .unwrap_err()
            .problem
            .contains("cost")
    );
}

#[test]
fn route_errors_name_the_invalid_key() {
    let header = |name: &str, value: &str| [(name.to_owned(), value.to_owned())].into();
    for (field, error) in [
        ("redirect", route_error(|route| route.redirect = Some("example.com".into()))),
        ("tls", route_error(|route| (route.host, route.tls) = ("*".into(), RouteTls::Internal))),
        ("timeout", route_error(|route| route.timeout_ms = Some(0))),
        (
            "request-header",
            route_error(|route| route.request_headers = header("content-length", "0")),
        ),
        (
            "request-header",
            route_error(|route| route.request_headers = header("proxy-authorization", "a")),
        ),
        ("request-header", route_error(|route| route.request_headers = header("host", ""))),
        ("response-header", route_error(|route| route.response_headers = header("a", "b\r\nc: d"))),
    ] {
        assert!(error.starts_with(&format!("field `{field}`")), "{error}");
    }
}

#[test]
fn routes_and_scaling_must_match_service_mode() {
    let (web, one_route) = (testing::service("web", 1), vec![Route::new("example.com")]);
    let job = ServiceSpec { mode: ServiceMode::GlobalJob, ..web.clone() };
    let global = ServiceSpec { mode: ServiceMode::Global, ..web.clone() };
    let range = |min_replicas, max_replicas| {
        Some(AutoscalePolicy {
            min_replicas,
            max_replicas,
            requests_per_replica: 1,
            sleep_after_ms: 0,
        })
    };
    let check = |spec, routes: &[Route], scaling| {
        routing(spec, &RoutingSpec { routes: routes.to_vec(), scaling })
            .err()
            .map(|error| error.field)
    };
    assert_eq!(check(&web, &one_route, range(1, 1)), None);
    assert_eq!(check(&job, &one_route, None).unwrap(), "routes");
    assert_eq!(check(&web, &[&one_route[..], &one_route].concat(), None).unwrap(), "routes[1]");
    assert_eq!(check(&global, &one_route, range(1, 2)).unwrap(), "scaling");
    assert_eq!(check(&web, &[], range(1, 2)).unwrap(), "scaling");
    assert_eq!(check(&web, &one_route, range(0, 2)), None);
    assert_eq!(check(&web, &one_route, range(0, 0)).unwrap(), "scaling.replicas");
    assert_eq!(check(&web, &one_route, range(3, 2)).unwrap(), "scaling.replicas");
}

#[test]
fn settings_errors_name_the_invalid_field() {
    let invalid_field = |edit: fn(&mut IngressSettingsChange)| {
        let mut change = IngressSettingsChange::default();
        edit(&mut change);
        ingress_settings(&IngressSettings::default().with_change(&change))
            .err()
            .map(|error| error.field)
    };
    assert_eq!(invalid_field(|change| change.acme_directory = Some("staging".into())), None);
    assert_eq!(
        invalid_field(|change| change.acme_directory = Some("http://ca".into())).unwrap(),
        "acme_directory"
    );
    assert_eq!(
        invalid_field(|change| change.acme_email = Some("a@b.c,d@e.f".into())).unwrap(),
        "acme_email"
    );
    assert_eq!(
        invalid_field(|change| change.proxy_protocol = Some(true)).unwrap(),
        "proxy_protocol"
    );
}
