//! Opens every page as every role, and compares the buttons with the managers' decisions about the equivalent commands.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use cluster_lab::ExecTarget;
use cluster_tests::cluster::Cluster;

use super::browser::Browser;
use super::shared::enable_console;
use super::{back_up_locally, create, load_shell_image, with_script};

/// Each user has a name and the flags of `user create`. The stack `shop` has a route, which `locked` is not allowed.
const USERS: [(&str, &str); 7] = [
    ("viewer", "--role viewer"),
    ("proposer", "--role proposer"),
    ("operator", "--role operator"),
    ("limited", "--role operator --stack shop"),
    ("locked", "--role deployer --stack shop"),
    ("deployer", "--role deployer --stack shop --allow-current --allow route=new.internal"),
    ("admin", "--role admin"),
];

const PAGES: &str = "/ /services /services/shop_api /services/shop_api/revisions /services/shop_api/events \
    /services/shop_api/settings /services/shop_api/logs /services/shop_slow /services/shop_canary \
    /services/shop_web /services/shop_web/settings /stacks/shop \
    /stacks/shop/source /routes /volumes /volumes/shop_data /volumes/shop_data/backups/1 /nodes /nodes/worker-1 \
    /nodes/worker-2 /events /proposals /proposals/1 /resources /resources/configs /resources/images /resources/alerts /users \
    /audit /find /tasks/TASK";

/// Each row has a part of the address of a button, and the command that does the same. Where possible, the command has no
/// effect, or fails for another reason than rights.
const ACTIONS: [(&str, &str); 33] = [
    ("do=scale", "service scale --detach shop_web=2"),
    ("do=restart", "service restart --detach shop_web"),
    ("do=rollback", "service rollback --detach shop_web"),
    ("do=resume&", "service update --detach --resume shop_api"),
    ("do=pause&", "service update --detach --pause shop_slow"),
    ("do=promote", "service promote --detach shop_canary"),
    ("do=deploy", "service update --detach --no-resolve-image --image web:USER shop_web"),
    ("do=set-variable", "service update --detach --env-add NAME=USER shop_web"),
    ("do=remove-variable", "service update --detach --env-rm OF_USER shop_web"),
    ("do=set-limits", "service update --detach --limit-memory NUMBER00M shop_web"),
    ("do=add-domain", "service update --detach --route-add new.internal/USER shop_web"),
    ("do=remove-domain", "service update --detach --route-rm shop.internal/USER shop_web"),
    ("do=remove&", "service rm shop_USER"),
    ("do=pause-host&target=shop", "route pause shop.internal"),
    ("do=pause-host&target=console", "route pause console.team.internal"),
    ("do=resume-host", "route resume paused.internal"),
    ("do=undrain", "node undrain worker-2"),
    ("do=drain", "node drain --detach worker-2"),
    ("do=protect", "volume update --yes --detach --backup-every NUMBERh shop_data"),
    ("do=backup", "volume backup --detach shop_data/1"),
    ("do=move", "volume move --detach shop_data/1 worker-2"),
    ("do=restore", "volume restore --yes --detach --as copy_USER shop_data/1"),
    ("do=require", "stack require shop --runtime any"),
    ("do=extend-branch", "stack extend shop --branch kept"),
    ("do=remove-branch", "stack rm shop --branch USER"),
    ("do=invite", "user invite spare_USER --role viewer"),
    ("do=sign-out-user", "user update guest --sign-out"),
    ("do=remove-user", "user rm spare_USER"),
    ("do=reject", "proposal reject NUMBER"),
    ("/shell/", "exec shop_api id"),
    ("/files/", "cp shop_api:/etc/passwd -"),
    ("/source", "stack source shop"),
    ("/users", "user ls"),
];
/// The managers' rule for a download of a backup is that of `cp`, and no command makes this request.
const DOWNLOAD: &str = "/download?id=";

const FIND_LINKS: &str = "return Promise.all(PAGES.map(async (path) => {
    const response = await fetch(location.pathname + path);
    const page = new DOMParser().parseFromString(await response.text(), 'text/html');
    const failure = [...page.querySelectorAll('h2')].find((heading) => heading.textContent.startsWith('Failed to read'));
    if (!response.ok || failure) return [`failed ${path}: ${failure?.parentNode.textContent}`];
    return [...page.querySelectorAll('a')].map((link) => (link.text.startsWith('Propose to') ? 'propose ' : 'direct ') + link.getAttribute('href'));
})).then((pages) => pages.flat())";

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// Deploys a shop with a paused, a running and a canary update, a backup, a drained node, and one proposal and one spare service for each user.
fn prepare(cluster: &Cluster) {
    let run = |line: &str| cluster.ctl_ok(&words(line));
    load_shell_image(cluster);
    run("node drain worker-2");
    let for_each_user = |text: &str| USERS.map(|(name, _)| text.replace("USER", name)).join(", ");
    let compose = format!(
        "services: {{web: {{image: 'web:1', stop_grace_period: 1s, environment: [{}], x-routes: [shop.internal, paused.internal, {}], volumes: ['data:/data']}}, {}}}\nvolumes: {{data: }}\n\
         x-branches: {{domain: preview.internal, max: 8}}",
        for_each_user("OF_USER=1"),
        for_each_user("shop.internal/USER"),
        for_each_user("USER: {image: 'web:1', deploy: {replicas: 0}}"),
    );
    let file = cluster.lab().dir().join("shop.yaml");
    std::fs::write(&file, compose).unwrap();
    run(&format!("stack deploy -c {} shop", file.display()));
    std::fs::write(&file, "services: {web: {image: 'web:1', deploy: {replicas: 0}}}").unwrap();
    for branch in USERS.map(|(name, _)| name).iter().chain(&["kept"]) {
        run(&format!("stack deploy -c {} shop --branch {branch}", file.display()));
    }
    let options = "--label com.docker.stack.namespace=shop --replicas 2 --env MODE=old";
    create(
        cluster,
        "shop_api",
        options,
        &with_script("[ $MODE = old ] && exec sleep 1000; exit 3"),
    );
    cluster.ctl_fails(1, &["failed"], &words("service update --env-add MODE=new shop_api"));
    for (name, option) in [("shop_slow", "--update-delay 1h"), ("shop_canary", "--update-canary 1")]
    {
        create(cluster, name, &format!("{options} {option}"), &with_script("exec sleep 1000"));
        run(&format!("service update --detach --env-add MODE=new {name}"));
    }
    back_up_locally(cluster, "shop_data");
    run("route pause paused.internal");
    enable_console(cluster);
    run("user invite guest --role viewer");
    for _ in USERS {
        run("service scale --detach --propose more shop_api=3");
    }
}

/// Returns a copy of a context with the lab's loopback addresses, because the console runs outside the lab's network.
fn context_for_host(cluster: &Cluster, file: &Path) -> PathBuf {
    let read = |path: &Path| -> serde_json::Value {
        serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
    };
    let (mut context, copy) = (read(file), file.with_extension("host.json"));
    context["managers"] = read(&cluster.lab().context_file())["managers"].clone();
    context["learned"] = serde_json::json!([]);
    std::fs::write(&copy, context.to_string()).unwrap();
    copy
}

#[test]
fn each_role_is_offered_exactly_the_actions_that_it_may_do() {
    let cluster = Cluster::up("console-roles", 1, 3);
    prepare(&cluster);
    let context_of = |name: &str| -> PathBuf { cluster.lab().dir().join(format!("{name}.json")) };
    let pages = PAGES.replace("TASK", &cluster.running("shop_web")[0].id);
    let script = FIND_LINKS.replace("PAGES", &serde_json::json!(words(&pages)).to_string());
    let links = USERS.map(|(name, flags)| {
        cluster
            .ctl_ok(&words(&format!("user create {name} {} {flags}", context_of(name).display())));
        let browser = Browser::open_as(&context_for_host(&cluster, &context_of(name)));
        browser.wait_for(&["The update of shop_api is paused", "shop_canary"]);
        let read = || {
            let links: BTreeSet<String> = serde_json::from_value(browser.run(&script)).unwrap();
            // On a busy machine, the request for a region may time out.
            let failure = links.iter().find(|link| link.starts_with("failed")).cloned();
            failure.map_or(Ok(links), Err)
        };
        cluster_tests::wait::until(
            "all pages are complete",
            cluster_tests::cluster::HANG_TIMEOUT,
            read,
        )
        .0
    });

    let mut mismatches = Vec::new();
    for (number, ((name, _), links)) in (1..).zip(USERS.iter().zip(&links)) {
        let is_offered = |way: &str, marker: &str| {
            links.iter().any(|link| link.starts_with(way) && link.contains(marker))
        };
        let untested =
            links.iter().filter(|link| link.contains("do=") && !link.contains("do=approve"));
        let untested =
            untested.filter(|link| ACTIONS.iter().all(|(marker, _)| !link.contains(marker)));
        mismatches
            .extend(untested.map(|link| format!("{name}: no row of the table covers {link}")));
        assert_eq!(is_offered("direct", DOWNLOAD), is_offered("direct", "/files/"), "{name}");
        for (marker, command) in ACTIONS {
            let command = command.replace("USER", name).replace("NUMBER", &number.to_string());
            let run = |flags: &str| {
                let output = cluster.ctl_with(
                    ExecTarget::Client,
                    &context_of(name),
                    &words(&format!("{command} {flags}")),
                );
                // A host outside the user's stacks is not found, and a command without `--propose` ends with a usage error.
                let is_hidden = marker.contains("-host") && output.stderr.contains("E0102");
                (output.code != 2 && !is_hidden && !output.stderr.contains("E0210"), output)
            };
            let (is_allowed, mut output) = run("");
            let mut can_propose = false;
            if !is_allowed && marker.starts_with("do=") {
                let detach = if command.contains("--detach") { "" } else { "--detach" };
                (can_propose, output) = run(&format!("--propose because {detach}"));
            }
            let offered = (is_offered("direct", marker), is_offered("propose", marker));
            if offered != (is_allowed, can_propose) {
                mismatches.push(format!(
                    "{name}: `{command}` is offered as {offered:?}, but: {output:?}"
                ));
            }
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}
