//! A whole cluster from its bucket and its key, on machines that have nothing of the old ones.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use cluster_lab::{Lab, LabOptions, Machine};
use cluster_tests::data::{Database, Kind, S3};
use cluster_tests::{Cluster, Ran, install};

use super::backup_sets::{assert_pair_agrees, back_up_pair};
use super::backups::{Backup, DUMP};
use super::site::{Site, s3, words};
use crate::machine::{DISK, archive};

const NAME: &str = "data-bucket";
const IMAGES: [&str; 4] = ["postgres", "mariadb", "redis", "sqlite"];
const WORKERS: [&str; 2] = ["worker-1", "worker-2"];
/// Each with its volume, and how its backup is made.
const DATABASES: [(Kind, &str, u16, &str, &str); 4] = [
    (Kind::Postgres, "db", 5432, "", "dump"),
    (Kind::MariaDb, "maria", 3306, ",size=512M,copies=2", "snapshot"),
    (Kind::Redis, "keys", 6379, ",size=128M,backup-stop", "stopped"),
    (Kind::Sqlite, "lite", 7000, ",size=128M,snapshots=1", "snapshot"),
];

/// All that the operator has when the machines are gone.
struct Kept {
    target: String,
    key: String,
    /// How each node's daemon was started, without the way into the cluster.
    settings: BTreeMap<String, Vec<String>>,
}

fn first_life(s3: &mut S3) -> (Kept, [Backup; 4]) {
    let site = Site::up(NAME, WORKERS.len(), &IMAGES);
    let target = s3.open(site.lab());
    site.back_up_to(&target, S3::CREDENTIALS);
    let file = site.lab().folder().join("motto");
    fs::write(&file, "kept").expect("a file");
    site.run(&format!("secret create motto {}", file.display()));
    site.run("service create --name front --replicas 2 --secret motto sqlite:3");
    back_up_pair(&site);
    let writers = DATABASES
        .map(|(kind, name, port, volume, _)| site.write(&site.database(kind, name, port, volume)));
    site.run_with("volume update db --yes", &DUMP);
    site.protected("maria");
    let backups = std::array::from_fn(|n| Backup::make(&site, &writers[n], DATABASES[n].4));
    // A backup is dated by its start. A state that is newer than one more backup therefore lists all earlier backups.
    site.run("volume backup a");
    let last_ms = site.part("a")["backup"]["last"]["at_ms"].as_u64().expect("a time");
    site.wait("the managers' state is in the bucket", || {
        let data = site.cluster.json(&["cluster", "info"])["data"].take();
        let is_stored = data["state_backup_at_ms"].as_u64().is_some_and(|at| last_ms < at);
        if is_stored { Ok(()) } else { Err(data.to_string()) }
    });
    let key = site.run("cluster backup-key");
    let nodes = site.lab().status().expect("its nodes").into_iter();
    let settings = nodes.map(|node| (node.name, settings(node.pid.expect("it runs")))).collect();
    s3.close();
    (Kept { target, key, settings }, backups)
}

fn settings(pid: i32) -> Vec<String> {
    let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).expect("its command line");
    let words = line.split('\0').take_while(|word| !["--bootstrap", "--join"].contains(word));
    words.map(str::to_owned).collect()
}

fn start_file(data: &Path) -> PathBuf {
    data.with_extension("start")
}

/// Machines with empty disks, each of which waits for [`start`].
fn empty_machines() -> Site {
    Site::of(Cluster::started(NAME, || {
        let mut options = LabOptions::new(NAME, install::bin_dir());
        options.base = install::lab_base().to_owned();
        (options.managers, options.workers, options.disk) = (1, WORKERS.len(), Some(DISK));
        let wait = |machine: &Machine<'_>| {
            let line = "until [ -e $0 ]; do sleep 0.1; done; exec $(cat $0)";
            let file = start_file(machine.data).display().to_string();
            ["sh", "-c", line, &file].map(str::to_owned).to_vec()
        };
        Lab::up_machines(&options, wait).expect("the machines start");
    }))
}

fn start(site: &Site, node: &str, line: &str) {
    let file = start_file(&site.lab().data_path(node));
    let partial = file.with_extension("partial");
    fs::write(&partial, line).and_then(|()| fs::rename(partial, file)).expect("a file");
}

#[test]
fn empty_machines_become_the_cluster_that_is_in_a_bucket() {
    let mut s3 = s3();
    let (kept, backups) = first_life(&mut s3);
    let site = empty_machines();
    let lab = site.lab();
    assert_eq!(s3.open(lab), kept.target);

    let (key, keys) = (lab.folder().join("key"), lab.folder().join("credentials"));
    fs::write(&key, &kept.key).and_then(|()| fs::write(&keys, S3::CREDENTIALS)).expect("files");
    let (data, manager) = (lab.data_path("manager-1"), site.cluster.address("manager-1"));
    let line = format!(
        "cluster-manager recover --from-backup {} --key {} --credentials {} --machines-are-lost \
         --data-dir {} --advertise {manager}:7100 --name manager-1 --yes",
        kept.target,
        key.display(),
        keys.display(),
        data.display(),
    );
    let ran: Ran = lab.exec_output("manager-1", &words(&line)).expect("it starts").into();
    assert_eq!(ran.code, 0, "{ran:?}");
    site.note(&ran.stdout);
    start(&site, "manager-1", &kept.settings["manager-1"].join(" "));
    let token = site.wait("the manager answers", || {
        fs::copy(data.join("admin.json"), lab.client_context_file())
            .map_err(|it| it.to_string())?;
        let ran = site.cluster.ctl(&words("cluster token --role worker --quiet"));
        if ran.code == 0 { Ok(ran.stdout) } else { Err(format!("{ran:?}")) }
    });
    // In place of a registry.
    for image in IMAGES {
        lab.load_image(&archive(image)).expect("the image loads");
    }
    for node in WORKERS {
        let own = kept.settings[node].join(" ");
        start(&site, node, &format!("{own} --join {manager}:7100 --token {token}"));
    }

    for ((kind, name, port, ..), backup) in DATABASES.into_iter().zip(&backups) {
        site.wait_part(name, "is restored", |part| {
            part["restored"].is_object() && part["lost"] == false && part["restoring"] == false
        });
        let database = Database::new(lab, kind, name, port);
        backup.assert_is_in(&site, &database);
        site.has_every_row(&site.write(&database));
    }
    assert_pair_agrees(&site);
    site.amcheck("db");
    site.protected("maria");
    site.cluster.wait_running("front", 2, crate::machine::PATIENCE);
    assert_eq!(site.shell("front.1", "cat /run/secrets/motto"), "kept");
    // And it goes on making backups.
    site.run("volume backup lite");
    assert_eq!(site.run("volume backups lite --quiet").lines().count(), 2);
}
