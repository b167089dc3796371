//! The files of other projects that have Traefik's labels, and the routes that they make.

use super::samples::{folder, stack_of_text};
use super::traefik::{routes_of, told};

/// The routes of each file, or a part of what is said about having none.
const FILES: &[(&str, &[&str], &str)] = &[
    ("elk-swarm", &["kibana kibana.dogvs.cat,port=5601,auth=admin:$2y$05$oZcj4Fgd"], ""),
    ("fluentd-logging-swarm", &["kibana kibana.example.com,port=5601"], ""),
    ("ghost-mysql-swarm", &["ghost ghost.dogvs.cat,port=2368"], ""),
    ("gitlab-swarm", &["gitlab gitlab.example.com,port=80"], ""),
    ("harbor-swarm", &["harbor-nginx reg.example.com,port=8080"], ""),
    ("netdata-swarm", &[], "middleware `keycloakopenid-trusted-client` is not in this file"),
    ("nextcloud-swarm", &["nextcloud cloud.example.com,port=80,request-header="], ""),
    ("prometheus-swarm", &["prometheus prometheus.example.com,port=9090,tls=off"], ""),
    (
        "prometheus-traefik-swarm",
        &[
            "grafana grafana.localhost,port=3000,tls=off",
            "prometheus prometheus.localhost,port=9090",
        ],
        "services.traefik: left out",
    ),
    ("rabbitmq-swarm", &[], "not `HostRegexp`"),
    ("registry-selfhosted", &[], "middleware `chain-no-auth@file`"),
    ("thelounge", &["app irc.example.com,port=9000"], ""),
    ("traefik-acme-dns", &[], ".acme.dnschallenge"),
    ("traefik-cloudflared-oauth", &[], "has settings outside the labels"),
    ("traefik-global-consul", &[], "is one of several"),
    ("traefik-golang", &[], "not `Path`"),
    ("traefik-v3-swarm", &[], ""),
];

#[test]
fn labels_of_others_make_these_routes() {
    let folder = folder();
    if !folder.is_dir() {
        eprintln!("SKIPPED: {} is not here", folder.display());
        return;
    }
    for (name, wanted, said) in FILES {
        // Some are refused for the volumes of Docker's plugins.
        let of_plugins = |line: &str| line.trim_start().starts_with("driver");
        let without_drivers = |text: String| match text.split_once("\nvolumes:") {
            Some((before, after)) if super::samples::is_refused(name) => {
                let mut depth = usize::MAX;
                let kept = after.lines().filter(|line| {
                    let indent = line.len() - line.trim_start().len();
                    depth = if indent > depth {
                        depth
                    } else if of_plugins(line) {
                        indent
                    } else {
                        usize::MAX
                    };
                    depth == usize::MAX
                });
                format!("{before}\nvolumes:{}", kept.collect::<Vec<_>>().join("\n"))
            }
            _ => text,
        };
        let (stack, _) = stack_of_text(&folder, name, without_drivers).expect(name);
        let routes = routes_of(&stack);
        let fits = routes.iter().zip(*wanted).all(|(route, start)| route.starts_with(start));
        assert!(fits && routes.len() == wanted.len(), "{name}: {routes:?}\n{}", told(&stack));
        assert!(told(&stack).contains(said), "{name}: {}", told(&stack));
        if *name == "thelounge" {
            assert_eq!(routes, *wanted, "with HTTPS, and so with the redirect");
        }
    }
}
