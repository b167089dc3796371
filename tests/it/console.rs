//! The web console in Chromium, against a lab. A script error or a violation of the content policy fails every test.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod appearance;
mod browser;
mod daily_work;
mod offers;
mod shared;

use std::time::{Duration, Instant};

use cluster_tests::cluster::{Cluster, HANG_TIMEOUT, WAIT_ON_DISCONNECT};
use cluster_tests::wait::{eventually, until};
use serde_json::json;

use self::browser::{Browser, import_context};

const MARKUP: &str = "<img src=x onerror=alert(1)>";
const ENTER: &str = "\u{e007}";

fn create(cluster: &Cluster, name: &str, options: &str, program: &[&str]) {
    let options: Vec<&str> = options.split_whitespace().collect();
    cluster.ctl_ok(
        &[
            &["service", "create", "--name", name, "--stop-grace-period", "1s"],
            &options[..],
            program,
        ]
        .concat(),
    );
}

/// Starts a lab whose nodes have their own disks, because a nearly full disk of the host would cause a warning.
fn cluster_without_warnings(name: &str, workers: usize) -> Cluster {
    Cluster::without_images(name, 1, workers, |options| options.disk_bytes = Some(1 << 30))
}

/// Loads `box:1`, the image of [`with_script`].
fn load_shell_image(cluster: &Cluster) {
    cluster.lab().load_image(&crate::exec::busybox_image(&tempfile::tempdir().unwrap())).unwrap();
}

fn with_script(script: &str) -> [&str; 5] {
    ["--entrypoint", "/bin/sh", "box:1", "-c", script]
}

fn count_events(cluster: &Cluster, action: &str) -> usize {
    cluster
        .ctl_ok(&["events", "--output", "json"])
        .matches(&format!("\"action\":\"{action}\""))
        .count()
}

#[test]
fn failed_update_is_explained_and_rolled_back_in_two_clicks() {
    let cluster = cluster_without_warnings("console-why", 2);
    load_shell_image(&cluster);
    let script = format!("[ $MODE = old ] && exec sleep 1000; echo '{MARKUP}'; exit 3");
    create(
        &cluster,
        "api",
        "--replicas 3 --env MODE=old",
        &[&["--label", &format!("note={MARKUP}")][..], &with_script(&script)].concat(),
    );
    let browser = Browser::open(&cluster);
    browser.wait_for(&["All is well"]);

    cluster.ctl_ok(&["service", "update", "--detach", "--env-add", "MODE=new", "api"]);
    browser.wait_for(&["The update of api is paused"]);
    browser.click("See why");
    browser.wait_for(&[
        "Revision 2 exits with code 3",
        MARKUP,
        "MODE",
        "No task starts or stops",
        "3 of 3 ready",
        "service rollback --to 1 api",
    ]);
    assert_eq!(browser.run("return document.images.length"), 0);
    assert!(!browser.text().contains("old → new"));
    browser.click_on("//details[@class='concealed']/summary");
    browser.wait_for(&["old → new"]);
    // The failed slot has returned to the old revision by itself.
    let before = cluster.wait_running("api", 3, HANG_TIMEOUT);
    browser.click("Roll back to revision 1");
    browser.wait_for(&["Accepted", "3 of 3 ready"]);
    browser.wait_for_script("return document.querySelector('.pill').textContent == 'Ready'");
    assert_eq!(cluster.running("api"), before);
    browser.click("Scale…");
    browser.type_into("//dialog//input[@type='number']", "4");
    let forecast = browser.wait_for(&["1 task starts", "Scale api to 4"]);
    browser.click("Scale api to 4");
    let added = cluster
        .wait_running("api", 4, HANG_TIMEOUT)
        .into_iter()
        .find(|task| task.slot == 4)
        .unwrap();
    assert!(forecast.contains(&format!("api.4 on {}", added.node)), "{added:?} {forecast}");

    browser.type_into("//body", "/");
    browser.type_into("//dialog//input", &format!("worker-2{ENTER}"));
    browser.wait_for_script("return location.pathname.endsWith('/nodes/worker-2')");
    browser.visit("/services/api/settings");
    assert_eq!(browser.wait_for(&["labels.note"]).matches(MARKUP).count(), 2);
    assert_eq!(browser.run("return document.images.length"), 0);
}

#[test]
fn actions_and_logs_survive_the_loss_of_the_leader() {
    let cluster = Cluster::without_images("console-ha", 3, 2, |_| {});
    load_shell_image(&cluster);
    let counter = "i=0; while :; do i=$((i+1)); echo line-$i; sleep 0.1; done";
    create(
        &cluster,
        "counter",
        &format!("--constraint node.hostname==worker-1 {}", WAIT_ON_DISCONNECT.join(" ")),
        &with_script(counter),
    );
    create(&cluster, "idle", "", &with_script("exec sleep 1000"));
    let browser = Browser::open(&cluster);
    let restart = |manager: &str| {
        cluster.lab().start(manager).unwrap();
        eventually("all managers are up", HANG_TIMEOUT, || {
            cluster
                .json(&["manager", "ls"])
                .as_array()
                .unwrap()
                .iter()
                .all(|manager| manager["heard"] == true)
        });
    };

    // The console uses one of the managers, so each of them is lost in turn.
    browser.visit("/services/counter/logs");
    let numbers = || -> Vec<u32> {
        browser
            .text()
            .split("line-")
            .skip(1)
            .map(|rest| rest.split_whitespace().next().unwrap().parse().unwrap())
            .collect()
    };
    for manager in ["manager-1", "manager-2", "manager-3"] {
        cluster.lab().kill(manager).unwrap();
        let goal = numbers().last().unwrap_or(&0) + 60;
        browser.wait_for(&[&format!("line-{goal}\n")]);
        restart(manager);
    }
    let numbers = numbers();
    assert!(numbers.windows(2).all(|pair| pair[1] == pair[0] + 1), "{numbers:?}");

    for (page, button, value, confirmation, event) in [
        ("/services/idle", "Scale…", "3", "Scale idle to 3", "scaled"),
        ("/nodes/worker-2", "Drain…", "", "Drain worker-2", "drained"),
    ] {
        // A worker that has lost several managers in a row may be down for a moment, and a sheet keeps its forecast.
        eventually("every task finds a node", HANG_TIMEOUT, || {
            browser.visit(page);
            browser.click(button);
            if !value.is_empty() {
                browser.type_into("//dialog//input[@type='number']", value);
            }
            // A node that was down has lost its tasks, so its drain moves none.
            let forecast = browser.wait_for(&[confirmation, "clusterctl "]);
            ["Every task finds a node", "No task starts or stops"]
                .iter()
                .any(|outcome| forecast.contains(outcome))
        });
        let leader = cluster.leader();
        cluster.lab().kill(&leader).unwrap();
        browser.click(confirmation);
        let outcomes = ["Accepted", "This may have happened", "Nothing was"];
        let (outcome, _) = until("an outcome", HANG_TIMEOUT, || {
            outcomes
                .into_iter()
                .find(|text| browser.text().contains(text))
                .ok_or_else(|| browser.text())
        });
        restart(&leader);
        match (outcome, count_events(&cluster, event)) {
            ("Accepted", 1) | ("This may have happened", 0 | 1) | ("Nothing was", 0) => {}
            unexpected => panic!("{confirmation}: {unexpected:?}"),
        }
        cluster.ctl_ok(&["service", "scale", "idle=3"]);
    }

    // Without a majority, pages and logs still work. Without a manager, the last page stays.
    browser.visit("/services/counter");
    ["manager-1", "manager-2"].iter().for_each(|manager| cluster.lab().kill(manager).unwrap());
    browser.wait_for(&["The managers have no leader", "counter.1"]);
    browser.wait_for_script("return document.querySelector('a[href*=\"do=\"]') === null");
    cluster.lab().kill("manager-3").unwrap();
    browser.wait_for(&["No manager answers. Containers keep running.", "counter.1"]);
    cluster.lab().start("manager-1").unwrap();
    browser.wait_for(&["No leader"]);
    browser.click("Logs");
    browser.wait_for(&["line-", "No leader"]);
    cluster.lab().start("manager-2").unwrap();
    browser.wait_for(&["Live"]);
}

#[test]
fn graphs_survive_the_restart_of_each_manager() {
    let cluster = Cluster::up("console-graph", 3, 1);
    cluster.serve_web_without_failover(2);
    let browser = Browser::open(&cluster);
    browser.visit("/services/web");
    // Returns the time of the first point at which both tasks were ready.
    let first_point = "const graph = [...document.querySelectorAll('.graph')].pop();
        const index = graph?.dataset.values.split(',').indexOf('2') ?? -1;
        return index < 0 ? null : Number(graph.parentNode.dataset.start) + index * 10000";
    let read = || {
        until("a sample", HANG_TIMEOUT, || {
            browser.run(first_point).as_u64().ok_or_else(|| browser.text())
        })
        .0
    };
    read();
    // By the next sample, every manager has recorded the first.
    browser.wait_for_script(
        "return [...document.querySelectorAll('.graph')].pop().dataset.values.includes('2,2')",
    );
    let first = read();
    for manager in ["manager-1", "manager-2", "manager-3"] {
        let copies = || {
            std::fs::read_to_string(cluster.lab().log_path(manager))
                .unwrap()
                .matches("usage history copied")
                .count()
        };
        let before = copies();
        cluster.lab().kill_agent(manager).unwrap();
        cluster.lab().start_agent(manager).unwrap();
        eventually("the history is copied", HANG_TIMEOUT, || copies() > before);
    }
    browser.visit("/services/web");
    assert!(read() <= first + 10_000);
}

#[test]
fn lost_node_loses_no_more_data_than_the_page_showed() {
    let cluster = Cluster::up("console-loss", 1, 2);
    cluster.ctl_ok(&["volume", "create", "--copies", "2", "--size", "300M", "data"]);
    create(
        &cluster,
        "web",
        "--publish 80:80 --env COUNT_FILE=/data/count --mount type=volume,source=data,target=/data",
        &["web:1"],
    );
    let home = cluster.running("web")[0].node.clone();
    let survivor = cluster.workers().into_iter().find(|(name, _)| *name != home).unwrap().1;
    let browser = Browser::open(&cluster);
    browser.visit("/volumes");
    browser.wait_for(&["data/1: its second copy takes over by itself"]);

    let next_count = || {
        cluster
            .get(survivor, 80, "/count")?
            .1
            .trim()
            .parse::<usize>()
            .map_err(|error| error.to_string())
    };
    let (started, mut writes) = (Instant::now(), Vec::new());
    while started.elapsed() < Duration::from_secs(25) {
        writes.extend(next_count().map(|count| (count, Instant::now())));
        std::thread::sleep(Duration::from_millis(200));
    }
    let shown = browser
        .run("return parseInt(document.querySelector('.losses b').textContent)")
        .as_u64()
        .unwrap();
    let killed_at = Instant::now();
    cluster.lab().kill(&home).unwrap();
    let (resumed_at, _) = until("the second copy takes over", HANG_TIMEOUT * 2, next_count);
    let first_lost =
        writes.iter().find(|(count, _)| *count >= resumed_at).map_or(killed_at, |(_, at)| *at);
    assert!(
        resumed_at > 1 && killed_at - first_lost <= Duration::from_secs(shown + 5),
        "shown {shown} s, lost {:?}",
        killed_at - first_lost
    );
    browser.wait_for(&["1 volume would be lost with its node"]);
}

#[test]
fn shell_edits_a_file_with_vi_and_follows_the_window_size() {
    let cluster = Cluster::without_images("console-sh", 1, 1, |_| {});
    load_shell_image(&cluster);
    create(&cluster, "box", "", &with_script("exec sleep 1000"));
    let browser = Browser::open(&cluster);
    browser.visit("/services/box");
    browser.click("Shell");
    let press = |keys: &str| browser.type_into("//textarea", keys);
    let file = |name: &str| cluster.ctl(&["exec", "box", "cat", name]).stdout;
    browser.wait_for(&["~ #"]);
    press(&format!("busybox vi /note{ENTER}"));
    browser.wait_for(&["/note 1/1"]);
    press("ihello\u{e00c}");
    browser.wait_for(&["- /note [Modified]"]);
    press(&format!(":wq{ENTER}"));
    eventually("the file is saved", HANG_TIMEOUT, || file("/note") == "hello\n");

    let columns = || {
        press(&format!("busybox stty size > /size{ENTER}"));
        file("/size").split_whitespace().nth(1).map_or(0, |columns| columns.parse::<u32>().unwrap())
    };
    eventually("the terminal is wide", HANG_TIMEOUT, || columns() > 100);
    browser.set_screen(500, 700, "light");
    eventually("the terminal is narrow", HANG_TIMEOUT, || (1..70).contains(&columns()));
    press("\u{e008}\u{e004}");
    assert_eq!(
        browser.run("return document.activeElement.tagName == 'TEXTAREA'"),
        false,
        "Shift+Tab leaves the terminal"
    );
    press(&format!("exit 4{ENTER}"));
    browser.wait_for(&["The shell has ended: it exited with code 4."]);
}

#[test]
fn several_contexts_are_listed_and_other_sites_are_refused() {
    let cluster = cluster_without_warnings("console-many", 1);
    cluster.lab().load_image(&cluster_tests::install::web_archive()).unwrap();
    cluster.serve_web(1);
    let config = tempfile::tempdir().unwrap();
    // This manager accepts connections, and never responds.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let silent_address = silent.local_addr().unwrap().to_string();
    let mut context: serde_json::Value =
        serde_json::from_slice(&std::fs::read(cluster.lab().context_file()).unwrap()).unwrap();
    (context["managers"], context["learned"]) = (json!([silent_address]), json!([]));
    let silent_file = config.path().join("silent.json");
    std::fs::write(&silent_file, context.to_string()).unwrap();
    import_context(config.path(), "production", &cluster.lab().context_file());
    import_context(config.path(), "silent", &silent_file);
    let mut browser = Browser::open_with(config);
    browser.wait_for(&["production All is well", "silent Unreachable"]);
    browser.visit("/c/production/action?do=scale&target=web&value=2");
    browser.wait_for(&["clusterctl --context production service scale web=2"]);
    let form = browser.run("return document.querySelector('form[method=post]').outerHTML");

    // The neighbour is a page of the same site: the console's own host, on another port.
    let origin = browser.origin.clone();
    browser.navigate(&serve_empty_page(&origin));
    let socket = format!(
        "return new Promise(done => Object.assign(new WebSocket('{}/c/production'), {{onopen: () => done('open'), onerror: () => done('refused')}}))",
        origin.replace("http", "ws")
    );
    assert_eq!(browser.run(&socket), "refused");
    browser.run(&format!("document.body.innerHTML = {form}; document.forms[0].action = '{origin}/c/production/action'"));
    browser.click("Scale web to 2");
    browser.wait_for(&["comes from another site"]);
    assert_eq!(count_events(&cluster, "scaled"), 0);

    browser
        .send("goog/cdp/execute", &json!({"cmd": "Network.clearBrowserCookies", "params": {}}))
        .unwrap();
    browser.navigate(&browser.link);
    browser.wait_for(&["This link was already used"]);
    let link = browser.new_link();
    browser.navigate(&link);
    browser.wait_for(&["Your clusters"]);
}

/// Serves an empty page under the host name of `origin`, and returns its address.
fn serve_empty_page(origin: &str) -> String {
    use std::io::{Read as _, Write as _};
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address =
        format!("{}:{}", origin.rsplit_once(':').unwrap().0, listener.local_addr().unwrap().port());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            std::thread::spawn(move || {
                let _ = stream.read(&mut [0; 4096]);
                stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: 6\r\nConnection: close\r\n\r\n<body>")
            });
        }
    });
    address
}

/// Managers refuse a backup target in /var/tmp, which systemd cleans. A lab has no systemd, so the path leads through a link.
fn back_up_locally(cluster: &Cluster, volume: &str) {
    let target = format!("/proc/self/root{}/backups", cluster.lab().dir().display());
    cluster.ctl_ok(&["cluster", "update", "--backup-to", &target]);
    cluster.ctl_ok(&["volume", "backup", volume]);
}
