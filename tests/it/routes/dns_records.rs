//! The DNS records of routed hosts. A mock of Cloudflare's API serves its zone through Knot, and visitors resolve names
//! through unbound.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use cluster_lab::ExecTarget;
use cluster_tests::cluster::{HANG_TIMEOUT, SHORT_TIMEOUT};
use cluster_tests::{Cluster, CommandOutput, until};
use serde_json::{Value, json};

use super::curl::CurlClient;
use super::dns_challenges::{ADDRESS, ZONE, knotc, start_knot, wait_for_problem};
use super::pebble::PebbleServer;
use super::{ChildGuard, client_command, create_service, routes_for_host, write_lab_file};

const PYTHON: &str = "/usr/bin/python3";
const API_URL: &str = "http://10.77.0.2:8091";
const RESOLVER_PORT: &str = "5353";
const HEALTH_URL: &str = "http://any.invalid/.well-known/cluster/health";
/// Several times the TTL and the waits of the leader together.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(300);

fn stdout_of(command: &mut Command) -> Result<String, String> {
    let output = CommandOutput::from(command.output().expect("the program starts"));
    if output.code == 0 { Ok(output.stdout) } else { Err(output.stderr) }
}

struct Provider<'a> {
    cluster: &'a Cluster,
    /// The records that Cloudflare's client has created.
    initial_records: Vec<Value>,
    _processes: [ChildGuard; 2],
}

impl<'a> Provider<'a> {
    /// Starts the mock, and gives each worker its address in the lab as its public one.
    fn start(cluster: &'a Cluster) -> Self {
        let (knot, config) = start_knot(cluster);
        until("Knot serves the zone", SHORT_TIMEOUT, || knotc(&config, &["zone-read", ZONE]));
        let (zone_file, knotc) = (
            cluster.lab().dir().join("zone").display().to_string(),
            cluster_test_programs::require("knotc"),
        );
        let mut mock = client_command(
            cluster,
            &[PYTHON, "-c", include_str!("dns_records/cloudflare.py"), ADDRESS, ZONE, &zone_file],
        );
        let mock = mock.args([&knotc, "--config", &config, "--blocking", "zone-reload"]).spawn();
        let mut provider = Self {
            cluster,
            initial_records: Vec::new(),
            _processes: [knot, ChildGuard(mock.expect("Python starts"))],
        };
        until("the mock listens", HANG_TIMEOUT, || provider.try_control(&json!({})));
        let python =
            Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("tools/cloudflare/bin/python");
        let (script, worker) = (
            include_str!("dns_records/official_client.py"),
            cluster.address("worker-1").to_string(),
        );
        stdout_of(&mut client_command(
            cluster,
            &[&python.to_string_lossy(), "-c", script, API_URL, ZONE, &worker],
        ))
        .expect("the client accepts the mock");
        provider.initial_records = provider.records();
        for (name, address) in cluster.workers() {
            cluster.ctl_ok(&["node", "update", "--public-address", &address.to_string(), &name]);
        }
        for token in ["writer", "reader", "wrong"] {
            cluster.ctl_ok(&[
                "secret",
                "create",
                token,
                &write_lab_file(cluster, token, &format!("{token}\n")),
            ]);
        }
        cluster.ctl_ok(&[
            "cluster",
            "update",
            "--dns-api-url",
            API_URL,
            "--dns-zone",
            ZONE,
            "--acme-dns-resolver",
            ADDRESS,
        ]);
        provider
    }

    fn enable(&self) -> CommandOutput {
        let output = self.cluster.ctl(&[
            "cluster",
            "update",
            "--dns-provider=cloudflare",
            "--dns-secret=writer",
        ]);
        assert_eq!(output.code, 0, "{output:?}");
        output
    }

    fn try_control(&self, change: &Value) -> Result<Value, String> {
        let curl = [
            "curl",
            "--silent",
            "--show-error",
            "--fail",
            "--data",
            &change.to_string(),
            &format!("{API_URL}/mock"),
        ];
        Ok(serde_json::from_str(&stdout_of(&mut client_command(self.cluster, &curl))?)
            .expect("JSON"))
    }

    /// Changes the mock's state, and returns it.
    fn control(&self, change: Value) -> Value {
        self.try_control(&change).expect("the mock answers")
    }

    fn records(&self) -> Vec<Value> {
        self.control(json!({}))["records"].as_array().expect("records").clone()
    }

    fn addresses(&self, workers: &[u8]) -> BTreeSet<String> {
        workers
            .iter()
            .map(|number| self.cluster.address(&format!("worker-{number}")).to_string())
            .collect()
    }

    fn wait_for_records(&self, host: &str, workers: &[u8]) {
        until("the records lead to these workers", FAILOVER_TIMEOUT, || {
            let records = self
                .records()
                .into_iter()
                .filter(|record| record["name"] == host && record["type"] == "A");
            let found: BTreeSet<String> = records
                .map(|record| record["content"].as_str().expect("an address").to_owned())
                .collect();
            if found == self.addresses(workers) {
                Ok(())
            } else {
                Err(format!("{host}: {found:?}"))
            }
        });
    }

    /// Asserts that the initial records are identical, apart from the A records of these hosts.
    fn assert_untouched_except(&self, hosts: &[&str]) {
        let records = self.records();
        for record in &self.initial_records {
            let is_exempt =
                record["type"] == "A" && hosts.iter().any(|host| record["name"] == *host);
            assert!(is_exempt || records.contains(record), "{record} was changed");
        }
    }
}

fn start_resolver(cluster: &Cluster) -> ChildGuard {
    let config = format!(
        "server:\n interface: 127.0.0.1@{RESOLVER_PORT}\n username: \"\"\n chroot: \"\"\n directory: \"\"\n pidfile: \"\"\n \
         use-syslog: no\n do-ip6: no\n module-config: iterator\n\
         stub-zone:\n name: {ZONE}\n stub-addr: {ADDRESS}\nforward-zone:\n name: .\n forward-addr: {ADDRESS}\n"
    );
    let (unbound, config) = (
        cluster_test_programs::require("unbound"),
        write_lab_file(cluster, "unbound.conf", &config),
    );
    ChildGuard(
        client_command(cluster, &[&unbound, "-d", "-c", &config]).spawn().expect("unbound starts"),
    )
}

fn resolve(cluster: &Cluster, host: &str) -> Result<BTreeSet<String>, String> {
    let argv =
        [PYTHON, "-c", include_str!("dns_records/resolve.py"), "127.0.0.1", RESOLVER_PORT, host];
    Ok(stdout_of(&mut client_command(cluster, &argv))?.lines().map(str::to_owned).collect())
}

#[test]
fn visitors_avoid_a_dead_server_of_a_cluster_with_500_hosts() {
    let cluster = Cluster::up("routes-dns-failover", 3, 3);
    let (provider, _resolver) = (Provider::start(&cluster), start_resolver(&cluster));
    create_service(&cluster, "web", &["--replicas=2", "--route", "example.com,tls=off"]);
    for service in 0..10 {
        let routes = (0..50)
            .map(|host| format!("--route=h{service}-{host}.example.com,tls=off"))
            .chain(["--replicas=0".to_owned()]);
        let routes: Vec<String> = routes.collect();
        create_service(
            &cluster,
            &format!("many-{service}"),
            &routes.iter().map(String::as_str).collect::<Vec<_>>(),
        );
    }
    provider.enable();
    provider.wait_for_records("h9-49.example.com", &[1, 2, 3]);
    let expect = |workers: &[u8]| {
        until("the resolver returns these workers", FAILOVER_TIMEOUT, || {
            std::thread::sleep(Duration::from_millis(500));
            let found = resolve(&cluster, ZONE)?;
            if found == provider.addresses(workers) { Ok(()) } else { Err(format!("{found:?}")) }
        })
    };
    let _ = expect(&[1, 2, 3]);

    provider.control(json!({"requests": 0}));
    let lost_at = std::time::Instant::now();
    for node in [cluster.leader().as_str(), "worker-1"] {
        cluster.lab().kill(node).expect("the node loses power");
    }
    provider.wait_for_records(ZONE, &[2, 3]);
    let withdrawn_after = lost_at.elapsed();
    let _ = expect(&[2, 3]);
    println!(
        "the record was withdrawn after {withdrawn_after:.1?}, and the resolver forgot it after {:.1?}",
        lost_at.elapsed()
    );
    for worker in ["worker-2", "worker-3"] {
        CurlClient::with_ca(&cluster, "/dev/null")
            .via_worker(worker)
            .wait_for_status(200, "http://example.com/");
    }
    provider.wait_for_records("h9-49.example.com", &[2, 3]);
    // The new leader also compares the records once when it takes over.
    let requests = provider.control(json!({}))["requests"].as_u64().unwrap();
    assert!(requests <= 10, "{requests} requests");
    provider.assert_untouched_except(&[ZONE]);
}

#[test]
fn only_the_records_of_the_cluster_are_changed() {
    let cluster = Cluster::up("routes-dns-records", 1, 2);
    let provider = Provider::start(&cluster);
    provider.control(json!({"max_page": 3}));
    let routes = ["example.com", "www.example.com", "old.example.com", "mail.example.com,dns=off"]
        .map(|route| format!("--route={route},tls=off"));
    create_service(&cluster, "web", &routes.each_ref().map(String::as_str));
    let enable =
        |secret| ["cluster", "update", "--dns-provider=cloudflare", "--dns-secret", secret];
    cluster.ctl_fails(1, &["refuses the token"], &enable("wrong"));
    cluster.ctl_fails(
        1,
        &["no access to an active zone example.org"],
        &[&enable("writer")[..], &["--dns-zone=example.org"]].concat(),
    );
    assert_eq!(cluster.json(&["cluster", "info"])["dns"]["provider"], "none");
    cluster.ctl_fails(1, &["cannot be updated", "refuses the token"], &enable("reader"));
    let output = provider.enable();
    for expected in [
        format!("add example.com A {}", cluster.address("worker-2")),
        "route claim old.example.com".to_owned(),
    ] {
        assert!(output.stderr.contains(&expected), "{output:?}");
    }
    provider.wait_for_records(ZONE, &[1, 2]);
    provider.assert_untouched_except(&[ZONE]);
    wait_for_problem(&cluster, "old.example.com", "A 198.51.100.2 is not the cluster's");
    assert_eq!(routes_for_host(&cluster, "www.example.com")[0]["problem"], "");
    cluster.ctl_fails(1, &["DNS provider"], &["secret", "rm", "writer"]);

    cluster.ctl_fails(
        2,
        &["delete old.example.com A 198.51.100.2", "--yes"],
        &["route", "claim", "old.example.com"],
    );
    cluster.ctl_fails(1, &["dns=off"], &["route", "claim", "--yes", "mail.example.com"]);
    cluster.ctl_ok(&["route", "claim", "--yes", "old.example.com"]);
    provider.wait_for_records("old.example.com", &[1, 2]);
    correct_edited_record(&provider, "old.example.com");

    create_service(
        &cluster,
        "pair",
        &["--route=bad.example.com,tls=off", "--route=good.example.com,tls=off"],
    );
    provider.wait_for_records("good.example.com", &[1, 2]);
    until("the refused host is named", SHORT_TIMEOUT, || {
        let warnings = cluster.ctl(&["route", "ls"]).stderr;
        if warnings.contains("error 9000, for bad.example.com") { Ok(()) } else { Err(warnings) }
    });
    cluster.ctl_ok(&["service", "rm", "pair"]);

    let pebble = PebbleServer::with_name_server(&cluster, &format!("{ADDRESS}:53"));
    let client = CurlClient::with_ca(&cluster, &pebble.root);
    create_service(&cluster, "apps", &["--detach", "--route", "*.apps.example.com"]);
    client.wait_for_status(200, "https://any.apps.example.com/");

    drain_during_outage(&provider, &client);
    provider.assert_untouched_except(&[ZONE, "old.example.com"]);
    let challenges = provider
        .records()
        .into_iter()
        .filter(|record| record["name"] == "_acme-challenge.apps.example.com");
    assert_eq!(challenges.count(), 0);

    // Further requests would prolong Cloudflare's refusal.
    provider.control(json!({"fails_with": 429, "requests": 0}));
    create_service(&cluster, "first", &["--route=first.example.com,tls=off"]);
    wait_for_warning(&cluster, "rate limit is exceeded", true);
    create_service(&cluster, "second", &["--route=second.example.com,tls=off"]);
    client.wait_for_status(200, "http://second.example.com/");
    assert_eq!(provider.control(json!({}))["requests"], 1);
}

fn correct_edited_record(provider: &Provider<'_>, host: &str) {
    let mut records = provider.records().into_iter();
    let record = records.find(|record| record["name"] == host && record["type"] == "A");
    let edit = json!({"id": record.expect("a record")["id"], "content": "198.51.100.9"});
    provider.control(json!({"batch": {"patches": [edit]}}));
    // A change of the settings lists the records at once, instead of within five minutes.
    provider.cluster.ctl_ok(&["cluster", "update", "--dns-zone", ZONE]);
    provider.wait_for_records(host, &[1, 2]);
}

fn wait_for_warning(cluster: &Cluster, text: &str, is_expected: bool) {
    until("the warning follows the provider", FAILOVER_TIMEOUT, || {
        let warnings = cluster.json(&["cluster", "info"])["warning_details"].to_string();
        if warnings.contains(text) == is_expected { Ok(()) } else { Err(warnings) }
    });
}

fn drain_during_outage(provider: &Provider<'_>, client: &CurlClient<'_>) {
    let cluster = provider.cluster;
    let alerts = || {
        let state = provider.control(json!({}));
        let alerts = state["alerts"].as_array().expect("alerts").iter();
        alerts
            .filter(|alert| {
                alert["state"] == "began" && alert.to_string().contains("the DNS records")
            })
            .count()
    };
    cluster.ctl_ok(&["alert", "create", "ops", "--webhook", &format!("{API_URL}/alerts")]);
    client.assert_status(200, HEALTH_URL, &[]);
    provider.control(json!({"fails_with": 500}));
    cluster.ctl_ok(&["node", "drain", "worker-1"]);
    client.wait_for_status(503, HEALTH_URL);
    client.assert_status(200, "http://example.com/", &[]);
    wait_for_warning(cluster, "dns_update_failed", true);
    until("the alert is sent", FAILOVER_TIMEOUT, || {
        if alerts() > 0 { Ok(()) } else { Err("there is none".to_owned()) }
    });
    provider.control(json!({"fails_with": null}));
    provider.wait_for_records("*.apps.example.com", &[2]);
    wait_for_warning(cluster, "dns_update_failed", false);
    assert_eq!(alerts(), 1);
}

#[test]
fn example_hook_moves_a_floating_ip() {
    let cluster = Cluster::up("routes-dns-hook", 1, 2);
    let on_manager = |argv: &[&str]| {
        let mut command =
            cluster.lab().command(ExecTarget::Node("manager-1"), argv).expect("a command");
        command.envs([
            ("no_proxy", "*"),
            ("HCLOUD_ENDPOINT", "http://127.0.0.1:8054"),
            ("HCLOUD_TOKEN", "token"),
            ("FLOATING_IP_ID", "7"),
        ]);
        command
    };
    let _servers = [
        include_str!("dns_records/hetzner.py"),
        include_str!("../../../examples/floating-ip/hook.py"),
    ]
    .map(|script| ChildGuard(on_manager(&[PYTHON, "-c", script]).spawn().expect("Python starts")));
    let wait_for_server = |id: u64| {
        until("the floating IP is on this server", FAILOVER_TIMEOUT, || {
            let text = stdout_of(&mut on_manager(&[
                "curl",
                "-sS",
                "-H",
                "Authorization: Bearer token",
                "http://127.0.0.1:8054/floating_ips/7",
            ]))?;
            if serde_json::from_str(&text).ok() == Some(json!({"floating_ip": {"server": id}})) {
                Ok(())
            } else {
                Err(text)
            }
        });
    };
    wait_for_server(0);
    until("the hook listens", HANG_TIMEOUT, || {
        stdout_of(&mut on_manager(&["curl", "-sS", "http://127.0.0.1:8053"]))
    });
    create_service(&cluster, "web", &["--route=example.com,tls=off"]);
    let describe = |id: u64| {
        let name = format!("worker-{id}");
        let (address, label) = (cluster.address(&name).to_string(), format!("hetzner-id={id}"));
        cluster.ctl_ok(&[
            "node",
            "update",
            "--public-address",
            &address,
            "--label-add",
            &label,
            &name,
        ]);
    };
    describe(1);
    cluster.ctl_ok(&[
        "cluster",
        "update",
        "--dns-provider=hook",
        "--acme-dns-url=http://127.0.0.1:8053",
    ]);
    wait_for_server(1);
    describe(2);
    cluster.ctl_ok(&["node", "drain", "worker-1"]);
    wait_for_server(2);
}

#[test]
fn manager_without_its_workers_writes_no_record() {
    let cluster = Cluster::up("routes-dns-copy", 1, 1);
    let provider = Provider::start(&cluster);
    create_service(&cluster, "web", &["--route=new.example.com,tls=off"]);
    provider.enable();
    provider.wait_for_records("new.example.com", &[1]);
    for node in ["worker-1", "manager-1"] {
        cluster.lab().kill(node).expect("the node loses power");
    }
    // This is what a manager sees that starts on a copy of the disk.
    provider.control(json!({"requests": 0}));
    cluster.lab().start("manager-1").expect("the manager starts");
    until("the worker is down", HANG_TIMEOUT, || {
        let nodes = cluster.ctl(&["node", "ls"]).stdout;
        if nodes.contains("down") { Ok(()) } else { Err(nodes) }
    });
    assert_eq!(provider.control(json!({}))["requests"], 0);
    cluster.lab().start("worker-1").expect("the worker starts");
    until("the leader lists the records", HANG_TIMEOUT, || {
        if provider.control(json!({}))["requests"] == 0 {
            Err("no request".to_owned())
        } else {
            Ok(())
        }
    });
}
