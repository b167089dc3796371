//! Checks our dashboard and alerting rules in `deploy/monitoring`, and the metrics that public dashboards use.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use cluster_lab::ExecTarget;
use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::data::S3Server;
use cluster_tests::{Cluster, eventually, install};
use serde_json::Value;

use super::prometheus::PrometheusServer;
use super::{is_port_open, write_config};

const LAB: &str = "dashboards";
const STACK: &str = "
services:
  web:
    image: web:1
    deploy:
      replicas: 2
      resources: {limits: {cpus: '0.5', memory: 64M}}
";

fn monitoring_file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/monitoring").join(name)
}

/// Returns the queries of our dashboard's panels and variables, as Grafana sends them when all values are selected.
fn dashboard_queries() -> Vec<String> {
    let text = fs::read_to_string(monitoring_file("dashboard.json")).expect("the dashboard");
    let dashboard: Value = serde_json::from_str(&text).expect("JSON");
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let targets = list(&dashboard["panels"]).into_iter().flat_map(|panel| list(&panel["targets"]));
    let panels = targets.map(|target| target["expr"].as_str().expect("a query").to_owned());
    let variables = list(&dashboard["templating"]["list"]).into_iter().filter_map(|variable| {
        let call = variable["query"].as_str()?.strip_prefix("label_values(")?.strip_suffix(')')?;
        let (series, label) = call.rsplit_once(", ")?;
        Some(format!("{series} unless on ({label}) vector(0)"))
    });
    let values =
        [("$cluster", LAB), ("$service", ".+"), ("$node", ".+"), ("$__rate_interval", "1m")];
    let substitute = |query| {
        values.iter().fold(query, |query: String, (name, value)| query.replace(name, value))
    };
    panels.chain(variables).map(substitute).collect()
}

/// Returns a selector for each metric name in `public.txt`.
fn public_queries() -> Vec<String> {
    let (mut queries, mut labels) = (Vec::new(), "");
    for line in include_str!("public.txt").lines().filter(|line| !line.starts_with('#')) {
        match line.split_once(": ") {
            Some((prefix, names)) => {
                queries.extend(names.split(' ').map(|name| format!("{prefix}{name}{labels}")));
            }
            None => labels = line,
        }
    }
    queries
}

fn run(cluster: &Cluster, line: &str) {
    cluster.ctl_ok(&line.split(' ').collect::<Vec<_>>());
}

/// Creates a job, a route, a log target and a replicated volume with a backup. Returns the backup server.
fn create_monitored_objects(cluster: &Cluster, dir: &Path) -> S3Server {
    let mut store = S3Server::start(&install::bin_dir().with_file_name("tools/moto/bin/python"));
    let (target, keys) = (store.attach(cluster.lab()), dir.join("keys"));
    fs::write(&keys, S3Server::CREDENTIALS).expect("a file");
    let rows = dir.join("rows");
    fs::write(&rows, vec![7; 1 << 20]).expect("a file");
    for line in [
        &format!("secret create keys {}", keys.display()),
        &format!("cluster update --backup-to {target} --backup-credentials keys"),
        "service create --name db --route app.test --mount source=db,target=/d,size=128M,copies=2 web:1",
        // An empty volume uses no space, and btrfs keeps small files in its metadata.
        &format!("cp {} db:/d/rows", rows.display()),
        "volume backup db",
        "service create --detach --name once --mode replicated-job --env EXIT_AFTER_MS=1 --env EXIT_CODE=0 web:1",
        "log-target create closed loki+http://127.0.0.1:9",
        "alert create closed --alive http://127.0.0.1:9",
    ] {
        run(cluster, line);
    }
    store
}

/// Queries that have a result only if the metrics of the objects from [`create_monitored_objects`] have the right
/// values.
const VALUE_CHECKS: [&str; 10] = [
    r#"ALERTS{alertstate="firing", alertname="ClusterTasksFail", service="crash", cause="exited"}"#,
    r#"0 < time() - cluster_job_last_success_timestamp_seconds{service="once"} < 3600"#,
    r#"0 < cluster_volume_used_bytes{volume="db"} < cluster_volume_size_bytes"#,
    r#"cluster_volume_replication_up{volume="db"} == 1"#,
    r#"cluster_volume_backup_failed{volume="db"} == 0"#,
    r#"0 < cluster_route_certificate_expires_seconds{host="app.test"} < cluster_route_certificate_lifetime_seconds"#,
    r#"cluster_route_requests_total{service="db", route="app.test/", code="2xx"} > 0"#,
    r#"cluster_log_target_up{target="closed"} == 0"#,
    r#"cluster_alert_target_up{target="closed"} == 0"#,
    "count(0 < cluster_manager_disk_free_bytes < cluster_manager_disk_size_bytes) == 2",
];

#[test]
fn alerting_rules_pass_their_promtool_tests() {
    let mut promtool = Command::new(cluster_test_programs::require("promtool"));
    let output = promtool.args(["test", "rules"]).arg(monitoring_file("rules.test.yml")).output();
    let output = output.expect("promtool starts");
    assert!(output.status.success(), "{output:?}");
    let read = |name| fs::read_to_string(monitoring_file(name)).expect("the file");
    let (rules, tests) = (read("rules.yml"), read("rules.test.yml"));
    for name in rules.lines().filter_map(|line| line.strip_prefix("  - alert: ")) {
        let fires = format!("alertname: {name}\n    exp_alerts:\n");
        assert!(tests.contains(&fires), "no test makes {name} fire");
    }
}

#[test]
fn dashboard_queries_have_results_and_a_rule_fires() {
    let cluster = Cluster::without_images(LAB, 2, 2, |options| {
        options.manager_args = vec!["--metrics-port=7205".into()];
        options.worker_args = vec!["--metrics-port=7204".into()];
    });
    cluster.lab().load_image(&install::web_archive()).expect("the image loads");
    let dir = tempfile::tempdir().expect("a directory");
    let (dir, file) = (dir.path(), dir.path().join("compose.yaml"));
    fs::write(&file, STACK).expect("a Compose file");
    cluster.ctl_ok(&["stack", "deploy", "-c", file.to_str().expect("a path"), "shop"]);
    run(&cluster, "service create --detach --name lost --constraint node.labels.zone==none web:1");
    run(
        &cluster,
        "service create --name crash --replicas 0 --env EXIT_AFTER_MS=50 --env EXIT_CODE=3 web:1",
    );
    let _store = create_monitored_objects(&cluster, dir);

    write_config(&cluster, dir, &[]);
    let jobs = fs::read_to_string(dir.join("cluster.yml")).expect("the configuration");
    let config = format!("{jobs}rule_files: ['{}']\n", monitoring_file("rules.yml").display());
    fs::write(dir.join("prometheus.yml"), config).expect("a custom configuration");
    let prometheus = PrometheusServer::start(&cluster, &dir.join("prometheus.yml"));
    prometheus.wait_up(&["manager-1:7205", "manager-2:7205", "worker-1:7204", "worker-2:7204"], 4);
    run(&cluster, "service scale --detach crash=1");

    let (own, public) = (dashboard_queries(), public_queries());
    assert!(own.len() > 20 && public.len() > 100, "a list was not read: {own:?}, {public:?}");
    let mut pending = [own, public].concat();
    let firing = r#"ALERTS{alertstate="firing", alertname="ClusterServiceDown", service="lost"}"#;
    pending.push(firing.to_owned());
    pending.extend(VALUE_CHECKS.map(str::to_owned));
    let resolve = format!("app.test:443:{}", cluster.address("worker-1"));
    let curl =
        ["curl", "-sk", "--noproxy", "*", "-m", "10", "--resolve", &resolve, "https://app.test/"];
    prometheus.wait("results for all queries", || {
        cluster.lab().exec_output(ExecTarget::Client, &curl).expect("curl starts");
        pending.retain(|query| prometheus.query(query).expect(query).is_empty());
        if pending.is_empty() { Ok(()) } else { Err(pending.join("\n")) }
    });
    let unexpected_alerts = r#"ALERTS{alertstate="firing", service!~"lost|crash"}"#;
    let clashes =
        r#"{exported_node=~".+"} or {exported_instance=~".+"} or {exported_cluster=~".+"}"#;
    for query in [unexpected_alerts, clashes, "up == 0"] {
        assert_eq!(prometheus.query(query), Ok(Vec::new()), "{query}");
    }

    cluster.ctl_ok(&["metrics", "token", "--revoke"]);
    eventually("the ports to close", SHORT_TIMEOUT, || {
        !is_port_open(&cluster, "worker-1", 7204) && !is_port_open(&cluster, "manager-2", 7205)
    });
}
