//! When and what, with plain folders and a clock that jumps.

use std::future::pending;

use cluster_model::volume::copies::LEASE_OVER_MS;

use super::*;
use crate::replication::protocol::plain::FAILED;
use crate::storage::subvolumes::Shelf;

const LEASE: Duration = Duration::from_millis(LEASE_OVER_MS);

/// `a` is the home, and `b` has a current second copy.
struct Pair {
    a: Worker,
    b: Worker,
    ship: pb::ShipPart,
    hold: pb::HoldPart,
    root: tempfile::TempDir,
}

async fn current() -> Pair {
    let (root, net) = (tempfile::tempdir().expect("a folder"), Arc::default());
    let [a, b] = ["a", "b"].map(|id| Worker::start(id, root.path(), &net, false));
    let (mut ship, hold) = pair(1, ("a", 1), ("b", 2));
    a.write(1, 1, "first");
    a.ship(&[ship.clone()]);
    b.hold(std::slice::from_ref(&hold));
    a.stands(12, State::Current).await;
    ship.known = a.volumes.report().expect("news").shipped.pop();
    a.ship(&[ship.clone()]);
    Pair { a, b, ship, hold, root }
}

fn ordered(hold: &pb::HoldPart) -> pb::HoldPart {
    pb::HoldPart { takeover: 7, ..hold.clone() }
}

#[tokio::test(start_paused = true)]
async fn a_copy_follows_its_part_and_an_idle_one_costs_only_questions() {
    let Pair { a, b, root: _root, .. } = current().await;
    assert_eq!((b.held(1, 2).as_deref(), a.volumes.report()), (Some("first"), None));
    assert!(a.volumes.leases.is_armed(&named(&copy(1, 1)).expect("a copy")));
    a.write(1, 1, "second");
    sleep(Duration::from_secs(11)).await;
    assert_eq!(b.held(1, 2).as_deref(), Some("second"));

    let (rounds, bytes) =
        (a.subvolumes(1, 1).list(Shelf::Shipped), a.net.bytes.load(Ordering::Relaxed));
    sleep(Duration::from_secs(120)).await;
    assert_eq!(b.subvolumes(1, 2).list(Shelf::Shipped).ok(), rounds.ok());
    assert!(a.net.bytes.load(Ordering::Relaxed) - bytes < 120 * 50);
    assert_eq!(a.volumes.report(), None);
    assert!(b.volumes.findings.age_ms(&b.folder(1, 2)).is_some_and(|age_ms| age_ms < 15_000));
}

#[tokio::test(start_paused = true)]
async fn the_final_round_waits_for_the_container_and_has_its_last_write() {
    let Pair { a, b, root: _root, .. } = current().await;
    a.give(1, &[1], 1);
    let container = async {
        sleep(Duration::from_secs(61)).await;
        a.write(1, 1, "written during the grace period");
        a.volumes.holds.give_back(TaskId(1));
    };
    tokio::join!(a.copies.ship_final_rounds(pending()), container);
    assert_eq!(b.held(1, 2).as_deref(), Some("written during the grace period"));
    assert_eq!(a.volumes.report(), None, "the copy stays current");
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_misses_the_final_round_is_reported_as_late() {
    let Pair { a, b, root: _root, .. } = current().await;
    b.stop();
    a.write(1, 1, "acknowledged");
    let begun = Instant::now();
    a.copies.ship_final_rounds(pending()).await;
    assert!(begun.elapsed() < Duration::from_secs(20), "its age alone would have made it late");
    assert_eq!(a.shipped(12).map(|found| found.state()), Some(State::Late));
}

#[tokio::test(start_paused = true)]
async fn an_aborted_final_round_leaves_the_copy_late() {
    let Pair { a, b: _b, root: _root, .. } = current().await;
    a.give(1, &[1], 1);
    a.copies.ship_final_rounds(sleep(Duration::from_secs(5))).await;
    assert_eq!(a.shipped(12).map(|found| found.state()), Some(State::Late));
}

#[tokio::test(start_paused = true)]
async fn a_restarted_worker_waits_for_its_list_of_copies_before_the_final_round() {
    let Pair { a, b, ship, root: _root, .. } = current().await;
    let a = a.restart();
    a.write(1, 1, "acknowledged");
    let manager = async {
        sleep(Duration::from_secs(3)).await;
        a.ship(&[ship]);
    };
    let stop = async {
        a.copies.ship_final_rounds(pending()).await;
        b.held(1, 2)
    };
    assert_eq!(tokio::join!(stop, manager).0.as_deref(), Some("acknowledged"));
}

#[tokio::test(start_paused = true)]
async fn a_takeover_ends_the_answers_and_waits_for_the_lease() {
    let Pair { a, b, hold, root: _root, .. } = current().await;
    sleep(LEASE * 2).await;
    let begun = Instant::now();
    b.hold(&[ordered(&hold)]);
    a.write(1, 1, "too late");
    a.trouble(12, "takes over").await;
    assert_eq!(
        b.ready().await,
        pb::ReadyPart { takeover: 7, copy: copy(1, 2), ..Default::default() }
    );
    let waited = begun.elapsed();
    assert!(LEASE - Duration::from_secs(4) <= waited && waited < LEASE + Duration::from_secs(1));
    assert_eq!(b.read(1, 2), "first");
}

/// Whether `a` gets a lease from a copy on `b` and its replacement on `c`, if only the nodes in `answering` answer.
async fn gets_lease(is_replacement_leased: bool, answering: &[&str]) -> bool {
    let (root, net) = (tempfile::tempdir().expect("a directory"), Arc::default());
    let [a, b, c] = ["a", "b", "c"].map(|id| Worker::start(id, root.path(), &net, false));
    let (second, replacement) = (pair(1, ("a", 1), ("b", 2)), pair(1, ("a", 1), ("c", 3)));
    for (worker, hold) in [(&b, second.1), (&c, replacement.1)] {
        let answers = answering.contains(&worker.volumes.node.id.as_str());
        worker.hold(&[if answers { hold } else { ordered(&hold) }]);
    }
    a.write(1, 1, "first");
    a.ship(&[second.0, pb::ShipPart { leased: is_replacement_leased, ..replacement.0 }]);
    sleep(LEASE).await;
    [&a, &b, &c].into_iter().for_each(Worker::stop);
    a.volumes.leases.is_armed(&named(&copy(1, 1)).expect("a copy"))
}

#[tokio::test(start_paused = true)]
async fn a_lease_needs_the_answers_of_all_leased_copies_and_of_no_others() {
    assert!(gets_lease(true, &["b", "c"]).await);
    assert!(!gets_lease(true, &["b"]).await, "the replacement was promoted and takes over");
    assert!(!gets_lease(true, &["c"]).await, "the second copy takes over");
    assert!(gets_lease(false, &["b"]).await);
    assert!(!gets_lease(false, &["c"]).await);
}

#[tokio::test(start_paused = true)]
async fn a_holder_that_restarts_promises_nothing_and_remembers_that_it_is_late() {
    let Pair { a, b, hold, root: _root, .. } = current().await;
    a.net.jammed.send_replace(true);
    a.write(1, 1, "stuck");
    a.stands(12, State::Late).await;
    assert!(a.shipped(12).is_some_and(|late| (30_000..31_000).contains(&late.age_ms)));
    sleep(Duration::from_secs(1)).await;

    let b = b.restart();
    a.trouble(12, "have not told it").await;
    let begun = Instant::now();
    b.hold(&[ordered(&hold)]);
    assert!(b.ready().await.late && begun.elapsed() >= LEASE);
}

#[tokio::test(start_paused = true)]
async fn restarts_of_either_worker_leave_a_copy_current() {
    let Pair { a, b, ship, hold, root: _root } = current().await;
    let a = a.restart();
    a.ship(&[ship]);
    for _ in 0..100 {
        sleep(Duration::from_millis(100)).await;
        assert_eq!(a.volumes.report(), None);
    }
    a.stop();
    let b = b.restart();
    b.hold(&[pb::HoldPart { home_has_stopped: true, ..ordered(&hold) }]);
    let begun = Instant::now();
    assert!(!b.ready().await.late && begun.elapsed() < Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn only_the_announced_home_ticket_and_epoch_are_heard() {
    let Pair { a, b, ship, hold, root: _root } = current().await;
    for other in [
        pb::HoldPart { from_node_id: "c".into(), ..hold.clone() },
        pb::HoldPart { ticket: 5, ..hold.clone() },
        pb::HoldPart { copy: copy(1, 3), ..hold.clone() },
    ] {
        b.hold(&[other]);
        a.ship(&[]);
        sleep(Duration::from_secs(1)).await;
        a.write(1, 1, "refused");
        a.ship(std::slice::from_ref(&ship));
        a.trouble(12, "have not told it").await;
        sleep(LEASE).await;
        assert_eq!((b.held(1, 2).as_deref(), b.held(1, 3)), (Some("first"), None));
    }
}

#[tokio::test(start_paused = true)]
async fn a_home_without_its_data_sends_no_empty_copy() {
    let Pair { a, b, root: _root, .. } = current().await;
    fs::write(a.folder(1, 1).join(FAILED), "").expect("written");
    a.trouble(12, "I/O errors").await;
    sleep(LEASE * 2).await;
    assert!(a.shipped(12).is_some_and(|it| it.home_failed && it.state() == State::Current));

    fs::remove_dir_all(a.folder(1, 1).parent().expect("a volume")).expect("removed");
    a.trouble(12, "1-1.img is not there").await;
    assert!(a.shipped(12).is_some_and(|it| it.home_failed));
    assert_eq!(b.held(1, 2).as_deref(), Some("first"));
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_its_node_lost_is_filled_again_and_takes_nothing_over_meanwhile() {
    let Pair { a, b, hold, root: _root, .. } = current().await;
    a.net.jammed.send_replace(true);
    fs::remove_dir_all(b.folder(1, 2).parent().expect("a volume")).expect("removed");
    b.hold(&[ordered(&hold)]);
    assert!(b.ready().await.error.contains("missing"));
    b.hold(&[hold]);
    a.stands(12, State::Filling).await;
    a.net.jammed.send_replace(false);
    a.stands(12, State::Current).await;
    assert_eq!(b.held(1, 2).as_deref(), Some("first"));
}

#[tokio::test(start_paused = true)]
async fn the_volumes_of_a_container_take_over_with_one_round() {
    let Pair { a, b, ship, hold, root: _root } = current().await;
    let (other_ship, other_hold) = pair(2, ("a", 1), ("b", 2));
    a.write(2, 1, "log");
    a.give(1, &[1, 2], 1);
    a.ship(&[ship, other_ship]);
    b.hold(&[hold.clone(), other_hold.clone()]);
    a.stands(22, State::Current).await;
    let newest = |volume| b.subvolumes(volume, 2).newest_whole_round().expect("listed");
    assert_eq!(newest(1), newest(2));
    a.volumes.holds.give_back(TaskId(1));
    a.write(2, 1, "more log");
    b.has(2, 2, "more log").await;
    assert_eq!(newest(1), newest(2), "also after its end");

    // As after a worker that died between the two halves of a commit.
    a.stop();
    let (round, second) = (newest(2).expect("a round"), b.folder(2, 2));
    let place = |folder: &str, round: u64| second.join(format!("{folder}/{round}"));
    PlainFolders.snapshot(&place("shipped", round), &place("shipped", 1), false).expect("made");
    PlainFolders
        .snapshot(&place("shipped", round), &place("incoming", u64::MAX), false)
        .expect("made");
    fs::rename(place("shipped", round), place("incoming", round)).expect("moved");
    let again = b.restart();
    again.hold(&[ordered(&hold), ordered(&other_hold)]);
    until(|| again.volumes.report().filter(|it| it.ready.len() == 2).ok_or("both")).await;
    assert_eq!((newest(1), newest(2)), (Some(round), Some(round)));
}

#[tokio::test(start_paused = true)]
async fn an_old_home_waits_for_its_container_and_keeps_what_that_wrote() {
    let Pair { a, b, root: _root, .. } = current().await;
    a.give(1, &[1], 1);
    let (ship, hold) = pair(1, ("b", 2), ("a", 3));
    a.hold(&[pb::HoldPart { continues: vec![1], set_aside: 4, ..hold.clone() }]);
    b.ship(&[ship]);
    b.write(1, 2, "new home");
    sleep(LEASE * 2).await;
    b.stands(13, State::Filling).await;
    a.write(1, 1, "last words");
    a.volumes.holds.give_back(TaskId(1));
    b.stands(13, State::Current).await;
    let aside = fs::read_to_string(a.folder(1, 3).join("aside/4/file")).expect("kept");
    assert_eq!((aside.as_str(), a.held(1, 3).as_deref()), ("last words", Some("new home")));
    assert!(!a.folder(1, 1).exists());

    a.hold(&[pb::HoldPart { removed_asides: vec![4], ..hold }]);
    let aside = a.folder(1, 3).join("aside/4");
    until(|| (!aside.exists()).then_some(()).ok_or("the removed data is still there")).await;
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_is_in_use_takes_nothing_in() {
    let Pair { a, b, root: _root, .. } = current().await;
    b.write(1, 2, "its own");
    a.write(1, 1, "second");
    a.trouble(12, "in use as the part").await;
    assert_eq!(b.read(1, 2), "its own");
}

#[tokio::test(start_paused = true)]
async fn a_move_to_the_second_copy_brings_the_last_write() {
    let Pair { a, b, hold, root: _root, .. } = current().await;
    let (send, receive) = transfer(("a", 1), ("b", 2));
    b.volumes.follow(pb::VolumeWork {
        hold: vec![hold],
        receive: vec![receive],
        ..Default::default()
    });
    a.give(1, &[1], 1);
    a.copies.shipper.carry(&send).await.expect("copied");
    let end = async {
        sleep(LEASE).await;
        a.write(1, 1, "last");
        a.volumes.holds.give_back(TaskId(1));
    };
    let last = pb::SendPart { last: true, ..send };
    tokio::join!(a.copies.shipper.carry(&last), end).0.expect("copied");
    assert_eq!(b.read(1, 2), "last");
}

#[tokio::test(start_paused = true)]
async fn rounds_go_once_nobody_needs_them() {
    let Pair { a, root: _root, .. } = current().await;
    let sizes = vec![pb::SizedPart { copy: copy(1, 1), ..Default::default() }];
    a.volumes.follow(pb::VolumeWork { sizes, ..Default::default() });
    let rounds = || a.subvolumes(1, 1).list(Shelf::Shipped).expect("listed").len();
    sleep(Duration::from_secs(3000)).await;
    assert_eq!(rounds(), 1);
    sleep(Duration::from_secs(700)).await;
    assert_eq!(rounds(), 0);
}
