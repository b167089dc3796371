//! Folders that a release wrote open with today's programs, and everything is there.

use std::fs;

use cluster_identity::now_unix;
use cluster_lab::Place;
use cluster_tests::cluster::SOON;
use cluster_tests::{Cluster, install, released, until};
use serde_json::Value;

use crate::kept::{
    LAB, LEDGER, MANAGER, NEWER, Release, SECOND_WORKER, WORKER, standing, volume_folders,
};

/// They follow the log, which goes on with each start, and what runs.
const MOVES: [&str; 6] = ["index", "matched", "running", "state_hash", "term", "used_bytes"];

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
    // Workers report these, and the comparison is made before they start.
    ("log-target ls", &["lines/nodes"]),
    ("volume inspect ledger", &["parts/1/second_copy/age_ms", "parts/1/size_bytes"]),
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

/// What of `kept` is not the same in `now`, which may have more fields, and more objects in a list.
fn lost(path: &str, kept: &Value, now: &Value) -> Vec<String> {
    match (kept, now) {
        (Value::Object(fields), Value::Object(all)) => {
            let still = fields.iter().filter(|(name, _)| !MOVES.contains(&name.as_str()));
            let inside = still.flat_map(|(name, value)| {
                lost(&format!("{path}.{name}"), value, all.get(name).unwrap_or(&Value::Null))
            });
            inside.collect()
        }
        (Value::Array(kept), Value::Array(all)) => {
            let same = |a: &Value, b: &Value| a["id"] == b["id"];
            let inside = kept.iter().enumerate().flat_map(|(at, value)| {
                let found = match value["id"].is_string() {
                    true => all.iter().find(|other| same(value, other)),
                    false => all.get(at),
                };
                lost(&format!("{path}[{at}]"), value, found.unwrap_or(&Value::Null))
            });
            inside.collect()
        }
        _ if kept == now => Vec::new(),
        _ => vec![format!("{path}: {kept} became {now}")],
    }
}

macro_rules! of_each_release {
    ($($name:ident = $version:literal;)*) => {
        #[test]
        fn each_release_is_opened() {
            assert_eq!([$($version),*], released::ALL.map(|(version, _)| version));
        }

        $(mod $name {
            use crate::kept::Release;

            #[test]
            fn a_managers_folder_holds_the_state_that_was_written() {
                super::holds_the_state(&Release::named($version));
            }

            #[test]
            #[cfg_attr(not(target_arch = "x86_64"), ignore = "the kept containers hold x86-64 programs")]
            fn a_cluster_goes_on_where_the_power_went() {
                super::goes_on(&Release::named($version));
            }

            #[test]
            #[cfg_attr(not(target_arch = "x86_64"), ignore = "the kept containers hold x86-64 programs")]
            fn a_locked_cluster_goes_on_with_its_key() {
                super::goes_on_with_its_key(&Release::named($version));
            }
        })*
    };
}

of_each_release! {
    of_0_1_0 = "0.1.0";
    of_0_2_0 = "0.2.0";
    of_0_3_0_dev_1 = "0.3.0-dev.1";
    of_0_3_0 = "0.3.0";
}

/// Fails today for a recorded value that would otherwise break the tests above on some later date.
#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "the kept containers hold x86-64 programs")]
fn latest_release_data_loads_in_2045() {
    /// 2045-06-01, the year before the recorded CAs expire.
    const DATE_S: i64 = 2_379_888_000;
    let (version, _) = released::ALL[released::ALL.len() - 1];
    let release = Release::named(version);
    let cluster = release.unpack_at(false, DATE_S - now_unix().cast_signed());
    cluster.lab().start(MANAGER).expect("the manager's node starts");
    until("the missed launch is made up", SOON, || {
        let nightly = ask_manager(&cluster, "service inspect nightly")?;
        let launched = nightly["last_launch_ms"].as_i64() > Some((DATE_S - YEAR_S) * 1000);
        if launched { Ok(()) } else { Err(nightly.to_string()) }
    });
    everything_is_there(&cluster, &release, "");
}

fn holds_the_state(release: &Release) {
    let said = release.said();
    let folder = tempfile::tempdir().expect("a folder");
    released::unpack(&release.file("lab.tar.gz"), folder.path());
    released::unpack(&release.file("locked.tar.gz"), folder.path());
    let open = folder.path().join(LAB).join(MANAGER).join("data");
    assert_eq!(standing(&install::bin_dir(), &open, None), said.open);
    let locked = folder.path().join("data");
    assert_eq!(standing(&install::bin_dir(), &locked, Some(&said.unlock_key)), said.locked);
}

fn goes_on(release: &Release) {
    let cluster = release.unpack(false);
    cluster.lab().start(MANAGER).expect("the manager's node starts");
    everything_is_there(&cluster, release, "");
    cluster.lab().start(WORKER).expect("the worker's node starts");
    works_on(&cluster, release);
}

fn goes_on_with_its_key(release: &Release) {
    let cluster = release.unpack(true);
    let lab = cluster.lab();
    lab.start(MANAGER).expect("the manager's node starts");
    let key = lab.folder().join("unlock-key");
    fs::write(&key, release.said().unlock_key).expect("the file with the key");
    let program = install::bin_dir().join("cluster-manager");
    let [program, data, key] =
        [program, lab.data_path(MANAGER), key].map(|path| path.display().to_string());
    let unlock = [&program, "unlock", "--data-dir", &data, "--key-file", &key];
    until("the manager takes the key", SOON, || {
        let output = lab.exec_output(Place::Node(MANAGER), &unlock).expect("cluster-manager runs");
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });
    // The lock came later, after another power cut: tasks were replaced meanwhile.
    everything_is_there(&cluster, release, "service inspect");
    lab.start(WORKER).expect("the worker's node starts");
    works_on(&cluster, release);
}

/// Whatever the release's own `clusterctl` showed with these commands is as it was.
fn everything_is_there(cluster: &Cluster, release: &Release, commands: &str) {
    until("the manager answers", SOON, || ask_manager(cluster, "cluster info"));
    let mut all = Vec::new();
    for (line, kept) in release.said().answers.iter().filter(|(line, _)| line.starts_with(commands))
    {
        let now = ask_manager(cluster, line).unwrap_or_else(|error| panic!("{line}: {error}"));
        let mut kept = with_todays_version(line, kept);
        let volatile = VOLATILE.iter().filter(|(command, _)| command == line);
        volatile.flat_map(|(_, paths)| *paths).for_each(|path| remove_field(&mut kept, path));
        all.extend(lost(line, &kept, &now));
    }
    assert!(all.is_empty(), "not as it was:\n{}", all.join("\n"));
    until("the next launch is on the next 1 January", SOON, || {
        let nightly = ask_manager(cluster, "service inspect nightly")?;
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
fn ask_manager(cluster: &Cluster, command: &str) -> Result<Value, String> {
    let words: Vec<&str> = command.split(' ').chain(["--output", "json"]).collect();
    let ran = cluster.ctl_from(Place::Node(MANAGER), &words);
    serde_json::from_str(&ran.stdout).map_err(|_| format!("{ran:?}\n{}", cluster.story()))
}

/// A manager reports the version of the program that runs, not of the one that wrote its folder.
fn with_todays_version(command: &str, kept: &Value) -> Value {
    let mut kept = kept.clone();
    let fields: &[&str] = match command {
        "cluster info" => &["/version", "/managers/0/version"],
        "manager ls" => &["/0/version"],
        _ => &[],
    };
    for field in fields {
        *kept.pointer_mut(field).expect("a version") = env!("CARGO_PKG_VERSION").into();
    }
    kept
}

/// Containers run again, in new tasks, from the image and with the volume that lay there; what ended ones
/// wrote can be read.
fn works_on(cluster: &Cluster, release: &Release) {
    let said = release.said().answers;
    let before = said["service ps web"].to_string();
    let has_service = |name: &str| said.contains_key(&format!("service ps {name}"));
    until("new tasks run", SOON, || {
        let running = cluster.running("web");
        let new = running.iter().filter(|task| !before.contains(&task.id)).count();
        if (running.len(), new) == (2, 2) { Ok(()) } else { Err(format!("{running:?}")) }
    });
    until("their programs run", SOON, || {
        let all = cluster.lab().processes(WORKER).map_err(|error| error.to_string())?;
        let kept = all
            .iter()
            .filter(|process| process.argv.first().is_some_and(|name| name == "/nothing"));
        // Two of `web`, one of `everywhere`, and one of each later service that the release has.
        let count = 3 + [NEWER, LEDGER].into_iter().filter(|name| has_service(name)).count();
        if kept.count() == count { Ok(()) } else { Err(format!("{all:?}")) }
    });
    for folder in volume_folders(&cluster.lab().data_path(WORKER)) {
        let file = folder.join("kept.txt");
        assert_eq!(fs::read_to_string(&file).expect("the volume's file"), "kept\n");
    }
    let logs = cluster.good(&["service", "logs", "job"]);
    assert_eq!(logs.matches("kept").count(), 2, "{logs}");
    if has_service(LEDGER) {
        protected_volume_is_whole(cluster);
    }
}

/// The btrfs volume has its file, its second copy is updated again, and its backup can be read.
fn protected_volume_is_whole(cluster: &Cluster) {
    cluster.lab().start(SECOND_WORKER).expect("the second worker's node starts");
    let copy = cluster.lab().folder().join("ledger.txt");
    cluster.good(&["cp", &format!("{LEDGER}:/data/kept.txt"), &copy.display().to_string()]);
    assert_eq!(fs::read_to_string(&copy).expect("the copied file"), "kept\n");
    until("the second copy is current", 4 * SOON, || {
        let volume = cluster.json(&["volume", "inspect", LEDGER]);
        let copy = &volume["parts"][0]["second_copy"];
        let is_current = copy["state"] == "current" && copy["node"] == SECOND_WORKER;
        if is_current { Ok(()) } else { Err(volume.to_string()) }
    });
    // The weekly check may be due, and refuses a second one while it runs.
    until("the backup passes a check", 4 * SOON, || {
        let ran = cluster.ctl(&["volume", "verify", &format!("{LEDGER}/1")]);
        if ran.code == 0 { Ok(()) } else { Err(format!("{ran:?}")) }
    });
}
