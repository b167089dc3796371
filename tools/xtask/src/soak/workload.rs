//! The services of a soak, and the operations that users repeat on them.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result, ensure};
use cluster_registries::{ImageCatalog, MockRegistry, RegistrySockets};
use cluster_tests::data::SftpServer;
use cluster_tests::image::{TestImage, load_busybox};

use super::LAB_NAME;
use crate::buildah::Buildah;
use crate::cluster::LabCluster;
use crate::image;

/// The address of the registry, on the lab's client.
pub const REGISTRY: &str = "10.77.0.2:5000";
const SITE_COMPOSE: &str = "services:
  web:
    build: .
    x-routes: [site.test]
    ports: ['8080:80']
    deploy: {replicas: 2}
";
const SITE_DOCKERFILE: &str =
    "FROM scratch\nADD web.tar /\nCOPY release /\nEXPOSE 80\nENTRYPOINT [\"/web\"]\n";
/// The audit trail and the event history keep 20,000 events each. Until they are full, they look like a leak.
const FILLER_ROUNDS: u32 = 50;
const FILLER_OBJECTS: u32 = 200;

pub struct Workload {
    /// The name of its operations, in the plural.
    pub name: &'static str,
    pub period_s: u64,
    /// The second argument counts the runs, from 1.
    pub operation: fn(&SoakCluster<'_>, u32) -> Result<()>,
}

const fn every(
    period_s: u64,
    name: &'static str,
    operation: fn(&SoakCluster<'_>, u32) -> Result<()>,
) -> Workload {
    Workload { name, period_s, operation }
}

pub static WORKLOADS: [Workload; 9] = [
    every(20, "deploys of a new image", |soak, run| soak.deploy(run)),
    every(30, "releases of a followed tag", |soak, run| soak.push_release(run)),
    every(2, "jobs", |soak, run| soak.run_job(run)),
    every(1, "bursts of requests", |soak, run| soak.send_requests(run)),
    every(30, "visits to a sleeping service", |soak, run| {
        soak.get(run, "sleepy.test", "/", &[]).map(drop)
    }),
    every(10, "reads of logs", |soak, _| soak.read_logs()),
    every(5, "commands in a task", |soak, _| soak.ctl("exec counter /web check").map(drop)),
    every(20, "console sessions", |soak, run| soak.visit_console(run)),
    every(5, "listings of tasks", |soak, _| soak.record_tasks()),
];

/// Replaces all events of the histories every quarter of an hour. Until that has happened once, the leader's heap grows, and the
/// other workloads would take hours.
pub static HISTORY_TURNOVER: Workload =
    every(20, "stacks with many configs", |soak, run| soak.fill_histories(FILLER_ROUNDS + run));

pub struct SoakCluster<'a> {
    pub cluster: &'a LabCluster,
    /// The directory with the files of the users.
    dir: PathBuf,
    web_archive: Vec<u8>,
    builder: Buildah,
    registry: MockRegistry,
    _backup_server: SftpServer,
    /// The id of each task that was seen, and the name of each job.
    tasks: Mutex<BTreeSet<String>>,
    last_release: AtomicU32,
}

impl<'a> SoakCluster<'a> {
    /// Starts the servers beside the cluster, shortens its periods, and creates its services.
    pub fn create(cluster: &'a LabCluster) -> Result<Self> {
        let (lab, dir) = (&cluster.lab, cluster.lab.dir().join("users"));
        fs::create_dir_all(dir.join("site"))
            .with_context(|| format!("creating {}", dir.display()))?;
        let archive = image::build()?;
        lab.load_image(&archive)?;
        load_busybox(lab);
        let address: SocketAddr = REGISTRY.parse()?;
        let sockets = lab.in_netns("client", move || RegistrySockets::bind(address))??;
        let backup_server = SftpServer::start(lab);
        let (target, credentials) =
            (backup_server.target.clone(), backup_server.credentials.clone());
        let soak = Self {
            cluster,
            web_archive: fs::read(&archive).context("reading the demo image")?,
            builder: Buildah::create_in(&dir)?,
            registry: MockRegistry::serve("distribution2", ImageCatalog::default(), sockets),
            _backup_server: backup_server,
            tasks: Mutex::default(),
            last_release: AtomicU32::new(0),
            dir,
        };
        soak.push_release(0)?;
        soak.write("site/compose.yaml", SITE_COMPOSE)?;
        soak.write("site/Dockerfile", SITE_DOCKERFILE)?;
        soak.write("site/web.tar", TestImage::from_web_archive(&soak.web_archive, 80, &[]).layer)?;
        for command in [
            &format!("secret create backup-keys {}", soak.write("backup-keys", credentials)?),
            &format!(
                "cluster update --backup-to {target} --backup-credentials backup-keys --console console.test"
            ),
            "cluster update --cert-validity 2m --snapshot-every 30s --snapshot-keep 2",
            "service create --name counter --route counter.test --env COUNT_FILE=/data/count --health-http 80/health \
             --health-interval 2s --mount source=counter,target=/data,size=128M,copies=2,backup-every=1m,backup-keep=2 web:1",
            "service create --name crashing --detach --restart-delay 2s --env CRASH_AFTER_MS=300 web:1",
            "service create --name sleepy --route sleepy.test --replicas 0..1 --sleep-after 10s web:1",
            &format!(
                "service create --name follower --route follower.test --follow tag --follow-schedule 5s {REGISTRY}/web:stable"
            ),
        ] {
            soak.ctl(command)?;
        }
        let create = |options: &str, last: &[&str]| {
            cluster.ctl(
                &["service", "create"]
                    .into_iter()
                    .chain(options.split(' '))
                    .chain(last.iter().copied())
                    .collect::<Vec<_>>(),
            )
        };
        create("--name scheduled --env EXIT_AFTER_MS=100 --schedule", &["* * * * *", "web:1"])?;
        create(
            "--name chatty --log-opt max-size=100k --log-opt max-file=2 --entrypoint /busybox box:1 sh -c",
            &["while /busybox sleep 1; do /busybox seq 200; done"],
        )?;
        (0..FILLER_ROUNDS).try_for_each(|round| soak.fill_histories(round))?;
        soak.deploy(0)?;
        soak.write("ca.pem", soak.ctl("route ca")?)?;
        Ok(soak)
    }

    /// Checks that the work which no operation waits for has not stopped.
    pub fn check_background_work(&self) -> Result<()> {
        let part = &self.cluster.ctl_json(&["volume", "inspect", "counter"])?["parts"][0];
        ensure!(
            part["second_copy"]["state"] == "current",
            "the second copy is not current: {part}"
        );
        ensure!(
            part["backup"]["last"].is_object() && part["backup"]["overdue"] == false,
            "the backups have stopped: {part}"
        );
        let data = &self.cluster.ctl_json(&["cluster", "info"])?["data"];
        ensure!(
            data["state_backup_at_ms"].is_number() && data["state_backup_error"] == "",
            "the state has no backup: {data}"
        );
        let version: u32 = self.get(0, "follower.test", "/version", &[])?.trim().parse()?;
        ensure!(
            version + 2 >= self.last_release.load(Ordering::Relaxed),
            "the follower is still at release {version}"
        );
        let services = self.ctl("service ls")?;
        let count = |prefix: &str| services.matches(prefix).count();
        ensure!(
            count(" job-") < 20 && (1..6).contains(&count(" scheduled-")),
            "jobs are missing or were not removed:\n{services}"
        );
        Ok(())
    }

    pub fn task_count(&self) -> usize {
        self.tasks.lock().map_or(0, |tasks| tasks.len())
    }

    fn add_tasks(&self, ids: impl IntoIterator<Item = String>) {
        if let Ok(mut tasks) = self.tasks.lock() {
            tasks.extend(ids);
        }
    }

    fn record_tasks(&self) -> Result<()> {
        for service in ["crashing", "site_web", "follower", "sleepy"] {
            let tasks = self.cluster.ctl_json(&["service", "ps", service])?;
            self.add_tasks(
                tasks.as_array().into_iter().flatten().map(|task| task["id"].to_string()),
            );
        }
        Ok(())
    }

    fn deploy(&self, run: u32) -> Result<()> {
        self.write("site/release", run.to_string().repeat(10_000))?;
        let builder = format!("CLUSTERCTL_BUILDER={}", self.builder.program.display());
        let (ctl, file) = (self.cluster.ctl.to_string_lossy(), self.path("site/compose.yaml"));
        self.run(&["env", &builder, &ctl, "stack", "deploy", "--compose-file", &file, "site"])?;
        self.builder.run(&["rmi", "--all"]).map(drop)
    }

    fn push_release(&self, run: u32) -> Result<()> {
        self.last_release.store(run, Ordering::Relaxed);
        let image =
            TestImage::from_web_archive(&self.web_archive, 80, &[&format!("WEB_VERSION={run}")]);
        self.registry.add_image(
            "web:stable",
            &image.manifest,
            [image.config.as_slice(), &image.layer],
        );
        Ok(())
    }

    fn run_job(&self, run: u32) -> Result<()> {
        self.ctl(&format!(
            "service create --name job-{run} --mode replicated-job --ttl-after-finished 10s --env EXIT_AFTER_MS=100 web:1"
        ))?;
        self.add_tasks([format!("job-{run}")]);
        Ok(())
    }

    fn send_requests(&self, run: u32) -> Result<()> {
        self.get(run, "site.test", "/?request=[1-20]", &[])?;
        self.get(run, "counter.test", "/count", &[])?;
        self.run(&[
            "curl",
            "--silent",
            "--show-error",
            "--fail",
            "--max-time",
            "30",
            "--noproxy",
            "*",
            &format!("http://{}:8080/", worker(run)),
        ])
        .map(drop)
    }

    fn read_logs(&self) -> Result<()> {
        ensure!(
            self.ctl("service logs --tail 50 chatty")?.contains("200"),
            "the last lines are missing"
        );
        self.ctl("service logs crashing")?;
        self.ctl("top")?;
        // The reader goes away without a goodbye, as it does when a laptop is closed.
        let follow = [
            "timeout",
            "--signal=KILL",
            "3",
            &self.cluster.ctl.to_string_lossy(),
            "service",
            "logs",
            "--follow",
            "chatty",
        ];
        ensure!(
            !self.cluster.lab.exec_output("client", &follow)?.stdout.is_empty(),
            "no line was followed"
        );
        Ok(())
    }

    fn visit_console(&self, run: u32) -> Result<()> {
        let link = self.ctl(&format!("user invite visitor-{run} --role viewer"))?;
        let (_, key) = link.trim().split_once('#').context("the invitation link has no key")?;
        let (key, cookies) = (format!("key={key}"), self.path("cookies"));
        let sign_in = [
            "--header",
            "Origin: https://console.test",
            "--data-urlencode",
            &key,
            "--cookie-jar",
            &cookies,
        ];
        self.get(run, "console.test", "/sign-in", &sign_in)?;
        for page in ["", "/events", "/nodes/worker-1", "/services/site_web"] {
            let text = self.get(
                run,
                "console.test",
                &format!("/c/{LAB_NAME}{page}"),
                &["--cookie", &cookies],
            )?;
            ensure!(text.contains("</html>"), "the page {page} is incomplete: {text}");
        }
        self.ctl(&format!("user rm visitor-{run}")).map(drop)
    }

    /// Creates and removes many configs, which is the quickest way to cause events.
    fn fill_histories(&self, run: u32) -> Result<()> {
        let names: Vec<String> =
            (0..FILLER_OBJECTS).map(|index| format!("filler-{run}-{index}")).collect();
        let configs: String =
            names.iter().map(|name| format!("  {name}: {{content: x}}\n")).collect();
        let compose = format!(
            "services:\n  idle: {{image: 'web:1', deploy: {{replicas: 0}}, configs: [{}]}}\nconfigs:\n{configs}",
            names.join(", ")
        );
        self.ctl(&format!(
            "stack deploy --compose-file {} filler",
            self.write("filler.yaml", compose)?
        ))?;
        self.ctl("stack rm filler").map(drop)
    }

    /// Requests a path of a route, through the worker whose turn it is.
    fn get(&self, run: u32, host: &str, path: &str, options: &[&str]) -> Result<String> {
        let (ca, target, url) =
            (self.path("ca.pem"), format!("::{}:", worker(run)), format!("https://{host}{path}"));
        let curl = [
            "curl",
            "--silent",
            "--show-error",
            "--fail",
            "--fail-early",
            "--max-time",
            "30",
            "--noproxy",
            "*",
        ];
        self.run(&[&curl[..], &["--cacert", &ca, "--connect-to", &target, &url], options].concat())
    }

    fn ctl(&self, line: &str) -> Result<String> {
        self.cluster.ctl(&line.split_whitespace().collect::<Vec<_>>())
    }

    /// Runs a program on the lab's client, and returns its standard output.
    fn run(&self, argv: &[&str]) -> Result<String> {
        let output = self.cluster.lab.exec_output("client", argv)?;
        ensure!(
            output.status.success(),
            "{}: {}",
            argv.join(" "),
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn path(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }

    /// Writes a file of the users, and returns its path.
    fn write(&self, name: &str, content: impl AsRef<[u8]>) -> Result<String> {
        let path = self.path(name);
        fs::write(&path, content).with_context(|| format!("writing {path}"))?;
        Ok(path)
    }
}

fn worker(run: u32) -> String {
    format!("worker-{}", run % 3 + 1)
}
