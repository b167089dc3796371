//! Daily work in the shared console: a deployer repairs a variable and copies files, and an admin invites a user.

use std::path::Path;
use std::process::Command;

use cluster_tests::cluster::{Cluster, HANG_TIMEOUT};
use cluster_tests::wait::eventually;
use serde_json::json;

use super::appearance::check;
use super::browser::Browser;
use super::shared::{enable_console, invite};
use super::{MARKUP, back_up_locally, load_shell_image};

const COMPOSE: &str = r#"# The shop. <img src=x onerror=alert(1)>
include: [parts/web.yaml]
services:
  api:
    image: box:1
    user: web
    stop_grace_period: 1s
    entrypoint: [/bin/sh, -c, '[ $$DB = db ] || { echo cannot reach $$DB; exit 3; }; echo "<script>alert(1)</script>" > "/data/ä b.html"; exec sleep 1000']
    environment:
      DB: db
      PASSWORD: ${PASSWORD}
    volumes: [data:/data]
volumes:
  data:
"#;
const WEB: &str = "services:\n  web:\n    image: web:1\n    stop_grace_period: 1s\n    x-routes: [shop.team.internal]\n";

fn git(dir: &Path, args: &str) {
    let identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"];
    let output =
        Command::new("git").args(identity).args(args.split(' ')).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// Deploys the stack `shop` from a Git repository, and returns the path of its Compose file.
fn deploy_shop(cluster: &Cluster) -> String {
    load_shell_image(cluster);
    let dir = cluster.lab().dir().join("shop");
    std::fs::create_dir_all(dir.join("parts")).unwrap();
    for (name, text) in
        [("compose.yaml", COMPOSE), ("parts/web.yaml", WEB), (".env", "PASSWORD=hunter2\n")]
    {
        std::fs::write(dir.join(name), text).unwrap();
    }
    ["init", "add .", "commit -m first"].iter().for_each(|args| git(&dir, args));
    let file = dir.join("compose.yaml").display().to_string();
    cluster.ctl_ok(&["stack", "deploy", "-c", &file]);
    file
}

#[test]
fn deployer_corrects_a_variable_and_downloads_a_file() {
    let cluster = Cluster::up("console-day", 1, 1);
    let file = deploy_shop(&cluster);
    let ingress = enable_console(&cluster);
    let browser = Browser::open_shared(
        &invite(&cluster, "anna --role deployer --stack shop --allow-current"),
        ingress,
    );
    std::fs::write(&file, COMPOSE.replace("DB: db", "DB: typo")).unwrap();
    cluster.ctl_ok(&["stack", "deploy", "--detach", "-c", &file]);

    browser.wait_for(&[
        "Visitors are being served",
        "Revision 2 exits with code 3.",
        "anna\ndeployer",
    ]);
    browser.click("See why");
    browser.wait_for(&["cannot reach typo", "DB\nchanged"]);
    browser.click("Settings");
    assert!(!browser.wait_for(&["PASSWORD"]).contains("hunter2"));
    browser.click_on("//tr[th='DB']//a[normalize-space()='Change…']");
    browser.fill("//dialog//textarea", "db");
    browser.wait_for(&["--env-add DB=db shop_api", "The next stack deploy undoes this"]);
    let mut problems = check(&browser, "variable");
    browser.click("Set DB");
    browser.wait_for(&["Accepted", "1 of 1 ready"]);
    browser.wait_for_script("return document.querySelector('.pill').textContent == 'Ready'");

    browser.click("Files");
    let (name, content) = browser.download("//tr[th='ä b.html']//a");
    assert_eq!((name.as_str(), &content[..]), ("ä b.html", &b"<script>alert(1)</script>\n"[..]));
    let headers = browser.run("return fetch(document.querySelector('td a').href).then(({headers}) => Object.fromEntries(headers))");
    assert_eq!(headers["content-type"], "application/octet-stream");
    assert!(headers["content-security-policy"].as_str().unwrap().starts_with("sandbox"));
    problems.extend(check_uploads(&cluster, &browser));

    browser.visit("/stacks/shop");
    browser.wait_for(&[
        "shop_api was changed after this deploy: env.DB",
        "Deploy 2",
        "with uncommitted changes",
    ]);
    problems.extend(check(&browser, "stack"));
    browser.click("Compose file");
    let page = browser.wait_for(&[
        "-       DB: db",
        "+       DB: typo",
        "${PASSWORD}",
        "parts/web.yaml",
        MARKUP,
    ]);
    assert!(!page.contains("hunter2") && browser.run("return document.images.length") == 0);
    problems.extend(check(&browser, "source"));

    // A new domain needs an allowance, so the same sheet makes a proposal.
    browser.visit("/services/shop_web/settings");
    browser.click("Add a domain…");
    browser.fill("//dialog//input[@name='value' and not(@type)]", "www.team.internal");
    browser.wait_for(&["needs route=www.team.internal", "Propose: Add www.team.internal"]);
    browser.fill("//dialog//input[@name='reason']", "for the campaign");
    problems.extend(check(&browser, "propose"));
    browser.click("Propose: Add www.team.internal");
    browser.wait_for(&["Proposed:", "for the campaign"]);
    assert!(problems.is_empty(), "{}", problems.join("\n"));

    // A colleague deploys the first release again from the cluster's copy.
    let copy = cluster.lab().dir().join("copy");
    cluster.ctl_ok(&["stack", "source", "shop", "--deploy", "1", "--to", copy.to_str().unwrap()]);
    assert_eq!(std::fs::read_to_string(copy.join("compose.yaml")).unwrap(), COMPOSE);
    std::fs::write(copy.join(".env"), "PASSWORD=hunter2\n").unwrap();
    let diff =
        cluster.ctl(&["stack", "diff", "-c", copy.join("compose.yaml").to_str().unwrap(), "shop"]);
    assert!(
        diff.stderr.contains("the cluster matches the file") && !diff.stderr.contains("undoes"),
        "{diff:?}"
    );
    let deploy = cluster.ctl(&["stack", "deploy", "--detach", "-c", &file]);
    assert!(
        deploy.stderr.contains(
            "shop_api was changed after the last deploy, and this deploy undoes that for env.DB"
        ),
        "{deploy:?}"
    );
}

fn check_uploads(cluster: &Cluster, browser: &Browser) -> Vec<String> {
    let local = tempfile::tempdir().unwrap();
    let (name, mut problems) = (format!("{}.bin", "long".repeat(30)), Vec::new());
    let stat = || {
        cluster
            .ctl(&["exec", "shop_api", "busybox", "stat", "-c", "%s %u", &format!("/data/{name}")])
            .stdout
    };
    for size in [3_000_001, 0] {
        std::fs::write(local.path().join(&name), vec![7; size]).unwrap();
        browser.run("window.confirm = () => true; window.isOldPage = true");
        browser.type_into("//input[@type='file']", local.path().join(&name).to_str().unwrap());
        browser.wait_for_script("return !window.isOldPage && document.readyState == 'complete'");
        assert_eq!(stat().trim(), format!("{size} 33"));
        if size > 0 {
            problems = check(browser, "files");
        }
    }
    let post = |query: &str| {
        let url = format!(
            "document.querySelector('[data-upload]').dataset.upload + '&name={name}&{query}'"
        );
        browser.run(&format!(
            "return fetch({url}, {{method: 'POST', body: 'abc'}}).then(({{status}}) => status)"
        ))
    };
    assert_eq!([post("size=3"), post("size=9&replace=1")], [json!(409), json!(400)]);
    assert_eq!(stat().trim(), "0 33", "an incomplete upload leaves the file as it was");
    problems
}

#[test]
fn admin_invites_a_user_reads_the_trail_and_downloads_a_backup() {
    let cluster = Cluster::up("console-admin", 1, 1);
    let file = deploy_shop(&cluster);
    back_up_locally(&cluster, "shop_data");
    cluster.ctl_ok(&["secret", "create", "shop_key", &file]);
    cluster.ctl_ok(&["alert", "create", "ops", "--webhook", "http://127.0.0.1:9/hook"]);
    let ingress = enable_console(&cluster);
    let browser = Browser::open(&cluster);
    browser.click("Users");
    browser.click("Invite a user…");
    browser.fill("//dialog//input[@name='target' and not(@type)]", "ben");
    browser.click_on("//dialog//option[.='deployer']");
    browser.fill("//dialog//input[@name='extra' and not(@type)]", "shop");
    browser.wait_for(&["user invite ben --role deployer --stack shop --allow-current"]);
    let mut problems = check(&browser, "invite");
    browser.click("Invite ben");
    browser.wait_for(&["Hand it over secretly", "Deployer of shop", "Invited until"]);
    let link = browser.run("return document.querySelector('#outcome code').textContent");
    problems.extend(check(&browser, "users"));

    let ben = Browser::open_shared(link.as_str().unwrap(), ingress);
    ben.visit("/volumes/shop_data");
    ben.click("Backups");
    let (name, archive) = ben.download("//td//a[.='Download']");
    let mut archive = tar::Archive::new(&archive[..]);
    let paths = Vec::from_iter(
        archive.entries().unwrap().map(|entry| entry.unwrap().path().unwrap().into_owned()),
    );
    assert!(
        name.ends_with(".tar") && paths.iter().any(|path| path.ends_with("ä b.html")),
        "{name}: {paths:?}"
    );
    problems.extend(check(&ben, "backups"));
    ben.visit("/audit");
    ben.wait_for(&["Only admins"]);
    drop(ben);

    eventually("the trail has the download", HANG_TIMEOUT, || {
        browser.visit("/audit?user=ben");
        browser.text().contains("a download of backup")
    });
    for (name, path, text) in [
        ("audit", "/audit", "deploy 1 was recorded"),
        ("secrets", "/resources", "shop_key"),
        ("configs", "/resources/configs", "0 configs"),
        ("images", "/resources/images", "box:1"),
        ("alerts", "/resources/alerts", "webhook"),
        ("local-backups", "/volumes", "its backups may be on the same server"),
    ] {
        browser.visit(path);
        browser.wait_for(&[text]);
        problems.extend(check(&browser, name));
    }

    cluster.ctl_fails(
        1,
        &["missing in service shop_api and 1 more"],
        &["stack", "require", "shop", "--userns", "auto"],
    );
    cluster.ctl_ok(&["stack", "require", "preview", "--userns", "auto"]);
    std::fs::write(&file, "services: {web: {image: 'web:1'}}").unwrap();
    cluster.ctl_fails(
        1,
        &["requires `userns_mode: auto`"],
        &["stack", "deploy", "-c", &file, "preview"],
    );
    assert!(
        !cluster.ctl_ok(&["network", "ls"]).contains("preview"),
        "the refusal precedes every change"
    );

    cluster.lab().kill("worker-1").unwrap();
    browser.visit("/services/shop_api");
    browser.wait_for(&["Restore shop_data/1"]);
    problems.extend(check(&browser, "waits-for-data"));
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}
