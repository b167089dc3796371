//! Tests that two volumes of one task are restored from their backups to the same point in time.

use cluster_tests::data::S3Server;

use super::fixture::{DataTestEnv, split_args, start_s3};
use super::takeovers::PAIR_SCRIPT;

/// Creates the service `pair`, which keeps appending to the volumes `a` and `b`, and backs up both while it runs.
pub fn back_up_pair(env: &DataTestEnv) {
    let volume = "size=128M,snapshots=1,backup-every=1d";
    let command = format!(
        "service create --name pair --stop-grace-period 0s --mount source=a,target=/a,{volume} \
         --mount source=b,target=/b,{volume} sqlite:3 bash -c"
    );
    env.ctl_ok_with(&command, &[PAIR_SCRIPT]);
    for volume in ["a", "b"] {
        env.wait_part(volume, "has its first backup", |part| part["backup"]["last"].is_object());
    }
    // The scheduled backup may predate the first appended line, so take another after that line.
    env.shell("pair", "until [ -s /b/n ]; do sleep 0.1; done");
    env.ctl_ok("volume backup a");
}

/// Asserts that the task found matching line counts in both volumes when it started. `a` may be one line ahead.
#[track_caller]
pub fn assert_pair_is_consistent(env: &DataTestEnv) {
    let found = env.wait("both volumes are in use again", || {
        let output = env.cluster.ctl(&split_args("exec pair -- cat /found"));
        let counts: Vec<u64> =
            split_args(&output.stdout).iter().filter_map(|n| n.parse().ok()).collect();
        <[u64; 2]>::try_from(counts).map_err(|_| format!("{output:?}"))
    });
    assert!(found[1] > 0 && [found[1], found[1] + 1].contains(&found[0]), "{found:?}");
}

#[test]
fn volumes_of_a_task_are_consistent_after_restore() {
    let mut s3 = start_s3();
    let env = DataTestEnv::up("data-sets", 1, &["sqlite"]);
    env.configure_backups(&s3.attach(env.lab()), S3Server::CREDENTIALS);
    back_up_pair(&env);
    let restored = env.ctl_json("volume restore b --together --yes");
    assert_pair_is_consistent(&env);
    assert_eq!(restored["partners"][0]["part"], "a/1", "{restored}");
    assert!(restored["partners"][0]["set_aside"].is_string(), "{restored}");
}
