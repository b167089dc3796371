//! Folders that a release wrote open with today's programs, and everything is there.

use std::fs;

use cluster_lab::Place;
use cluster_tests::cluster::SOON;
use cluster_tests::{Cluster, install, released, until};
use serde_json::Value;

use crate::kept::{LAB, MANAGER, NEWER, Release, WORKER, standing, volume_folders};

/// They follow the log, which goes on with each start, and what runs.
const MOVES: [&str; 6] = ["index", "matched", "running", "state_hash", "term", "used_bytes"];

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
    until("the manager answers", SOON, || {
        let ran = cluster.ctl(&["cluster", "info"]);
        if ran.code == 0 { Ok(()) } else { Err(format!("{ran:?}\n{}", cluster.story())) }
    });
    let mut all = Vec::new();
    for (line, kept) in release.said().answers.iter().filter(|(line, _)| line.starts_with(commands))
    {
        let now = cluster.json(&line.split(' ').collect::<Vec<_>>());
        all.extend(lost(line, &with_todays_version(line, kept), &now));
    }
    // 0.1.0 called the schedule's creation its last launch. It has had none.
    all.retain(|line| !line.contains("last_launch_ms") || !line.ends_with("became null"));
    assert!(all.is_empty(), "not as it was:\n{}", all.join("\n"));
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
        // Two of `web`, one of `everywhere`, one of `newer` where there is one.
        let count = 3 + usize::from(said.contains_key(&format!("service ps {NEWER}")));
        if kept.count() == count { Ok(()) } else { Err(format!("{all:?}")) }
    });
    for folder in volume_folders(&cluster.lab().data_path(WORKER)) {
        let file = folder.join("kept.txt");
        assert_eq!(fs::read_to_string(&file).expect("the volume's file"), "kept\n");
    }
    let logs = cluster.good(&["service", "logs", "job"]);
    assert_eq!(logs.matches("kept").count(), 2, "{logs}");
}
