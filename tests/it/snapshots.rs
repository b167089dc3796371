//! Volumes on btrfs: earlier data comes back, in place or as another volume, and nothing that it replaces is lost.

use cluster_tests::cluster::SOON;
use cluster_tests::image::load_busybox;
use cluster_tests::{Cluster, until};

fn good(cluster: &Cluster, line: &str) -> String {
    cluster.good(&line.split(' ').collect::<Vec<_>>())
}

/// A service with the name of its volume.
fn create(cluster: &Cluster, name: &str, options: &str) {
    let line = format!(
        "service create --name {name} --stop-grace-period 0s --mount source={name},target=/data{options} \
         --entrypoint /busybox box:1 sleep 1000"
    );
    good(cluster, &line);
}

/// Runs a script in the service's task, as soon as there is one.
fn shell(cluster: &Cluster, service: &str, script: &str) -> String {
    let mut said = String::new();
    until(script, SOON, || {
        let ran =
            cluster.ctl(&["exec", &format!("{service}.1"), "--", "/busybox", "sh", "-c", script]);
        said.clone_from(&ran.stdout);
        if ran.code == 0 { Ok(()) } else { Err(format!("{ran:?}")) }
    });
    said
}

#[test]
fn earlier_data_comes_back_and_what_it_replaces_is_kept() {
    let cluster = Cluster::up("snapshots", 1, 2);
    load_busybox(cluster.lab());
    let part = || cluster.json(&["volume", "inspect", "db"])["parts"][0].take();
    let write = |text: &str| shell(&cluster, "db", &format!("echo {text} > /data/rows"));
    let read = |service: &str| shell(&cluster, service, "/busybox cat /data/rows");
    create(&cluster, "db", ",size=128M,snapshots=2 --user 70:71");
    assert_eq!(shell(&cluster, "db", "/busybox stat -c %u:%g,%i /data"), "70:71,256\n");
    for revision in 1..=3 {
        write(&format!("revision {revision}"));
        good(&cluster, &format!("service update --env-add AFTER={revision} db"));
    }
    write("damaged");
    until("the two newest snapshots are known", SOON, || {
        let snapshots = part()["snapshots"].take();
        let of: Vec<_> = (0..3).map(|place| snapshots[place]["of_revision"].as_u64()).collect();
        if of == [Some(2), Some(3), None] { Ok(()) } else { Err(snapshots.to_string()) }
    });

    let home = part()["node"].as_str().expect("a home").to_owned();
    cluster.lab().kill(&home).and_then(|()| cluster.lab().start(&home)).expect("a power cut");
    assert_eq!(read("db"), "damaged\n");
    good(&cluster, "service rollback --with-data --yes db");
    assert_eq!(read("db"), "revision 3\n");
    // The service keeps its version when only the data goes back, and the command must still end.
    write("damaged again");
    good(&cluster, "service rollback --with-data --yes --to 3 db");
    assert_eq!(read("db"), "revision 3\n");

    good(&cluster, "volume restore db/1 --snapshot 2 --as older --yes");
    create(&cluster, "older", "");
    assert_eq!(read("older"), "revision 2\n");
    let aside = part()["set_aside"][0]["name"].as_str().expect("set aside").to_owned();
    good(&cluster, &format!("volume restore {aside} --yes"));
    assert_eq!(read("db"), "damaged\n");

    // What was set aside stays behind in the old image.
    let other = if home == "worker-1" { "worker-2" } else { "worker-1" };
    good(&cluster, &format!("volume move db/1 {other}"));
    assert_eq!(read("db"), "damaged\n");
    let aside = part()["set_aside"][2]["name"].as_str().expect("set aside").to_owned();
    good(&cluster, &format!("volume restore {aside} --yes"));
    assert_eq!(read("db"), "revision 3\n");
}
