//! A panic in work on a volume is reported, and the work resumes once its cause is gone.

use super::*;
use crate::error::TransferError;
use crate::replication::protocol::{Listing, Reader, Writer};
use crate::transfer::Carrier;
use crate::unwind::PANIC_ERROR;
use crate::work;

/// Panics in the disk check while the flag is set.
struct Faulty(AtomicBool);

#[async_trait]
impl Differences for Faulty {
    async fn list(&self, copy: &Path) -> io::Result<Listing> {
        WholeFolders.list(copy).await
    }

    async fn send(
        &self,
        snapshot: &Path,
        parent: Option<&Path>,
        to: &mut Writer<'_>,
    ) -> io::Result<()> {
        WholeFolders.send(snapshot, parent, to).await
    }

    async fn receive(&self, folder: &Path, from: &mut Reader<'_>) -> io::Result<()> {
        WholeFolders.receive(folder, from).await
    }

    async fn has_failed(&self, _: &Path) -> bool {
        assert!(!self.0.load(Ordering::Relaxed), "injected fault");
        false
    }
}

#[async_trait]
impl Carrier for Faulty {
    async fn carry(&self, _: &Volumes, _: &pb::SendPart) -> Result<(), TransferError> {
        panic!("injected fault")
    }
}

#[tokio::test(start_paused = true)]
async fn replication_resumes_after_a_panic_on_the_home() {
    let (root, net) = (tempfile::tempdir().expect("a directory"), Arc::<Net>::default());
    let [a, b] = ["a", "b"].map(|id| Worker::start(id, root.path(), &net, false));
    let (ship, hold) = pair(1, ("a", 1), ("b", 2));
    net.panics.store(true, Ordering::Relaxed);
    a.write(1, 1, "first");
    a.ship(&[ship]);
    b.hold(&[hold]);
    a.trouble(12, PANIC_ERROR).await;
    net.panics.store(false, Ordering::Relaxed);
    // This needs both a round and a renewed lease.
    a.stands(12, State::Current).await;
    b.has(1, 2, "first").await;
}

#[tokio::test(start_paused = true)]
async fn second_copy_reports_a_panic_and_recovers() {
    let (root, net) = (tempfile::tempdir().expect("a directory"), Arc::default());
    let faulty = Arc::new(Faulty(true.into()));
    let a = Worker::start("a", root.path(), &net, false);
    let data = testing::dirs(&root.path().join("b"));
    let b = Worker::start_with("b", data, &net, (Arc::new(PlainFolders), faulty.clone()), false);
    let (ship, hold) = pair(1, ("a", 1), ("b", 2));
    b.hold(std::slice::from_ref(&hold));
    sleep(Duration::from_secs(1)).await;
    faulty.0.store(false, Ordering::Relaxed);
    // No round has come yet, so only a restarted keeper can create the copy.
    until(|| b.folder(1, 2).exists().then_some(()).ok_or("no copy")).await;
    a.write(1, 1, "first");
    a.ship(&[ship]);
    a.stands(12, State::Current).await;

    faulty.0.store(true, Ordering::Relaxed);
    until(|| {
        a.shipped(12).filter(|it| it.trouble.contains("on b: internal error")).ok_or("no report")
    })
    .await;
    b.hold(&[pb::HoldPart { takeover: 7, ..hold }]);
    assert!(b.ready().await.error.contains(PANIC_ERROR));
}

#[tokio::test(start_paused = true)]
async fn panic_in_a_move_is_reported_as_its_failure() {
    let (root, net) = (tempfile::tempdir().expect("a directory"), Arc::default());
    let a = Worker::start("a", root.path(), &net, false);
    tokio::spawn(work::run(a.volumes.clone(), Arc::new(Faulty(true.into()))));
    let (send, _) = transfer(("a", 1), ("b", 2));
    a.volumes.follow(pb::VolumeWork { send: vec![send], ..Default::default() });
    let copied =
        until(|| a.volumes.report().and_then(|mut it| it.copied.pop()).ok_or("no report")).await;
    assert_eq!((copied.ticket, copied.error.as_str()), (99, PANIC_ERROR));
}
