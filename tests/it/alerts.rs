//! Alerts reach a real mail server and webhooks. What takes minutes or hours is tested with the planner.

mod delivery;
mod receivers;

use std::collections::BTreeSet;
use std::time::Instant;

use cluster_tests::cluster::SOON;
use cluster_tests::{Cluster, eventually, until};
use serde_json::{Value, json};

use self::receivers::{KEY, PATIENCE, Receivers};

const CRASHES: &str = "--env EXIT_AFTER_MS=50 --env EXIT_CODE=3";
const LAST_LINE: &str = "web: exiting with code 3 as EXIT_AFTER_MS asks";

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn run(cluster: &Cluster, line: &str) -> String {
    cluster.good(&words(line))
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("no text: {value}"))
}

fn target(cluster: &Cluster, name: &str) -> Value {
    let listed = cluster.json(&["alert", "ls"]);
    let mut targets = listed["targets"].as_array().into_iter().flatten();
    targets.find(|target| target["name"] == name).expect("the target").clone()
}

fn wait_failure(cluster: &Cluster, name: &str, says: &str) {
    until(&format!("{name} fails with `{says}`"), PATIENCE, || {
        let target = target(cluster, name);
        if text(&target["failure"]).contains(says) { Ok(()) } else { Err(target.to_string()) }
    });
}

#[test]
fn a_crash_loop_is_one_message_with_its_last_line_and_one_at_its_end() {
    let cluster = Cluster::up("alert-loop", 1, 1);
    let to = Receivers::start(&cluster);
    run(&cluster, &format!("secret create login {}", to.file("login", "anna:pass:word\n")));
    let (server, ca) = (to.mail_server("starttls"), to.ca());
    run(
        &cluster,
        &format!(
            "cluster update --mail-server {server} --mail-from c@a.test --mail-login login --mail-ca {ca}"
        ),
    );
    cluster.bad(1, &["mail server"], &words("secret rm login"));
    run(&cluster, "alert create mail --mail ops@a.test --mail left@a.test --mail anna@a.test");
    run(&cluster, &format!("alert create ops --webhook {} --ca {ca}", to.url("https", "ops")));
    run(&cluster, &format!("alert create a-silent --webhook {}", to.url("http", "silent")));
    run(
        &cluster,
        &format!(
            "alert create slack --webhook {} --format slack --lines 0",
            to.url("http", "slack")
        ),
    );
    run(
        &cluster,
        &format!("alert create discord --webhook {} --format discord", to.url("http", "limited")),
    );
    run(
        &cluster,
        &format!("alert create other --webhook {} --only stack=shop", to.url("http", "other")),
    );
    run(&cluster, &format!("alert create watch --alive {}", to.url("http", "alive")));
    assert_eq!(to.wait("alive", 1)[0]["method"], "GET");

    run(&cluster, &format!("service create --detach --name api {CRASHES} web:1"));
    let created = Instant::now();
    let hook = to.wait("ops", 1).remove(0);
    println!("told {:?} after the service was created", created.elapsed());
    let began = &hook["body"];
    assert_eq!(hook["type"], "application/json");
    assert_eq!((&began["state"], &began["kind"]), (&json!("began"), &json!("service_fails")));
    assert_eq!(began["objects"], json!(["api"]));
    assert!(text(&began["text"]).contains("] api fails: api.1 ended on worker-1 at "), "{began}");
    let end = format!("{LAST_LINE}\nMore: clusterctl explain api");
    assert!(text(&began["text"]).ends_with(&end), "{began}");

    let mail = to.wait("starttls", 1).remove(0);
    assert_eq!(mail["recipients"], json!(["ops@a.test", "anna@a.test"]));
    assert_eq!(text(&mail["text"]).replace("\r\n", "\n").trim_end(), began["text"]);
    assert_eq!(mail["headers"]["Message-ID"], format!("<{}@a.test>", text(&began["id"])));
    assert_eq!(mail["headers"]["MIME-Version"], "1.0");
    assert!(text(&mail["headers"]["Subject"]).ends_with("exited with code 3"), "{mail}");
    assert!(!text(&to.wait("slack", 1)[0]["body"]["text"]).contains(LAST_LINE));
    let limited = to.wait("limited", 2);
    let waited_s = limited[1]["at"].as_f64().zip(limited[0]["at"].as_f64()).map(|(b, a)| b - a);
    assert!(
        waited_s >= Some(3.0) && text(&limited[1]["path"]).ends_with("?wait=true"),
        "{limited:?}"
    );
    assert!(text(&limited[1]["body"]["content"]).contains(LAST_LINE), "{limited:?}");

    // By now its restarts are so far apart that it is down too, which is no news.
    until("both troubles", PATIENCE, || {
        let listed = run(&cluster, "alert ls");
        let has_all =
            ["api fails", "api is down", "no answer within 10 s"].map(|it| listed.contains(it));
        assert!(!listed.contains(KEY), "{listed}");
        if has_all == [true; 3] { Ok(()) } else { Err(listed) }
    });
    run(&cluster, "service update --env-rm EXIT_AFTER_MS api");
    let (hooks, mails) = (to.wait("ops", 2), to.wait("starttls", 2));
    let ended = &hooks[1]["body"];
    assert_eq!((&ended["state"], &ended["trouble"]), (&json!("ended"), &began["trouble"]));
    assert!(text(&ended["text"]).contains(" failures"), "{ended}");
    assert!(text(&mails[1]["headers"]["Subject"]).contains("api no longer fails"), "{mails:?}");
    eventually("no trouble", SOON, || cluster.json(&["alert", "ls"])["troubles"] == json!([]));
    assert_eq!(["ops", "starttls", "other"].map(|name| to.got(name).len()), [2, 2, 0]);
    cluster.bad(1, &["no mail for left@a.test", "550 5.1.1"], &words("alert test mail"));
    let log = std::fs::read_to_string(cluster.lab().log_path("manager-1")).expect("the log");
    assert!(!log.contains(KEY) && !log.contains("pass:word"));
}

#[test]
fn a_lost_worker_is_one_message_although_the_leader_dies_while_it_sends() {
    let cluster = Cluster::up("alert-node", 3, 2);
    let to = Receivers::start(&cluster);
    run(&cluster, "node update --availability pause worker-1");
    for number in 0..30 {
        // Half of them have nowhere else to go.
        let bound = if number % 2 == 0 { " --constraint node.hostname==worker-2" } else { "" };
        run(&cluster, &format!("service create --detach --name s{number}{bound} web:1"));
    }
    for number in 0..30 {
        cluster.wait_running(&format!("s{number}"), 1, PATIENCE);
    }
    run(&cluster, "node update --availability active worker-1");
    run(&cluster, &format!("alert create ops --webhook {}", to.url("http", "held")));
    let leader = cluster.leader();

    cluster.lab().kill("worker-2").expect("the power goes");
    let killed = Instant::now();
    let began = to.wait("held", 1).remove(0)["body"].clone();
    println!("told {:?} after the power went", killed.elapsed());
    cluster.lab().kill(&leader).expect("the leader dies");
    assert_eq!((&began["kind"], &began["objects"][0]), (&json!("node_down"), &json!("worker-2")));
    assert_eq!(began["objects"].as_array().map(Vec::len), Some(31), "{began}");
    assert!(text(&began["text"]).contains("\ns0.1 has no node: "), "{began}");
    assert_eq!(to.wait("held", 2)[1]["body"], began);
    cluster.lab().start(&leader).expect("it returns");

    eventually("services are down", PATIENCE, || {
        run(&cluster, "alert ls").matches("service down").count() >= 15
    });
    cluster.lab().start("worker-2").expect("it returns");
    assert!(text(&to.wait("held", 3)[2]["body"]["text"]).contains("worker-2 is back, after "));
    eventually("no trouble", PATIENCE, || cluster.json(&["alert", "ls"])["troubles"] == json!([]));
    let got = to.got("held");
    let ids: BTreeSet<&str> = got.iter().map(|it| text(&it["body"]["id"])).collect();
    assert_eq!((got.len(), ids.len()), (3, 2), "{got:#?}");
}

#[test]
fn targets_that_fail_are_named_and_keep_no_other_from_its_messages() {
    let cluster = Cluster::up("alert-mail", 1, 1);
    let to = Receivers::start(&cluster);
    let use_server = |name: &str| {
        run(&cluster, &format!("cluster update --mail-server {}", to.mail_server(name)))
    };
    let fail = |name_and_options: &str| {
        run(
            &cluster,
            &format!(
                "service create --detach --name {name_and_options} --restart-condition none {CRASHES} web:1"
            ),
        );
    };
    fail("first --log-opt keep=off");
    eventually("a trouble without a target", SOON, || {
        run(&cluster, "alert ls").contains("first fails")
    });
    cluster.bad(1, &["--mail-server"], &words("alert create mail --mail ops@a.test"));
    cluster.bad(
        1,
        &["never sent without TLS"],
        &words("cluster update --mail-server smtp://a.test --mail-from c@a.test"),
    );
    cluster.bad(1, &["https://HOST/PATH"], &words("alert create ops --webhook chat.test/hook"));
    cluster.bad(1, &["alert ls"], &words("alert test ops"));

    run(
        &cluster,
        &format!("cluster update --mail-server {} --mail-from c@a.test", to.mail_server("slow")),
    );
    run(&cluster, "alert create mail --mail ops@a.test");
    run(&cluster, &format!("alert create ops --webhook {}", to.url("http", "ops")));
    fail("second");
    to.wait("ops", 2);
    for (scheme, name, says) in
        [("http", "moved", "redirects"), ("http", "gone", "HTTP 404"), ("https", "unknown", "--ca")]
    {
        run(&cluster, &format!("alert create {name} --webhook {}", to.url(scheme, name)));
        wait_failure(&cluster, name, says);
        let ran = cluster.ctl(&["alert", "test", name]);
        assert!(ran.code == 1 && ran.stderr.contains(says) && !ran.stderr.contains(KEY), "{ran:?}");
        run(&cluster, &format!("alert rm {name}"));
    }
    wait_failure(&cluster, "mail", "did not answer within 15 s");
    use_server("refusing");
    wait_failure(&cluster, "mail", "--mail-ca");
    run(&cluster, &format!("cluster update --mail-ca {}", to.ca()));
    wait_failure(&cluster, "mail", "550 5.7.1 Relaying denied");
    for (server, says) in [
        ("stranger", "not valid for name"),
        ("selfmade", "CA:FALSE"),
        ("plain", "STARTTLS"),
        ("starttls", "530"),
    ] {
        use_server(server);
        wait_failure(&cluster, "mail", says);
    }
    println!("{}", run(&cluster, "alert ls"));
    assert_eq!(target(&cluster, "mail")["waiting"], 2);

    use_server("implicit");
    let mails = to.wait("implicit", 2);
    assert!(text(&mails[0]["text"]).contains("first fails"), "{mails:?}");
    assert!(!text(&mails[0]["text"]).contains(LAST_LINE), "{mails:?}");
    assert!(text(&mails[1]["text"]).contains(LAST_LINE), "{mails:?}");
    run(&cluster, "alert test mail ops");
    assert_eq!(to.wait("ops", 3)[2]["body"]["state"], "test");
    assert_eq!(target(&cluster, "mail")["failure"], "");
    let unreached = ["refusing", "stranger", "plain", "starttls", "followed", "unknown"];
    assert_eq!(unreached.map(|name| to.got(name).len()), [0; 6]);
}
