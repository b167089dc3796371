//! With images of btrfs and its own streams, so as root.

use std::os::unix::fs::{FileExt as _, FileTypeExt as _};

use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};

use super::*;
use crate::storage::image_files::fixture::Bench;
use crate::storage::subvolumes::{History, Shelf};

/// Its mounts end with the thread of the test.
struct Nodes {
    a: Worker,
    b: Worker,
    c: Worker,
    bench: Bench,
}

impl Nodes {
    fn new() -> Self {
        let (bench, net) = (Bench::new(), Arc::default());
        let [a, b, c] =
            ["a", "b", "c"].map(|id| Worker::start(id, bench.folder.path(), &net, true));
        Self { a, b, c, bench }
    }

    /// From `a` to `b`, with a round every second.
    async fn ship(&self) {
        let (ship, hold) = pair(1, ("a", 1), ("b", 2));
        self.a.ship(&[pb::ShipPart { max_loss_ms: 3_000, ..ship }]);
        self.b.hold(&[hold]);
        self.a.stands(12, State::Current).await;
    }

    /// Since the last call.
    fn sent(&self) -> u64 {
        self.a.net.bytes.swap(0, Ordering::Relaxed)
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for id in ["a", "b", "c"] {
            let parts = self.bench.folder.path().join(id).join("parts");
            for copy in image_files::read_folder(&parts.join("db-1")).unwrap_or_default() {
                let _ = self.bench.file_systems.close(&copy);
            }
            let _ = nix::mount::umount2(&parts, nix::mount::MntFlags::MNT_DETACH);
        }
    }
}

fn fill(file: &Path, megabytes: u64, byte: u8) {
    let file =
        fs::File::options().create(true).write(true).truncate(false).open(file).expect("open");
    for at in 0..megabytes {
        file.write_all_at(&vec![byte; 1 << 20], at << 20).expect("written");
    }
    file.sync_all().expect("synced");
}

fn same(one: &Path, other: &Path) -> bool {
    fs::read(one).expect("read") == fs::read(other).expect("read")
}

#[tokio::test]
async fn differences_go_there_and_after_a_takeover_back() {
    let nodes = Nodes::new();
    let Nodes { a, b, .. } = &nodes;
    let (table, home) = (a.open(1, 1).join("table"), a.subvolumes(1, 1));
    fill(&table, 20, 1);
    let history = History { replaced: "earlier".into(), ..History::default() };
    home.set_history(&home.data(), &history).expect("noted");
    home.snapshot(Shelf::Snapshots, 1).expect("made");
    a.write(1, 1, "first");
    nodes.ship().await;
    assert!(
        (20 << 20..21 << 20).contains(&nodes.sent()),
        "the snapshot and the round share their data"
    );
    let second = b.subvolumes(1, 2);
    assert_eq!(second.history(&second.path(Shelf::Snapshots, 1)).expect("read"), history);
    // As a backup does.
    let pinned = second.folder(Shelf::Backup).expect("made").join("8");
    let round = second.newest_whole_round().expect("listed").expect("a round");
    let round = second.path(Shelf::Shipped, round);
    nodes.bench.file_systems.snapshot(&round, &pinned, false).expect("pinned");

    fill(&table, 1, 2);
    home.delete(Shelf::Snapshots, 1).expect("deleted");
    a.write(1, 1, "second");
    b.has(1, 2, "second").await;
    assert!(nodes.sent() < 2 << 20);
    assert_eq!(second.list(Shelf::Snapshots).expect("listed"), [0u64; 0]);
    assert_eq!(fs::read_to_string(pinned.join("file")).expect("read"), "first");

    // The old home goes on for a while, with a snapshot that the new one gives the same number.
    a.ship(&[]);
    b.hold(&[]);
    a.write(1, 1, "cut off");
    home.snapshot(Shelf::Snapshots, 2).expect("made");
    b.write(1, 2, "new home");
    second.snapshot(Shelf::Snapshots, 2).expect("made");
    let (ship, hold) = pair(1, ("b", 2), ("a", 3));
    a.hold(&[pb::HoldPart { continues: vec![1], set_aside: 4, ..hold }]);
    b.ship(&[ship]);
    b.stands(13, State::Current).await;
    assert!(nodes.sent() < 1 << 20);
    let read = |path: &str| fs::read_to_string(a.folder(1, 3).join(path)).expect("read");
    assert_eq!([read("aside/4/file"), read("snapshots/2/file")], ["cut off", "new home"]);
    assert!(same(&a.open(1, 3).join("table"), &second.data().join("table")));
}

#[tokio::test]
async fn each_kind_of_write_counts_as_a_change_and_reading_does_not() {
    let nodes = Nodes::new();
    let (data, home) = (nodes.a.open(1, 1), nodes.a.subvolumes(1, 1));
    fill(&data.join("table"), 1, 1);
    let changes: [&dyn Fn(); 4] = [
        &|| fill(&data.join("table"), 1, 2),
        &|| fs::rename(data.join("table"), data.join("other")).expect("renamed"),
        &|| xattr::set(&data, "user.note", b"x").expect("set"),
        &|| home.replace(&home.path(Shelf::Shipped, 0), 1).expect("replaced"),
    ];
    for (round, change) in (0..).zip(changes) {
        let is_unchanged = async || {
            nodes.bench.file_systems.sync(home.copy()).expect("synced");
            SendStreams.list(home.copy()).await.expect("listed").unchanged_since.contains(&round)
        };
        home.snapshot(Shelf::Shipped, round).expect("made");
        for file in image_files::read_folder(&data).expect("listed") {
            fs::read(file).expect("read");
        }
        assert!(is_unchanged().await, "{round}");
        change();
        assert!(!is_unchanged().await, "{round}");
    }
    nodes.bench.file_systems.create(&data.join("inner")).expect("made");
    let refused = SendStreams.list(home.copy()).await.expect("listed").nested;
    assert_eq!(refused.as_deref(), Some("inner"));
}

#[tokio::test]
async fn a_move_takes_snapshots_along_and_leaves_a_base_for_the_second_copy() {
    let nodes = Nodes::new();
    let Nodes { a, b, c, .. } = &nodes;
    let data = a.open(1, 1);
    fill(&data.join("table"), 10, 1);
    mknod(&data.join("null"), SFlag::S_IFCHR, Mode::S_IRWXU, makedev(1, 3)).expect("made");
    a.subvolumes(1, 1).snapshot(Shelf::Snapshots, 3).expect("made");
    nodes.ship().await;
    let (send, receive) = transfer(("a", 1), ("c", 3));
    c.volumes.follow(pb::VolumeWork { receive: vec![receive], ..Default::default() });
    a.copies.shipper.carry(&send).await.expect("copied");
    nodes.sent();
    a.write(1, 1, "last");
    a.copies.shipper.carry(&pb::SendPart { last: true, ..send }).await.expect("copied");
    a.ship(&[]);
    assert_eq!(c.read(1, 3), "last");
    assert!(same(&c.folder(1, 3).join("snapshots/3/table"), &data.join("table")));
    let device = c.open(1, 3).join("null");
    assert!(device.metadata().expect("there").file_type().is_char_device());
    fs::File::open(device).expect("only the receiving program is kept from devices");

    let (ship, hold) = pair(1, ("c", 3), ("b", 4));
    b.hold(&[pb::HoldPart { continues: vec![2], ..hold }]);
    c.ship(&[ship]);
    c.stands(14, State::Current).await;
    assert!(nodes.sent() < 1 << 20);
}

#[tokio::test]
async fn a_round_that_broke_off_does_not_count() {
    let nodes = Nodes::new();
    let Nodes { a, b, .. } = &nodes;
    a.write(1, 1, "first");
    nodes.ship().await;
    a.net.jammed.send_replace(true);
    a.write(1, 1, "second");
    fill(&a.open(1, 1).join("table"), 30, 1);
    nodes.sent();
    a.net.jammed.send_replace(false);
    while a.net.bytes.load(Ordering::Relaxed) < 1 << 20 {
        tokio::task::yield_now().await;
    }
    a.net.jammed.send_replace(true);
    let (incoming, hold) = (b.folder(1, 2).join("incoming"), pair(1, ("a", 1), ("b", 2)).1);
    until(|| image_files::read_folder(&incoming).expect("listed").pop().ok_or("an arrival")).await;
    b.hold(&[pb::HoldPart { takeover: 7, home_has_stopped: true, ..hold }]);
    assert_eq!(b.ready().await.error, "");
    assert_eq!((b.read(1, 2).as_str(), b.open(1, 2).join("table").exists()), ("first", false));
    assert_eq!(image_files::read_folder(&incoming).expect("listed").len(), 0);
}

#[tokio::test]
async fn a_whole_copy_follows_a_difference_that_never_fits() {
    let nodes = Nodes::new();
    let Nodes { a, b, .. } = &nodes;
    let table = a.open(1, 1).join("table");
    fill(&table, 70, 1);
    nodes.ship().await;
    // A difference has zeros for the hole, which do not fit beside the old bytes.
    let hole = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    let file = fs::File::options().write(true).open(&table).expect("open");
    fallocate(&file, hole, 0, 69 << 20).expect("punched");
    a.write(1, 1, "hollow");
    b.has(1, 2, "hollow").await;
    a.ship(&[]);
    assert!(same(&b.open(1, 2).join("table"), &table));
}

#[tokio::test]
async fn the_writer_gets_the_room_of_the_base_and_a_whole_copy_fits_beside_the_old_one() {
    let nodes = Nodes::new();
    let Nodes { a, b, .. } = &nodes;
    let (table, home) = (a.open(1, 1).join("table"), a.subvolumes(1, 1));
    fill(&table, 70, 1);
    a.write(1, 1, "first");
    nodes.ship().await;
    a.net.jammed.send_replace(true);
    for megabytes in 1.. {
        fill(&table, megabytes, 2);
        if home.space().expect("measured").is_tight() {
            break;
        }
    }
    until(|| home.space().ok().filter(|space| space.free_bytes > 25 << 20).ok_or("tight")).await;
    assert_eq!(home.list(Shelf::Shipped).expect("listed").len(), 0);
    assert_eq!(b.held(1, 2).as_deref(), Some("first"));

    // A new process does not leave the writer alone for a while first.
    let a = a.restart();
    a.net.jammed.send_replace(false);
    a.write(1, 1, "second");
    let (ship, hold) = pair(1, ("a", 1), ("b", 2));
    a.ship(&[ship]);
    a.stands(12, State::Current).await;
    let length = || image_files::image(&b.folder(1, 2)).metadata().expect("there").len();
    assert!(length() > FORM.size_bytes);
    b.hold(&[pb::HoldPart { size_bytes: 300 << 20, ..hold.clone() }]);
    let space = || b.subvolumes(1, 2).space().expect("measured");
    until(|| (space().size_bytes == 300 << 20).then_some(()).ok_or(space())).await;
    b.subvolumes(1, 2).reclaim().expect("freed");
    b.hold(&[hold]);
    until(|| (length() == btrfs::GROWN_MIN).then_some(()).ok_or(length())).await;
    assert!(same(&b.open(1, 2).join("table"), &table));
}

#[tokio::test]
async fn a_refill_from_a_common_snapshot_fits_at_the_first_attempt() {
    let nodes = Nodes::new();
    let Nodes { a, b, .. } = &nodes;
    let (table, home) = (a.open(1, 1).join("table"), a.subvolumes(1, 1));
    home.snapshot(Shelf::Snapshots, 1).expect("created");
    fill(&table, 70, 1);
    nodes.ship().await;

    let a = a.restart();
    for round in home.list(Shelf::Shipped).expect("listed") {
        home.delete(Shelf::Shipped, round).expect("deleted");
    }
    nodes.sent();
    a.ship(&[pair(1, ("a", 1), ("b", 2)).0]);
    a.stands(12, State::Current).await;
    assert!((70 << 20..75 << 20).contains(&nodes.sent()), "the data is sent once");
    a.ship(&[]);
    assert!(same(&b.open(1, 2).join("table"), &table));
}
