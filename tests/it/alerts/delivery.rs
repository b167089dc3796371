//! Delivery to mail recipients that are refused temporarily, and to webhooks that need a header or a format.

use cluster_tests::{Cluster, eventually};
use serde_json::json;

use super::receivers::{PATIENCE, Receivers};
use super::{CRASHES, run, target, text, wait_failure, words};

fn create_failing_service(cluster: &Cluster, name: &str) {
    run(
        cluster,
        &format!("service create --detach --name {name} --restart-condition none {CRASHES} web:1"),
    );
}

#[test]
fn temporarily_refused_recipient_delays_nobody_and_is_retried_alone() {
    let cluster = Cluster::up("alert-defer", 1, 1);
    let to = Receivers::start(&cluster);
    let (server, ca) = (to.mail_server("implicit"), to.ca());
    run(
        &cluster,
        &format!("cluster update --mail-server {server} --mail-from c@a.test --mail-ca {ca}"),
    );
    run(&cluster, "alert create mail --mail deferred@a.test,ops@a.test");
    for (name, count) in [("first", 1), ("second", 2)] {
        create_failing_service(&cluster, name);
        to.wait("implicit", count);
    }
    wait_failure(&cluster, "mail", "no mail for deferred@a.test: the mail server answered 450");
    to.wait("deferred", 2);

    to.file("accept-deferred", "");
    // The back-off grows with the time that the steps above took.
    eventually("an empty outbox", 4 * PATIENCE, || target(&cluster, "mail")["waiting"] == 0);
    let mails = to.wait("implicit", 4);
    let ids = |recipient: &str| -> Vec<&str> {
        let own = mails.iter().filter(|mail| mail["recipients"] == json!([recipient]));
        own.map(|mail| text(&mail["headers"]["Message-ID"])).collect()
    };
    assert_eq!((mails.len(), ids("ops@a.test").len()), (4, 2), "{mails:#?}");
    assert_eq!(ids("deferred@a.test"), ids("ops@a.test"));
    assert_eq!(target(&cluster, "mail")["failure"], "");
}

#[test]
fn webhooks_get_their_format_and_the_current_headers_of_their_secret() {
    let cluster = Cluster::up("alert-header", 1, 1);
    let to = Receivers::start(&cluster);
    let create = format!(
        "alert create phone --webhook {} --format text --header-secret token",
        to.url("http", "phone")
    );
    let secret =
        |verb: &str, content: &str| format!("secret {verb} token {}", to.file("token", content));
    cluster.bad(1, &["secret", "token"], &words(&create));
    run(&cluster, &secret("create", "a bare token"));
    cluster.bad(1, &["no header in line 1"], &words(&create));
    run(&cluster, &secret("update", "Authorization: Bearer first\n"));
    run(&cluster, &create);
    run(
        &cluster,
        &format!("alert create teams --webhook {} --format teams", to.url("http", "teams")),
    );
    run(
        &cluster,
        &format!("alert create watch --alive {} --header-secret token", to.url("http", "alive")),
    );
    assert_eq!(to.wait("alive", 1)[0]["authorization"], "Bearer first");
    assert_eq!(target(&cluster, "phone")["header_secret"], "token");
    cluster.bad(1, &["alert target phone"], &words("secret rm token"));
    cluster.bad(1, &["no header in line 1"], &words(&secret("update", "a bare token")));

    run(&cluster, &secret("update", "Authorization: Bearer second\nContent-Length: 1\n"));
    create_failing_service(&cluster, "api");
    let (phone, teams) = (to.wait("phone", 1).remove(0), to.wait("teams", 1).remove(0));
    assert_eq!(phone["authorization"], "Bearer second");
    assert_eq!(phone["type"], "text/plain; charset=utf-8");
    assert!(text(&phone["body"]).ends_with("\nMore: clusterctl explain api"), "{phone}");
    assert_eq!(teams["body"]["attachments"][0]["content"]["type"], "AdaptiveCard");
    assert!(teams["authorization"].is_null());
}
