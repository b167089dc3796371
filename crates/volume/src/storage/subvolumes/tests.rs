//! On real images.

use super::*;
use crate::storage::image_files::fixture::{BTRFS, Bench};
use crate::storage::image_files::open;

fn write(subvolume: &Path, text: &str) {
    fs::write(subvolume.join("rows"), text).expect("written");
}

fn read(subvolume: &Path) -> String {
    fs::read_to_string(subvolume.join("rows")).expect("there")
}

#[test]
fn a_second_copy_gets_its_data_from_the_newest_whole_round() {
    let bench = Bench::new();
    let copy = bench.btrfs(1);
    for round in [9, 10] {
        write(&copy.data(), &format!("round {round}"));
        copy.snapshot(Shelf::Shipped, round).expect("made");
    }
    bench.file_systems.create(&copy.path(Shelf::Shipped, 11)).expect("it breaks off");
    write(&copy.data(), "never sent");
    for _ in 0..2 {
        copy.set_aside(3).expect("set aside");
    }
    bench.file_systems.mount(&bench.claim(1), BTRFS).expect("looked after");
    assert!(!copy.data().exists());
    let data = open(&bench.file_systems, &bench.claim(1), BTRFS).expect("opened");
    assert_eq!(read(&data), "round 10");
    assert_eq!(read(&copy.path(Shelf::Aside, 3)), "never sent");
    write(&data, "goes on");
    copy.set_aside(3).expect_err("the number is taken");
    assert_eq!(
        read(&open(&bench.file_systems, &bench.claim(1), BTRFS).expect("opened")),
        "goes on"
    );
}

#[test]
fn replacing_data_may_break_off_and_be_repeated() {
    let bench = Bench::new();
    let copy = bench.btrfs(1);
    write(&copy.data(), "good");
    let good = copy.snapshot(Shelf::Snapshots, 1).expect("made");
    // What a try leaves that broke off before the exchange.
    copy.snapshot(Shelf::Aside, 7).expect("made");
    bench.file_systems.snapshot(&good, &copy.copy().join(NEXT), true).expect("made");
    write(&copy.data(), "damaged");
    copy.replace(&copy.path(Shelf::Snapshots, 2), 7).expect_err("there is none");
    assert_eq!(read(&copy.data()), "damaged");
    copy.replace(&good, 7).expect("replaced");
    assert_eq!(read(&copy.data()), "good");
    write(&copy.data(), "good, and more");
    copy.replace(&good, 7).expect("done already");
    assert_eq!(read(&copy.data()), "good, and more");
    assert_eq!(read(&copy.path(Shelf::Aside, 7)), "damaged");
    assert!(copy.aside_age(7).expect("known") < Duration::from_secs(60));
    assert!(!copy.copy().join(NEXT).exists());
}

#[test]
fn data_that_filled_its_image_can_be_replaced() {
    let bench = Bench::new();
    let copy = bench.btrfs(1);
    write(&copy.data(), "good");
    let good = copy.snapshot(Shelf::Snapshots, 1).expect("made");
    let mut file = File::create(copy.data().join("large")).expect("made");
    let full = io::copy(&mut io::repeat(7), &mut file).expect_err("it ends");
    assert_eq!(full.kind(), io::ErrorKind::StorageFull);
    drop(file);
    assert!(copy.space().expect("known").is_tight());
    copy.replace(&good, 2).expect("replaced");
    copy.delete(Shelf::Aside, 2).and_then(|()| copy.reclaim()).expect("deleted");
    assert!(!copy.space().expect("known").is_tight());
}

#[test]
fn data_with_a_nested_subvolume_is_not_replaced() {
    let bench = Bench::new();
    let copy = bench.btrfs(1);
    write(&copy.data(), "good");
    let good = copy.snapshot(Shelf::Snapshots, 1).expect("created");
    write(&copy.data(), "damaged");
    bench.file_systems.create(&copy.data().join("inner")).expect("created");
    let refused = copy.replace(&good, 2).expect_err("refused").to_string();
    assert!(refused.starts_with("`inner` in it is a btrfs subvolume"), "{refused}");
    assert_eq!(read(&copy.data()), "damaged");
    bench.file_systems.delete(&copy.data().join("inner")).expect("deleted");
    copy.replace(&good, 3).expect("replaced");
    assert_eq!(read(&copy.data()), "good");
}

#[test]
fn data_with_a_nested_subvolume_is_dropped() {
    let bench = Bench::new();
    let copy = bench.btrfs(1);
    bench.file_systems.create(&copy.data().join("inner")).expect("created");
    for _ in 0..2 {
        copy.drop_data().expect("dropped");
        assert!(!copy.data().exists());
    }
}
