//! Volume snapshots on btrfs: earlier data is restored in place or as a new volume, and the data that it replaces is
//! set aside.

use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::image::load_busybox;
use cluster_tests::{Cluster, until};

fn run_cli(cluster: &Cluster, line: &str) -> String {
    cluster.ctl_ok(&line.split(' ').collect::<Vec<_>>())
}

/// Creates a service that mounts a volume of the same name.
fn create_service(cluster: &Cluster, name: &str, options: &str) {
    let line = format!(
        "service create --name {name} --stop-grace-period 0s --mount source={name},target=/data{options} \
         --entrypoint /busybox box:1 sleep 1000"
    );
    run_cli(cluster, &line);
}

/// Runs a script in the service's task, and retries until it succeeds. Returns its stdout.
fn exec_script(cluster: &Cluster, service: &str, script: &str) -> String {
    let mut stdout = String::new();
    until(script, SHORT_TIMEOUT, || {
        let output =
            cluster.ctl(&["exec", &format!("{service}.1"), "--", "/busybox", "sh", "-c", script]);
        stdout.clone_from(&output.stdout);
        if output.code == 0 { Ok(()) } else { Err(format!("{output:?}")) }
    });
    stdout
}

#[test]
fn snapshot_restore_keeps_the_replaced_data() {
    let cluster = Cluster::up("snapshots", 1, 2);
    load_busybox(cluster.lab());
    let part = || cluster.json(&["volume", "inspect", "db"])["parts"][0].take();
    let write = |text: &str| exec_script(&cluster, "db", &format!("echo {text} > /data/rows"));
    let read = |service: &str| exec_script(&cluster, service, "/busybox cat /data/rows");
    create_service(&cluster, "db", ",size=128M,snapshots=2 --user 70:71");
    assert_eq!(exec_script(&cluster, "db", "/busybox stat -c %u:%g,%i /data"), "70:71,256\n");
    for revision in 1..=3 {
        write(&format!("revision {revision}"));
        run_cli(&cluster, &format!("service update --env-add AFTER={revision} db"));
    }
    write("damaged");
    until("the two newest snapshots are known", SHORT_TIMEOUT, || {
        let snapshots = part()["snapshots"].take();
        let revisions: Vec<_> =
            (0..3).map(|index| snapshots[index]["of_revision"].as_u64()).collect();
        if revisions == [Some(2), Some(3), None] { Ok(()) } else { Err(snapshots.to_string()) }
    });

    let home = part()["node"].as_str().expect("a home").to_owned();
    cluster.lab().kill(&home).and_then(|()| cluster.lab().start(&home)).expect("a power cut");
    assert_eq!(read("db"), "damaged\n");
    run_cli(&cluster, "service rollback --with-data --yes db");
    assert_eq!(read("db"), "revision 3\n");
    // A rollback of only the data does not change the service's version. The command must still return.
    write("damaged again");
    run_cli(&cluster, "service rollback --with-data --yes --to 3 db");
    assert_eq!(read("db"), "revision 3\n");

    run_cli(&cluster, "volume restore db/1 --snapshot 2 --as older --yes");
    create_service(&cluster, "older", "");
    assert_eq!(read("older"), "revision 2\n");
    let aside = part()["set_aside"][0]["name"].as_str().expect("set aside").to_owned();
    run_cli(&cluster, &format!("volume restore {aside} --yes"));
    assert_eq!(read("db"), "damaged\n");

    // Data that was set aside stays in the disk image on the old node, and can still be restored.
    let other = if home == "worker-1" { "worker-2" } else { "worker-1" };
    run_cli(&cluster, &format!("volume move db/1 {other}"));
    assert_eq!(read("db"), "damaged\n");
    let aside = part()["set_aside"][2]["name"].as_str().expect("set aside").to_owned();
    run_cli(&cluster, &format!("volume restore {aside} --yes"));
    assert_eq!(read("db"), "revision 3\n");
}
