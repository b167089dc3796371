//! When a Traefik is replaced, and when it keeps its labels.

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

fn beside(text: &str, services: &[pb::Service], prunes: bool) -> Stack {
    let variables = |_: &str| Some("t0".to_owned());
    let around = Surroundings {
        variables: &variables,
        services,
        prunes,
        ..surroundings(Path::new("/nonexistent"))
    };
    read_text(text, &around).unwrap()
}

/// The file's Traefik, as a cluster has it.
fn running(name: &str) -> pb::Service {
    let kept = beside(&format!("x-own-traefik: keep\n{FILE}"), &[], false);
    assert_eq!((kept.services.len(), routes_of(&kept).len(), told(&kept).len()), (2, 0, 0));
    let spec = pb::ServiceSpec { name: name.into(), ..kept.services[0].spec.clone() };
    pb::Service { spec: Some(spec), ..Default::default() }
}

#[test]
fn a_traefik_that_only_reads_labels_is_left_out_with_what_it_needs() {
    let stack = stack(FILE).unwrap();
    assert_eq!(routes_of(&stack), ["web a.test,port=3000,tls=off"]);
    assert_eq!((stack.services.len(), stack.services[0].after.len(), stack.files.len()), (1, 0, 0));
    assert!(told(&stack).contains("services.proxy: left out") && stack.left_out.is_empty());
}

#[test]
fn a_traefik_that_may_do_more_stays() {
    for (from, to, said) in [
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
        assert!(told(&stack).contains(said), "{to}: {}", told(&stack));
    }
}

#[test]
fn a_traefik_that_runs_is_replaced_only_when_the_file_says_so() {
    let cluster = [running("shop_proxy")];
    for prunes in [false, true] {
        let stack = beside(FILE, &cluster, prunes);
        assert_eq!((stack.services.len(), routes_of(&stack).len()), (2, 0));
        assert!(told(&stack).contains("`proxy`, already runs"), "{}", told(&stack));
    }
    let stack = beside(&format!("x-own-traefik: replace\n{FILE}"), &cluster, true);
    assert_eq!((stack.services.len(), routes_of(&stack).len()), (1, 1));
}

#[test]
fn labels_give_way_to_what_the_cluster_has() {
    let text = format!("services:\n{}", labelled("web", "R.a.rule=Host(`a.test`)"));
    let routing = Some(pb::Routing { routes: vec![route("a.test").unwrap()], scaling: None });
    let spec = Some(pb::ServiceSpec { name: "blog".into(), ..Default::default() });
    let blog = pb::Service { routing, spec, ..Default::default() };
    for (cluster, said) in [
        (vec![running("edge")], "port 80, which service `edge` has"),
        (vec![running("shop_old")], "port 80, which service `shop_old` has"),
        (vec![blog], "service `blog` has the route a.test"),
    ] {
        let stack = beside(&text, &cluster, false);
        assert!(routes_of(&stack).is_empty() && told(&stack).contains(said), "{}", told(&stack));
    }
    assert_eq!(routes_of(&beside(&text, &[running("shop_old")], true)), ["web a.test"]);
}

fn with_flags(flags: &str) -> String {
    FILE.replace("--providers.docker", &format!("--providers.docker, {flags}"))
}

/// Returns a file whose Traefik listens in the host's network, on port 443 and on `address`.
fn in_host_network(address: &str) -> String {
    let text = FILE.replace("ports: ['80:80', '443:443']", "network_mode: host");
    text.replace("=:80", &format!("={address}")).replace(":8443", ":443")
}

#[test]
fn traefik_on_both_ports_of_the_host_is_replaced() {
    let stack = beside(&in_host_network(":80"), &[], false);
    assert_eq!((stack.services.len(), routes_of(&stack).len()), (1, 1), "{}", told(&stack));
}

/// Returns files whose Traefik has a setting that routes lack, each with a part of the expected notice.
fn files_with_unsupported_settings() -> Vec<(String, &'static str)> {
    let acme = |setting| with_flags(&format!("--certificatesresolvers.r.acme.{setting}"));
    vec![
        (acme("dnsChallenge.provider=hidden"), "`route cert`"),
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
fn traefik_with_an_unsupported_setting_stays() {
    for (text, expected) in files_with_unsupported_settings() {
        let stack = beside(&text, &[], false);
        let notices = told(&stack);
        assert_eq!((stack.services.len(), routes_of(&stack).len()), (2, 0), "{text}");
        assert!(notices.contains(expected) && !notices.contains("hidden"), "{notices}");
    }
}

#[test]
fn redeploy_keeps_the_routes_that_replaced_a_traefik_with_unsupported_settings() {
    for (text, expected) in files_with_unsupported_settings() {
        let first = beside(&format!("x-own-traefik: replace\n{text}"), &[], false);
        let StackService { mut spec, routing, .. } = first.services[0].clone();
        spec.labels.remove(COMPOSE_RULES_LABEL);
        assert_eq!(routing.routes.len(), 1);
        let deployed =
            [pb::Service { spec: Some(spec), routing: Some(routing), ..Default::default() }];
        for prunes in [false, true] {
            let again = beside(&text, &deployed, prunes);
            assert_eq!((again.services.len(), routes_of(&again)), (1, routes_of(&first)));
            assert!(told(&again).contains(expected), "{}", told(&again));
        }
    }
}

#[test]
fn harmless_settings_do_not_keep_a_traefik() {
    let text = with_flags(
        "--api.insecure, --log.level=DEBUG, --accesslog, --certificatesresolvers.r.acme.tlschallenge, \
         '--certificatesresolvers.r.acme.caserver=https://acme-v02.api.letsencrypt.org/directory', \
         --entrypoints.a.forwardedheaders.insecure=false, --entrypoints.a.observability.accesslogs=false, \
         --experimental.otlplogs, --entrypoints.a=true, --certificatesresolvers.r=true",
    );
    let stack = beside(&text, &[], false);
    assert_eq!((stack.services.len(), routes_of(&stack).len()), (1, 1), "{}", told(&stack));
}
