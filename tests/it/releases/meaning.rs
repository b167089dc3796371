//! Services and stacks that a release has stored behave the same with today's programs.
//!
//! An upgrade leaves running containers alone, so a changed default shows only at the next start or
//! deploy. Each test creates its services with a release's programs and checks what their tasks
//! observe. It then upgrades the cluster, and repeats the same checks after a restart and after
//! each of two deploys of the unchanged Compose file.

use std::path::PathBuf;
use std::time::Duration;

use cluster_lab::Place;
use cluster_tests::cluster::HANG_TIMEOUT;
use cluster_tests::image::{Image, digest};
use cluster_tests::released::{self, DAEMONS, link};
use cluster_tests::{Cluster, install, until};
use serde_json::{Value, json};

use crate::upgrades::{restart, settled};

/// The program of the test's images. It logs what the task observes, one `KEY=VALUE` in each line.
///
/// With `PROBED`, it first waits for 30 readiness checks. A HEALTHCHECK with the same interval that
/// applies beside them has ended the task long before.
const REPORT: &str = r#"
trap 'exit 0' TERM
report() { key=$1; shift; if "$@" 2>/dev/null; then echo "$key=yes"; else echo "$key=no"; fi; }
while [ -n "$PROBED" ] && [ "$(/busybox cat /work/probes | /busybox wc -l)" -lt 30 ]; do
    /busybox sleep 0.1
done 2>/dev/null
echo "mode=$(/busybox stat -c %a /work)"
report writes /busybox cp /busybox /work/busybox
report executes /work/busybox true
report socket test -S /var/run/docker.sock
echo "password=$PASSWORD"
echo "version=$VERSION"
echo "report=complete"
/busybox sleep 3600 &
wait
"#;
const COMPLETE: &str = "report=complete";
/// Begins the error of a task that a health check has ended.
const UNHEALTHY: &str = "unhealthy:";

/// The arguments of `service create` for each service. The second one is its name.
const ROOT: &str = "--name root --mount type=tmpfs,target=/work report:1";
const USER: &str = "--name user --user 1000 --mount type=tmpfs,target=/work report:1";
const SHORT: &str = "--name short --tmpfs /work report:1";
const PROBED: &str = r#"--name probed --restart-condition none --env PROBED=1
    --readiness-cmd ["/busybox","sh","-c","echo>>/work/probes"]
    --readiness-interval 100ms --readiness-start-interval 100ms unhealthy:1"#;

/// The test's HTTP client sends `Host: web`.
const COMPOSE: &str = r#"
services:
  admin:
    image: web:1
    labels:
      - traefik.enable=true
      - traefik.http.routers.admin.rule=Host(`web`)
      - traefik.http.routers.admin.entrypoints=web
  watch:
    image: report:1
    volumes: ["/var/run/docker.sock:/var/run/docker.sock:ro"]
  db:
    image: report:1
    environment: {PASSWORD: 0123, VERSION: 1.10}
"#;

/// What a release did, and therefore promised.
struct Promise {
    release: &'static str,
    /// Whether the workers run with `CLUSTER_WORKER_LEGACY_DEFAULTS`, which older ones ignore.
    legacy_defaults: bool,
    /// The arguments of each service, and words of its report.
    services: &'static [(&'static str, &'static str)],
    /// None: no stack is deployed.
    stack: Option<Stack>,
}

/// What [`COMPOSE`] became.
struct Stack {
    /// Words of the report of `db`.
    db: &'static str,
    /// Words of the report of `watch`.
    watch: &'static str,
    /// Whether `admin` answers on port 80.
    is_routed: bool,
}

impl Stack {
    fn reports(&self) -> [(&'static str, &'static str); 2] {
        [("shop_db", self.db), ("shop_watch", self.watch)]
    }
}

#[test]
fn a_cluster_of_0_1_0_with_legacy_defaults_keeps_its_meaning() {
    keeps(&Promise {
        release: "0.1.0",
        legacy_defaults: true,
        services: &[
            (ROOT, "mode=1777 executes=yes"),
            (USER, "writes=yes executes=yes"),
            (PROBED, COMPLETE),
        ],
        stack: None,
    });
}

#[test]
fn a_cluster_of_0_2_0_keeps_its_meaning() {
    keeps(&Promise {
        release: "0.2.0",
        legacy_defaults: false,
        services: &[(ROOT, "executes=yes"), (USER, "writes=yes executes=yes")],
        stack: Some(Stack {
            db: "password=0123 version=1.10",
            watch: "socket=no",
            is_routed: false,
        }),
    });
}

/// These are the cases in which 0.2.0 and 0.3.0 contradict each other.
#[test]
fn a_cluster_of_0_2_0_with_legacy_defaults_keeps_its_meaning() {
    keeps(&Promise {
        release: "0.2.0",
        legacy_defaults: true,
        services: &[(ROOT, "mode=1777"), (SHORT, "mode=1777 executes=no"), (PROBED, COMPLETE)],
        stack: None,
    });
}

/// 0.3.0 also refused execution in [`ROOT`] and writes in [`USER`]. Those are allowed again, because
/// services of 0.2.0 need them.
#[test]
fn a_cluster_of_0_3_0_keeps_its_meaning() {
    keeps(&Promise {
        release: "0.3.0",
        legacy_defaults: false,
        services: &[
            (ROOT, "mode=755 writes=yes"),
            (SHORT, "mode=755 writes=yes executes=no"),
            (PROBED, UNHEALTHY),
        ],
        stack: Some(Stack { db: "password=83 version=1.1", watch: "socket=yes", is_routed: true }),
    });
}

fn keeps(promise: &Promise) {
    let Some(old) = released::programs(promise.release) else { return };
    let daemons = format!("programs-of-meaning-{}-{}", promise.release, promise.legacy_defaults);
    let daemons = install::lab_base().join(daemons);
    link(&daemons, &DAEMONS, &old);
    let cluster = Cluster::bare("meaning", 1, 1, |options| {
        options.bin_dir.clone_from(&daemons);
        // Only the test may replace tasks, however slowly the worker restarts.
        options.lease = Some(Duration::from_secs(60));
        if promise.legacy_defaults {
            options.env.push(("CLUSTER_WORKER_LEGACY_DEFAULTS".to_owned(), "true".to_owned()));
        }
    });
    load_images(&cluster);
    let mut user = User { cluster: &cluster, programs: old, replaced: Vec::new() };
    let mut reports: Vec<(&str, &str)> = Vec::new();
    for &(arguments, report) in promise.services {
        let arguments: Vec<&str> = arguments.split_whitespace().collect();
        user.ctl(&[&["service", "create", "--detach"][..], &arguments].concat());
        reports.push((arguments[1], report));
    }
    if let Some(stack) = &promise.stack {
        user.deploy();
        assert_port_80(&cluster, stack.is_routed);
        reports.extend(stack.reports());
    }
    user.assert_reports(&reports, "before the upgrade");

    user.programs = install::bin_dir();
    link(&daemons, &DAEMONS, &user.programs);
    restart(&cluster, "manager-1", "cluster-manager");
    restart(&cluster, "worker-1", "cluster-worker");
    settled(&cluster, 2);
    user.restart(&reports);
    user.assert_reports(&reports, "after the upgrade and a restart");

    let Some(stack) = &promise.stack else { return };
    // The second deploy reads what the first one stored, and no longer what the release did.
    for when in ["after the first deploy", "after the second deploy"] {
        user.deploy();
        // A route appears on the port some time after the deploy, but in this list at once.
        let routes = cluster.json(&["route", "ls"]);
        assert_eq!(routes != json!([]), stack.is_routed, "the routes {when} are {routes}");
        user.restart(&stack.reports());
        user.assert_reports(&stack.reports(), when);
        assert_port_80(&cluster, stack.is_routed);
    }
}

fn assert_port_80(cluster: &Cluster, is_routed: bool) {
    let get = || cluster.get(cluster.address("worker-1"), 80, "/");
    if is_routed {
        until("an answer through the route", HANG_TIMEOUT, || match get()? {
            (200, _) => Ok(()),
            answer => Err(format!("{answer:?}")),
        });
    } else {
        get().expect_err("nothing listens on port 80");
    }
}

/// Loads `web:1`, and `report:1` and `unhealthy:1`, which run [`REPORT`]. Only root may write to their
/// directory `/work`, and the HEALTHCHECK of `unhealthy:1` always fails.
fn load_images(cluster: &Cluster) {
    cluster.lab().load_image(&install::web_archive()).expect("the image loads");
    let busybox = std::fs::read(cluster_test_programs::require("busybox")).expect("busybox");
    let mut layer = tar::Builder::new(Vec::new());
    for (path, kind, content) in [
        ("busybox", tar::EntryType::Regular, busybox.as_slice()),
        ("report.sh", tar::EntryType::Regular, REPORT.as_bytes()),
        ("work", tar::EntryType::Directory, "".as_bytes()),
    ] {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(0o755);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(1);
        header.set_size(content.len() as u64);
        layer.append_data(&mut header, path, content).expect("an entry of the layer");
    }
    let image = Image::native(layer.into_inner().expect("a layer"));
    let mut config = json!({ "Entrypoint": ["/busybox", "sh", "/report.sh"] });
    with_config(&image, &config).load(cluster.lab(), "report:1");
    config["Healthcheck"] = json!({
        "Test": ["CMD", "/busybox", "false"],
        "Interval": 100_000_000,
        "StartInterval": 100_000_000,
        "Retries": 1,
    });
    with_config(&image, &config).load(cluster.lab(), "unhealthy:1");
}

/// Replaces the part of an image's configuration that says how to run it.
fn with_config(image: &Image, run_config: &Value) -> Image {
    let parse = |bytes: &[u8]| serde_json::from_slice::<Value>(bytes).expect("JSON");
    let (mut config, mut manifest) = (parse(&image.config), parse(&image.manifest));
    config["config"] = run_config.clone();
    let config = config.to_string().into_bytes();
    manifest["config"]["digest"] = digest(&config).into();
    manifest["config"]["size"] = config.len().into();
    Image { layer: image.layer.clone(), config, manifest: manifest.to_string().into_bytes() }
}

/// Runs the `clusterctl` of the same build as the cluster's daemons.
struct User<'a> {
    cluster: &'a Cluster,
    programs: PathBuf,
    /// The ids of the tasks that existed before the last restart.
    replaced: Vec<Value>,
}

impl User<'_> {
    fn ctl(&self, args: &[&str]) -> String {
        let context = self.cluster.lab().client_context_file();
        let ran = self.cluster.ctl_of(&self.programs, Place::Client, &context, args);
        assert_eq!(ran.code, 0, "clusterctl {args:?}: {ran:?}");
        ran.stdout
    }

    fn deploy(&self) {
        let file = self.cluster.lab().folder().join("compose.yaml");
        std::fs::write(&file, COMPOSE).expect("the Compose file is written");
        self.ctl(&["stack", "deploy", "--compose-file", &file.to_string_lossy(), "shop"]);
    }

    fn tasks(&self, service: &str) -> Vec<Value> {
        let tasks = self.ctl(&["service", "ps", "--output", "json", service]);
        serde_json::from_str(&tasks).expect("a list of tasks")
    }

    /// Replaces the tasks of these services. Only the new ones are asked for reports from now on.
    fn restart(&mut self, reports: &[(&str, &str)]) {
        for &(service, _) in reports {
            let tasks = self.tasks(service);
            self.replaced.extend(tasks.iter().map(|task| task["id"].clone()));
            self.ctl(&["service", "restart", "--detach", service]);
        }
    }

    fn assert_reports(&self, reports: &[(&str, &str)], when: &str) {
        for &(service, expected) in reports {
            let what = format!("the report of {service} {when}");
            let (report, _) = until(&what, HANG_TIMEOUT, || self.report(service));
            let has = |word: &str| report.split_whitespace().any(|reported| reported == word);
            assert!(expected.split(' ').all(has), "{what} lacks some of `{expected}`:\n{report}");
        }
    }

    /// The log of the service's task, or its error if it has failed.
    fn report(&self, service: &str) -> Result<String, String> {
        let tasks = self.tasks(service);
        let task = tasks.iter().find(|task| !self.replaced.contains(&task["id"]));
        let task = task.ok_or_else(|| format!("there is no new task: {tasks:?}"))?;
        if task["observed_state"] == "failed" {
            return Ok(task["error"].as_str().unwrap_or_default().to_owned());
        }
        if task["observed_state"] != "running" {
            return Err(format!("the task is {task}"));
        }
        let log = self.ctl(&["service", "logs", task["id"].as_str().expect("the task's id")]);
        if log.contains(COMPLETE) { Ok(log) } else { Err(format!("the log is {log:?}")) }
    }
}
