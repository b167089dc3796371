//! Tests the recovery of a whole cluster on empty hosts, from nothing but its backup bucket and its backup key.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use cluster_lab::{Lab, LabMachine, LabOptions};
use cluster_tests::data::{DatabaseKind, S3Server, TestDatabase};
use cluster_tests::{Cluster, CommandOutput, install};

use super::backup_sets::{assert_pair_is_consistent, back_up_pair};
use super::backups::{BackupUnderLoad, DUMP_ARGS};
use super::fixture::{DataTestEnv, split_args, start_s3};
use crate::machine::DISK_BYTES;

const NAME: &str = "data-bucket";
const IMAGES: [&str; 4] = ["postgres", "mariadb", "redis", "sqlite"];
const WORKERS: [&str; 2] = ["worker-1", "worker-2"];
/// For each database: its kind, name, port, volume options, and the expected backup method.
const DATABASES: [(DatabaseKind, &str, u16, &str, &str); 4] = [
    (DatabaseKind::Postgres, "db", 5432, "", "dump"),
    (DatabaseKind::MariaDb, "maria", 3306, ",size=512M,copies=2", "snapshot"),
    (DatabaseKind::Redis, "keys", 6379, ",size=128M,backup-stop", "stopped"),
    (DatabaseKind::Sqlite, "lite", 7000, ",size=128M,snapshots=1", "snapshot"),
];

/// The information that the operator still has after all hosts are lost.
struct RecoveryKit {
    target: String,
    key: String,
    /// The command line of each node's daemon, without the arguments that bootstrap or join the cluster.
    daemon_args: BTreeMap<String, Vec<String>>,
}

fn run_original_cluster(s3: &mut S3Server) -> (RecoveryKit, [BackupUnderLoad; 4]) {
    let env = DataTestEnv::up(NAME, WORKERS.len(), &IMAGES);
    let target = s3.attach(env.lab());
    env.configure_backups(&target, S3Server::CREDENTIALS);
    let file = env.lab().dir().join("motto");
    fs::write(&file, "kept").expect("a file");
    env.ctl_ok(&format!("secret create motto {}", file.display()));
    env.ctl_ok("service create --name front --replicas 2 --secret motto sqlite:3");
    back_up_pair(&env);
    let writers = DATABASES.map(|(kind, name, port, volume, _)| {
        env.start_writer(&env.create_database(kind, name, port, volume))
    });
    env.ctl_ok_with("volume update db --yes", &DUMP_ARGS);
    env.wait_protected("maria");
    let backups =
        std::array::from_fn(|n| BackupUnderLoad::create(&env, &writers[n], DATABASES[n].4));
    // A backup's timestamp is its start time. A state backup that is newer than one more volume backup therefore lists
    // all earlier backups.
    env.ctl_ok("volume backup a");
    let last_ms = env.part("a")["backup"]["last"]["at_ms"].as_u64().expect("a time");
    env.wait("the managers' state is in the bucket", || {
        let data = env.cluster.json(&["cluster", "info"])["data"].take();
        let is_stored = data["state_backup_at_ms"].as_u64().is_some_and(|at| last_ms < at);
        if is_stored { Ok(()) } else { Err(data.to_string()) }
    });
    env.wait("the images are in the bucket", || {
        let logs = WORKERS.map(|node| fs::read_to_string(env.lab().log_path(node)).expect("a log"));
        let count = logs.concat().matches("backed up an image").count();
        (count == IMAGES.len()).then_some(()).ok_or(format!("{count} images"))
    });
    let key = env.ctl_ok("cluster backup-key");
    let nodes = env.lab().status().expect("the lab's status is read").into_iter();
    let daemon_args =
        nodes.map(|node| (node.name, daemon_args(node.pid.expect("the daemon runs")))).collect();
    s3.detach();
    (RecoveryKit { target, key, daemon_args }, backups)
}

/// Returns a daemon's command line without the options for joining, with each word quoted for a shell.
fn daemon_args(pid: i32) -> Vec<String> {
    let line =
        fs::read_to_string(format!("/proc/{pid}/cmdline")).expect("the command line is read");
    let args = line.split('\0').take_while(|arg| !["--bootstrap", "--join"].contains(arg));
    args.map(|arg| format!("'{arg}'")).collect()
}

fn start_command_file(data: &Path) -> PathBuf {
    data.with_extension("start")
}

/// Starts hosts with empty disks. Each waits until [`start_daemon`] provides its command line.
fn start_empty_hosts() -> DataTestEnv {
    DataTestEnv::from_cluster(Cluster::adopt(NAME, || {
        let mut options = LabOptions::new(NAME, install::bin_dir());
        options.labs_dir = install::lab_base().to_owned();
        (options.managers, options.workers, options.disk_bytes) =
            (1, WORKERS.len(), Some(DISK_BYTES));
        let wait = |machine: &LabMachine<'_>| {
            let line = "until [ -e $0 ]; do sleep 0.1; done; eval exec $(cat $0)";
            let file = start_command_file(machine.data_dir).display().to_string();
            ["sh", "-c", line, &file].map(str::to_owned).to_vec()
        };
        Lab::up_hosts_only(&options, wait).expect("the machines start");
    }))
}

fn start_daemon(env: &DataTestEnv, node: &str, line: &str) {
    let file = start_command_file(&env.lab().data_path(node));
    let partial = file.with_extension("partial");
    fs::write(&partial, line).and_then(|()| fs::rename(partial, file)).expect("a file");
}

#[test]
fn cluster_is_recovered_from_bucket_on_empty_hosts() {
    let mut s3 = start_s3();
    let (kit, backups) = run_original_cluster(&mut s3);
    let env = start_empty_hosts();
    let lab = env.lab();
    assert_eq!(s3.attach(lab), kit.target);

    let (key, credentials) = (lab.dir().join("key"), lab.dir().join("credentials"));
    fs::write(&key, &kit.key)
        .and_then(|()| fs::write(&credentials, S3Server::CREDENTIALS))
        .expect("files");
    let (data, manager) = (lab.data_path("manager-1"), env.cluster.address("manager-1"));
    let line = format!(
        "cluster-manager recover --from-backup {} --key {} --credentials {} --machines-are-lost \
         --data-dir {} --advertise {manager}:7100 --name manager-1 --wait-for-workers 2 --yes",
        kit.target,
        key.display(),
        credentials.display(),
        data.display(),
    );
    let output: CommandOutput =
        lab.exec_output("manager-1", &split_args(&line)).expect("the recovery starts").into();
    assert_eq!(output.code, 0, "{output:?}");
    env.log(&output.stdout);
    start_daemon(&env, "manager-1", &kit.daemon_args["manager-1"].join(" "));
    let token = env.wait("the manager responds", || {
        fs::copy(data.join("admin.json"), lab.client_context_file())
            .map_err(|error| error.to_string())?;
        let output = env.cluster.ctl(&split_args("cluster token --role worker --quiet"));
        if output.code == 0 { Ok(output.stdout) } else { Err(format!("{output:?}")) }
    });
    for node in WORKERS {
        let node_args = kit.daemon_args[node].join(" ");
        start_daemon(&env, node, &format!("{node_args} --join {manager}:7100 --token {token}"));
        env.wait(&format!("{node} is ready"), || {
            let nodes = env.cluster.json(&["node", "ls"]);
            let mut nodes = nodes.as_array().into_iter().flatten();
            let is_ready = nodes.any(|found| found["name"] == node && found["state"] == "ready");
            is_ready.then_some(()).ok_or_else(String::new)
        });
        // Without `--wait-for-workers`, this is enough for the first worker to get all volumes.
        std::thread::sleep(std::time::Duration::from_secs(3));
    }

    for ((kind, name, port, ..), backup) in DATABASES.into_iter().zip(&backups) {
        env.wait_part(name, "is restored", |part| {
            part["restored"].is_object() && part["lost"] == false && part["restoring"] == false
        });
        let database = TestDatabase::new(lab, kind, name, port);
        backup.assert_restored_in(&env, &database);
        env.assert_no_rows_lost(&env.start_writer(&database));
    }
    let homes = DATABASES.map(|(_, name, ..)| env.part(name)["node"].take());
    assert!(WORKERS.iter().all(|node| homes.iter().any(|home| home == node)), "{homes:?}");
    assert_pair_is_consistent(&env);
    env.amcheck("db");
    env.wait_protected("maria");
    env.cluster.wait_running("front", 2, crate::machine::WAIT_TIMEOUT);
    assert_eq!(env.shell("front.1", "cat /run/secrets/motto"), "kept");
    // The recovered cluster can take new backups.
    env.ctl_ok("volume backup lite");
    assert_eq!(env.ctl_ok("volume backups lite --quiet").lines().count(), 2);
}
