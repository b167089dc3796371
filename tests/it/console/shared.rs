//! Tests of the shared console, which the managers serve through ingress.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use cluster_tests::cluster::{Cluster, HANG_TIMEOUT};
use cluster_tests::wait::{eventually, slowdown};
use serde_json::json;

use super::appearance::check;
use super::browser::Browser;
use super::{ENTER, MARKUP, count_events, create, load_shell_image, with_script};

const HOST: &str = "console.team.internal";
const IN_SHOP: &str = "--label com.docker.stack.namespace=shop";

/// Turns the console on, and returns a local address that leads to port 443 of the workers.
pub fn enable_console(cluster: &Cluster) -> SocketAddr {
    cluster.ctl_ok(&["cluster", "update", "--console", HOST]);
    for (_, worker) in cluster.workers() {
        let (url, target) = (format!("https://{HOST}/"), format!("::{worker}:"));
        let curl =
            ["curl", "--silent", "--insecure", "--noproxy", "*", "--connect-to", &target, &url];
        eventually("the sign-in page is served", HANG_TIMEOUT, || {
            let output = cluster.lab().exec_output(cluster_lab::ExecTarget::Client, &curl).unwrap();
            String::from_utf8_lossy(&output.stdout).contains("invitation link")
        });
    }
    cluster.lab().expose("127.0.0.1:0".parse().unwrap(), 443).unwrap()
}

pub fn invite(cluster: &Cluster, arguments: &str) -> String {
    let arguments: Vec<&str> = ["user", "invite"].into_iter().chain(arguments.split(' ')).collect();
    cluster.ctl_ok(&arguments).trim().to_owned()
}

#[test]
fn session_outlives_a_worker_and_ends_with_sign_out_or_revocation() {
    let cluster = Cluster::without_images("console-team", 1, 2, |_| {});
    load_shell_image(&cluster);
    let on_second = "--constraint node.hostname==worker-2";
    create(
        &cluster,
        "shop_box",
        &format!("{IN_SHOP} {on_second}"),
        &with_script("exec sleep 1000"),
    );
    create(&cluster, "private", on_second, &with_script("exec sleep 1000"));
    let ingress = enable_console(&cluster);
    let browser = Browser::open_shared(
        &invite(&cluster, "anna --role deployer --stack shop --allow-current"),
        ingress,
    );
    browser.visit("/services");
    assert!(!browser.wait_for(&["shop_box"]).contains("private"));

    cluster.lab().kill("worker-1").unwrap();
    // The page reconnects by itself if it was connected to that worker.
    cluster.ctl_ok(&["service", "scale", "--detach", "shop_box=2"]);
    browser.wait_for(&["2 of 2"]);

    browser.navigate(&format!("https://{HOST}/account"));
    browser.wait_for(&["deployer of shop"]);
    let problems = check(&browser, "account");
    assert!(problems.is_empty(), "{problems:#?}");
    browser.click("Sign out");
    browser.wait_for(&["invitation link"]);
    browser.navigate("about:blank");
    browser.navigate(&browser.link);
    browser.click("Sign in");
    browser.wait_for(&["This link was already used"]);

    browser.navigate(&invite(&cluster, "anna"));
    browser.click("Sign in");
    browser.wait_for_script("return document.querySelector('main[data-live]') !== null");
    browser.visit("/shell/shop_box.1");
    browser.wait_for(&["~ #"]);
    browser.type_into("//textarea", &format!("echo $((6 * 7)){ENTER}"));
    browser.wait_for(&["42"]);
    cluster.ctl_ok(&["user", "rm", "anna"]);
    let revoked_at = Instant::now();
    eventually("the shell has ended", HANG_TIMEOUT, || {
        let text = browser.text();
        text.contains("The shell has ended") || text.contains("invitation link")
    });
    eprintln!("the shell ended {:?} after the revocation", revoked_at.elapsed());
    assert!(revoked_at.elapsed() < Duration::from_secs(10) * slowdown());
    browser.visit("/services");
    browser.wait_for(&["invitation link"]);
    let audit = cluster.ctl_ok(&["events", "--user", "anna"]);
    assert!(audit.contains("signed in"), "{audit}");
}

#[test]
fn proposal_is_approved_in_the_console_and_not_from_a_neighbouring_host() {
    let cluster = Cluster::up("console-ask", 1, 1);
    create(&cluster, "shop_web", &format!("{IN_SHOP} --route shop.team.internal"), &["web:1"]);
    let ingress = enable_console(&cluster);
    cluster.ctl_ok(&["service", "scale", "--detach", "--propose", MARKUP, "shop_web=2"]);
    let viewer = Browser::open_shared(&invite(&cluster, "ben --role viewer"), ingress);
    viewer.visit("/services/shop_web");
    assert!(!viewer.wait_for(&["1 of 1 ready"]).contains("Scale"));
    drop(viewer);

    let browser = Browser::open_shared(&invite(&cluster, "anna --role operator"), ingress);
    browser.visit("/action?do=approve&target=1");
    browser.wait_for(&["Approve proposal 1"]);
    let form = browser.run("return document.querySelector('form[method=post]').outerHTML");
    // Hosts below one domain are the same site, so the browser sends the cookie.
    browser.navigate("https://shop.team.internal/");
    let socket = format!(
        "return new Promise(done => Object.assign(new WebSocket('{}'), {{onopen: () => done('open'), onerror: () => done('refused')}}))",
        browser.base.replace("https", "wss")
    );
    assert_eq!(browser.run(&socket), json!("refused"));
    browser.run(&format!(
        "document.body.innerHTML = {form}; document.forms[0].action = '{}/action'",
        browser.base
    ));
    browser.click("Approve proposal 1");
    browser.wait_for(&["comes from another site"]);
    assert_eq!(count_events(&cluster, "scaled"), 0);

    browser.visit("/proposals");
    browser.wait_for(&["1 proposal waits"]);
    let mut problems = check(&browser, "proposals");
    browser.click("Proposal 1");
    browser.wait_for(&[MARKUP, "replicas"]);
    assert_eq!(browser.run("return document.images.length"), 0);
    problems.extend(check(&browser, "proposal"));
    assert!(problems.is_empty(), "{problems:#?}");
    browser.click("Approve…");
    browser.wait_for(&["1 task starts"]);
    browser.click("Approve proposal 1");
    browser.wait_for(&["Approved by anna"]);
    cluster.wait_running("shop_web", 2, HANG_TIMEOUT);
}
