//! Volumes of ext4 that become btrfs while they are written.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use cluster_tests::data::{Kind, longest_stop};

use super::site::{Site, text};

/// The task's own stop and start are part of it.
const STOP_MAX: Duration = Duration::from_secs(10);

#[test]
fn a_full_volume_gets_a_second_copy_with_one_short_stop() {
    let site = Site::up("data-convert", 2, &["sqlite"]);
    let lite = site.database(Kind::Sqlite, "lite", 7000, ",size=200M");
    assert_eq!(site.part("lite")["stored_as"], "ext4");
    let free = site.shell("lite", "df --output=avail --block-size=1M /data | tail -1");
    // What is left lasts the writer for some minutes.
    let sum = site.ballast(&lite, free.trim().parse::<u64>().expect("a number") - 5);
    let writer = site.write(&lite);
    let (home, begun) = (text(&site.part("lite")["node"]), Instant::now());

    site.run("volume update lite --copies 2 --yes");
    assert_eq!(site.protected("lite").0, home);
    assert_eq!(site.part("lite")["stored_as"], "btrfs");
    site.has_every_row(&writer);
    site.copied("lite");
    assert_eq!(site.ballast_sum(&lite), sum);
    let stop = longest_stop(&writer.rows(), begun);
    site.note(&format!("it stood for {stop:?}"));
    assert!(stop < STOP_MAX, "it stood for {stop:?}");
    assert_eq!(site.cluster.tasks("lite").len(), 2, "{:#?}", site.cluster.tasks("lite"));
}

/// What can be seen of a conversion from outside, in its order. Each stays true once it is.
#[derive(Clone, Copy, Debug)]
enum Step {
    Ordered,
    ImageBegun,
    DataArrives,
    TaskEnded,
    Switched,
    OldImageGone,
}

struct Conversion<'a> {
    site: &'a Site,
    name: String,
    /// With the images of its part.
    folder: PathBuf,
    task: String,
}

impl Conversion<'_> {
    fn has_reached(&self, step: Step) -> bool {
        let files = || std::fs::read_dir(&self.folder).expect("its images").flatten();
        let is_old = |file: &std::fs::DirEntry| file.file_name().to_string_lossy().contains("1-1");
        let processes = || self.site.lab().processes("worker-1").expect("its processes");
        match step {
            Step::Ordered => true,
            Step::ImageBegun => files().any(|file| !is_old(&file)),
            Step::DataArrives => {
                processes().iter().any(|process| process.name == "rsync")
                    || self.has_reached(Step::TaskEnded)
            }
            Step::TaskEnded => {
                !processes().iter().any(|it| it.name == "socat" && it.cgroup.contains(&self.task))
            }
            Step::Switched => self.site.part(&self.name)["stored_as"] == "btrfs",
            Step::OldImageGone => !self.folder.join("1-1.img").exists(),
        }
    }
}

#[test]
fn a_worker_that_dies_at_any_step_of_a_conversion_loses_nothing() {
    use Step::{DataArrives, ImageBegun, OldImageGone, Ordered, Switched, TaskEnded};
    let site = Site::up("data-convert-kill", 1, &["sqlite"]);
    let parts = site.lab().data_path("worker-1").join("parts");
    let steps = [TaskEnded, DataArrives, ImageBegun, Ordered, Switched, OldImageGone];
    let (mut known, mut killed) = (Vec::new(), Vec::new());
    for (step, port) in steps.into_iter().zip(7001..) {
        let name = format!("lite-{port}");
        let lite = site.database(Kind::Sqlite, &name, port, ",size=200M");
        let (sum, writer) = (site.ballast(&lite, 100), site.write(&lite));
        let mut folders = std::fs::read_dir(&parts).expect("parts").flatten().map(|it| it.path());
        let folder = folders.find(|folder| !known.contains(folder)).expect("its folder");
        known.push(folder.clone());
        let task = site.cluster.running(&name)[0].id.clone();
        let conversion = Conversion { site: &site, name: name.clone(), folder, task };
        for later in [ImageBegun, TaskEnded, OldImageGone] {
            assert!(!conversion.has_reached(later), "{later:?} before it began");
        }

        site.run(&format!("volume update {name} --snapshots 3 --detach --yes"));
        let begun = Instant::now();
        while !conversion.has_reached(step) {
            assert!(begun.elapsed().as_secs() < 60, "no {step:?}: {}", site.part(&name));
            std::thread::sleep(Duration::from_millis(2));
        }
        site.lab().kill_agent("worker-1").expect("it dies");
        site.note(&format!("killed at {step:?}"));
        site.lab().start_agent("worker-1").expect("it starts");
        site.has_every_row(&writer);
        killed.push((conversion, writer, sum));
    }
    // One that failed is tried again after a minute, so they are waited for together.
    for (conversion, writer, sum) in killed {
        site.wait_part(&conversion.name, "is converted", |part| part["stored_as"] == "btrfs");
        site.has_every_row(&writer);
        assert_eq!(site.ballast_sum(&writer.database), sum, "{}", conversion.name);
        site.wait("the old image is gone", || match conversion.has_reached(OldImageGone) {
            true => Ok(()),
            false => Err(site.part(&conversion.name).to_string()),
        });
    }
}
