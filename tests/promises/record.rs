//! Records the fixtures of a release, using that release's binaries (see `cluster_tests::released` for their location).
//! Add the release to `released::ALL`, then run once, as root:
//!
//! `CLUSTER_KEEP=VERSION cargo nextest run -p cluster-tests --test promises --run-ignored only record::`
//!
//! `record_lists` records only the compatibility lists, and `record_data_dirs` records the rest.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use cluster_lab::ExecTarget;
use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::image::TestImage;
use cluster_tests::{Cluster, install, released, until};
use serde_json::Value;

use crate::fixtures::{
    LAB, LEDGER, MANAGER, NEWER_SERVICE, RecordedOutput, ReleaseFixtures, SECOND_WORKER, WORKER,
    index_and_hash, lab_bin_dir, volume_dirs,
};
use crate::lists::{BuildArtifacts, LISTS, LineSet};

/// The machine code of the containers' only program. It prints "kept". Without arguments it then waits forever. With N
/// arguments it exits with code N - 1.
const MACHINE_CODE: &[u8] = &[
    0xb8, 1, 0, 0, 0, // mov eax, 1 (write)
    0xbf, 1, 0, 0, 0, // mov edi, 1 (stdout)
    0x48, 0x8d, 0x35, 32, 0, 0, 0, // lea rsi, [text]
    0xba, 5, 0, 0, 0, // mov edx, 5
    0x0f, 0x05, // syscall
    0x8b, 0x3c, 0x24, // mov edi, [rsp] (the program's name counts as an argument)
    0xff, 0xcf, // dec edi
    0x74, 9, // jz wait
    0xff, 0xcf, // dec edi
    0xb8, 231, 0, 0, 0, // mov eax, 231 (exit_group)
    0x0f, 0x05, // syscall
    0xb8, 34, 0, 0, 0, // wait: mov eax, 34 (pause)
    0x0f, 0x05, // syscall
    0xeb, 0xf7, // jmp wait
    b'k', b'e', b'p', b't', b'\n', // text
];

/// Wraps the machine code in an ELF file with one segment, which maps the whole file.
fn elf_executable() -> Vec<u8> {
    const BASE: u64 = 0x40_0000;
    const HEADERS: u64 = 64 + 56;
    let size = HEADERS + MACHINE_CODE.len() as u64;
    let mut file = b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0".to_vec();
    let mut put = |bytes: &[u8]| file.extend_from_slice(bytes);
    // Executable, x86-64, version 1.
    put(&[2, 0, 62, 0, 1, 0, 0, 0]);
    // Entry point, offset of the program header, no sections, no flags.
    [BASE + HEADERS, 64, 0].iter().for_each(|number| put(&number.to_le_bytes()));
    put(&[0, 0, 0, 0, 64, 0, 56, 0, 1, 0, 0, 0, 0, 0, 0, 0]);
    // A loadable, readable and executable segment.
    put(&[1, 0, 0, 0, 5, 0, 0, 0]);
    [0, BASE, BASE, size, size, 0x1000].iter().for_each(|number| put(&number.to_le_bytes()));
    put(MACHINE_CODE);
    file
}

fn layer() -> Vec<u8> {
    let program = elf_executable();
    let mut header = tar::Header::new_gnu();
    header.set_mode(0o755);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header.set_size(program.len() as u64);
    let mut layer = tar::Builder::new(Vec::new());
    layer.append_data(&mut header, "nothing", program.as_slice()).expect("the program's file");
    layer.into_inner().expect("a layer")
}

fn has_command(bin_dir: &Path, command: &str) -> bool {
    let help = Command::new(bin_dir.join("clusterctl")).args([command, "-h"]).output();
    help.expect("clusterctl runs").status.success()
}

/// Runs the release's own `clusterctl`.
struct ReleaseCli<'a> {
    cluster: &'a Cluster,
    bin_dir: &'a Path,
}

impl ReleaseCli<'_> {
    fn run_line(&self, line: &str) -> String {
        self.run(&line.split_whitespace().collect::<Vec<_>>())
    }

    fn run(&self, args: &[&str]) -> String {
        let context = self.cluster.lab().client_context_file();
        let output = self.cluster.ctl_of_build(self.bin_dir, ExecTarget::Client, &context, args);
        assert_eq!(output.code, 0, "clusterctl {args:?}: {output:?}\n{}", self.cluster.log_tails());
        output.stdout
    }

    /// Returns whether the release has networks, secrets, configs and volumes as objects.
    fn has_objects(&self) -> bool {
        has_command(self.bin_dir, "volume")
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.run_line(&format!("{line} --output json"))).expect("JSON")
    }

    fn wait_for(&self, service: &str, observed: &str, count: usize) {
        until(&format!("{count} tasks of {service} are {observed}"), SHORT_TIMEOUT, || {
            let tasks = self.json(&format!("service ps {service}"));
            let all = tasks.as_array().into_iter().flatten();
            let found = all.filter(|task| task["observed_state"] == observed).count();
            if found == count { Ok(()) } else { Err(format!("{tasks}")) }
        });
    }
}

/// Creates one object of every kind that 0.1.0 can store.
fn populate_0_1_0(ctl: &ReleaseCli<'_>) {
    let run = |line: &str| drop(ctl.run_line(line));
    run(&format!("node update {WORKER} --label-add zone=a"));
    let container = "--stop-signal KILL --env WORD=old --mount type=volume,source=data,target=/data \
                     --container-label kind=test --hostname one --workdir / --user 0:0";
    // Routes need port 80.
    let port = if has_command(ctl.bin_dir, "route") { 8080 } else { 80 };
    run(&format!(
        "service create --detach --name web --replicas 2 --publish {port}:80 --label tier=front {container} \
         --update-parallelism 0 --update-monitor 100ms --limit-memory 64M --reserve-memory 8M nothing:1"
    ));
    ctl.wait_for("web", "running", 2);
    run("service update --detach web --env-add WORD=new");
    until(
        "the update completes",
        SHORT_TIMEOUT,
        || match &ctl.json("service inspect web")["rollout"] {
            rollout if rollout["state"] == "completed" => Ok(()),
            rollout => Err(rollout.to_string()),
        },
    );
    run("service create --detach --name everywhere --mode global --stop-signal KILL \
         --constraint node.labels.zone==a nothing:1");
    run("service create --detach --name job --mode replicated-job --replicas 2 nothing:1 0");
    run("service create --detach --name broken --restart-condition none nothing:1 0 0");
    let nightly =
        ["service", "create", "--name", "nightly", "--schedule", "5 4 1 1 *", "nothing:1", "0"];
    ctl.run(&nightly);
    run(
        "service create --detach --name rich --replicas 0 --publish mode=host,published=81,target=80 \
         --health-tcp 80 --health-interval 7s --readiness-http 80/ready --startup-cmd /nothing \
         --placement-pref spread=node.labels.zone --placement-strategy bin-pack --priority 7 \
         --affinity service=web,weight=3 --anti-affinity node.labels.zone==b --on-disconnect wait \
         --max-unavailable 50% --restart-delay 3s --restart-max-attempts 4 --restart-window 1m \
         --update-order start-first --update-failure-action rollback --update-canary 1 \
         --generic-resource gpu=1 --limit-cpu 0.5 --read-only nothing:1",
    );
    ctl.wait_for("everywhere", "running", 1);
    ctl.wait_for("job", "complete", 2);
    ctl.wait_for("broken", "failed", 1);
}

/// Creates one object of every kind that was added in 0.2.0.
fn populate_0_2_0(ctl: &ReleaseCli<'_>) {
    let content = ctl.cluster.lab().dir().join("content");
    fs::write(&content, "kept\n").expect("a file");
    ctl.run_line(&format!("config create motd {}", content.display()));
    ctl.run_line(&format!("secret create password {}", content.display()));
    fs::remove_file(&content).expect("the file is removed");
    ctl.run_line("network create own");
    ctl.run_line(&format!(
        "service create --detach --name {NEWER_SERVICE} --network own,alias=other --config motd --secret password \
         --publish 53:53/udp --cap-drop ALL --ulimit nofile=64 --stop-signal KILL --env SLOT={{{{.Task.Slot}}}} \
         --mount type=volume,source=shared,target=/shared,per=all,nocopy nothing:1"
    ));
    ctl.wait_for(NEWER_SERVICE, "running", 1);
}

/// Creates one object of every kind that was added in 0.3.0. Nothing listens on the targets' port.
fn populate_0_3_0(ctl: &ReleaseCli<'_>) {
    let dir = ctl.cluster.lab().dir();
    let file = |name: &str, text: &str| {
        fs::write(dir.join(name), text).expect("a file");
        dir.join(name).display().to_string()
    };
    for user in ["anna", "revoked"] {
        ctl.run_line(&format!("context create {user} {}/{user}.json", dir.display()));
    }
    ctl.run_line("context revoke revoked");
    ctl.run_line("alert create ops --webhook http://127.0.0.1:9/hook --only stack=later");
    ctl.run_line("log-target create lines loki+http://127.0.0.1:9 --stack later");
    let queued = "services:
  first: {image: 'nothing:1', deploy: {placement: {constraints: [node.labels.open==yes]}}}
  second: {image: 'nothing:1', depends_on: {first: {condition: service_started}}}
";
    ctl.run_line(&format!("stack deploy --detach -c {} later", file("later.yml", queued)));

    // The confined manager can write only to its data directory. Paths in /var/tmp are refused because systemd cleans
    // it. That does not happen in a lab, so the directory is named through a symlink.
    let backups = ctl.cluster.lab().data_path(MANAGER).join("backups");
    ctl.run_line(&format!("cluster update --backup-to /proc/self/root{}", backups.display()));
    // Wait for the manager's backup, because a worker would create the directory as root.
    until("the state has a backup", SHORT_TIMEOUT, || match &ctl.json("cluster info")["data"] {
        data if data["state_backup_at_ms"].is_number() => Ok(()),
        data => Err(data.to_string()),
    });
    ctl.run_line(&format!(
        "service create --detach --name {LEDGER} --stop-signal KILL \
         --route ledger.internal/api,port=80,strip --docker-api view \
         --mount source={LEDGER},target=/data,size=128M,copies=2 nothing:1"
    ));
    ctl.wait_for(LEDGER, "running", 1);
    // By now, a volume or a constraint pins every task to the first worker.
    ctl.run_line(&format!("node update {SECOND_WORKER} --availability active"));
    ctl.run_line(&format!("service hook {LEDGER}"));
    ctl.run_line(&format!("cp {} {LEDGER}:/data/kept.txt", file("kept.txt", "kept\n")));
    ctl.run_line(&format!("volume backup {LEDGER}/1"));
    until("the second copy is current", 4 * SHORT_TIMEOUT, || {
        let volume = ctl.json(&format!("volume inspect {LEDGER}"));
        let is_current = volume["parts"][0]["second_copy"]["state"] == "current";
        if is_current { Ok(()) } else { Err(volume.to_string()) }
    });
}

/// Creates one object of every kind that was added in 0.4.0. The new services have no tasks.
fn populate_0_4_0(ctl: &ReleaseCli<'_>) {
    let dir = ctl.cluster.lab().dir();
    ctl.run_line(&format!(
        "user create dora {}/dora.json --role deployer --stack later --allow port=8099",
        dir.display()
    ));
    ctl.run_line(
        "alert create chat --webhook http://127.0.0.1:9/hook --format teams --only stack=later",
    );
    let create = "service create --detach --replicas 0 --name";
    ctl.run_line(&format!("{create} boxed --userns auto --runtime runc nothing:1"));
    ctl.run_line(&format!(
        "{create} wiki --route wiki.internal,port=80,forward-auth=ledger/auth nothing:1"
    ));
    ctl.run_line(&format!("{create} follower --follow 1.* 127.0.0.1:9/app:1.0"));
    until("the failed check is recorded", SHORT_TIMEOUT, || {
        let labels = &ctl.json("service inspect follower")["spec"]["labels"];
        if labels["cluster.follow.failure"].is_string() { Ok(()) } else { Err(labels.to_string()) }
    });
    ctl.run_line("service update --detach --propose kept --env-add WORD=proposed wiki");
}

fn collect_outputs(ctl: &ReleaseCli<'_>) -> BTreeMap<String, Value> {
    let mut commands: Vec<String> =
        ["cluster info", "cluster ca info", "manager ls", "node ls", "service ls"]
            .map(str::to_owned)
            .into();
    commands.push(format!("node inspect {WORKER}"));
    let mut services = vec!["web", "everywhere", "job", "broken", "nightly", "rich"];
    if ctl.has_objects() {
        services.push(NEWER_SERVICE);
        let objects = ["config inspect motd", "secret ls", "network inspect own", "volume ls"];
        commands.extend(objects.map(str::to_owned));
    }
    if has_command(ctl.bin_dir, "route") {
        services.push(LEDGER);
        let objects =
            ["route ls", "context users", "alert ls", "log-target ls", "stack inspect later"];
        commands.extend(objects.map(str::to_owned));
        commands.push(format!("volume inspect {LEDGER}"));
    }
    if has_command(ctl.bin_dir, "proposal") {
        services.extend(["boxed", "wiki", "follower"]);
        commands.extend(["user ls", "proposal ls --all"].map(str::to_owned));
    }
    for name in services {
        commands.extend(["inspect", "history", "ps"].map(|verb| format!("service {verb} {name}")));
    }
    commands.into_iter().map(|line| (line.clone(), ctl.json(&line))).collect()
}

/// Archives the directory `name` in `parent`. The archive is reproducible for the same files.
fn pack(parent: &Path, name: &str, archive: &Path) {
    let mut tar = Command::new("tar");
    tar.args(["--sort=name", "--sparse", "--numeric-owner", "--xattrs", "--xattrs-include=*"])
        .args(["--exclude=agent.log", "--use-compress-program=gzip -9n", "-cf"])
        .arg(archive);
    let status = tar.arg("-C").arg(parent).arg(name).status().expect("tar runs");
    assert!(status.success(), "{name} cannot be packed: {status}");
}

fn power_cut(cluster: &Cluster) {
    let workers = cluster.workers().into_iter().map(|(name, _)| name);
    for node in workers.chain([MANAGER.to_owned()]) {
        cluster.lab().kill(&node).expect("power-off");
    }
}

#[test]
#[ignore = "writes fixtures into the repository"]
fn record_data_dirs() {
    let (release, _, old) = requested_release();
    released::link_binaries(&lab_bin_dir(), &released::DAEMONS, &old);
    // The lab itself is run by the current `clusterctl`.
    released::link_binaries(&lab_bin_dir(), &["clusterctl"], &install::bin_dir());
    let has_routes = has_command(&old, "route");
    let cluster = Cluster::without_images(LAB, 1, 1 + usize::from(has_routes), |options| {
        options.bin_dir = lab_bin_dir();
        options.helper_binary = lab_bin_dir().join("clusterctl");
        // With a long lease, tests can inspect the restored lab before the worker is declared lost.
        options.lease = Some(Duration::from_secs(120));
    });
    let dir = cluster.lab().dir().to_owned();
    let image = dir.join("image.tar");
    TestImage::native(layer()).write_archive(&image, "nothing:1", |_| {});
    cluster.lab().load_image(&image).expect("the image loads");
    fs::remove_file(&image).expect("the archive is removed");
    let ctl = ReleaseCli { cluster: &cluster, bin_dir: &old };
    if has_routes {
        ctl.run_line(&format!("node update {SECOND_WORKER} --availability pause"));
    }
    populate_0_1_0(&ctl);
    if ctl.has_objects() {
        populate_0_2_0(&ctl);
    }
    if has_routes {
        populate_0_3_0(&ctl);
    }
    if has_command(&old, "proposal") {
        populate_0_4_0(&ctl);
    }
    for volume in volume_dirs(&dir.join(WORKER).join("data")) {
        fs::write(volume.join("kept.txt"), "kept\n").expect("a file in the volume");
    }
    let snapshot = release.file("cluster.snapshot");
    let _ = fs::remove_file(&snapshot);
    ctl.run_line(&format!("cluster snapshot save {}", snapshot.display()));
    let answers = collect_outputs(&ctl);
    power_cut(&cluster);
    pack(install::lab_base(), LAB, &release.file("lab.tar.gz"));
    let data = cluster.lab().data_path(MANAGER);
    let open = index_and_hash(&old, &data, None);

    cluster.lab().start_all().expect("the lab starts again");
    until("the manager responds", SHORT_TIMEOUT, || {
        let context = cluster.lab().client_context_file();
        let output = cluster.ctl_of_build(&old, ExecTarget::Client, &context, &["cluster", "info"]);
        if output.code == 0 { Ok(()) } else { Err(format!("{output:?}")) }
    });
    let unlock_key = ctl.run_line("cluster autolock on --quiet").trim().to_owned();
    until("the data directory is locked", SHORT_TIMEOUT, || {
        let keys = fs::read_to_string(data.join("keys.json")).map_err(|error| error.to_string())?;
        if keys.contains("locked") { Ok(()) } else { Err("still unlocked".to_owned()) }
    });
    power_cut(&cluster);
    pack(&dir.join(MANAGER), "data", &release.file("locked.tar.gz"));
    let locked = index_and_hash(&old, &data, Some(&unlock_key));
    let recorded = RecordedOutput { answers, open, locked, unlock_key };
    let text = serde_json::to_string_pretty(&recorded).expect("JSON") + "\n";
    fs::write(release.file("said.json"), text).expect("the recorded output");
}

/// Returns the release that `CLUSTER_KEEP` names, with its commit and the directory of its binaries.
fn requested_release() -> (ReleaseFixtures, &'static str, PathBuf) {
    let version = std::env::var("CLUSTER_KEEP").expect("CLUSTER_KEEP names the version");
    let bin_dir = released::release_bin_dir(&version).expect("the release's binaries");
    let release = ReleaseFixtures::named(&version);
    fs::create_dir_all(release.file("")).expect("the release's directory");
    (release, released::commit(&version), bin_dir)
}

/// Records the list lines that are new in this release, from its binaries and from the sources of its commit.
#[test]
#[ignore = "writes fixtures into the repository"]
fn record_lists() {
    let (release, commit, bin_dir) = requested_release();
    let dir = tempfile::tempdir().expect("a directory");
    let archive = dir.path().join("sources.tar");
    let checkout = fs::canonicalize(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."));
    let checkout = checkout.expect("the checkout");
    let mut git = Command::new("git");
    git.arg("-c").arg(format!("safe.directory={}", checkout.display())).current_dir(checkout);
    git.args(["archive", "--output"]).arg(&archive).arg(commit).args(BuildArtifacts::SOURCE_DIRS);
    let status = git.status().expect("git runs");
    assert!(status.success(), "the sources of {commit} cannot be read: {status}");
    released::unpack(&archive, dir.path());
    let build = BuildArtifacts::new(bin_dir, dir.path());
    for list in &LISTS {
        let path = release.file(list.file);
        let _ = fs::remove_file(&path);
        let before: LineSet =
            list.recorded().into_iter().flat_map(|(_, commands)| commands).collect();
        let new = list.compute(&build).into_iter().filter(|line| !before.contains(line));
        let text: String = new.map(|line| line + "\n").collect();
        fs::write(path, text).expect("a list");
    }
}
