//! Tests of roles, the audit trail, proposals and `mcp`, through `clusterctl` on a lab.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod job_issuer;
mod job_tokens;

use std::path::{Path, PathBuf};
use std::process::Command;

use cluster_lab::ExecTarget;
use cluster_test_programs::find_or_skip;
use cluster_tests::cluster::HANG_TIMEOUT;
use cluster_tests::data::ProcessGroupGuard;
use cluster_tests::image::load_busybox;
use cluster_tests::wait::eventually;
use cluster_tests::{Cluster, CommandOutput, install};

const IN_SHOP: &str = "--label com.docker.stack.namespace=shop";
const SHOP: &str = "services:\n  web:\n    image: web:1\n    stop_grace_period: 1s\n";

/// Options that reach beyond a stack, each with a text of its refusal.
const REACHES: [(&str, &str); 12] = [
    ("--route shop.internal", "route=shop.internal"),
    ("--publish 80:80", "port=80"),
    ("--network blog_default", "network=blog_default"),
    ("--secret blog_key", "secret=blog_key"),
    ("--mount type=volume,source=blog_data,target=/data", "volume=blog_data"),
    ("--mount type=bind,source=/etc,target=/data", "bind=/etc"),
    ("--cap-add NET_ADMIN", "cap=NET_ADMIN"),
    ("--device /dev/null", "device=/dev/null"),
    ("--priority 90", "priority=90"),
    ("--privileged", "privileged mode"),
    ("--docker-api view", "cluster.docker-api"),
    ("--security-opt seccomp=unconfined", "security option"),
];

struct TestUser<'a> {
    cluster: &'a Cluster,
    context: PathBuf,
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

impl<'a> TestUser<'a> {
    fn create(cluster: &'a Cluster, name: &str, options: &str) -> Self {
        let context = cluster.lab().dir().join(format!("{name}.json"));
        cluster.ctl_ok(&words(&format!("user create {name} {} {options}", context.display())));
        Self { cluster, context }
    }

    fn run(&self, line: &str) -> CommandOutput {
        self.cluster.ctl_with(ExecTarget::Client, &self.context, &words(line))
    }

    #[track_caller]
    fn succeeds(&self, line: &str) -> String {
        let output = self.run(line);
        assert_eq!(output.code, 0, "{line}: {output:?}");
        output.stdout
    }

    #[track_caller]
    fn is_refused(&self, line: &str, texts: &[&str]) {
        let output = self.run(line);
        assert!(
            output.code != 0 && texts.iter().all(|text| output.stderr.contains(text)),
            "{line}: {output:?}"
        );
    }
}

/// Writes a Compose file, and returns the command that deploys it.
fn deploy_command(cluster: &Cluster, stack: &str, compose: &str) -> String {
    let path = cluster.lab().dir().join(format!("{stack}.yaml"));
    std::fs::write(&path, compose).unwrap();
    format!("stack deploy -c {} {stack}", path.display())
}

fn stored_objects(cluster: &Cluster) -> Vec<String> {
    let lists = ["service ls -q", "network ls -q", "volume ls -q", "secret ls -q", "config ls -q"];
    let mut objects = Vec::from(lists.map(|line| cluster.ctl_ok(&words(line))));
    objects.push(cluster.json(&words("service inspect shop_web"))["spec"].to_string());
    objects
}

#[test]
fn deployer_cannot_reach_beyond_its_stack() {
    let cluster = Cluster::up("roles-deployer", 1, 1);
    load_busybox(cluster.lab());
    cluster.ctl_ok(&words(&deploy_command(&cluster, "blog", SHOP)));
    cluster.ctl_ok(&words("secret create blog_key /etc/passwd"));
    cluster.ctl_ok(&words("volume create blog_data"));
    let pipeline = TestUser::create(&cluster, "pipeline", "--role deployer --stack shop");
    pipeline.succeeds(&deploy_command(&cluster, "shop", SHOP));
    assert_eq!(
        pipeline.succeeds("run --rm --like shop_web --entrypoint /busybox box:1 echo done").trim(),
        "done"
    );
    eventually("the job is removed", HANG_TIMEOUT, || {
        cluster.ctl_ok(&words("service ls -q")).lines().count() == 2
    });
    assert!(!pipeline.succeeds("service ls").contains("blog"));

    let before = stored_objects(&cluster);
    for (options, reach) in REACHES {
        let create = format!(
            "service create --name shop_new {IN_SHOP} --network shop_default {options} web:1"
        );
        pipeline.is_refused(&create, &["E0210", reach]);
    }
    pipeline.is_refused(
        "service update --mount-add type=bind,source=/,target=/host shop_web",
        &["--allow-add bind=/"],
    );
    pipeline.is_refused(
        "run --like shop_web --mount type=bind,source=/,target=/host box:1",
        &["bind=/"],
    );
    pipeline.is_refused("service create --name other web:1", &["not in a stack of yours"]);
    pipeline.is_refused(&deploy_command(&cluster, "blog", SHOP), &["E0210"]);
    for line in
        ["exec blog_web true", "service rm blog_web", "service logs blog_web", "secret rm blog_key"]
    {
        pipeline.is_refused(line, &["E0102"]);
    }
    // The second service would be queued. The first one and the network need no allowance, but are not deployed either.
    let wider = format!(
        "{SHOP}    networks: [back]\n  db:\n    image: web:1\n    depends_on: [web]\n    volumes: ['/tmp:/data']\n    \
         ports: ['5432:80']\nnetworks:\n  back:\n"
    );
    let deploy = deploy_command(&cluster, "shop", &wider);
    pipeline.is_refused(
        &deploy,
        &["clusterctl user update pipeline --allow-add port=5432 --allow-add bind=/tmp"],
    );
    assert_eq!(stored_objects(&cluster), before);

    cluster.ctl_ok(&words("user update pipeline --allow-add port=5432 --allow-add bind=/tmp"));
    pipeline.succeeds(&deploy);
    // A reach that an admin has removed does not come back with a rollback.
    cluster.ctl_ok(&words("service update --cap-add SYS_ADMIN shop_web"));
    pipeline.is_refused("exec shop_db true", &["shop_web needs cap=SYS_ADMIN"]);
    cluster.ctl_ok(&words("service rollback shop_web"));
    eventually("the old task has stopped", HANG_TIMEOUT, || {
        pipeline.run("service update -d --env-add A=1 shop_db").code == 0
    });
    pipeline.is_refused("service rollback shop_web", &["cap=SYS_ADMIN"]);

    let audit = cluster.ctl_ok(&words("events --user pipeline --since 30d"));
    assert!(
        ["shop_db", "env", "route=shop.internal"].iter().all(|text| audit.contains(text)),
        "{audit}"
    );
    assert!(!audit.contains("A=1") && !audit.contains("blog_web"), "{audit}");
}

/// Workers supply these data, so the managers' own tests of other stacks' data do not cover them.
#[test]
fn logs_usage_and_backups_of_other_stacks_are_hidden() {
    let cluster = Cluster::up("roles-reads", 1, 1);
    for stack in ["shop", "blog"] {
        let compose = format!(
            "{SHOP}    x-routes: ['{stack}.test,tls=off']\n    volumes: ['data:/data']\nvolumes:\n  data:\n"
        );
        cluster.ctl_ok(&words(&deploy_command(&cluster, stack, &compose)));
    }
    let viewer = TestUser::create(&cluster, "anna", "--role viewer --stack shop");
    let usage = viewer.succeeds("top --once");
    assert!(usage.contains("shop_web") && !usage.contains("blog"), "{usage}");
    for line in
        ["service logs shop_web", "stack logs shop", "route logs shop.test", "top --once shop_web"]
    {
        let (own, other) = (viewer.run(line), viewer.run(&line.replace("shop", "blog")));
        assert!(own.code == 0 && other.code != 0 && other.stdout.is_empty(), "{own:?} {other:?}");
    }
    let task = cluster.running("blog_web").remove(0).id;
    viewer.is_refused(&format!("service logs {task}"), &["E0102"]);
    // The cluster has no backup target, but only the user's own volume gets far enough for that error.
    let [own, other] =
        ["shop", "blog"].map(|stack| viewer.run(&format!("volume backups {stack}_data")));
    assert!(!own.stderr.contains("E0102") && other.stderr.contains("E0102"), "{own:?} {other:?}");
}

#[test]
fn proposed_deploy_waits_for_the_approval_of_another_user() {
    let cluster = Cluster::up("roles-proposal", 1, 1);
    let pipeline = TestUser::create(&cluster, "pipeline", "--role proposer --stack shop");
    let operator = TestUser::create(&cluster, "anna", "--role operator");
    let compose = format!(
        "{SHOP}    x-routes: [shop.internal]\n    configs: [site]\n  api:\n    image: web:1\n    depends_on: [web]\nconfigs:\n  site:\n    content: hello\n"
    );
    let deploy = deploy_command(&cluster, "shop", &compose);
    let wait_for_proposal = |number: u32| {
        eventually("the proposal exists", HANG_TIMEOUT, || {
            operator.run(&format!("proposal show {number}")).code == 0
        })
    };
    pipeline.is_refused(&deploy, &["E0210"]);
    std::thread::scope(|scope| {
        let waiting =
            scope.spawn(|| pipeline.succeeds(&format!("{deploy} --propose first-release")));
        wait_for_proposal(1);
        assert_eq!(cluster.ctl_ok(&words("service ls -q")), "");
        pipeline.is_refused("proposal approve --yes 1", &["another user"]);
        operator.is_refused("proposal approve --yes 1", &["needs the role deployer"]);
        assert!(!operator.succeeds("proposal show 1").contains("hello"));
        assert!(cluster.ctl_ok(&words("proposal show 1")).contains("hello"));
        cluster.ctl_ok(&words("proposal approve --yes 1"));
        waiting.join().unwrap();
        assert_eq!(cluster.running("shop_api").len(), 1);

        let waiting = scope.spawn(|| pipeline.run("service scale --propose load shop_web=9"));
        wait_for_proposal(2);
        operator.succeeds("proposal reject 2");
        assert_eq!(waiting.join().unwrap().code, 1);
    });
    assert!(pipeline.run(&format!("{deploy} --dry-run")).stderr.contains("count as changed"));
    // The wait checks the port of the route, although an operator cannot run programs.
    operator.succeeds("service scale shop_web=2");
    operator.is_refused("exec shop_web true", &["E0210", "deployer"]);
    assert_eq!(pipeline.run("service restart --wait-timeout 1s --propose leak shop_web").code, 4);
    cluster.ctl_ok(&words("service update --env-add A=1 shop_web"));
    cluster.ctl_fails(1, &["out of date"], &words("proposal approve --yes 3"));
}

#[test]
fn official_mcp_client_proposes_a_rollback() {
    let python = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("tools/mcp/bin/python");
    let Some(python) = find_or_skip(python.to_str().unwrap()) else { return };
    let cluster = Cluster::without_images("roles-mcp", 1, 1, |_| {});
    load_busybox(cluster.lab());
    let script =
        "[ $MODE = old ] && exec /busybox sleep 1000; echo cannot open the database; exit 3";
    let create = words(
        "service create --name api --stop-grace-period 1s --env MODE=old --env PASSWORD=hunter2 --entrypoint /busybox box:1 sh -c",
    );
    cluster.ctl_ok(&[&create[..], &[script]].concat());
    cluster.ctl_fails(
        1,
        &["the new version of api failed"],
        &words("service update --env-add MODE=new api"),
    );
    cluster.ctl_fails(1, &["proposer"], &["mcp"]);

    let assistant = TestUser::create(&cluster, "assistant", "--role proposer");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("it/roles/mcp_client.py");
    let argv = [
        Path::new(&python),
        &script,
        &install::bin_dir().join("clusterctl"),
        Path::new("--context-file"),
        &assistant.context,
        Path::new("mcp"),
    ];
    let mut command: Command = cluster.lab().command(ExecTarget::Client, &argv).unwrap();
    let mut client = ProcessGroupGuard::spawn(&mut command).unwrap();
    eventually("the rollback is proposed", HANG_TIMEOUT, || {
        assert_eq!(client.0.try_wait().unwrap(), None);
        cluster.ctl_ok(&words("proposal ls")).contains("roll back service api")
    });
    cluster.ctl_ok(&words("proposal approve --yes 1"));
    assert!(client.0.wait().unwrap().success());
    assert!(cluster.json(&words("service inspect api"))["spec"].to_string().contains("MODE=old"));
}
