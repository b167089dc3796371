//! Makes what is kept of a release, with its own programs (`cluster_tests::released` says where they are
//! found). Add the release to `released::ALL`, then run once, as root:
//!
//! `CLUSTER_KEEP=VERSION cargo nextest run -p cluster-tests --test promises --run-ignored only keep`
//!
//! `keep_lists` makes the lists alone, `keep_folders` the rest.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use cluster_lab::Place;
use cluster_tests::cluster::SOON;
use cluster_tests::image::Image;
use cluster_tests::{Cluster, install, released, until};
use serde_json::Value;

use crate::kept::{
    LAB, LEDGER, MANAGER, NEWER, Release, SECOND_WORKER, Said, WORKER, programs, standing,
    volume_folders,
};
use crate::lists::{LISTS, Lines, Source};

/// The only program of the containers. It writes "kept" and waits for ever; with arguments it ends, with as
/// many less one for its exit code.
const PROGRAM: &[u8] = &[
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

/// The program with the headers of an ELF file: one segment, loaded as it lies there.
fn executable() -> Vec<u8> {
    const BASE: u64 = 0x40_0000;
    const HEADERS: u64 = 64 + 56;
    let size = HEADERS + PROGRAM.len() as u64;
    let mut file = b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0".to_vec();
    let mut put = |bytes: &[u8]| file.extend_from_slice(bytes);
    // Executable, x86-64, version 1.
    put(&[2, 0, 62, 0, 1, 0, 0, 0]);
    // Entry, place of the program header, no sections, no flags.
    [BASE + HEADERS, 64, 0].iter().for_each(|number| put(&number.to_le_bytes()));
    put(&[0, 0, 0, 0, 64, 0, 56, 0, 1, 0, 0, 0, 0, 0, 0, 0]);
    // Loaded, readable and executable.
    put(&[1, 0, 0, 0, 5, 0, 0, 0]);
    [0, BASE, BASE, size, size, 0x1000].iter().for_each(|number| put(&number.to_le_bytes()));
    put(PROGRAM);
    file
}

fn layer() -> Vec<u8> {
    let program = executable();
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

fn has_command(programs: &Path, command: &str) -> bool {
    let help = Command::new(programs.join("clusterctl")).args([command, "-h"]).output();
    help.expect("clusterctl runs").status.success()
}

/// The release's own `clusterctl`.
struct Ctl<'a> {
    cluster: &'a Cluster,
    programs: &'a Path,
}

impl Ctl<'_> {
    fn good(&self, line: &str) -> String {
        self.run(&line.split_whitespace().collect::<Vec<_>>())
    }

    fn run(&self, words: &[&str]) -> String {
        let context = self.cluster.lab().client_context_file();
        let ran = self.cluster.ctl_of(self.programs, Place::Client, &context, words);
        assert_eq!(ran.code, 0, "clusterctl {words:?}: {ran:?}\n{}", self.cluster.story());
        ran.stdout
    }

    /// The release has networks, secrets, configs and volumes as objects.
    fn has_objects(&self) -> bool {
        has_command(self.programs, "volume")
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.good(&format!("{line} --output json"))).expect("JSON")
    }

    fn wait_for(&self, service: &str, observed: &str, count: usize) {
        until(&format!("{count} tasks of {service} are {observed}"), SOON, || {
            let tasks = self.json(&format!("service ps {service}"));
            let all = tasks.as_array().into_iter().flatten();
            let found = all.filter(|task| task["observed_state"] == observed).count();
            if found == count { Ok(()) } else { Err(format!("{tasks}")) }
        });
    }
}

/// One of everything that a release can store.
fn fill(ctl: &Ctl<'_>) {
    let run = |line: &str| drop(ctl.good(line));
    run(&format!("node update {WORKER} --label-add zone=a"));
    let container = "--stop-signal KILL --env WORD=old --mount type=volume,source=data,target=/data \
                     --container-label kind=test --hostname one --workdir / --user 0:0";
    // Routes need port 80.
    let port = if has_command(ctl.programs, "route") { 8080 } else { 80 };
    run(&format!(
        "service create --detach --name web --replicas 2 --publish {port}:80 --label tier=front {container} \
         --update-parallelism 0 --update-monitor 100ms --limit-memory 64M --reserve-memory 8M nothing:1"
    ));
    ctl.wait_for("web", "running", 2);
    run("service update --detach web --env-add WORD=new");
    until("the update ends", SOON, || match &ctl.json("service inspect web")["rollout"] {
        rollout if rollout["state"] == "completed" => Ok(()),
        rollout => Err(rollout.to_string()),
    });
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

/// One of everything that came after 0.1.0.
fn fill_newer(ctl: &Ctl<'_>) {
    let content = ctl.cluster.lab().folder().join("content");
    fs::write(&content, "kept\n").expect("a file");
    ctl.good(&format!("config create motd {}", content.display()));
    ctl.good(&format!("secret create password {}", content.display()));
    fs::remove_file(&content).expect("the file goes away");
    ctl.good("network create own");
    ctl.good(&format!(
        "service create --detach --name {NEWER} --network own,alias=other --config motd --secret password \
         --publish 53:53/udp --cap-drop ALL --ulimit nofile=64 --stop-signal KILL --env SLOT={{{{.Task.Slot}}}} \
         --mount type=volume,source=shared,target=/shared,per=all,nocopy nothing:1"
    ));
    ctl.wait_for(NEWER, "running", 1);
}

/// One of everything that came with 0.3.0. Nothing listens on the targets' port.
fn fill_0_3_0(ctl: &Ctl<'_>) {
    let folder = ctl.cluster.lab().folder();
    let file = |name: &str, text: &str| {
        fs::write(folder.join(name), text).expect("a file");
        folder.join(name).display().to_string()
    };
    for user in ["anna", "revoked"] {
        ctl.good(&format!("context create {user} {}/{user}.json", folder.display()));
    }
    ctl.good("context revoke revoked");
    ctl.good("alert create ops --webhook http://127.0.0.1:9/hook --only stack=later");
    ctl.good("log-target create lines loki+http://127.0.0.1:9 --stack later");
    let queued = "services:
  first: {image: 'nothing:1', deploy: {placement: {constraints: [node.labels.open==yes]}}}
  second: {image: 'nothing:1', depends_on: {first: {condition: service_started}}}
";
    ctl.good(&format!("stack deploy --detach -c {} later", file("later.yml", queued)));

    // The only directory to which the confined manager can write. Paths in /var/tmp are refused because systemd
    // empties it, which does not happen in a lab, so the directory is named through a link.
    let backups = ctl.cluster.lab().data_path(MANAGER).join("backups");
    ctl.good(&format!("cluster update --backup-to /proc/self/root{}", backups.display()));
    // If a worker came first, it would create the directory as root.
    until("the state has a backup", SOON, || match &ctl.json("cluster info")["data"] {
        data if data["state_backup_at_ms"].is_number() => Ok(()),
        data => Err(data.to_string()),
    });
    ctl.good(&format!(
        "service create --detach --name {LEDGER} --stop-signal KILL \
         --route ledger.internal/api,port=80,strip --docker-api view \
         --mount source={LEDGER},target=/data,size=128M,copies=2 nothing:1"
    ));
    ctl.wait_for(LEDGER, "running", 1);
    // By now a volume or a constraint ties every task to the first worker.
    ctl.good(&format!("node update {SECOND_WORKER} --availability active"));
    ctl.good(&format!("service hook {LEDGER}"));
    ctl.good(&format!("cp {} {LEDGER}:/data/kept.txt", file("kept.txt", "kept\n")));
    ctl.good(&format!("volume backup {LEDGER}/1"));
    until("the second copy is current", 4 * SOON, || {
        let volume = ctl.json(&format!("volume inspect {LEDGER}"));
        let is_current = volume["parts"][0]["second_copy"]["state"] == "current";
        if is_current { Ok(()) } else { Err(volume.to_string()) }
    });
}

fn answers(ctl: &Ctl<'_>) -> BTreeMap<String, Value> {
    let mut lines: Vec<String> =
        ["cluster info", "cluster ca info", "manager ls", "node ls", "service ls"]
            .map(str::to_owned)
            .into();
    lines.push(format!("node inspect {WORKER}"));
    let mut services = vec!["web", "everywhere", "job", "broken", "nightly", "rich"];
    if ctl.has_objects() {
        services.push(NEWER);
        let objects = ["config inspect motd", "secret ls", "network inspect own", "volume ls"];
        lines.extend(objects.map(str::to_owned));
    }
    if has_command(ctl.programs, "route") {
        services.push(LEDGER);
        let objects =
            ["route ls", "context users", "alert ls", "log-target ls", "stack inspect later"];
        lines.extend(objects.map(str::to_owned));
        lines.push(format!("volume inspect {LEDGER}"));
    }
    for name in services {
        lines.extend(["inspect", "history", "ps"].map(|verb| format!("service {verb} {name}")));
    }
    lines.into_iter().map(|line| (line.clone(), ctl.json(&line))).collect()
}

/// Packs a folder below `place`, the same each time for the same files.
fn pack(place: &Path, folder: &str, archive: &Path) {
    let mut tar = Command::new("tar");
    tar.args(["--sort=name", "--sparse", "--numeric-owner", "--xattrs", "--xattrs-include=*"])
        .args(["--exclude=agent.log", "--use-compress-program=gzip -9n", "-cf"])
        .arg(archive);
    let status = tar.arg("-C").arg(place).arg(folder).status().expect("tar runs");
    assert!(status.success(), "{folder} cannot be packed: {status}");
}

fn power_cut(cluster: &Cluster) {
    let workers = cluster.workers().into_iter().map(|(name, _)| name);
    for node in workers.chain([MANAGER.to_owned()]) {
        cluster.lab().kill(&node).expect("the power goes");
    }
}

#[test]
#[ignore = "makes files of the repository"]
fn keep_folders() {
    let (release, _, old) = asked_for();
    released::link(&programs(), &released::DAEMONS, &old);
    // The lab's own machinery is today's.
    released::link(&programs(), &["clusterctl"], &install::bin_dir());
    let has_routes = has_command(&old, "route");
    let cluster = Cluster::bare(LAB, 1, 1 + usize::from(has_routes), |options| {
        options.bin_dir = programs();
        options.helper = programs().join("clusterctl");
        // Whoever opens the folder looks at it before the worker counts as lost.
        options.lease = Some(Duration::from_secs(120));
    });
    let folder = cluster.lab().folder().to_owned();
    let image = folder.join("image.tar");
    Image::native(layer()).archive(&image, "nothing:1", |_| {});
    cluster.lab().load_image(&image).expect("the image loads");
    fs::remove_file(&image).expect("the archive goes away");
    let ctl = Ctl { cluster: &cluster, programs: &old };
    if has_routes {
        ctl.good(&format!("node update {SECOND_WORKER} --availability pause"));
    }
    fill(&ctl);
    if ctl.has_objects() {
        fill_newer(&ctl);
    }
    if has_routes {
        fill_0_3_0(&ctl);
    }
    for volume in volume_folders(&folder.join(WORKER).join("data")) {
        fs::write(volume.join("kept.txt"), "kept\n").expect("a file in the volume");
    }
    let snapshot = release.file("cluster.snapshot");
    let _ = fs::remove_file(&snapshot);
    ctl.good(&format!("cluster snapshot save {}", snapshot.display()));
    let answers = answers(&ctl);
    power_cut(&cluster);
    pack(install::lab_base(), LAB, &release.file("lab.tar.gz"));
    let data = cluster.lab().data_path(MANAGER);
    let open = standing(&old, &data, None);

    cluster.lab().start_all().expect("the lab starts again");
    until("the manager answers", SOON, || {
        let context = cluster.lab().client_context_file();
        let ran = cluster.ctl_of(&old, Place::Client, &context, &["cluster", "info"]);
        if ran.code == 0 { Ok(()) } else { Err(format!("{ran:?}")) }
    });
    let unlock_key = ctl.good("cluster autolock on --quiet").trim().to_owned();
    until("the folder is locked", SOON, || {
        let keys = fs::read_to_string(data.join("keys.json")).map_err(|error| error.to_string())?;
        if keys.contains("locked") { Ok(()) } else { Err("it is open".to_owned()) }
    });
    power_cut(&cluster);
    pack(&folder.join(MANAGER), "data", &release.file("locked.tar.gz"));
    let locked = standing(&old, &data, Some(&unlock_key));
    let said = Said { answers, open, locked, unlock_key };
    let text = serde_json::to_string_pretty(&said).expect("JSON") + "\n";
    fs::write(release.file("said.json"), text).expect("what the release said");
}

/// The release, its commit and its programs.
fn asked_for() -> (Release, &'static str, PathBuf) {
    let version = std::env::var("CLUSTER_KEEP").expect("CLUSTER_KEEP names the version");
    let programs = released::programs(&version).expect("the release's programs");
    let release = Release::named(&version);
    fs::create_dir_all(release.file("")).expect("the release's folder");
    (release, released::commit(&version), programs)
}

/// What the release offers and none before it did: from its programs, and from its commit.
#[test]
#[ignore = "makes files of the repository"]
fn keep_lists() {
    let (release, commit, programs) = asked_for();
    let folder = tempfile::tempdir().expect("a folder");
    let archive = folder.path().join("proto.tar");
    let mut git = Command::new("git");
    git.arg("-C")
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."))
        .args(["archive", "--output"]);
    let status = git.arg(&archive).arg(format!("{commit}:proto")).status().expect("git runs");
    assert!(status.success(), "the definitions of {commit} cannot be read: {status}");
    released::unpack(&archive, &folder.path().join("proto"));
    let source = Source { programs, protocol: folder.path().join("proto") };
    for list in &LISTS {
        let path = release.file(list.file);
        let _ = fs::remove_file(&path);
        let before: Lines = list.kept().into_iter().flat_map(|(_, lines)| lines).collect();
        let new = list.of(&source).into_iter().filter(|line| !before.contains(line));
        let text: String = new.map(|line| line + "\n").collect();
        fs::write(path, text).expect("a list");
    }
}
