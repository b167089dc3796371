//! Tests for labels and flags whose conversion could easily give less protection than Traefik does.

use super::*;

const AUTH_MIDDLEWARE: &str = "M.u.basicauth.users=ada:HASH";

/// Returns a stack with the service `web` behind a Traefik that is marked for replacement. `flags` are Traefik's
/// command-line flags, separated by `|`.
fn behind_traefik(flags: &str, extra_keys: &str, labels: &str) -> Stack {
    let flags: Vec<String> = flags.split('|').map(|flag| format!("'--{flag}'")).collect();
    let (flags, web) = (flags.join(", "), labelled_service("web", labels));
    let proxy = format!(
        "{{image: traefik, ports: ['80:80', '443:443'], command: [{flags}], {extra_keys}}}"
    );
    stack(&format!("x-own-traefik: replace\nservices:\n  proxy: {proxy}\n{web}")).unwrap()
}

#[test]
fn section_without_a_value_is_enabled() {
    let labels = "R.a.rule=Host(`a.test`)\nR.a.tls\nR.a.middlewares=z\nM.z.compress=\nS.s.loadbalancer.sticky.cookie";
    assert_eq!(
        routes_of(&behind_traefik("providers.docker", "", labels)),
        ["web a.test,sticky,compress"]
    );
}

#[test]
fn redirect_router_creates_no_plain_or_unprotected_route() {
    const HTTPS_REDIRECT: &str = "R.up.middlewares=up\nM.up.redirectscheme.scheme=https";
    for (labels, expected) in [
        (
            "R.up.rule=Host(`a.test`) || Host(`b.test`)\nR.a.rule=Host(`a.test`)\nR.a.tls=true\nR.a.middlewares=u",
            "web a.test,auth=ada:HASH",
        ),
        (
            "R.up.rule=Host(`a.test`)\nR.a.rule=Host(`a.test`) && PathPrefix(`/x/`)\nR.a.tls=true",
            "web a.test/x",
        ),
        (
            "R.up.rule=HostRegexp(`{any:.+}`)\nR.a.rule=Host(`a.test`)\nR.a.entrypoints=web",
            "web a.test",
        ),
    ] {
        assert_eq!(
            routes_of(&web_stack(&format!("{labels}\n{HTTPS_REDIRECT}\n{AUTH_MIDDLEWARE}"))),
            [expected],
            "{labels}"
        );
    }
}

#[test]
fn redirecting_entry_point_creates_no_plain_route() {
    let flags = "providers.docker|entrypoints.a.address=:80|entrypoints.b.address=:443\
                 |entrypoints.a.http.redirections.entrypoint.to=b";
    let labels = "R.a.rule=Host(`a.test`)\nR.b.rule=Host(`b.test`)\nR.b.entrypoints=a";
    assert_eq!(routes_of(&behind_traefik(flags, "", labels)), ["web a.test"]);
    let flags = "docker|entryPoints=Name:a Address::80 Redirect.EntryPoint:b|entryPoints=Name:b Address::443 TLS";
    let labels =
        "a.frontend.rule=Host:a.test\na.frontend.entryPoints=a,b\nb.frontend.rule=Host:b.test
                  b.frontend.entryPoints=a";
    assert_eq!(routes_of(&behind_traefik(flags, "", labels)), ["web a.test"]);
}

#[test]
fn routers_that_traefik_restricted_get_no_route() {
    const V1_RULE: &str = "frontend.rule=Host:a.test";
    const V2_RULE: &str = "R.a.rule=Host(`a.test`)";
    for (flags, labels, notice) in [
        (
            "docker|entryPoints=Name:http Address::80 WhiteList.SourceRange:::1",
            V1_RULE,
            "more than listen",
        ),
        ("docker|constraints=tag==public", V1_RULE, "only some services"),
        (
            "docker|entryPoints=Name:http Address::80|entryPoints=Name:lan Address::81|defaultEntryPoints=lan",
            V1_RULE,
            "private ports",
        ),
        (
            "providers.docker|entrypoints.a.address=:443|entrypoints.a.http.tls.options=clients@file",
            V2_RULE,
            "options for TLS",
        ),
        (
            "providers.docker|entrypoints.a.address=:80|entrypoints.b.address=:81|entrypoints.b.asDefault",
            V2_RULE,
            "private ports",
        ),
        (
            "providers.docker|providers.docker.constraints=!Label(`a`,`b`)",
            V2_RULE,
            "only some services",
        ),
        ("providers.docker", V1_RULE, "another release"),
        (
            "docker",
            &format!("{V1_RULE}\nfrontend.auth.basic=ada:HASH\n{V2_RULE}"),
            "another release",
        ),
    ] {
        let stack = behind_traefik(flags, "", labels);
        assert!(
            routes_of(&stack).is_empty() && notices_of(&stack).contains(notice),
            "{flags}: {}",
            notices_of(&stack)
        );
    }
    // Traefik ignores environment variables if it has flags.
    let variable = "environment: {TRAEFIK_PROVIDERS_DOCKER_EXPOSEDBYDEFAULT: 'true'}";
    assert!(
        routes_of(&behind_traefik("providers.docker.exposedByDefault=false", variable, V2_RULE))
            .is_empty()
    );
}

#[test]
fn conflicting_router_definitions_create_no_route() {
    let one = labelled_service("one", "R.a.rule=Host(`a.test`)");
    let two = labelled_service("two", &format!("R.a.middlewares=u\n{AUTH_MIDDLEWARE}"));
    let stack = stack(&format!("services:\n{one}{two}")).unwrap();
    assert!(
        routes_of(&stack).is_empty() && notices_of(&stack).contains("`two` has another router")
    );
}

/// In the labels of Traefik 1, a segment is the name before `.frontend`, and it may contain dots.
#[test]
fn v1_segment_with_dots_keeps_its_auth() {
    let dotted = web_stack("frontend.rule=Host:a.test\na.test.frontend.auth.basic=ada:HASH");
    assert_eq!(routes_of(&dotted), ["web a.test,auth=ada:HASH"]);
    assert!(notices_of(&web_stack("port=81")).contains("the router has no rule"));
}
