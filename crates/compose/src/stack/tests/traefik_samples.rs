//! Tests the routes created from other projects' Compose files with Traefik labels.

use super::samples::{load_edited_sample, samples_dir};
use super::traefik::{notices_of, routes_of};

/// Each sample's name, the prefixes of its expected routes, and a substring of its expected notices.
const SAMPLES: &[(&str, &[&str], &str)] = &[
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
fn sample_labels_create_the_expected_routes() {
    let dir = samples_dir();
    if !dir.is_dir() {
        eprintln!("SKIPPED: {} is not here", dir.display());
        return;
    }
    for (name, expected, notice) in SAMPLES {
        // Some samples are rejected because they use Docker volume plugins, so their `driver` keys are removed.
        let is_driver_key = |line: &str| line.trim_start().starts_with("driver");
        let without_drivers = |text: String| match text.split_once("\nvolumes:") {
            Some((before, after)) if super::samples::is_rejected(name) => {
                let mut skip_indent = usize::MAX;
                let kept = after.lines().filter(|line| {
                    let indent = line.len() - line.trim_start().len();
                    skip_indent = if indent > skip_indent {
                        skip_indent
                    } else if is_driver_key(line) {
                        indent
                    } else {
                        usize::MAX
                    };
                    skip_indent == usize::MAX
                });
                format!("{before}\nvolumes:{}", kept.collect::<Vec<_>>().join("\n"))
            }
            _ => text,
        };
        let (stack, _) = load_edited_sample(&dir, name, without_drivers).expect(name);
        let routes = routes_of(&stack);
        let all_match =
            routes.iter().zip(*expected).all(|(route, prefix)| route.starts_with(prefix));
        assert!(
            all_match && routes.len() == expected.len(),
            "{name}: {routes:?}\n{}",
            notices_of(&stack)
        );
        assert!(notices_of(&stack).contains(notice), "{name}: {}", notices_of(&stack));
        if *name == "thelounge" {
            assert_eq!(routes, *expected, "the route uses HTTPS, which implies the redirect");
        }
    }
}
