//! Checks every page for accessibility and for sideways scrolling, light and dark, on a phone and on a desktop.
//!
//! The screenshots are saved in `target/tmp/console`. With `UPDATE=1`, one of them becomes the README's picture.

use std::path::Path;

use cluster_tests::cluster::Cluster;
use serde_json::json;

use super::browser::Browser;
use super::{create, load_shell_image, with_script};

const AXE: &str = include_str!("../../../vendor/web/axe-core/axe.min.js");
const FIND_PROBLEMS: &str = "return axe.run({resultTypes: ['violations']}).then(({violations}) => [
    ...violations.map(({id, nodes}) => `${id}: ${nodes[0].html.slice(0, 200)} ${nodes[0].failureSummary}`),
    ...document.documentElement.scrollWidth > innerWidth ? ['the page scrolls sideways'] : [],
])";

/// A price service that fills its cache at once, and so exceeds its memory limit, if `PRICE_CACHE` is `eager`.
const API_SCRIPT: &str = "if [ $PRICE_CACHE = eager ]; then echo loading all prices before serving; \
    for n in 400000 800000; do sleep 0.3; echo loaded $n of 1900000 prices; done; exec busybox tail /dev/zero; fi; \
    echo serving; while :; do busybox seq $((RANDOM * 2)) >/dev/null; sleep 1; done";

/// Returns the problems of the current page on all screens.
pub fn check(browser: &Browser, name: &str) -> Vec<String> {
    browser.run(AXE);
    let mut problems = Vec::new();
    for (width, scheme) in [(1280, "light"), (1280, "dark"), (360, "light"), (360, "dark")] {
        browser.set_screen(width, 800, scheme);
        let height = browser.run("return document.documentElement.scrollHeight").as_u64().unwrap();
        browser.set_screen(width, height.min(2400), scheme);
        browser.save_screenshot(
            &Path::new(env!("CARGO_TARGET_TMPDIR"))
                .join(format!("console/{name}-{width}-{scheme}.png")),
        );
        let found = browser.run(FIND_PROBLEMS);
        problems.extend(
            found
                .as_array()
                .unwrap()
                .iter()
                .map(|problem| format!("{name}, {width} px, {scheme}: {problem}")),
        );
    }
    browser.set_screen(1280, 800, "light");
    problems
}

fn check_pages(browser: &Browser, pages: &[(&str, &str, &str)]) -> Vec<String> {
    let check_page = |(name, path, text): &(&str, &str, &str)| {
        browser.visit(path);
        browser.wait_for(&[text]);
        check(browser, name)
    };
    pages.iter().flat_map(check_page).collect()
}

/// Deploys a shop whose last update has failed.
fn deploy_shop(cluster: &Cluster) {
    let stack = "--label com.docker.stack.namespace=shop";
    cluster.ctl_ok(&["volume", "create", "--copies", "2", "--size", "300M", "shop_orders"]);
    create(
        cluster,
        "shop_web",
        &format!("{stack} --replicas 3 --route shop.internal --reserve-memory 2G"),
        &["web:1"],
    );
    create(
        cluster,
        "shop_db",
        &format!("{stack} --mount type=volume,source=shop_orders,target=/data"),
        &["web:1"],
    );
    create(cluster, "wiki", "--mount type=volume,source=wiki_uploads,target=/data", &["web:1"]);
    create(
        cluster,
        "shop_api",
        &format!("{stack} --replicas 4 --limit-memory 32M --env PRICE_CACHE=lazy"),
        &with_script(API_SCRIPT),
    );
    cluster.ctl_fails(
        1,
        &["the new version of shop_api failed"],
        &["service", "update", "--env-add", "PRICE_CACHE=eager", "shop_api"],
    );
}

#[test]
fn every_page_is_accessible_and_fits_the_screen() {
    let cluster = Cluster::up("shop", 1, 3);
    load_shell_image(&cluster);
    let browser = Browser::open(&cluster);
    let empty_pages = [
        ("empty", "", "Nothing runs here yet"),
        ("empty-services", "/services", "No services"),
        ("empty-volumes", "/volumes", "No volumes"),
    ];
    let mut problems = check_pages(&browser, &empty_pages);

    deploy_shop(&cluster);
    cluster.ctl_ok(&["service", "scale", "--detach", "--propose", "for the sale", "shop_web=4"]);
    let task = format!("/tasks/{}", cluster.running("shop_web")[0].id);
    problems.extend(check_pages(
        &browser,
        &[
            ("services", "/services", "shop_api"),
            ("logs", "/services/shop_api/logs", "serving"),
            ("revisions", "/services/shop_api/revisions", "PRICE_CACHE"),
            ("settings", "/services/shop_api/settings", "PRICE_CACHE"),
            ("task", &task, "shop_web."),
            ("shell", "/shell/shop_api.4", "Shell in"),
            ("routes", "/routes", "shop.internal"),
            ("volumes", "/volumes", "takes over by itself"),
            ("volume", "/volumes/shop_orders", "btrfs"),
            ("nodes", "/nodes", "manager-1"),
            ("node", "/nodes/worker-1", "Reserved"),
            ("events", "/events", "ran out of memory"),
            ("overview", "", "Revision 2 runs out of memory. 4 of 4 tasks still serve revision 1."),
            ("service", "/services/shop_api", "Revision 2 runs out of memory"),
        ],
    ));
    if std::env::var_os("UPDATE").is_some() {
        browser.wait_for(&["loaded 800000", "iB · up"]);
        browser.set_screen(1280, 640, "light");
        browser.save_screenshot(
            &Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/images/console.png"),
        );
    }
    browser.click("Scale…");
    browser.wait_for(&["Scale shop_api to 4"]);
    problems.extend(check(&browser, "sheet"));

    let long = "w".repeat(50);
    let options = format!(
        "--detach --constraint node.labels.{long}=={long} --route {long}.{long}.internal --mount type=volume,source={long},target=/{long}"
    );
    create(&cluster, &long, &options, &["web:1"]);
    let long_page = format!("/services/{long}");
    let long_pages = [
        ("long-overview", "", &long[..]),
        ("long-services", "/services", &long),
        ("long-service", &long_page, "finds no node"),
        ("long-settings", &format!("{long_page}/settings"), &long),
        ("long-routes", "/routes", &long),
        ("long-find", "/find?q=ww", &long),
    ];
    problems.extend(check_pages(&browser, &long_pages));
    browser
        .send("goog/cdp/execute", &json!({"cmd": "Network.clearBrowserCookies", "params": {}}))
        .unwrap();
    problems.extend(check_pages(&browser, &[("sign-in", "", "Press Enter")]));
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}
