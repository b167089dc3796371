//! Tests that convert volumes from ext4 to btrfs while a database writes to them.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use cluster_tests::data::{DatabaseKind, longest_write_gap};

use super::fixture::{DataTestEnv, as_string};

/// Maximum downtime of a conversion, including the task's own shutdown and startup.
const MAX_DOWNTIME: Duration = Duration::from_secs(10);

#[test]
fn full_volume_gains_second_copy_with_one_short_stop() {
    let env = DataTestEnv::up("data-convert", 2, &["sqlite"]);
    let lite = env.create_database(DatabaseKind::Sqlite, "lite", 7000, ",size=200M");
    assert_eq!(env.part("lite")["stored_as"], "ext4");
    let free = env.shell("lite", "df --output=avail --block-size=1M /data | tail -1");
    // Fill all but 5 MiB, which is enough for a few minutes of writes.
    let checksum = env.write_filler(&lite, free.trim().parse::<u64>().expect("a number") - 5);
    let writer = env.start_writer(&lite);
    let (home, started) = (as_string(&env.part("lite")["node"]), Instant::now());

    env.ctl_ok("volume update lite --copies 2 --yes");
    assert_eq!(env.wait_protected("lite").0, home);
    assert_eq!(env.part("lite")["stored_as"], "btrfs");
    env.assert_no_rows_lost(&writer);
    env.wait_replicated("lite");
    assert_eq!(env.filler_checksum(&lite), checksum);
    let downtime = longest_write_gap(&writer.rows(), started);
    env.log(&format!("the database was unavailable for {downtime:?}"));
    assert!(downtime < MAX_DOWNTIME, "the database was unavailable for {downtime:?}");
    assert_eq!(env.cluster.tasks("lite").len(), 2, "{:#?}", env.cluster.tasks("lite"));
}

/// The externally visible steps of a conversion, in order. A step that has been reached stays reached.
#[derive(Clone, Copy, Debug)]
enum ConversionStep {
    Requested,
    ImageCreated,
    CopyStarted,
    TaskStopped,
    Switched,
    OldImageRemoved,
}

struct ConversionProbe<'a> {
    env: &'a DataTestEnv,
    name: String,
    /// The directory with the disk images of the volume's part.
    dir: PathBuf,
    task: String,
}

impl ConversionProbe<'_> {
    fn has_reached(&self, step: ConversionStep) -> bool {
        let files = || std::fs::read_dir(&self.dir).expect("the images are listed").flatten();
        let is_old = |file: &std::fs::DirEntry| file.file_name().to_string_lossy().contains("1-1");
        let processes = || self.env.lab().processes("worker-1").expect("the processes are listed");
        match step {
            ConversionStep::Requested => true,
            ConversionStep::ImageCreated => files().any(|file| !is_old(&file)),
            ConversionStep::CopyStarted => {
                processes().iter().any(|process| process.name == "rsync")
                    || self.has_reached(ConversionStep::TaskStopped)
            }
            ConversionStep::TaskStopped => !processes()
                .iter()
                .any(|process| process.name == "socat" && process.cgroup.contains(&self.task)),
            ConversionStep::Switched => self.env.part(&self.name)["stored_as"] == "btrfs",
            ConversionStep::OldImageRemoved => !self.dir.join("1-1.img").exists(),
        }
    }
}

#[test]
fn conversion_survives_worker_crash_at_every_step() {
    use ConversionStep::{
        CopyStarted, ImageCreated, OldImageRemoved, Requested, Switched, TaskStopped,
    };
    let env = DataTestEnv::up("data-convert-kill", 1, &["sqlite"]);
    let parts = env.lab().data_path("worker-1").join("parts");
    let steps = [TaskStopped, CopyStarted, ImageCreated, Requested, Switched, OldImageRemoved];
    let (mut known_dirs, mut killed) = (Vec::new(), Vec::new());
    for (step, port) in steps.into_iter().zip(7001..) {
        let name = format!("lite-{port}");
        let lite = env.create_database(DatabaseKind::Sqlite, &name, port, ",size=200M");
        let (checksum, writer) = (env.write_filler(&lite, 100), env.start_writer(&lite));
        let mut dirs =
            std::fs::read_dir(&parts).expect("parts").flatten().map(|entry| entry.path());
        let dir = dirs.find(|dir| !known_dirs.contains(dir)).expect("the volume has a directory");
        known_dirs.push(dir.clone());
        let task = env.cluster.running(&name)[0].id.clone();
        let conversion = ConversionProbe { env: &env, name: name.clone(), dir, task };
        for later in [ImageCreated, TaskStopped, OldImageRemoved] {
            assert!(!conversion.has_reached(later), "{later:?} before the conversion started");
        }

        env.ctl_ok(&format!("volume update {name} --snapshots 3 --detach --yes"));
        let started = Instant::now();
        while !conversion.has_reached(step) {
            assert!(started.elapsed().as_secs() < 60, "no {step:?}: {}", env.part(&name));
            std::thread::sleep(Duration::from_millis(2));
        }
        env.lab().kill_agent("worker-1").expect("the worker is killed");
        env.log(&format!("killed at {step:?}"));
        env.lab().start_agent("worker-1").expect("the worker starts");
        env.assert_no_rows_lost(&writer);
        killed.push((conversion, writer, checksum));
    }
    // A failed conversion is retried only after a minute, so wait for all of them together.
    for (conversion, writer, checksum) in killed {
        env.wait_part(&conversion.name, "is converted", |part| part["stored_as"] == "btrfs");
        env.assert_no_rows_lost(&writer);
        assert_eq!(env.filler_checksum(&writer.database), checksum, "{}", conversion.name);
        env.wait("the old image is gone", || {
            if conversion.has_reached(OldImageRemoved) {
                Ok(())
            } else {
                Err(env.part(&conversion.name).to_string())
            }
        });
    }
}
