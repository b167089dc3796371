//! Volumes that earlier releases wrote can be read, grown and converted.
//!
//! `0.2.0/volumes.tar.gz` has a plain volume of 0.1.0, and an ext4 image of 0.2.0 whose node lost power.

use std::fs;

use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::image::load_busybox;
use cluster_tests::{Cluster, released, until};
use serde_json::Value;

use crate::fixtures::{ReleaseFixtures, WORKER};

const IMAGE: &str = "parts/sized-66/1-1.img";
const IMAGE_CONTENT: &str = "kept shop_db.1\n";

fn run_cli(cluster: &Cluster, line: &str) -> String {
    cluster.ctl_ok(&line.split(' ').collect::<Vec<_>>())
}

/// Creates a service that mounts the volume of the same name.
fn create_service(cluster: &Cluster, volume: &str) {
    let create = format!(
        "service create --name {volume} --stop-grace-period 0s --mount source={volume},target=/data \
         --entrypoint /busybox box:1 sleep 1000"
    );
    run_cli(cluster, &create);
}

/// Waits until the volume's part has the format `stored_as` and its task reads `text` from it. Returns the part.
fn wait_for_content(cluster: &Cluster, volume: &str, stored_as: &str, text: &str) -> Value {
    let mut part = Value::Null;
    until(&format!("{volume} is read from {stored_as}"), SHORT_TIMEOUT, || {
        let task = format!("{volume}.1");
        let read = cluster.ctl(&["exec", &task, "--", "/busybox", "cat", "/data/kept.txt"]);
        // Inspect after the read, because only a mounted image is measured.
        part = cluster.json(&["volume", "inspect", volume])["parts"][0].take();
        let matches = part["stored_as"] == stored_as && read.stdout == text;
        if matches { Ok(()) } else { Err(format!("{part} {read:?}")) }
    });
    part
}

#[test]
fn old_volumes_are_read_grown_and_converted() {
    let cluster = Cluster::up("kept-volumes", 1, 1);
    load_busybox(cluster.lab());
    let data = cluster.lab().data_path(WORKER);
    run_cli(&cluster, "volume create --size 64M sized");
    create_service(&cluster, "sized");
    // Replace the newly created image with the recorded one.
    cluster.lab().kill(WORKER).expect("the worker's node powers off");
    let volume = fs::read_dir(data.join("parts")).expect("parts").next().expect("a volume");
    let fixtures = data.join("kept");
    released::unpack(&ReleaseFixtures::named("0.2.0").file("volumes.tar.gz"), &fixtures);
    fs::rename(fixtures.join(IMAGE), volume.expect("read").path().join("1-1.img"))
        .expect("replaced");
    cluster.lab().start(WORKER).expect("the worker's node starts");
    assert_eq!(wait_for_content(&cluster, "sized", "ext4", IMAGE_CONTENT)["size_bytes"], 64 << 20);

    run_cli(&cluster, "volume update --size 96M sized");
    run_cli(&cluster, "service restart sized");
    assert_eq!(wait_for_content(&cluster, "sized", "ext4", IMAGE_CONTENT)["size_bytes"], 96 << 20);
    run_cli(&cluster, "volume update --snapshots 2 --yes sized");
    assert_eq!(
        wait_for_content(&cluster, "sized", "btrfs", IMAGE_CONTENT)["size_bytes"],
        128 << 20
    );

    // Convert a plain volume as the manual describes.
    let plain = fixtures.join("volumes/plain");
    run_cli(&cluster, &format!("volume create --from {WORKER}:{} plain", plain.display()));
    create_service(&cluster, "plain");
    wait_for_content(&cluster, "plain", "folder", "kept 1\n");
    run_cli(&cluster, "volume update --size 128M --snapshots 2 --yes plain");
    wait_for_content(&cluster, "plain", "btrfs", "kept 1\n");
}
