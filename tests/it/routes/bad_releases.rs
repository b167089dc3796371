//! A bad release fails its deploy and leaves the site answering. A slow release is waited for.

use std::thread;

use cluster_tests::cluster::SOON;
use cluster_tests::{Cluster, Ran, image, until};

use super::visitor::Visitor;
use super::{create, file};

/// An ordinary Compose file: it has no `update_config`, so a failing health check stops no task by itself.
const COMPOSE: &str = "\
services:
  migrate:
    image: web:1
    environment: {EXIT_AFTER_MS: 0}
  app:
    image: web:1
    restart: unless-stopped
    x-routes: ['STACK.test,port=80,tls=off']
    depends_on: {migrate: {condition: service_completed_successfully}}
    deploy: {replicas: 2}
";
const HEALTH_CHECK: &str =
    "    healthcheck: {test: [CMD, /web, check], interval: 2s, retries: 3, start_interval: 1s}\n";

struct Release {
    stack: &'static str,
    has_health_check: bool,
    /// Compose keys that override those of the healthy release.
    app: &'static str,
    migrate: &'static str,
    top_level: &'static str,
    flags: &'static [&'static str],
    exit_code: i32,
    /// A part of the error message.
    cause: &'static str,
}

const fn release(stack: &'static str, app: &'static str, cause: &'static str) -> Release {
    Release {
        stack,
        has_health_check: false,
        app,
        migrate: "",
        top_level: "",
        flags: &[],
        exit_code: 1,
        cause,
    }
}

const RELEASES: [Release; 13] = [
    release(
        "crash",
        "environment: {EXIT_AFTER_MS: 0, EXIT_CODE: 3, START_DELAY_MS: 60000}",
        "exited with code 3",
    ),
    release(
        "late-crash",
        "environment: {EXIT_AFTER_MS: 20000, EXIT_CODE: 4, START_DELAY_MS: 60000}",
        "exited with code 4",
    ),
    Release {
        has_health_check: true,
        ..release("unhealthy", "environment: {UNHEALTHY: 1}", "unhealthy: /web")
    },
    release("wrong-port", "environment: {PORT: 3000}", "its programs listen on 3000"),
    // This release takes the whole progress deadline, because it cannot be distinguished from a slow one.
    release("never-listens", "entrypoint: [/web, hang]", "nothing listens on it"),
    release(
        "memory",
        "image: 'box:1', entrypoint: [/busybox, tail, /dev/zero], mem_limit: 16m, memswap_limit: 16m",
        "out of memory",
    ),
    release("missing-image", "image: '127.0.0.1:1/missing:1'", "127.0.0.1:1"),
    Release {
        top_level: "secrets: {absent: {external: true}}",
        ..release("missing-secret", "secrets: [absent]", "absent")
    },
    Release {
        migrate: "environment: {EXIT_CODE: 5}",
        ..release("failing-migration", "image: 'web:2'", "exited with code 5")
    },
    // Only the user knows how long a migration may take.
    Release {
        migrate: "entrypoint: [/web, hang]",
        flags: &["--wait-timeout=30s"],
        exit_code: 4,
        ..release("hanging-migration", "image: 'web:2'", "the job has not finished")
    },
    Release { exit_code: 0, ..release("slow", SLOW, "") },
    Release { exit_code: 0, ..release("very-slow", "environment: {START_DELAY_MS: 130000}", "") },
    // The check fails long before the program has started.
    Release { exit_code: 0, has_health_check: true, ..release("slow-checked", SLOW, "") },
];
const SLOW: &str = "image: 'web:2', environment: {START_DELAY_MS: 65000}";

#[test]
fn bad_releases_fail_and_slow_ones_succeed_while_the_site_answers() {
    let cluster = Cluster::up("bad-releases", 1, 2);
    image::load_busybox(cluster.lab());
    // The longest waits take minutes, so all releases are deployed at the same time, each to its own stack.
    thread::scope(|scope| {
        for release in &RELEASES {
            let named = thread::Builder::new().name(release.stack.to_owned());
            named.spawn_scoped(scope, || release.check(&cluster)).expect("a thread");
        }
    });
}

#[test]
fn commands_fail_while_a_route_or_a_moved_port_leads_to_a_closed_port() {
    let cluster = Cluster::up("closed-ports", 1, 1);
    let good = |command: &str| cluster.good(&command.split(' ').collect::<Vec<_>>());
    let bad = |command: &str| {
        let mut args: Vec<&str> = command.split(' ').collect();
        args.insert(2, "--wait-timeout=10s");
        cluster.bad(1, &["is not reachable: port 81", "listen on 80"], &args);
    };
    create(&cluster, "web", &["--route", "app.test,tls=off", "--publish", "8101:80"]);
    bad("service update --route-add app.test,port=81,tls=off web");
    bad("service update --route-add app.test,port=81,tls=off web");
    good("service scale web=0");
    bad("service scale web=1");
    good("service update --route-add app.test,port=80,tls=off --publish-add 9229:9229 web");
    bad("service update --publish-add 8101:81 web");
    let repeated = cluster.ctl(&["service", "update", "--publish-add", "8101:81", "web"]);
    assert!(
        repeated.code == 0 && repeated.stderr.contains("warning: service web: port 81"),
        "{repeated:?}"
    );
    good(
        "service update --route-add app.test,port=81,tls=off --update-failure-action continue web",
    );

    let compose = "services: {app: {image: 'web:1', x-routes: ['shop.test,port=81,tls=off']}}";
    let deploy = format!("stack deploy shop -c {}", file(&cluster, "shop.yaml", compose));
    bad(&deploy);
    bad(&deploy);

    // A change of the mode replaces the service, so the new one has no gate.
    let compose = |keys| {
        format!("services: {{app: {{image: 'web:1', x-routes: ['mode.test,tls=off'], {keys}}}}}")
    };
    let deploy = |keys| {
        let path = file(&cluster, "mode.yaml", &compose(keys));
        cluster.ctl(&["stack", "deploy", "--wait-timeout=20s", "mode", "-c", &path])
    };
    assert_eq!(deploy("deploy: {mode: replicated}").code, 0);
    let replaced = deploy("deploy: {mode: global}, entrypoint: [/web, hang]");
    assert!(replaced.code == 1 && replaced.stderr.contains("is not reachable"), "{replaced:?}");

    // A new service that listens nowhere may be waiting for a database that the user creates next.
    create(&cluster, "late", &["--route", "late.test,tls=off", "--env", "START_DELAY_MS=600000"]);
    good("service update --label-add a=b late");
}

#[test]
fn gate_survives_a_crash_of_the_old_task_and_a_reboot() {
    let cluster = Cluster::up("gate-restarts", 1, 1);
    let flags =
        ["--publish=8101:80", "--env=START_DELAY_MS=12000", "--update-progress-deadline=45s"];
    create(&cluster, "web", &[&flags[..], &["--route=app.test,tls=off"]].concat());
    let (visitor, url) = (Visitor::of(&cluster), "http://app.test/version");
    let await_task = |revision: u32, message: &str| {
        until("a task has the expected message", 3 * SOON, || {
            let tasks = cluster.json(&["service", "ps", "web"]);
            let is_expected = |task: &serde_json::Value| {
                let actual = task["message"].as_str().unwrap_or_default();
                let matches = if message.is_empty() {
                    task["ready"] == true && actual.is_empty()
                } else {
                    actual.contains(message)
                };
                task["revision"] == revision && matches
            };
            if tasks.as_array().expect("a list").iter().any(is_expected) {
                Ok(())
            } else {
                Err(tasks.to_string())
            }
        });
    };
    await_task(1, "");
    visitor.curl(&["http://app.test/exit?code=1"]).output().expect("curl runs");
    await_task(1, "nothing listens");
    cluster.good(&[
        "service",
        "update",
        "--detach",
        "--env-add=PORT=81",
        "--env-rm=START_DELAY_MS",
        "web",
    ]);
    await_task(2, "not ready: port 80");

    cluster.lab().kill("worker-1").expect("power off");
    until("the worker is down", SOON, || {
        let nodes = cluster.good(&["node", "ls"]);
        if nodes.contains("down") { Ok(()) } else { Err(nodes) }
    });
    cluster.lab().start("worker-1").expect("power on");
    until("the old release serves again", 6 * SOON, || {
        let response = Ran::from(visitor.curl(&["--fail", url]).output().expect("curl runs"));
        if response.code == 0 { Ok(()) } else { Err(response.stderr) }
    });
}

impl Release {
    fn check(&self, cluster: &Cluster) {
        let Self { stack, app, migrate, top_level, .. } = self;
        let health_check = if self.has_health_check { HEALTH_CHECK } else { "" };
        let healthy = COMPOSE.replace("STACK", stack) + health_check;
        let healthy = file(cluster, &format!("{stack}.yaml"), &healthy);
        let deploy = ["stack", "deploy", stack, "-c", &healthy];
        cluster.good(&deploy);

        let changes = format!("services: {{app: {{{app}}}, migrate: {{{migrate}}}}}\n{top_level}");
        let changes = file(cluster, &format!("{stack}-release.yaml"), &changes);
        let (visitor, url) = (Visitor::of(cluster), format!("http://{stack}.test/version"));
        visitor.awaits(200, &url);
        let ran = under_load(&visitor, &url, || {
            cluster.ctl(&[&deploy[..], &["-c", &changes], self.flags].concat())
        });
        let error = ran.stderr.lines().find(|line| line.starts_with("error")).unwrap_or_default();
        println!("{stack}: exit code {}, {error}", ran.code);
        assert!(ran.code == self.exit_code && error.contains(self.cause), "{ran:?}");

        let revision = if self.exit_code == 0 { 2 } else { 1 };
        until("both replicas are ready with the working release", SOON, || {
            let tasks = cluster.json(&["service", "ps", &format!("{stack}_app")]);
            let tasks = tasks.as_array().expect("a list");
            let ready =
                tasks.iter().filter(|task| task["ready"] == true && task["revision"] == revision);
            if ready.count() == 2 { Ok(()) } else { Err(format!("{tasks:?}")) }
        });
        visitor.gets(200, &url, &[]);
    }
}

/// Sends ten requests a second while `deploy` runs, and panics if one fails.
fn under_load(visitor: &Visitor, url: &str, deploy: impl FnOnce() -> Ran + Send) -> Ran {
    let (urls, report) = (format!("{url}?[1-20]"), "%{stderr}%{http_code}\n");
    thread::scope(|scope| {
        let deploy = scope.spawn(deploy);
        while !deploy.is_finished() {
            let curl = visitor.curl(&["--rate", "10/s", "-w", report, &urls]).output();
            assert_eq!(Ran::from(curl.expect("curl runs")).stderr, "200\n".repeat(20));
        }
        deploy.join().expect("the deploy ends")
    })
}
