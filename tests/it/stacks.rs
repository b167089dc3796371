//! Compose files on a cluster: order, names, second deploys, failed jobs.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader, Read as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use cluster_lab::Place;
use cluster_tests::cluster::{HANG_TIMEOUT, SOON};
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

struct Folder(tempfile::TempDir);

impl Folder {
    fn new(files: &[(&str, &str)]) -> Self {
        let folder = Self(tempfile::tempdir().expect("a folder"));
        files.iter().for_each(|(name, text)| folder.write(name, text));
        folder
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.0.path().join(name), text).expect("written");
    }

    fn compose(&self) -> String {
        self.0.path().join("compose.yaml").display().to_string()
    }
}

/// The running tasks of each service.
fn running(cluster: &Cluster) -> BTreeMap<&'static str, Vec<String>> {
    let ids = |name| cluster.running(name).into_iter().map(|task| task.id).collect();
    ["shop_front", "shop_store"].into_iter().map(|name| (name, ids(name))).collect()
}

#[test]
fn a_compose_file_runs_and_a_second_deploy_changes_what_differs() {
    let cluster = Cluster::up("stacks", 1, 2);
    load_curl(cluster.lab());
    let folder = Folder::new(&[("compose.yaml", SHOP), ("store.conf", "size=1")]);
    let compose = folder.compose();
    let deploy = ["stack", "deploy", "-c", &compose, "shop"];
    let forecast = cluster.good(&[&deploy[..], &["--dry-run"]].concat());
    assert!(forecast.contains("shop_front.1") && forecast.contains("4 to start"), "{forecast}");
    // Only the managers know what is wrong with this one; the others are not begun either.
    let mount = "source=private,target=/data,per=slot";
    cluster.good(&["service", "create", "--name", "owner", "--mount", mount, "web:1"]);
    let taken = SHOP
        .replace("    image: web:1\n", "    image: web:1\n    volumes: ['private:/data']\n")
        .replace("data: }", "data: , private: {external: true}}");
    folder.write("compose.yaml", &taken);
    cluster.bad(1, &["service shop_front", "`owner` has it"], &deploy);
    folder.write("compose.yaml", SHOP);
    assert_eq!(cluster.good(&["stack", "ls", "--quiet"]), "");
    assert!(!cluster.good(&["network", "ls"]).contains("shop"));

    let ran = cluster.ctl(&deploy);
    assert_eq!((ran.code, ran.stdout.as_str()), (0, "shop\n"), "{ran:?}");
    let at = |text: &str| ran.stderr.find(text).unwrap_or_else(|| panic!("{text}: {}", ran.stderr));
    assert!(at("shop_store is created") < at("shop_migrate is created"));
    assert!(at("shop_migrate completed") < at("shop_front is created"));
    let says =
        |line: &[&str]| cluster.ctl(&[&["exec", "shop_store", "/busybox"], line].concat()).stdout;
    assert_eq!(says(&["cat", "/etc/store.conf"]), "size=1");
    assert_eq!(says(&["sh", "-c", "echo $PLACE"]), "1 of shop_store\n");
    // By its short name, as on a laptop.
    assert_ne!(says(&["wget", "-q", "-O", "-", "http://front/"]), "");

    let before = running(&cluster);
    let again = cluster.ctl(&deploy);
    assert_eq!(again.stderr.matches("is as it should be").count(), 4, "{again:?}");
    assert_eq!(running(&cluster), before);
    assert!(
        cluster.ctl(&["stack", "diff", "-c", &compose, "shop"]).stderr.contains("as the file says")
    );

    // A service with another mode is made anew: what runs ends, and one begins on each node.
    let global = SHOP.replace("image: web:1\n", "image: web:1\n    deploy: {mode: global}\n");
    folder.write("compose.yaml", &global);
    let forecast = cluster.good(&[&deploy[..], &["--dry-run"]].concat());
    assert!(forecast.contains("2 to start, 1 to stop"), "{forecast}");
    folder.write("compose.yaml", SHOP);

    folder.write("store.conf", "size=2");
    let diff = cluster.good(&["stack", "diff", "-c", &compose, "shop"]);
    assert!(diff.contains("config shop_store.conf"), "{diff}");
    cluster.good(&deploy);
    assert_eq!(says(&["cat", "/etc/store.conf"]), "size=2");
    let after = running(&cluster);
    assert!(
        after["shop_front"] == before["shop_front"] && after["shop_store"] != before["shop_store"]
    );

    // A migration that fails stops what needs it, and shows why; the old version goes on.
    let broken = SHOP.replace("${CODE:-0}", "3").replace("web:1", "web:2");
    folder.write("compose.yaml", &broken);
    let failed = cluster.ctl(&deploy);
    assert_eq!(failed.code, 1, "{failed:?}");
    assert!(failed.stderr.contains("shop_migrate.1 | RESULT"), "{failed:?}");
    assert_eq!(running(&cluster)["shop_front"], before["shop_front"]);
    // The same file again does not pass the failure by.
    assert_eq!(cluster.ctl(&deploy).code, 1);
    assert_eq!(running(&cluster)["shop_front"], before["shop_front"]);

    // What has left the file stays until it is said.
    let less = SHOP
        .split("  migrate:")
        .next()
        .expect("text")
        .replace("    depends_on: {migrate: {condition: service_completed_successfully}}\n", "");
    folder.write("compose.yaml", &less);
    assert!(cluster.ctl(&deploy).stderr.contains("--prune removes it"));
    cluster.good(&[&deploy[..], &["--prune"]].concat());
    assert_eq!(cluster.good(&["stack", "services", "shop"]).lines().count(), 2);
    let explained = cluster.good(&["explain", "shop"]);
    assert!(explained.contains("stack shop: 1 of 1 services"), "{explained}");

    folder.write("compose.yaml", SHOP);
    for _ in 0..5 {
        let removed = cluster.ctl(&["stack", "rm", "shop"]);
        assert!(removed.code == 0 && removed.stderr.contains("volume rm shop_data"), "{removed:?}");
        cluster.good(&[&deploy[..], &["--detach"]].concat());
    }
    until("the shop runs again", HANG_TIMEOUT, || {
        let stack = cluster.json(&["stack", "ls"])[0].clone();
        if stack["running"] == 4 { Ok(()) } else { Err(stack.to_string()) }
    });
    cluster.good(&["stack", "rm", "shop"]);
    cluster.bad(1, &["no stack `shop`"], &["stack", "ps", "shop"]);
    what_fails_fails_again(&cluster);
}

const WAITS: &str = "\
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

/// Runs a deploy until it waits for the gate, and sends it a signal; returns its exit code and what it printed.
fn interrupted(cluster: &Cluster, compose: &str, signal: Signal) -> (Option<i32>, String) {
    let program = install::bin_dir().join("clusterctl").display().to_string();
    let context = cluster.lab().client_context_file().display().to_string();
    let argv = [&program, "--context-file", &context, "stack", "deploy", "-c", compose, "waits"];
    let mut command = cluster.lab().command(Place::Client, &argv).expect("a command");
    let command = command.stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("the deploy starts");
    let mut talk = BufReader::new(child.stderr.take().expect("its stderr"));
    let mut said = String::new();
    while !said.contains("waits until waits_gate has completed") {
        assert!(talk.read_line(&mut said).expect("a line") > 0, "{said}");
    }
    kill(Pid::from_raw(i32::try_from(child.id()).expect("an id")), signal).expect("it is sent");
    talk.read_to_string(&mut said).expect("the rest");
    (child.wait().expect("its end").code(), said)
}

/// Lets the job `gate` end with this exit code.
fn open_gate(cluster: &Cluster, code: u8) {
    let line = format!("echo {code} >/tmp/code; /busybox mv /tmp/code /tmp/open");
    until("the gate runs", SOON, || {
        cluster.running("waits_gate").pop().ok_or("no task".to_owned())
    });
    // The worker may still be looking for another manager, and the container may end before this program has.
    until("the gate has ended", SOON, || {
        let ran = cluster.ctl(&["exec", "waits_gate", "/busybox", "sh", "-c", &line]);
        if cluster.running("waits_gate").is_empty() { Ok(()) } else { Err(format!("{ran:?}")) }
    });
}

#[test]
fn a_deploy_goes_on_in_its_order_without_its_terminal_and_its_leader() {
    // The only worker must outlast the search for another manager, also on a busy machine.
    let cluster = Cluster::bare("stacks-order", 3, 1, |lab| lab.lease = Some(SOON));
    cluster.lab().load_image(&install::web_archive()).expect("the image loads");
    load_curl(cluster.lab());
    let folder = Folder::new(&[("compose.yaml", WAITS)]);
    let compose = folder.compose();
    let images = || {
        let listed = cluster.json(&["stack", "services", "waits"]);
        let rows = listed.as_array().expect("a list").iter();
        let text = |value: &serde_json::Value| value.as_str().expect("text").to_owned();
        rows.map(|row| text(&row["image"])).filter(|image| image != "curl:1").collect::<Vec<_>>()
    };
    let await_images = |image: &str| {
        until("all services are changed and run", SOON * 2, || {
            let stack = cluster.json(&["stack", "ls"])[0].clone();
            let is_done = stack["running"] == 3 && stack["queued"] == 0 && images() == [image; 2];
            if is_done { Ok(()) } else { Err(stack.to_string()) }
        });
    };

    let (code, said) = interrupted(&cluster, &compose, Signal::SIGINT);
    assert!(code == Some(130) && said.contains("waits_app stays queued"), "{code:?}: {said}");
    assert_eq!(images(), [""; 0]);
    assert!(cluster.good(&["explain", "waits_app"]).contains("until waits_gate has completed"));
    cluster.lab().kill(&cluster.leader()).expect("the leader loses power");
    until("another manager leads", SOON, || {
        let ran = cluster.ctl(&["stack", "ps", "waits"]);
        if ran.code == 0 { Ok(()) } else { Err(ran.stderr) }
    });
    open_gate(&cluster, 0);
    await_images("web:1");

    // Nobody watches the job fail.
    folder.write("compose.yaml", &WAITS.replace("'1'", "'2'").replace("web:1", "web:2"));
    interrupted(&cluster, &compose, Signal::SIGKILL);
    open_gate(&cluster, 3);
    until("the changes are given up", SOON, || {
        let notices = cluster.ctl(&["stack", "ps", "waits"]).stderr;
        let is_given_up = notices.contains("waits_app was given up: waits_gate failed")
            && notices
                .contains("waits_front was given up: waits_app was not changed: waits_gate failed");
        if is_given_up { Ok(()) } else { Err(notices) }
    });
    assert_eq!(images(), ["web:1"; 2]);

    cluster.good(&["stack", "deploy", "--detach", "-c", &compose, "waits"]);
    assert_eq!(images(), ["web:1"; 2]);
    open_gate(&cluster, 0);
    await_images("web:2");
}

const CHECKED: &str = "\
services:
  db:
    image: web:1
    healthcheck: {test: [CMD, /web, check], interval: 1s}
    stop_grace_period: 0s
";

/// A paused update is a failure each time, not only when it begins.
fn what_fails_fails_again(cluster: &Cluster) {
    let folder = Folder::new(&[("compose.yaml", CHECKED)]);
    let compose = folder.compose();
    let deploy = ["stack", "deploy", "-c", &compose, "again"];
    cluster.good(&deploy);
    // It ends with an error.
    let broken = "    command: [check]\n  app:\n    image: web:1\n    depends_on: {db: {condition: service_healthy}}\n";
    folder.write("compose.yaml", &format!("{CHECKED}{broken}"));
    for _ in 0..2 {
        cluster.bad(1, &["update to revision 2 is paused", "again_app is not created"], &deploy);
    }
    cluster.good(&["stack", "rm", "again"]);
}

const KEPT: &str = "\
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
fn what_programs_write_beside_the_files_of_a_folder_goes_where_they_go() {
    let cluster = Cluster::up("folders", 1, 2);
    load_curl(cluster.lab());
    let folder = Folder::new(&[("compose.yaml", KEPT), ("store.json", "")]);
    fs::create_dir(folder.0.path().join("config")).expect("a folder");
    folder.write("config/.gitkeep", "");
    folder.write("config/app.yml", "one");
    let compose = folder.compose();
    let deploy = || {
        let ran = cluster.ctl(&["stack", "deploy", "-c", &compose, "kept"]);
        assert_eq!(ran.code, 0, "{ran:?}");
        ran.stderr
    };
    // As with Docker, what is not healthy goes on.
    assert!(deploy().contains("warning: service kept_app runs, but is unhealthy"));
    let sh = |line: &str| {
        let ran = cluster.ctl(&["exec", "kept_app", "/busybox", "sh", "-c", line]);
        assert_eq!(ran.code, 0, "{line}: {ran:?}");
        ran.stdout.trim().to_owned()
    };
    assert_eq!(sh("cd /config; echo $(/busybox ls -A) $(/busybox cat app.yml)"), "app.yml one");
    // Its own name leads to itself, healthy or not, and Docker's name server knows it.
    let own = sh("/busybox hostname -i");
    assert!(sh("/busybox nslookup app 127.0.0.11").contains(&own));
    sh("echo 1 >/config/state; echo cert >/store.json; echo >/config/healthy");

    let node = |cluster: &Cluster| {
        let tasks = cluster.running("kept_app");
        tasks.first().map(|task| task.node.clone()).unwrap_or_default()
    };
    let before = node(&cluster);
    cluster.good(&["node", "drain", &before]);
    until("the task runs elsewhere", SOON, || match node(&cluster) {
        now if now.is_empty() || now == before => Err(now),
        _ => Ok(()),
    });
    folder.write("config/app.yml", "two");
    deploy();
    let all = "/busybox cat /config/app.yml /config/state /store.json";
    assert_eq!(sh(all).replace('\n', " "), "two1 cert");
    // What a program changed is its own.
    sh("echo own >/config/app.yml");
    folder.write("config/app.yml", "three");
    deploy();
    assert_eq!(sh(all).replace('\n', " "), "own 1 cert");
}

/// Files of other projects, which are not part of this repository.
pub fn samples() -> Option<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../shared/compose/files");
    folder.is_dir().then_some(folder)
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a folder");
    for entry in fs::read_dir(from).into_iter().flatten().flatten() {
        let to = to.join(entry.file_name());
        match entry.path().is_dir() {
            true => copy(&entry.path(), &to),
            false => fs::copy(entry.path(), to).map(drop).expect("copied"),
        }
    }
}

/// What is refused has its line; what the cluster lacks comes with the command that makes it.
#[test]
fn files_of_others_are_planned_by_real_managers() {
    let Some(samples) = samples() else {
        eprintln!("SKIPPED: the samples are not here");
        return;
    };
    let cluster = Cluster::up("samples", 1, 3);
    let folder = tempfile::tempdir().expect("a folder");
    let mut wrong = Vec::new();
    let (mut planned, mut refused) = (0, Vec::new());
    for entry in fs::read_dir(&samples).expect("samples").flatten() {
        let file = entry.file_name().into_string().expect("text");
        let Some(name) = file.strip_suffix(".yaml") else { continue };
        let own = folder.path().join(name);
        copy(&samples.join(name), &own);
        let compose = own.join("compose.yaml");
        fs::copy(entry.path(), &compose).expect("copied");
        let compose = compose.display().to_string();
        // Names of services have room for 63 characters.
        let stack = name.get(..8).unwrap_or(name);
        let deploy = ["stack", "deploy", "--dry-run", "--build", "-c", &compose, stack];
        let mut ran = cluster.ctl(&deploy);
        for _ in 0..20 {
            let Some(way) = ran.stderr.split("hint: `clusterctl ").nth(1) else { break };
            let line = way.split('`').next().unwrap_or_default().replace("FILE", &compose);
            cluster.good(&line.split(' ').collect::<Vec<_>>());
            ran = cluster.ctl(&deploy);
        }
        match ran.code {
            0 => planned += 1,
            2 if ran.stderr.contains(".yaml:") => refused.push(ran.stderr),
            _ => wrong.push(format!("{name}: {ran:?}")),
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(planned >= 67 && planned + refused.len() >= 87, "{planned} are planned: {refused:#?}");
}

const WAY_OUT: &str = "\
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

/// What uses the network of another container ends with it, and never goes another way.
#[test]
fn a_service_uses_the_network_of_another() {
    let cluster = Cluster::up("stacks-shared", 1, 2);
    load_curl(cluster.lab());
    let folder = Folder::new(&[("compose.yaml", WAY_OUT)]);
    cluster.good(&["stack", "deploy", "-c", &folder.compose(), "home"]);
    let task = |name| cluster.running(name).into_iter().next().map(|task| (task.id, task.node));
    let (first, node) = task("home_app").expect("it runs");
    assert_eq!(task("home_way").map(|way| way.1).as_ref(), Some(&node));
    let reaches = || {
        let line =
            ["exec", "home_app", "--", "/busybox", "wget", "-q", "-O", "-", "http://127.0.0.1/"];
        let ran = cluster.ctl(&line);
        if ran.code == 0 && !ran.stdout.is_empty() { Ok(()) } else { Err(format!("{ran:?}")) }
    };
    until("the other container's port is its own", SOON, reaches);

    cluster.lab().kill_agent(&node).expect("the worker dies");
    cluster.lab().start_agent(&node).expect("the worker starts");
    until("the worker is back", SOON, || {
        let state = cluster.json(&["node", "inspect", &node])["state"].clone();
        if state == "ready" { Ok(()) } else { Err(state.to_string()) }
    });
    assert_eq!(task("home_app").expect("it runs on").0, first);

    cluster.good(&["node", "drain", &node]);
    until("both run on the other node", SOON, || match (task("home_way"), task("home_app")) {
        (Some(way), Some(app)) if way.1 == app.1 && app.1 != node => Ok(()),
        other => Err(format!("{other:?}")),
    });
    until("the new container's port is its own", SOON, reaches);
    cluster.good(&["service", "rm", "home_way"]);
    until("its task says what it waits for", SOON, || {
        let listed = cluster.good(&["service", "ps", "--no-trunc", "home_app"]);
        if listed.contains("no container of home_way") { Ok(()) } else { Err(listed) }
    });
}
