//! What people look at: our dashboard and rules in `deploy/monitoring`, and public dashboards.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use cluster_tests::cluster::SOON;
use cluster_tests::{Cluster, eventually, install};
use serde_json::Value;

use super::prometheus::Prometheus;
use super::{is_open, write_config};

const LAB: &str = "dashboards";
const STACK: &str = "
services:
  web:
    image: web:1
    deploy:
      replicas: 2
      resources: {limits: {cpus: '0.5', memory: 64M}}
";

fn deployed(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/monitoring").join(name)
}

/// Those of panels and of variables, as Grafana sends them with everything selected.
fn own_queries() -> Vec<String> {
    let text = fs::read_to_string(deployed("dashboard.json")).expect("the dashboard");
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
    let filled =
        |query| values.iter().fold(query, |query: String, (name, it)| query.replace(name, it));
    panels.chain(variables).map(filled).collect()
}

/// A selector for each name in `public.txt`.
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

#[test]
fn the_rules_fire_as_their_tests_say() {
    let mut promtool = Command::new(cluster_test_programs::require("promtool"));
    let ran = promtool.args(["test", "rules"]).arg(deployed("rules.test.yml")).output();
    let ran = ran.expect("promtool starts");
    assert!(ran.status.success(), "{ran:?}");
    let read = |name| fs::read_to_string(deployed(name)).expect("the file");
    let (rules, tests) = (read("rules.yml"), read("rules.test.yml"));
    for name in rules.lines().filter_map(|line| line.strip_prefix("  - alert: ")) {
        let fires = format!("alertname: {name}\n    exp_alerts:\n");
        assert!(tests.contains(&fires), "no test makes {name} fire");
    }
}

#[test]
fn every_query_of_the_dashboards_has_results_and_a_rule_fires() {
    let cluster = Cluster::bare(LAB, 2, 1, |options| {
        options.manager_args = vec!["--metrics-port=7205".into()];
        options.worker_args = vec!["--metrics-port=7204".into()];
    });
    cluster.lab().load_image(&install::web_archive()).expect("the image loads");
    let folder = tempfile::tempdir().expect("a folder");
    let (folder, file) = (folder.path(), folder.path().join("compose.yaml"));
    fs::write(&file, STACK).expect("a Compose file");
    cluster.good(&["stack", "deploy", "-c", file.to_str().expect("a path"), "shop"]);
    let nowhere = "service create --detach --name lost --constraint node.labels.zone==none web:1";
    cluster.good(&nowhere.split(' ').collect::<Vec<_>>());

    write_config(&cluster, folder, &[]);
    let jobs = fs::read_to_string(folder.join("cluster.yml")).expect("the configuration");
    let config = format!("{jobs}rule_files: ['{}']\n", deployed("rules.yml").display());
    fs::write(folder.join("prometheus.yml"), config).expect("a configuration of one's own");
    let prometheus = Prometheus::start(&cluster, &folder.join("prometheus.yml"));
    prometheus.wait_up(&["manager-1:7205", "manager-2:7205", "worker-1:7204"], 3);

    let (own, public) = (own_queries(), public_queries());
    assert!(own.len() > 20 && public.len() > 100, "a list was not read: {own:?}, {public:?}");
    let mut empty = [own, public].concat();
    let firing = r#"ALERTS{alertstate="firing", alertname="ClusterServiceDown", service="lost"}"#;
    empty.push(firing.to_owned());
    prometheus.wait("results for all queries", || {
        empty.retain(|query| prometheus.query(query).expect(query).is_empty());
        if empty.is_empty() { Ok(()) } else { Err(empty.join("\n")) }
    });
    let others = r#"ALERTS{alertstate="firing", service!="lost"}"#;
    let clashes =
        r#"{exported_node=~".+"} or {exported_instance=~".+"} or {exported_cluster=~".+"}"#;
    for query in [others, clashes, "up == 0"] {
        assert_eq!(prometheus.query(query), Ok(Vec::new()), "{query}");
    }

    cluster.good(&["metrics", "token", "--revoke"]);
    eventually("the ports to close", SOON, || {
        !is_open(&cluster, "worker-1", 7204) && !is_open(&cluster, "manager-2", 7205)
    });
}
