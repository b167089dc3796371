//! Delivery to mail recipients that are refused temporarily, and to webhooks that need a header or a format.

use cluster_tests::{Cluster, eventually};
use serde_json::json;

use super::receivers::{AlertReceivers, DELIVERY_TIMEOUT};
use super::{CRASH_FLAGS, alert_target, as_text, run, split_args, wait_for_target_failure};

fn create_failing_service(cluster: &Cluster, name: &str) {
    run(
        cluster,
        &format!(
            "service create --detach --name {name} --restart-condition none {CRASH_FLAGS} web:1"
        ),
    );
}

#[test]
fn deferred_recipient_is_retried_without_delaying_others() {
    let cluster = Cluster::up("alert-defer", 1, 1);
    let receivers = AlertReceivers::start(&cluster);
    let (server, ca) = (receivers.mail_server("implicit"), receivers.ca_path());
    run(
        &cluster,
        &format!("cluster update --mail-server {server} --mail-from c@a.test --mail-ca {ca}"),
    );
    run(&cluster, "alert create mail --mail deferred@a.test,ops@a.test");
    for (name, count) in [("first", 1), ("second", 2)] {
        create_failing_service(&cluster, name);
        receivers.wait_for("implicit", count);
    }
    wait_for_target_failure(
        &cluster,
        "mail",
        "no mail for deferred@a.test: the mail server answered 450",
    );
    receivers.wait_for("deferred", 2);

    receivers.write_file("accept-deferred", "");
    // The back-off grows with the time that the steps above took.
    eventually("an empty outbox", 4 * DELIVERY_TIMEOUT, || {
        alert_target(&cluster, "mail")["waiting"] == 0
    });
    let mails = receivers.wait_for("implicit", 4);
    let message_ids = |recipient: &str| -> Vec<&str> {
        let matching = mails.iter().filter(|mail| mail["recipients"] == json!([recipient]));
        matching.map(|mail| as_text(&mail["headers"]["Message-ID"])).collect()
    };
    assert_eq!((mails.len(), message_ids("ops@a.test").len()), (4, 2), "{mails:#?}");
    assert_eq!(message_ids("deferred@a.test"), message_ids("ops@a.test"));
    assert_eq!(alert_target(&cluster, "mail")["failure"], "");
}

#[test]
fn webhooks_use_their_format_and_current_secret_headers() {
    let cluster = Cluster::up("alert-header", 1, 1);
    let receivers = AlertReceivers::start(&cluster);
    let create = format!(
        "alert create phone --webhook {} --format text --header-secret token",
        receivers.url("http", "phone")
    );
    let secret = |verb: &str, content: &str| {
        format!("secret {verb} token {}", receivers.write_file("token", content))
    };
    cluster.ctl_fails(1, &["secret", "token"], &split_args(&create));
    run(&cluster, &secret("create", "a bare token"));
    cluster.ctl_fails(1, &["no header in line 1"], &split_args(&create));
    run(&cluster, &secret("update", "Authorization: Bearer first\n"));
    run(&cluster, &create);
    run(
        &cluster,
        &format!("alert create teams --webhook {} --format teams", receivers.url("http", "teams")),
    );
    run(
        &cluster,
        &format!(
            "alert create watch --alive {} --header-secret token",
            receivers.url("http", "alive")
        ),
    );
    assert_eq!(receivers.wait_for("alive", 1)[0]["authorization"], "Bearer first");
    assert_eq!(alert_target(&cluster, "phone")["header_secret"], "token");
    cluster.ctl_fails(1, &["alert target phone"], &split_args("secret rm token"));
    cluster.ctl_fails(1, &["no header in line 1"], &split_args(&secret("update", "a bare token")));

    run(&cluster, &secret("update", "Authorization: Bearer second\nContent-Length: 1\n"));
    create_failing_service(&cluster, "api");
    let (phone, teams) =
        (receivers.wait_for("phone", 1).remove(0), receivers.wait_for("teams", 1).remove(0));
    assert_eq!(phone["authorization"], "Bearer second");
    assert_eq!(phone["type"], "text/plain; charset=utf-8");
    assert!(as_text(&phone["body"]).ends_with("\nMore: clusterctl explain api"), "{phone}");
    assert_eq!(teams["body"]["attachments"][0]["content"]["type"], "AdaptiveCard");
    assert!(teams["authorization"].is_null());
}
