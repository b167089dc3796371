//! Volumes that a release wrote are read, grow and are converted.
//!
//! `0.2.0/volumes.tar.gz` has a plain volume of 0.1.0, and an ext4 image of 0.2.0 whose node lost power.

use std::fs;

use cluster_tests::cluster::SOON;
use cluster_tests::image::load_busybox;
use cluster_tests::{Cluster, released, until};
use serde_json::Value;

use crate::kept::{Release, WORKER};

const IMAGE: &str = "parts/sized-66/1-1.img";
const IN_IMAGE: &str = "kept shop_db.1\n";

fn good(cluster: &Cluster, line: &str) -> String {
    cluster.good(&line.split(' ').collect::<Vec<_>>())
}

/// A service with the name of its volume.
fn mount(cluster: &Cluster, volume: &str) {
    let create = format!(
        "service create --name {volume} --stop-grace-period 0s --mount source={volume},target=/data \
         --entrypoint /busybox box:1 sleep 1000"
    );
    good(cluster, &create);
}

/// Its task finds the text in a part that is stored so.
fn has(cluster: &Cluster, volume: &str, stored_as: &str, text: &str) -> Value {
    let mut part = Value::Null;
    until(&format!("{volume} is read from {stored_as}"), SOON, || {
        let task = format!("{volume}.1");
        let read = cluster.ctl(&["exec", &task, "--", "/busybox", "cat", "/data/kept.txt"]);
        // After that: only an image that is mounted is measured.
        part = cluster.json(&["volume", "inspect", volume])["parts"][0].take();
        let is_it = part["stored_as"] == stored_as && read.stdout == text;
        if is_it { Ok(()) } else { Err(format!("{part} {read:?}")) }
    });
    part
}

#[test]
fn an_ext4_image_and_a_plain_volume_are_read_grow_and_are_converted() {
    let cluster = Cluster::up("kept-volumes", 1, 1);
    load_busybox(cluster.lab());
    let data = cluster.lab().data_path(WORKER);
    good(&cluster, "volume create --size 64M sized");
    mount(&cluster, "sized");
    // The kept image takes the place of the one that was just made.
    cluster.lab().kill(WORKER).expect("the worker's node goes off");
    let volume = fs::read_dir(data.join("parts")).expect("parts").next().expect("a volume");
    let kept = data.join("kept");
    released::unpack(&Release::named("0.2.0").file("volumes.tar.gz"), &kept);
    fs::rename(kept.join(IMAGE), volume.expect("read").path().join("1-1.img")).expect("replaced");
    cluster.lab().start(WORKER).expect("the worker's node starts");
    assert_eq!(has(&cluster, "sized", "ext4", IN_IMAGE)["size_bytes"], 64 << 20);

    good(&cluster, "volume update --size 96M sized");
    good(&cluster, "service restart sized");
    assert_eq!(has(&cluster, "sized", "ext4", IN_IMAGE)["size_bytes"], 96 << 20);
    good(&cluster, "volume update --snapshots 2 --yes sized");
    assert_eq!(has(&cluster, "sized", "btrfs", IN_IMAGE)["size_bytes"], 128 << 20);

    // As the manual converts a plain volume.
    let plain = kept.join("volumes/plain");
    good(&cluster, &format!("volume create --from {WORKER}:{} plain", plain.display()));
    mount(&cluster, "plain");
    has(&cluster, "plain", "folder", "kept 1\n");
    good(&cluster, "volume update --size 128M --snapshots 2 --yes plain");
    has(&cluster, "plain", "btrfs", "kept 1\n");
}
