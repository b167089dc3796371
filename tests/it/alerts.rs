//! Delivery of alerts to a real mail server and to webhooks. Behaviour that takes minutes or hours is tested in the
//! planner.

mod delivery;
mod receivers;

use std::collections::BTreeSet;
use std::time::Instant;

use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::{Cluster, eventually, until};
use serde_json::{Value, json};

use self::receivers::{AlertReceivers, DELIVERY_TIMEOUT, WEBHOOK_SECRET};

const CRASH_FLAGS: &str = "--env EXIT_AFTER_MS=50 --env EXIT_CODE=3";
const LAST_LINE: &str = "web: exiting with code 3 as EXIT_AFTER_MS asks";

fn split_args(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn run(cluster: &Cluster, line: &str) -> String {
    cluster.ctl_ok(&split_args(line))
}

fn as_text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("not a string: {value}"))
}

fn alert_target(cluster: &Cluster, name: &str) -> Value {
    let listed = cluster.json(&["alert", "ls"]);
    let mut targets = listed["targets"].as_array().into_iter().flatten();
    targets.find(|target| target["name"] == name).expect("the target").clone()
}

fn wait_for_target_failure(cluster: &Cluster, name: &str, expected: &str) {
    until(&format!("{name} fails with `{expected}`"), DELIVERY_TIMEOUT, || {
        let target = alert_target(cluster, name);
        if as_text(&target["failure"]).contains(expected) {
            Ok(())
        } else {
            Err(target.to_string())
        }
    });
}

#[test]
fn crash_loop_notifies_once_at_start_and_end() {
    let cluster = Cluster::up("alert-loop", 1, 1);
    let receivers = AlertReceivers::start(&cluster);
    run(
        &cluster,
        &format!("secret create login {}", receivers.write_file("login", "anna:pass:word\n")),
    );
    let (server, ca) = (receivers.mail_server("starttls"), receivers.ca_path());
    run(
        &cluster,
        &format!(
            "cluster update --mail-server {server} --mail-from c@a_b.test --mail-login login --mail-ca {ca}"
        ),
    );
    cluster.ctl_fails(1, &["mail server"], &split_args("secret rm login"));
    run(&cluster, "alert create mail --mail ops@a.test --mail left@a.test --mail anna@b_c+d.test");
    run(
        &cluster,
        &format!("alert create ops --webhook {} --ca {ca}", receivers.url("https", "ops")),
    );
    run(&cluster, &format!("alert create a-silent --webhook {}", receivers.url("http", "silent")));
    run(
        &cluster,
        &format!(
            "alert create slack --webhook {} --format slack --lines 0",
            receivers.url("http", "slack")
        ),
    );
    run(
        &cluster,
        &format!(
            "alert create discord --webhook {} --format discord",
            receivers.url("http", "limited")
        ),
    );
    run(
        &cluster,
        &format!(
            "alert create other --webhook {} --only stack=shop",
            receivers.url("http", "other")
        ),
    );
    run(&cluster, &format!("alert create watch --alive {}", receivers.url("http", "alive")));
    assert_eq!(receivers.wait_for("alive", 1)[0]["method"], "GET");

    run(&cluster, &format!("service create --detach --name api {CRASH_FLAGS} web:1"));
    let created = Instant::now();
    let webhook = receivers.wait_for("ops", 1).remove(0);
    println!("notified {:?} after the service was created", created.elapsed());
    let opened = &webhook["body"];
    assert_eq!(webhook["type"], "application/json");
    assert_eq!((&opened["state"], &opened["kind"]), (&json!("began"), &json!("service_fails")));
    assert_eq!(opened["objects"], json!(["api"]));
    assert!(
        as_text(&opened["text"]).contains("] api fails: api.1 ended on worker-1 at "),
        "{opened}"
    );
    let suffix = format!("{LAST_LINE}\nMore: clusterctl explain api");
    assert!(as_text(&opened["text"]).ends_with(&suffix), "{opened}");

    let mail = receivers.wait_for("starttls", 1).remove(0);
    assert_eq!(mail["recipients"], json!(["ops@a.test", "anna@b_c+d.test"]));
    assert_eq!(as_text(&mail["text"]).replace("\r\n", "\n").trim_end(), opened["text"]);
    assert_eq!(mail["headers"]["Message-ID"], format!("<{}@a_b.test>", as_text(&opened["id"])));
    assert_eq!(mail["headers"]["From"], "c@a_b.test");
    assert_eq!(mail["headers"]["To"], "ops@a.test, left@a.test, anna@b_c+d.test");
    assert_eq!(mail["headers"]["MIME-Version"], "1.0");
    assert!(as_text(&mail["headers"]["Subject"]).ends_with("exited with code 3"), "{mail}");
    assert!(!as_text(&receivers.wait_for("slack", 1)[0]["body"]["text"]).contains(LAST_LINE));
    let limited = receivers.wait_for("limited", 2);
    let waited_s = limited[1]["at"].as_f64().zip(limited[0]["at"].as_f64()).map(|(b, a)| b - a);
    assert!(
        waited_s >= Some(3.0) && as_text(&limited[1]["path"]).ends_with("?wait=true"),
        "{limited:?}"
    );
    assert!(as_text(&limited[1]["body"]["content"]).contains(LAST_LINE), "{limited:?}");

    // The restart back-off is now so long that the service is also down, which causes no further notification.
    until("both alerts", DELIVERY_TIMEOUT, || {
        let listed = run(&cluster, "alert ls");
        let has_all = ["api fails", "api is down", "no answer within 10 s"]
            .map(|needle| listed.contains(needle));
        assert!(!listed.contains(WEBHOOK_SECRET), "{listed}");
        if has_all == [true; 3] { Ok(()) } else { Err(listed) }
    });
    run(&cluster, "service update --env-rm EXIT_AFTER_MS api");
    let (hooks, mails) = (receivers.wait_for("ops", 2), receivers.wait_for("starttls", 2));
    let resolved = &hooks[1]["body"];
    assert_eq!((&resolved["state"], &resolved["trouble"]), (&json!("ended"), &opened["trouble"]));
    assert!(as_text(&resolved["text"]).contains(" failures"), "{resolved}");
    assert!(as_text(&mails[1]["headers"]["Subject"]).contains("api no longer fails"), "{mails:?}");
    eventually("no open alert", SHORT_TIMEOUT, || {
        cluster.json(&["alert", "ls"])["troubles"] == json!([])
    });
    assert_eq!(["ops", "starttls", "other"].map(|name| receivers.received(name).len()), [2, 2, 0]);
    cluster.ctl_fails(1, &["no mail for left@a.test", "550 5.1.1"], &split_args("alert test mail"));
    let log = std::fs::read_to_string(cluster.lab().log_path("manager-1")).expect("the log");
    assert!(!log.contains(WEBHOOK_SECRET) && !log.contains("pass:word"));
}

#[test]
fn lost_worker_notifies_once_despite_leader_failover() {
    let cluster = Cluster::up("alert-node", 3, 2);
    let receivers = AlertReceivers::start(&cluster);
    run(&cluster, "node update --availability pause worker-1");
    for number in 0..30 {
        // Half of the services are pinned to worker-2 and cannot be rescheduled.
        let constraint = if number % 2 == 0 { " --constraint node.hostname==worker-2" } else { "" };
        run(&cluster, &format!("service create --detach --name s{number}{constraint} web:1"));
    }
    for number in 0..30 {
        cluster.wait_running(&format!("s{number}"), 1, DELIVERY_TIMEOUT);
    }
    run(&cluster, "node update --availability active worker-1");
    run(&cluster, &format!("alert create ops --webhook {}", receivers.url("http", "held")));
    let leader = cluster.leader();

    cluster.lab().kill("worker-2").expect("power-off");
    let killed = Instant::now();
    let opened = receivers.wait_for("held", 1).remove(0)["body"].clone();
    println!("notified {:?} after the power-off", killed.elapsed());
    cluster.lab().kill(&leader).expect("the leader dies");
    assert_eq!((&opened["kind"], &opened["objects"][0]), (&json!("node_down"), &json!("worker-2")));
    assert_eq!(opened["objects"].as_array().map(Vec::len), Some(31), "{opened}");
    assert!(as_text(&opened["text"]).contains("\ns0.1 has no node: "), "{opened}");
    assert_eq!(receivers.wait_for("held", 2)[1]["body"], opened);
    cluster.lab().start(&leader).expect("the old leader starts");

    eventually("services are down", DELIVERY_TIMEOUT, || {
        run(&cluster, "alert ls").matches("service down").count() >= 15
    });
    cluster.lab().start("worker-2").expect("the worker starts");
    assert!(
        as_text(&receivers.wait_for("held", 3)[2]["body"]["text"])
            .contains("worker-2 is back, after ")
    );
    eventually("no open alert", DELIVERY_TIMEOUT, || {
        cluster.json(&["alert", "ls"])["troubles"] == json!([])
    });
    let received = receivers.received("held");
    let ids: BTreeSet<&str> =
        received.iter().map(|request| as_text(&request["body"]["id"])).collect();
    assert_eq!((received.len(), ids.len()), (3, 2), "{received:#?}");
}

#[test]
fn delayed_alert_is_sent_while_leaders_keep_changing() {
    let cluster = Cluster::up("alert-leaders", 3, 1);
    let receivers = AlertReceivers::start(&cluster);
    run(&cluster, &format!("alert create ops --webhook {}", receivers.url("http", "ops")));
    // The alert is due after 60 s, and no leader lasts that long.
    run(&cluster, "service create --detach --name stuck --constraint node.labels.a==b web:1");
    let mut changes = 0;
    eventually("a notification", DELIVERY_TIMEOUT * 4, || {
        let leader = cluster.leader();
        run(&cluster, &format!("manager demote {leader}"));
        eventually("the promotion", SHORT_TIMEOUT, || {
            cluster.ctl(&["manager", "promote", &leader]).code == 0
        });
        changes += 1;
        std::thread::sleep(std::time::Duration::from_secs(3));
        receivers.received("ops").iter().any(|request| request["body"]["kind"] == "service_waits")
    });
    assert!(changes > 1, "the alert came before the leader changed again");
}

#[test]
fn failing_targets_are_reported_and_block_no_others() {
    let cluster = Cluster::up("alert-mail", 1, 1);
    let receivers = AlertReceivers::start(&cluster);
    let use_server = |name: &str| {
        run(&cluster, &format!("cluster update --mail-server {}", receivers.mail_server(name)))
    };
    let create_failing = |name_and_options: &str| {
        run(
            &cluster,
            &format!(
                "service create --detach --name {name_and_options} --restart-condition none {CRASH_FLAGS} web:1"
            ),
        );
    };
    create_failing("first --log-opt keep=off");
    eventually("an alert without a target", SHORT_TIMEOUT, || {
        run(&cluster, "alert ls").contains("first fails")
    });
    cluster.ctl_fails(1, &["--mail-server"], &split_args("alert create mail --mail ops@a.test"));
    cluster.ctl_fails(
        1,
        &["never sent without TLS"],
        &split_args("cluster update --mail-server smtp://a.test --mail-from c@a.test"),
    );
    cluster.ctl_fails(
        1,
        &["https://HOST/PATH"],
        &split_args("alert create ops --webhook chat.test/hook"),
    );
    cluster.ctl_fails(1, &["alert ls"], &split_args("alert test ops"));

    run(
        &cluster,
        &format!(
            "cluster update --mail-server {} --mail-from c@a.test",
            receivers.mail_server("slow")
        ),
    );
    run(&cluster, "alert create mail --mail ops@a.test");
    run(&cluster, &format!("alert create ops --webhook {}", receivers.url("http", "ops")));
    create_failing("second");
    receivers.wait_for("ops", 2);
    for (scheme, name, expected) in
        [("http", "moved", "redirects"), ("http", "gone", "HTTP 404"), ("https", "unknown", "--ca")]
    {
        run(&cluster, &format!("alert create {name} --webhook {}", receivers.url(scheme, name)));
        wait_for_target_failure(&cluster, name, expected);
        let output = cluster.ctl(&["alert", "test", name]);
        assert!(
            output.code == 1
                && output.stderr.contains(expected)
                && !output.stderr.contains(WEBHOOK_SECRET),
            "{output:?}"
        );
        run(&cluster, &format!("alert rm {name}"));
    }
    wait_for_target_failure(&cluster, "mail", "did not answer within 15 s");
    use_server("refusing");
    wait_for_target_failure(&cluster, "mail", "--mail-ca");
    run(&cluster, &format!("cluster update --mail-ca {}", receivers.ca_path()));
    wait_for_target_failure(&cluster, "mail", "550 5.7.1 Relaying denied");
    for (server, expected) in [
        ("stranger", "not valid for name"),
        ("selfmade", "CA:FALSE"),
        ("plain", "STARTTLS"),
        ("starttls", "530"),
    ] {
        use_server(server);
        wait_for_target_failure(&cluster, "mail", expected);
    }
    println!("{}", run(&cluster, "alert ls"));
    assert_eq!(alert_target(&cluster, "mail")["waiting"], 2);

    use_server("implicit");
    let mails = receivers.wait_for("implicit", 2);
    assert!(as_text(&mails[0]["text"]).contains("first fails"), "{mails:?}");
    assert!(!as_text(&mails[0]["text"]).contains(LAST_LINE), "{mails:?}");
    assert!(as_text(&mails[1]["text"]).contains(LAST_LINE), "{mails:?}");
    run(&cluster, "alert test mail ops");
    assert_eq!(receivers.wait_for("ops", 3)[2]["body"]["state"], "test");
    assert_eq!(alert_target(&cluster, "mail")["failure"], "");
    let without_messages = ["refusing", "stranger", "plain", "starttls", "followed", "unknown"];
    assert_eq!(without_messages.map(|name| receivers.received(name).len()), [0; 6]);
}
