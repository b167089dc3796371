//! The current build opens the data directories that earlier releases wrote, and no object is lost.

use std::fs;

use cluster_identity::now_unix;
use cluster_lab::ExecTarget;
use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::{Cluster, install, released, until};
use serde_json::Value;

use crate::fixtures::{
    LAB, LEDGER, MANAGER, NEWER_SERVICE, ReleaseFixtures, SECOND_WORKER, WORKER, index_and_hash,
    volume_dirs,
};

/// Fields that are never compared, because they depend on the Raft log, which grows with each start, or on the running
/// tasks.
const IGNORED_FIELDS: [&str; 6] =
    ["index", "matched", "running", "state_hash", "term", "used_bytes"];

/// Fields that change with the date or while the lab runs, by command. In a list, a segment selects the object with
/// that name, and `*` all objects.
const VOLATILE: &[(&str, &[&str])] = &[
    // Each 1 January, `nightly` launches a job, which is one more service with one more task.
    ("service inspect nightly", &["next_launch_ms", "last_launch_ms"]),
    ("service ls", &["nightly/next_launch_ms", "nightly/last_launch_ms"]),
    ("cluster info", &["services", "tasks"]),
    ("node ls", &["worker-1/tasks", "worker-2/tasks"]),
    ("node inspect worker-1", &["tasks"]),
    // The leader renews internal certificates, backs up the state, and opens and closes alerts.
    ("cluster info", &["data/state_backup_at_ms"]),
    ("alert ls", &["troubles", "targets/ops/waiting", "targets/ops/lost"]),
    ("alert ls", &["targets/ops/failure", "targets/ops/failing_since_ms"]),
    ("route ls", &["*/certificate/not_before_ms", "*/certificate/not_after_ms"]),
    // Warnings are computed, and a proposal expires.
    ("cluster info", &["warnings", "warning_details"]),
    ("proposal ls --all", &["*/status"]),
    // The leader checks the registry again, and records a failure with a new reason.
    (
        "service inspect follower",
        &["spec/labels/cluster.follow.failure", "version", "updated_at_ms"],
    ),
    ("service ls", &["follower/spec/labels/cluster.follow.failure"]),
    ("service ls", &["follower/version", "follower/updated_at_ms"]),
    // Workers report these, and the comparison is made before they start.
    ("log-target ls", &["lines/nodes"]),
    ("volume inspect ledger", &["parts/1/second_copy/age_ms", "parts/1/size_bytes"]),
    ("volume inspect ledger", &["parts/1/loss"]),
    ("volume ls", &["ledger/parts/1/loss"]),
    ("volume ls", &["ledger/parts/1/second_copy/age_ms", "ledger/parts/1/size_bytes"]),
];

const YEAR_S: i64 = 366 * 24 * 3600;

fn remove_field(value: &mut Value, path: &str) {
    match (value, path.split_once('/')) {
        (Value::Object(fields), None) => drop(fields.remove(path)),
        (Value::Object(fields), Some((name, rest))) => {
            fields.get_mut(name).into_iter().for_each(|field| remove_field(field, rest));
        }
        (Value::Array(all), Some((name, rest))) => {
            let selected = all.iter_mut().filter(|object| name == "*" || object["name"] == name);
            selected.for_each(|object| remove_field(object, rest));
        }
        _ => {}
    }
}

/// Lists the values of `recorded` that differ in `current`. Additional fields and list elements in `current` are
/// allowed.
fn differences(path: &str, recorded: &Value, current: &Value) -> Vec<String> {
    match (recorded, current) {
        (Value::Object(fields), Value::Object(all)) => {
            let compared =
                fields.iter().filter(|(name, _)| !IGNORED_FIELDS.contains(&name.as_str()));
            let nested = compared.flat_map(|(name, value)| {
                differences(&format!("{path}.{name}"), value, all.get(name).unwrap_or(&Value::Null))
            });
            nested.collect()
        }
        (Value::Array(recorded), Value::Array(all)) => {
            let same = |a: &Value, b: &Value| a["id"] == b["id"];
            let nested = recorded.iter().enumerate().flat_map(|(index, value)| {
                let found = if value["id"].is_string() {
                    all.iter().find(|other| same(value, other))
                } else {
                    all.get(index)
                };
                differences(&format!("{path}[{index}]"), value, found.unwrap_or(&Value::Null))
            });
            nested.collect()
        }
        _ if recorded == current => Vec::new(),
        _ => vec![format!("{path}: {recorded} became {current}")],
    }
}

macro_rules! of_each_release {
    ($($name:ident = $version:literal;)*) => {
        #[test]
        fn each_release_is_opened() {
            assert_eq!([$($version),*], released::ALL.map(|(version, _)| version));
        }

        $(mod $name {
            use crate::fixtures::ReleaseFixtures;

            #[test]
            fn a_managers_folder_holds_the_state_that_was_written() {
                super::check_state_hash(&ReleaseFixtures::named($version));
            }

            #[test]
            #[cfg_attr(not(target_arch = "x86_64"), ignore = "the kept containers hold x86-64 programs")]
            fn a_cluster_goes_on_where_the_power_went() {
                super::check_restart(&ReleaseFixtures::named($version));
            }

            #[test]
            #[cfg_attr(not(target_arch = "x86_64"), ignore = "the kept containers hold x86-64 programs")]
            fn a_locked_cluster_goes_on_with_its_key() {
                super::check_locked_restart(&ReleaseFixtures::named($version));
            }
        })*
    };
}

of_each_release! {
    of_0_1_0 = "0.1.0";
    of_0_2_0 = "0.2.0";
    of_0_3_0_dev_1 = "0.3.0-dev.1";
    of_0_3_0 = "0.3.0";
    of_0_4_0 = "0.4.0";
}

/// Fails today for a recorded value that would otherwise break the tests above on some later date.
#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "the kept containers hold x86-64 programs")]
fn latest_release_data_loads_in_2045() {
    /// 2045-06-01, the year before the recorded CAs expire.
    const DATE_S: i64 = 2_379_888_000;
    let (version, _) = released::ALL[released::ALL.len() - 1];
    let release = ReleaseFixtures::named(version);
    let cluster = release.unpack_at(false, DATE_S - now_unix().cast_signed());
    cluster.lab().start(MANAGER).expect("the manager's node starts");
    until("the missed launch is caught up", SHORT_TIMEOUT, || {
        let nightly = query_manager(&cluster, "service inspect nightly")?;
        let launched = nightly["last_launch_ms"].as_i64() > Some((DATE_S - YEAR_S) * 1000);
        if launched { Ok(()) } else { Err(nightly.to_string()) }
    });
    assert_objects_unchanged(&cluster, &release, "");
}

fn check_state_hash(release: &ReleaseFixtures) {
    let recorded = release.recorded_output();
    let dir = tempfile::tempdir().expect("a directory");
    released::unpack(&release.file("lab.tar.gz"), dir.path());
    released::unpack(&release.file("locked.tar.gz"), dir.path());
    let unlocked = dir.path().join(LAB).join(MANAGER).join("data");
    assert_eq!(index_and_hash(&install::bin_dir(), &unlocked, None), recorded.open);
    let locked = dir.path().join("data");
    assert_eq!(
        index_and_hash(&install::bin_dir(), &locked, Some(&recorded.unlock_key)),
        recorded.locked
    );
}

fn check_restart(release: &ReleaseFixtures) {
    let cluster = release.unpack(false);
    cluster.lab().start(MANAGER).expect("the manager's node starts");
    assert_objects_unchanged(&cluster, release, "");
    cluster.lab().start(WORKER).expect("the worker's node starts");
    assert_workloads_resume(&cluster, release);
}

fn check_locked_restart(release: &ReleaseFixtures) {
    let cluster = release.unpack(true);
    let lab = cluster.lab();
    lab.start(MANAGER).expect("the manager's node starts");
    let key = lab.dir().join("unlock-key");
    fs::write(&key, release.recorded_output().unlock_key).expect("the file with the key");
    let program = install::bin_dir().join("cluster-manager");
    let [program, data, key] =
        [program, lab.data_path(MANAGER), key].map(|path| path.display().to_string());
    let unlock = [&program, "unlock", "--data-dir", &data, "--key-file", &key];
    until("the manager accepts the key", SHORT_TIMEOUT, || {
        let output =
            lab.exec_output(ExecTarget::Node(MANAGER), &unlock).expect("cluster-manager runs");
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });
    // The locked directory was recorded later, after another power cut that replaced the tasks.
    assert_objects_unchanged(&cluster, release, "service inspect");
    lab.start(WORKER).expect("the worker's node starts");
    assert_workloads_resume(&cluster, release);
}

/// Asserts that the recorded commands that begin with `prefix` still print the values that the release printed.
fn assert_objects_unchanged(cluster: &Cluster, release: &ReleaseFixtures, prefix: &str) {
    until("the manager responds", SHORT_TIMEOUT, || query_manager(cluster, "cluster info"));
    let mut changes = Vec::new();
    for (line, recorded) in
        release.recorded_output().answers.iter().filter(|(line, _)| line.starts_with(prefix))
    {
        let current =
            query_manager(cluster, line).unwrap_or_else(|error| panic!("{line}: {error}"));
        let mut recorded = with_current_version(line, recorded);
        let volatile = VOLATILE.iter().filter(|(command, _)| command == line);
        volatile.flat_map(|(_, paths)| *paths).for_each(|path| remove_field(&mut recorded, path));
        changes.extend(differences(line, &recorded, &current));
    }
    assert!(changes.is_empty(), "the output has changed:\n{}", changes.join("\n"));
    until("the next launch is on the next 1 January", SHORT_TIMEOUT, || {
        let nightly = query_manager(cluster, "service inspect nightly")?;
        let next_s = nightly["next_launch_ms"].as_i64().unwrap_or_default() / 1000;
        let date = |args: &[&str]| {
            let argv = [&["date", "--utc"], args].concat();
            let output = cluster.lab().exec_output(MANAGER, &argv).expect("date runs");
            String::from_utf8_lossy(&output.stdout).trim().to_owned()
        };
        let now_s: i64 = date(&["+%s"]).parse().expect("the manager's date");
        let day = date(&[&format!("--date=@{next_s}"), "+%m-%d %T"]);
        let is_next = day == "01-01 04:05:00" && (now_s..=now_s + YEAR_S).contains(&next_s);
        if is_next { Ok(()) } else { Err(format!("{next_s} at {now_s}")) }
    });
}

/// Runs `clusterctl` on the manager's node, so that both see the same date.
fn query_manager(cluster: &Cluster, command: &str) -> Result<Value, String> {
    let words: Vec<&str> = command.split(' ').chain(["--output", "json"]).collect();
    let output = cluster.ctl_from(ExecTarget::Node(MANAGER), &words);
    serde_json::from_str(&output.stdout).map_err(|_| format!("{output:?}\n{}", cluster.log_tails()))
}

/// Replaces the recorded version, because a manager reports the version of the running binary, not of the one that
/// wrote its data.
fn with_current_version(command: &str, recorded: &Value) -> Value {
    let mut recorded = recorded.clone();
    let fields: &[&str] = match command {
        "cluster info" => &["/version", "/managers/0/version"],
        "manager ls" => &["/0/version"],
        _ => &[],
    };
    for field in fields {
        *recorded.pointer_mut(field).expect("a version") = env!("CARGO_PKG_VERSION").into();
    }
    recorded
}

/// Asserts that new tasks run from the recorded image and with the recorded volume, and that the logs of finished tasks
/// are readable.
fn assert_workloads_resume(cluster: &Cluster, release: &ReleaseFixtures) {
    let outputs = release.recorded_output().answers;
    let before = outputs["service ps web"].to_string();
    let has_service = |name: &str| outputs.contains_key(&format!("service ps {name}"));
    until("new tasks run", SHORT_TIMEOUT, || {
        let running = cluster.running("web");
        let new = running.iter().filter(|task| !before.contains(&task.id)).count();
        if (running.len(), new) == (2, 2) { Ok(()) } else { Err(format!("{running:?}")) }
    });
    until("their processes run", SHORT_TIMEOUT, || {
        let all = cluster.lab().processes(WORKER).map_err(|error| error.to_string())?;
        let containers = all
            .iter()
            .filter(|process| process.argv.first().is_some_and(|name| name == "/nothing"));
        // Two of `web`, one of `everywhere`, and one of each later service that the release has.
        let count =
            3 + [NEWER_SERVICE, LEDGER].into_iter().filter(|name| has_service(name)).count();
        if containers.count() == count { Ok(()) } else { Err(format!("{all:?}")) }
    });
    for dir in volume_dirs(&cluster.lab().data_path(WORKER)) {
        let file = dir.join("kept.txt");
        assert_eq!(fs::read_to_string(&file).expect("the volume's file"), "kept\n");
    }
    let logs = cluster.ctl_ok(&["service", "logs", "job"]);
    assert_eq!(logs.matches("kept").count(), 2, "{logs}");
    if has_service(LEDGER) {
        assert_protected_volume_intact(cluster);
    }
}

/// Asserts that the btrfs volume has its file, that replication to its second copy resumes, and that its backup is
/// readable.
fn assert_protected_volume_intact(cluster: &Cluster) {
    cluster.lab().start(SECOND_WORKER).expect("the second worker's node starts");
    // The process of a task exists before the manager knows that it runs.
    cluster.wait_running(LEDGER, 1, SHORT_TIMEOUT);
    let copy = cluster.lab().dir().join("ledger.txt");
    cluster.ctl_ok(&["cp", &format!("{LEDGER}:/data/kept.txt"), &copy.display().to_string()]);
    assert_eq!(fs::read_to_string(&copy).expect("the copied file"), "kept\n");
    until("the second copy is current", 4 * SHORT_TIMEOUT, || {
        let volume = cluster.json(&["volume", "inspect", LEDGER]);
        let copy = &volume["parts"][0]["second_copy"];
        let is_current = copy["state"] == "current" && copy["node"] == SECOND_WORKER;
        if is_current { Ok(()) } else { Err(volume.to_string()) }
    });
    // Retry, because the weekly check may be running, and a second check is refused until it finishes.
    until("the backup passes a check", 4 * SHORT_TIMEOUT, || {
        let output = cluster.ctl(&["volume", "verify", &format!("{LEDGER}/1")]);
        if output.code == 0 { Ok(()) } else { Err(format!("{output:?}")) }
    });
}
