//! Compose files on a cluster: start order, DNS names, repeated deploys and failed jobs.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader, Read as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use cluster_lab::ExecTarget;
use cluster_tests::cluster::{HANG_TIMEOUT, SHORT_TIMEOUT};
use cluster_tests::image::load_curl;
use cluster_tests::{Cluster, install, until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

const SHOP: &str = "\
services:
  front:
    image: web:1
    ports: ['80:80']
    depends_on: {migrate: {condition: service_completed_successfully}}
  migrate:
    image: curl:1
    entrypoint: [/busybox, sh, -c, 'echo RESULT; exit ${CODE:-0}']
    depends_on: [store]
  store:
    image: curl:1
    entrypoint: [/busybox, sleep, '1000000']
    environment: {PLACE: '{{.Task.Slot}} of {{.Service.Name}}'}
    volumes: ['./store.conf:/etc/store.conf:ro', data:/data]
    stop_grace_period: 0s
  setup:
    image: curl:1
    entrypoint: [/busybox, echo, made]
    container_name: shop_setup_container
volumes: {data: }
";

struct ComposeProject(tempfile::TempDir);

impl ComposeProject {
    fn new(files: &[(&str, &str)]) -> Self {
        let project = Self(tempfile::tempdir().expect("a directory"));
        files.iter().for_each(|(name, text)| project.write(name, text));
        project
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.0.path().join(name), text).expect("the file is written");
    }

    fn compose_path(&self) -> String {
        self.0.path().join("compose.yaml").display().to_string()
    }
}

/// Returns the IDs of the running tasks of `shop_front` and `shop_store`.
fn running_tasks(cluster: &Cluster) -> BTreeMap<&'static str, Vec<String>> {
    let ids = |name| cluster.running(name).into_iter().map(|task| task.id).collect();
    ["shop_front", "shop_store"].into_iter().map(|name| (name, ids(name))).collect()
}

#[test]
fn stack_deploys_and_redeploy_changes_only_differences() {
    let cluster = Cluster::up("stacks", 1, 2);
    load_curl(cluster.lab());
    let project = ComposeProject::new(&[("compose.yaml", SHOP), ("store.conf", "size=1")]);
    let compose = project.compose_path();
    let deploy = ["stack", "deploy", "-c", &compose, "shop"];
    let plan = cluster.ctl_ok(&[&deploy[..], &["--dry-run"]].concat());
    assert!(plan.contains("shop_front.1") && plan.contains("4 to start"), "{plan}");
    // Only the managers can detect this volume conflict. The other services must not be created either.
    let mount = "source=private,target=/data,per=slot";
    cluster.ctl_ok(&["service", "create", "--name", "owner", "--mount", mount, "web:1"]);
    let conflicting = SHOP
        .replace("    image: web:1\n", "    image: web:1\n    volumes: ['private:/data']\n")
        .replace("data: }", "data: , private: {external: true}}");
    project.write("compose.yaml", &conflicting);
    cluster.ctl_fails(1, &["service shop_front", "`owner` has it"], &deploy);
    project.write("compose.yaml", SHOP);
    assert_eq!(cluster.ctl_ok(&["stack", "ls", "--quiet"]), "");
    assert!(!cluster.ctl_ok(&["network", "ls"]).contains("shop"));

    let output = cluster.ctl(&deploy);
    assert_eq!((output.code, output.stdout.as_str()), (0, "shop\n"), "{output:?}");
    let position = |text: &str| {
        output.stderr.find(text).unwrap_or_else(|| panic!("{text}: {}", output.stderr))
    };
    assert!(position("shop_store is created") < position("shop_migrate is created"));
    assert!(position("shop_migrate completed") < position("shop_front is created"));
    let exec =
        |line: &[&str]| cluster.ctl(&[&["exec", "shop_store", "/busybox"], line].concat()).stdout;
    assert_eq!(exec(&["cat", "/etc/store.conf"]), "size=1");
    assert_eq!(exec(&["sh", "-c", "echo $PLACE"]), "1 of shop_store\n");
    // A service is reachable by its short name, as with Docker Compose.
    assert_ne!(exec(&["wget", "-q", "-O", "-", "http://front/"]), "");

    let before = running_tasks(&cluster);
    let again = cluster.ctl(&deploy);
    assert_eq!(again.stderr.matches("is up to date").count(), 4, "{again:?}");
    assert_eq!(running_tasks(&cluster), before);
    assert!(
        cluster.ctl(&["stack", "diff", "-c", &compose, "shop"]).stderr.contains("matches the file")
    );

    // A service whose mode changes is recreated: its task stops, and a new one starts on each node.
    let global = SHOP.replace("image: web:1\n", "image: web:1\n    deploy: {mode: global}\n");
    project.write("compose.yaml", &global);
    let plan = cluster.ctl_ok(&[&deploy[..], &["--dry-run"]].concat());
    assert!(plan.contains("2 to start, 1 to stop"), "{plan}");
    project.write("compose.yaml", SHOP);

    project.write("store.conf", "size=2");
    let diff = cluster.ctl_ok(&["stack", "diff", "-c", &compose, "shop"]);
    assert!(diff.contains("config shop_store.conf"), "{diff}");
    cluster.ctl_ok(&deploy);
    assert_eq!(exec(&["cat", "/etc/store.conf"]), "size=2");
    let after = running_tasks(&cluster);
    assert!(
        after["shop_front"] == before["shop_front"] && after["shop_store"] != before["shop_store"]
    );

    // A failed migration blocks its dependents and shows its log. The old version keeps running.
    let broken = SHOP.replace("${CODE:-0}", "3").replace("web:1", "web:2");
    project.write("compose.yaml", &broken);
    let failed = cluster.ctl(&deploy);
    assert_eq!(failed.code, 1, "{failed:?}");
    assert!(failed.stderr.contains("shop_migrate.1 | RESULT"), "{failed:?}");
    assert_eq!(running_tasks(&cluster)["shop_front"], before["shop_front"]);
    // Deploying the same file again does not skip the failed migration.
    assert_eq!(cluster.ctl(&deploy).code, 1);
    assert_eq!(running_tasks(&cluster)["shop_front"], before["shop_front"]);

    // Services that were removed from the file keep running until `--prune` is given.
    let reduced = SHOP
        .split("  migrate:")
        .next()
        .expect("a string")
        .replace("    depends_on: {migrate: {condition: service_completed_successfully}}\n", "");
    project.write("compose.yaml", &reduced);
    assert!(cluster.ctl(&deploy).stderr.contains("--prune removes it"));
    cluster.ctl_ok(&[&deploy[..], &["--prune"]].concat());
    assert_eq!(cluster.ctl_ok(&["stack", "services", "shop"]).lines().count(), 2);
    let explained = cluster.ctl_ok(&["explain", "shop"]);
    assert!(explained.contains("stack shop: 1 of 1 services"), "{explained}");

    project.write("compose.yaml", SHOP);
    for _ in 0..5 {
        let removed = cluster.ctl(&["stack", "rm", "shop"]);
        assert!(removed.code == 0 && removed.stderr.contains("volume rm shop_data"), "{removed:?}");
        cluster.ctl_ok(&[&deploy[..], &["--detach"]].concat());
    }
    until("the shop runs again", HANG_TIMEOUT, || {
        let stack = cluster.json(&["stack", "ls"])[0].clone();
        if stack["running"] == 4 { Ok(()) } else { Err(stack.to_string()) }
    });
    cluster.ctl_ok(&["stack", "rm", "shop"]);
    cluster.ctl_fails(1, &["no stack `shop`"], &["stack", "ps", "shop"]);
    paused_update_fails_every_deploy(&cluster);
}

const GATED_STACK: &str = "\
services:
  gate:
    image: curl:1
    entrypoint: [/busybox, sh, -c, 'until [ -e /tmp/open ]; do /busybox sleep 0.1; done; exit $$(/busybox cat /tmp/open)']
    environment: {RUN: '1'}
    tmpfs: [/tmp]
    restart: 'no'
    stop_grace_period: 0s
  app:
    image: web:1
    depends_on: {gate: {condition: service_completed_successfully}}
    stop_grace_period: 0s
  front:
    image: web:1
    depends_on: [app]
    stop_grace_period: 0s
";

/// Runs a deploy until it waits for the job `gate`, and then sends it a signal. Returns its exit code and stderr.
fn interrupt_deploy(cluster: &Cluster, compose: &str, signal: Signal) -> (Option<i32>, String) {
    let program = install::bin_dir().join("clusterctl").display().to_string();
    let context = cluster.lab().client_context_file().display().to_string();
    let argv = [&program, "--context-file", &context, "stack", "deploy", "-c", compose, "waits"];
    let mut command = cluster.lab().command(ExecTarget::Client, &argv).expect("a command");
    let command = command.stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("the deploy starts");
    let mut reader = BufReader::new(child.stderr.take().expect("piped stderr"));
    let mut stderr = String::new();
    while !stderr.contains("waits until waits_gate has completed") {
        assert!(reader.read_line(&mut stderr).expect("a line") > 0, "{stderr}");
    }
    kill(Pid::from_raw(i32::try_from(child.id()).expect("an id")), signal)
        .expect("the signal is sent");
    reader.read_to_string(&mut stderr).expect("the rest");
    (child.wait().expect("the deploy exits").code(), stderr)
}

/// Makes the job `gate` exit with this code.
fn open_gate(cluster: &Cluster, code: u8) {
    let line = format!("echo {code} >/tmp/code; /busybox mv /tmp/code /tmp/open");
    until("the gate runs", SHORT_TIMEOUT, || {
        cluster.running("waits_gate").pop().ok_or("no task".to_owned())
    });
    // Retry, because the worker may still be reconnecting to a manager. The exec itself may fail if the container exits
    // first.
    until("the gate has exited", SHORT_TIMEOUT, || {
        let output = cluster.ctl(&["exec", "waits_gate", "/busybox", "sh", "-c", &line]);
        if cluster.running("waits_gate").is_empty() { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

#[test]
fn ordered_deploy_survives_client_and_leader_loss() {
    // The lease must cover the time that the only worker needs to find another manager, even on a busy host.
    let cluster =
        Cluster::without_images("stacks-order", 3, 1, |lab| lab.lease = Some(SHORT_TIMEOUT));
    cluster.lab().load_image(&install::web_archive()).expect("the image loads");
    load_curl(cluster.lab());
    let project = ComposeProject::new(&[("compose.yaml", GATED_STACK)]);
    let compose = project.compose_path();
    let images = || {
        let listed = cluster.json(&["stack", "services", "waits"]);
        let rows = listed.as_array().expect("a list").iter();
        let text = |value: &serde_json::Value| value.as_str().expect("a string").to_owned();
        rows.map(|row| text(&row["image"])).filter(|image| image != "curl:1").collect::<Vec<_>>()
    };
    let wait_for_images = |image: &str| {
        until("all services are changed and run", SHORT_TIMEOUT * 2, || {
            let stack = cluster.json(&["stack", "ls"])[0].clone();
            let is_done = stack["running"] == 3 && stack["queued"] == 0 && images() == [image; 2];
            if is_done { Ok(()) } else { Err(stack.to_string()) }
        });
    };

    let (code, stderr) = interrupt_deploy(&cluster, &compose, Signal::SIGINT);
    assert!(
        code == Some(130) && stderr.contains("The deploy continues in the cluster"),
        "{code:?}: {stderr}"
    );
    assert_eq!(images(), [""; 0]);
    assert!(cluster.ctl_ok(&["explain", "waits_app"]).contains("until waits_gate has completed"));
    cluster.lab().kill(&cluster.leader()).expect("the leader loses power");
    until("another manager leads", SHORT_TIMEOUT, || {
        let output = cluster.ctl(&["stack", "ps", "waits"]);
        if output.code == 0 { Ok(()) } else { Err(output.stderr) }
    });
    open_gate(&cluster, 0);
    wait_for_images("web:1");

    // The job fails while no client is watching.
    project.write("compose.yaml", &GATED_STACK.replace("'1'", "'2'").replace("web:1", "web:2"));
    interrupt_deploy(&cluster, &compose, Signal::SIGKILL);
    open_gate(&cluster, 3);
    until("the queued changes are abandoned", SHORT_TIMEOUT, || {
        let notices = cluster.ctl(&["stack", "ps", "waits"]).stderr;
        let is_abandoned = notices.contains("waits_app was given up: waits_gate failed")
            && notices
                .contains("waits_front was given up: waits_app was not changed: waits_gate failed");
        if is_abandoned { Ok(()) } else { Err(notices) }
    });
    assert_eq!(images(), ["web:1"; 2]);

    cluster.ctl_ok(&["stack", "deploy", "--detach", "-c", &compose, "waits"]);
    assert_eq!(images(), ["web:1"; 2]);
    open_gate(&cluster, 0);
    wait_for_images("web:2");
}

const HEALTH_CHECKED_STACK: &str = "\
services:
  db:
    image: web:1
    healthcheck: {test: [CMD, /web, check], interval: 1s}
    stop_grace_period: 0s
";

/// A paused update fails every deploy, not only the one that started it.
fn paused_update_fails_every_deploy(cluster: &Cluster) {
    let project = ComposeProject::new(&[("compose.yaml", HEALTH_CHECKED_STACK)]);
    let compose = project.compose_path();
    let deploy = ["stack", "deploy", "-c", &compose, "again"];
    cluster.ctl_ok(&deploy);
    // With this command, `db` exits with an error.
    let broken = "    command: [check]\n  app:\n    image: web:1\n    depends_on: {db: {condition: service_healthy}}\n";
    project.write("compose.yaml", &format!("{HEALTH_CHECKED_STACK}{broken}"));
    for _ in 0..2 {
        cluster.ctl_fails(
            1,
            &["the new version of again_db failed", "again_app is not created"],
            &deploy,
        );
    }
    cluster.ctl_ok(&["stack", "rm", "again"]);
}

const BIND_MOUNT_STACK: &str = "\
services:
  app:
    image: curl:1
    entrypoint: []
    command: [/busybox, sleep, '1000000']
    volumes: ['./config:/config', './store.json:/store.json']
    healthcheck: {test: [CMD, /busybox, cat, /config/healthy], interval: 1s, timeout: 1s, retries: 1}
    stop_grace_period: 0s
";

#[test]
fn writes_to_mounted_project_files_follow_the_task() {
    let cluster = Cluster::up("folders", 1, 2);
    load_curl(cluster.lab());
    let project = ComposeProject::new(&[("compose.yaml", BIND_MOUNT_STACK), ("store.json", "")]);
    fs::create_dir(project.0.path().join("config")).expect("a directory");
    project.write("config/.gitkeep", "");
    project.write("config/app.yml", "one");
    let compose = project.compose_path();
    let deploy = || {
        let output = cluster.ctl(&["stack", "deploy", "-c", &compose, "kept"]);
        assert_eq!(output.code, 0, "{output:?}");
        output.stderr
    };
    // As with Docker, an unhealthy container keeps running.
    assert!(deploy().contains("warning: service kept_app runs, but is unhealthy"));
    let sh = |line: &str| {
        let output = cluster.ctl(&["exec", "kept_app", "/busybox", "sh", "-c", line]);
        assert_eq!(output.code, 0, "{line}: {output:?}");
        output.stdout.trim().to_owned()
    };
    assert_eq!(sh("cd /config; echo $(/busybox ls -A) $(/busybox cat app.yml)"), "app.yml one");
    // Docker's DNS address resolves the task's own service name to the task, even while it is unhealthy.
    let own_address = sh("/busybox hostname -i");
    assert!(sh("/busybox nslookup app 127.0.0.11").contains(&own_address));
    sh("echo 1 >/config/state; echo cert >/store.json; echo >/config/healthy");

    let node = |cluster: &Cluster| {
        let tasks = cluster.running("kept_app");
        tasks.first().map(|task| task.node.clone()).unwrap_or_default()
    };
    let before = node(&cluster);
    cluster.ctl_ok(&["node", "drain", &before]);
    until("the task runs elsewhere", SHORT_TIMEOUT, || match node(&cluster) {
        current if current.is_empty() || current == before => Err(current),
        _ => Ok(()),
    });
    project.write("config/app.yml", "two");
    deploy();
    let cat_all = "/busybox cat /config/app.yml /config/state /store.json";
    assert_eq!(sh(cat_all).replace('\n', " "), "two1 cert");
    // A file that the container has modified is not overwritten.
    sh("echo own >/config/app.yml");
    project.write("config/app.yml", "three");
    deploy();
    assert_eq!(sh(cat_all).replace('\n', " "), "own 1 cert");
}

/// Returns the directory of third-party Compose files, if it exists. The files are not part of this repository.
pub fn samples_dir() -> Option<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../shared/compose/files");
    dir.is_dir().then_some(dir)
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).into_iter().flatten().flatten() {
        let to = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_dir(&entry.path(), &to)
        } else {
            fs::copy(entry.path(), to).map(drop).expect("copied")
        }
    }
}

/// Every rejection names a line of the file. For every missing object, the error suggests a command that creates it.
#[test]
fn third_party_compose_files_are_planned() {
    let Some(samples) = samples_dir() else {
        eprintln!("SKIPPED: the samples are not here");
        return;
    };
    let cluster = Cluster::up("samples", 1, 3);
    let dir = tempfile::tempdir().expect("a directory");
    let mut unexpected = Vec::new();
    let (mut planned, mut refused) = (0, Vec::new());
    for entry in fs::read_dir(&samples).expect("samples").flatten() {
        let file = entry.file_name().into_string().expect("a string");
        let Some(name) = file.strip_suffix(".yaml") else { continue };
        let project = dir.path().join(name);
        copy_dir(&samples.join(name), &project);
        let compose = project.join("compose.yaml");
        fs::copy(entry.path(), &compose).expect("copied");
        let compose = compose.display().to_string();
        // Service names are limited to 63 characters.
        let stack = name.get(..8).unwrap_or(name);
        let deploy = ["stack", "deploy", "--dry-run", "--build", "-c", &compose, stack];
        let mut output = cluster.ctl(&deploy);
        for _ in 0..20 {
            let Some(hint) = output.stderr.split("hint: `clusterctl ").nth(1) else { break };
            let line = hint.split('`').next().unwrap_or_default().replace("FILE", &compose);
            cluster.ctl_ok(&line.split(' ').collect::<Vec<_>>());
            output = cluster.ctl(&deploy);
        }
        match output.code {
            0 => planned += 1,
            2 if output.stderr.contains(".yaml:") => refused.push(output.stderr),
            _ => unexpected.push(format!("{name}: {output:?}")),
        }
    }
    assert!(unexpected.is_empty(), "{}", unexpected.join("\n"));
    assert!(planned >= 67 && planned + refused.len() >= 87, "{planned} are planned: {refused:#?}");
}

const SHARED_NETWORK_STACK: &str = "\
services:
  way:
    image: web:1
    ports: ['80:80']
    stop_grace_period: 0s
  app:
    image: curl:1
    entrypoint: [/busybox, sleep, '1000000']
    network_mode: service:way
    stop_grace_period: 0s
";

/// A task with `network_mode: service:NAME` stops with that service's container, and never falls back to another
/// network.
#[test]
fn service_shares_network_namespace_of_another() {
    let cluster = Cluster::up("stacks-shared", 1, 2);
    load_curl(cluster.lab());
    let project = ComposeProject::new(&[("compose.yaml", SHARED_NETWORK_STACK)]);
    cluster.ctl_ok(&["stack", "deploy", "-c", &project.compose_path(), "home"]);
    let task = |name| cluster.running(name).into_iter().next().map(|task| (task.id, task.node));
    let (first, node) = task("home_app").expect("the task runs");
    assert_eq!(task("home_way").map(|owner| owner.1).as_ref(), Some(&node));
    let reach_loopback = || {
        let line =
            ["exec", "home_app", "--", "/busybox", "wget", "-q", "-O", "-", "http://127.0.0.1/"];
        let output = cluster.ctl(&line);
        if output.code == 0 && !output.stdout.is_empty() {
            Ok(())
        } else {
            Err(format!("{output:?}"))
        }
    };
    until("the other container's port is on the loopback", SHORT_TIMEOUT, reach_loopback);

    cluster.lab().kill_agent(&node).expect("the worker dies");
    cluster.lab().start_agent(&node).expect("the worker starts");
    until("the worker is back", SHORT_TIMEOUT, || {
        let state = cluster.json(&["node", "inspect", &node])["state"].clone();
        if state == "ready" { Ok(()) } else { Err(state.to_string()) }
    });
    assert_eq!(task("home_app").expect("the task still runs").0, first);

    cluster.ctl_ok(&["node", "drain", &node]);
    until("both run on the other node", SHORT_TIMEOUT, || {
        match (task("home_way"), task("home_app")) {
            (Some(owner), Some(app)) if owner.1 == app.1 && app.1 != node => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    until("the new container's port is on the loopback", SHORT_TIMEOUT, reach_loopback);
    cluster.ctl_ok(&["service", "rm", "home_way"]);
    until("the task reports the missing container", SHORT_TIMEOUT, || {
        let listed = cluster.ctl_ok(&["service", "ps", "--no-trunc", "home_app"]);
        if listed.contains("no container of home_way") { Ok(()) } else { Err(listed) }
    });
}

#[test]
fn deploy_warns_only_of_manual_changes_and_records_only_real_ones() {
    let cluster = Cluster::up("stack-drift", 1, 1);
    let file = cluster.lab().dir().join("drift.yaml");
    let deploy = |entrypoint: &str| {
        let policy = "stop_grace_period: 1s, deploy: {update_config: {failure_action: rollback, monitor: 1s}}";
        let services = format!(
            "web: {{image: 'web:1', {policy}{entrypoint}}}, idle: {{image: 'web:1', deploy: {{replicas: 0}}}}"
        );
        std::fs::write(&file, format!("services: {{{services}}}")).unwrap();
        cluster.ctl(&["stack", "deploy", "-c", file.to_str().unwrap(), "shop"])
    };
    let source = || cluster.ctl(&["stack", "source", "shop"]).stderr;
    assert_eq!([deploy("").code, deploy("").code], [0, 0]);
    assert!(source().starts_with("deploy 1 "), "{}", source());
    assert_eq!(deploy(", entrypoint: [/missing]").code, 1);
    assert!(
        source().contains("shop_web failed with this deploy, and was rolled back"),
        "{}",
        source()
    );
    cluster.ctl_ok(&["service", "rm", "shop_idle"]);
    let output = deploy(", environment: [A=1]").stderr;
    assert!(
        output.contains("shop_idle was removed after the last deploy")
            && !output.contains("undoes"),
        "{output}"
    );
}
