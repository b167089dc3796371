//! Two volumes of one task come back from their backups as they were at one moment.

use cluster_tests::data::S3;

use super::site::{Site, s3, words};
use super::takeovers::PAIR;

/// Creates the service `pair`, which keeps appending to the volumes `a` and `b`, and backs them up while it does.
pub fn back_up_pair(site: &Site) {
    let volume = "size=128M,snapshots=1,backup-every=1d";
    let line = format!(
        "service create --name pair --stop-grace-period 0s --mount source=a,target=/a,{volume} \
         --mount source=b,target=/b,{volume} sqlite:3 bash -c"
    );
    site.run_with(&line, &[PAIR]);
    for volume in ["a", "b"] {
        site.wait_part(volume, "has its first backup", |part| part["backup"]["last"].is_object());
    }
    // The scheduled backup may be older than the first line.
    site.shell("pair", "until [ -s /b/n ]; do sleep 0.1; done");
    site.run("volume backup a");
}

/// Checks the numbers of lines that the task found in both volumes when it started.
#[track_caller]
pub fn assert_pair_agrees(site: &Site) {
    let found = site.wait("both volumes are in use again", || {
        let ran = site.cluster.ctl(&words("exec pair -- cat /found"));
        let counts: Vec<u64> = words(&ran.stdout).iter().filter_map(|n| n.parse().ok()).collect();
        <[u64; 2]>::try_from(counts).map_err(|_| format!("{ran:?}"))
    });
    assert!(found[1] > 0 && [found[1], found[1] + 1].contains(&found[0]), "{found:?}");
}

#[test]
fn two_volumes_of_a_task_agree_after_a_restore() {
    let mut s3 = s3();
    let site = Site::up("data-sets", 1, &["sqlite"]);
    site.back_up_to(&s3.open(site.lab()), S3::CREDENTIALS);
    back_up_pair(&site);
    let restored = site.json("volume restore b --together --yes");
    assert_pair_agrees(&site);
    assert_eq!(restored["partners"][0]["part"], "a/1", "{restored}");
    assert!(restored["partners"][0]["set_aside"].is_string(), "{restored}");
}
