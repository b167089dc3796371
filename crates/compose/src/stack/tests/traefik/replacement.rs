//! Tests when a Traefik service is replaced by routes, and when it is kept and routes requests itself.

use cluster_values::route::route;

use super::*;

const FILE: &str = "services:
  proxy:
    image: traefik:v3
    ports: ['80:80', '443:443']
    command: [--providers.docker, '--entrypoints.a.address=:80', '--entrypoints.b.address=:8443']
    volumes: []
    secrets: [token]
  web:
    image: web
    depends_on: [proxy]
    expose: [3000]
    labels: ['traefik.http.routers.a.rule=Host(`a.test`)']
secrets: {token: {environment: TOKEN}}
";

fn stack_for_cluster(text: &str, services: &[pb::Service], prunes: bool) -> Stack {
    let variables = |_: &str| Some("t0".to_owned());
    let context = StackContext {
        lookup_variable: &variables,
        deployed_services: services,
        prunes_services: prunes,
        ..default_context(Path::new("/nonexistent"))
    };
    read_text(text, &context).unwrap()
}

/// Returns the Traefik of `FILE` as a deployed service with this name.
fn deployed_traefik(name: &str) -> pb::Service {
    let kept = stack_for_cluster(&format!("x-own-traefik: keep\n{FILE}"), &[], false);
    assert_eq!((kept.services.len(), routes_of(&kept).len(), notices_of(&kept).len()), (2, 0, 0));
    let spec = pb::ServiceSpec { name: name.into(), ..kept.services[0].spec.clone() };
    pb::Service { spec: Some(spec), ..Default::default() }
}

#[test]
fn label_only_traefik_is_omitted_with_its_objects() {
    let stack = stack(FILE).unwrap();
    assert_eq!(routes_of(&stack), ["web a.test,port=3000,tls=off"]);
    assert_eq!(
        (stack.services.len(), stack.services[0].dependencies.len(), stack.files.len()),
        (1, 0, 0)
    );
    assert!(
        notices_of(&stack).contains("services.proxy: left out")
            && stack.disabled_services.is_empty()
    );
}

#[test]
fn traefik_with_other_configuration_is_kept() {
    for (from, to, notice) in [
        (
            "--providers.docker",
            "--providers.docker, --providers.file.directory=/d",
            "outside the labels",
        ),
        ("volumes: []", "volumes: ['/srv/t.yml:/etc/traefik/traefik.yml']", "outside the labels"),
        ("volumes: []", "volumes: ['/srv/t:/root/.config']", "outside the labels"),
        ("--providers.docker", "--providers.docker.defaultRule=Host(`b.test`)", "rules of its own"),
        ("'80:80', '443:443'", "'127.0.0.1:80:80'", "not open to all"),
        ("depends_on: [proxy]", "links: [proxy]", "needs the file's own Traefik"),
        (
            "--providers.docker",
            "--providers.docker, --entrypoints.a.http.middlewares=sso@file",
            "`sso@file`",
        ),
        ("--providers.docker", "--providers.docker.exposedByDefault=false", ""),
        ("--providers.docker", "'--providers.docker.constraints=Label(`a`,`b`)'", ""),
        ("labels: [", "labels: [traefik.http.routers.a.entrypoints=b, ", "private port"),
    ] {
        let stack = stack(&FILE.replace(from, to)).unwrap();
        assert_eq!((stack.services.len(), routes_of(&stack).len()), (2, 0), "{to}");
        assert!(notices_of(&stack).contains(notice), "{to}: {}", notices_of(&stack));
    }
}

#[test]
fn running_traefik_is_replaced_only_on_request() {
    let deployed = [deployed_traefik("shop_proxy")];
    for prunes in [false, true] {
        let stack = stack_for_cluster(FILE, &deployed, prunes);
        assert_eq!((stack.services.len(), routes_of(&stack).len()), (2, 0));
        assert!(notices_of(&stack).contains("`proxy`, already runs"), "{}", notices_of(&stack));
    }
    let stack = stack_for_cluster(&format!("x-own-traefik: replace\n{FILE}"), &deployed, true);
    assert_eq!((stack.services.len(), routes_of(&stack).len()), (1, 1));
}

#[test]
fn labels_create_no_routes_on_cluster_conflicts() {
    let text = format!("services:\n{}", labelled_service("web", "R.a.rule=Host(`a.test`)"));
    let routing = Some(pb::Routing {
        routes: vec![route("a.test").unwrap()],
        scaling: None,
        removes_omitted: false,
    });
    let spec = Some(pb::ServiceSpec { name: "blog".into(), ..Default::default() });
    let blog = pb::Service { routing, spec, ..Default::default() };
    for (deployed, notice) in [
        (vec![deployed_traefik("edge")], "port 80, which service `edge` has"),
        (vec![deployed_traefik("shop_old")], "port 80, which service `shop_old` has"),
        (vec![blog], "service `blog` has the route a.test"),
    ] {
        let stack = stack_for_cluster(&text, &deployed, false);
        assert!(
            routes_of(&stack).is_empty() && notices_of(&stack).contains(notice),
            "{}",
            notices_of(&stack)
        );
    }
    assert_eq!(
        routes_of(&stack_for_cluster(&text, &[deployed_traefik("shop_old")], true)),
        ["web a.test"]
    );
}

fn with_flags(flags: &str) -> String {
    FILE.replace("--providers.docker", &format!("--providers.docker, {flags}"))
}

/// Returns a file whose Traefik listens on the host network, on port 443 and on `address`.
fn in_host_network(address: &str) -> String {
    let text = FILE.replace("ports: ['80:80', '443:443']", "network_mode: host");
    text.replace("=:80", &format!("={address}")).replace(":8443", ":443")
}

#[test]
fn host_network_traefik_on_both_ports_is_replaced() {
    let stack = stack_for_cluster(&in_host_network(":80"), &[], false);
    assert_eq!((stack.services.len(), routes_of(&stack).len()), (1, 1), "{}", notices_of(&stack));
}

/// Returns files whose Traefik has a setting that routes do not support, each with a substring of the expected notice.
/// The flag value `hidden` must not appear in any notice.
fn files_with_unsupported_settings() -> Vec<(String, &'static str)> {
    let acme = |setting| with_flags(&format!("--certificatesresolvers.r.acme.{setting}"));
    vec![
        (acme("dnsChallenge.provider=hidden"), "--acme-dns-url"),
        (acme("caserver=hidden"), "--acme-directory"),
        (acme("eab.hmacencoded=hidden"), "--acme-eab"),
        (with_flags("--entrypoints.a.proxyprotocol.trustedips=10.0.0.1"), "proxyprotocol"),
        (with_flags("--entrypoints.a.forwardedheaders.insecure"), "forwardedheaders"),
        (with_flags("--future.flag=hidden"), "`--future.flag`"),
        (FILE.replace("'80:80', '443:443'", "'443:80'"), "without port 80"),
        (in_host_network(":443/udp"), "without port 80"),
        (in_host_network("127.0.0.1:80"), "without port 80"),
        (FILE.replace("'443:443'", "'8443:8443'"), "only ports 80 and 443"),
        (FILE.replace("ports: ['80:80', '443:443']", "network_mode: host"), "b.address"),
        (
            with_flags("'--entrypoints=Name:c Address::81'").replace("443:443", "81:81"),
            "`--entrypoints`",
        ),
    ]
}

#[test]
fn traefik_with_an_unsupported_setting_is_kept() {
    for (text, expected) in files_with_unsupported_settings() {
        let stack = stack_for_cluster(&text, &[], false);
        let notices = notices_of(&stack);
        assert_eq!((stack.services.len(), routes_of(&stack).len()), (2, 0), "{text}");
        assert!(notices.contains(expected) && !notices.contains("hidden"), "{notices}");
    }
}

#[test]
fn redeploy_keeps_routes_despite_unsupported_settings() {
    for (text, expected) in files_with_unsupported_settings() {
        let first = stack_for_cluster(&format!("x-own-traefik: replace\n{text}"), &[], false);
        let StackService { mut spec, routing, .. } = first.services[0].clone();
        spec.labels.remove(COMPOSE_RULES_LABEL);
        assert_eq!(routing.routes.len(), 1);
        let deployed =
            [pb::Service { spec: Some(spec), routing: Some(routing), ..Default::default() }];
        for prunes in [false, true] {
            let again = stack_for_cluster(&text, &deployed, prunes);
            assert_eq!((again.services.len(), routes_of(&again)), (1, routes_of(&first)));
            assert!(notices_of(&again).contains(expected), "{}", notices_of(&again));
        }
    }
}

#[test]
fn harmless_settings_do_not_prevent_replacement() {
    let text = with_flags(
        "--api.insecure, --log.level=DEBUG, --accesslog, --certificatesresolvers.r.acme.tlschallenge, \
         '--certificatesresolvers.r.acme.caserver=https://acme-v02.api.letsencrypt.org/directory', \
         --entrypoints.a.forwardedheaders.insecure=false, --entrypoints.a.observability.accesslogs=false, \
         --experimental.otlplogs, --entrypoints.a=true, --certificatesresolvers.r=true",
    );
    let stack = stack_for_cluster(&text, &[], false);
    assert_eq!((stack.services.len(), routes_of(&stack).len()), (1, 1), "{}", notices_of(&stack));
}
