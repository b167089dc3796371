//! Workers of several nodes in one thread, with the test in the place of the managers.

mod panics;
mod plain;
mod real;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use cluster_daemon::lock;
use cluster_model::TaskId;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::shipped_part::State;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::Copies;
use super::protocol::btrfs::SendStreams;
use super::protocol::plain::WholeFolders;
use super::protocol::{Connection, Dialer, Differences, Peer};
use crate::dirs::VolumeDirs;
use crate::node::testing;
use crate::orders::named;
use crate::storage::file_systems::plain::PlainFolders;
use crate::storage::file_systems::{FileSystems, Form};
use crate::storage::subvolumes::Subvolumes;
use crate::storage::{btrfs, image_files};
use crate::volumes::Volumes;

const FORM: Form = Form { size_bytes: btrfs::SIZE_MIN, btrfs: true };

#[derive(Default)]
struct Net {
    workers: Mutex<BTreeMap<String, (Arc<Copies>, CancellationToken)>>,
    /// From those who called.
    bytes: AtomicU64,
    /// While true, connections that bring rounds stand still.
    jammed: watch::Sender<bool>,
    /// While true, every attempt to connect panics.
    panics: AtomicBool,
}

struct Caller(String, Arc<Net>);

#[async_trait]
impl Dialer for Caller {
    async fn connect(&self, peer: &Peer) -> io::Result<Box<dyn Connection>> {
        assert!(!self.1.panics.load(Ordering::Relaxed), "injected fault");
        let worker = lock(&self.1.workers).get(&peer.node_id).cloned();
        let (copies, stopped) = worker.ok_or(io::ErrorKind::ConnectionRefused)?;
        let ((caller, near), (far, served)) =
            (tokio::io::duplex(1 << 16), tokio::io::duplex(1 << 16));
        let ((mut heard, mut back), (mut answers, mut on)) =
            (tokio::io::split(near), tokio::io::split(far));
        on.write_all(format!("{}\n", self.0).as_bytes()).await?;
        let net = self.1.clone();
        let there = async move {
            let (mut buffer, mut is_round) = (vec![0; 1 << 16], None);
            while let read @ 1.. = heard.read(&mut buffer).await? {
                if *is_round.get_or_insert(buffer.starts_with(b"{\"round\"")) {
                    drop(net.jammed.subscribe().wait_for(|jammed| !jammed).await);
                }
                net.bytes.fetch_add(read as u64, Ordering::Relaxed);
                on.write_all(&buffer[..read]).await?;
            }
            on.shutdown().await
        };
        tokio::spawn(stopped.run_until_cancelled_owned(async move {
            let back =
                async { tokio::io::copy(&mut answers, &mut back).await.and(back.shutdown().await) };
            drop(tokio::join!(there, back, copies.serve(served)));
        }));
        Ok(Box::new(caller))
    }
}

struct Worker {
    volumes: Arc<Volumes>,
    copies: Arc<Copies>,
    net: Arc<Net>,
    stopped: CancellationToken,
    is_real: bool,
}

impl Worker {
    fn start(id: &str, root: &Path, net: &Arc<Net>, is_real: bool) -> Self {
        let data = testing::dirs(&root.join(id));
        let (file_systems, differences): (Arc<dyn FileSystems>, Arc<dyn Differences>) =
            match is_real {
                true => (testing::image_files(data.clone()), Arc::new(SendStreams)),
                false => (Arc::new(PlainFolders), Arc::new(WholeFolders)),
            };
        Self::start_with(id, data, net, (file_systems, differences), is_real)
    }

    fn start_with(
        id: &str,
        data: VolumeDirs,
        net: &Arc<Net>,
        (file_systems, differences): (Arc<dyn FileSystems>, Arc<dyn Differences>),
        is_real: bool,
    ) -> Self {
        fs::create_dir_all(data.parts()).expect("made");
        let volumes = testing::volumes(id, id, data, file_systems);
        let dialer = Arc::new(Caller(id.to_owned(), net.clone()));
        let (copies, stopped) =
            (Copies::new(volumes.clone(), differences, dialer), CancellationToken::new());
        tokio::spawn(stopped.clone().run_until_cancelled_owned(copies.clone().run()));
        lock(&net.workers).insert(id.to_owned(), (copies.clone(), stopped.clone()));
        Self { volumes, copies, net: net.clone(), stopped, is_real }
    }

    fn stop(&self) {
        self.stopped.cancel();
        lock(&self.net.workers).remove(&self.volumes.node.id);
    }

    /// Without any list of work.
    fn restart(&self) -> Self {
        self.stop();
        let node = &self.volumes.node;
        Self::start(&node.id, node.data.root().parent().expect("a root"), &self.net, self.is_real)
    }

    fn ship(&self, ship: &[pb::ShipPart]) {
        self.volumes.follow(pb::VolumeWork { ship: ship.to_vec(), ..Default::default() });
    }

    fn hold(&self, hold: &[pb::HoldPart]) {
        self.volumes.follow(pb::VolumeWork { hold: hold.to_vec(), ..Default::default() });
    }

    fn folder(&self, volume: u64, epoch: u64) -> PathBuf {
        self.volumes.node.data.part(&named(&copy(volume, epoch)).expect("a copy"))
    }

    fn subvolumes(&self, volume: u64, epoch: u64) -> Subvolumes {
        self.volumes.subvolumes(&self.folder(volume, epoch))
    }

    /// As a task gets it.
    fn open(&self, volume: u64, epoch: u64) -> PathBuf {
        let claim = self.volumes.claims.claim(self.folder(volume, epoch), 1);
        let data =
            image_files::open(&self.volumes.node.file_systems, &claim, FORM).expect("opened");
        image_files::make_empty(&data).expect("made");
        data
    }

    fn write(&self, volume: u64, epoch: u64, text: &str) {
        fs::write(self.open(volume, epoch).join("file"), text).expect("written");
    }

    fn read(&self, volume: u64, epoch: u64) -> String {
        fs::read_to_string(self.open(volume, epoch).join("file")).expect("read")
    }

    /// What a second copy would begin with.
    fn held(&self, volume: u64, epoch: u64) -> Option<String> {
        let copy = self.subvolumes(volume, epoch);
        let round = copy.newest_whole_round().ok()??;
        fs::read_to_string(copy.copy().join(format!("shipped/{round}/file"))).ok()
    }

    /// A container has these volumes.
    fn give(&self, task: u64, volumes: &[u64], epoch: u64) {
        let copies: Vec<PathBuf> = volumes.iter().map(|it| self.folder(*it, epoch)).collect();
        let label = serde_json::json!({"slot": "db.1", "copies": copies, "alone": true});
        self.volumes.holds.adopt(TaskId(task), Some(&label.to_string()));
    }

    fn shipped(&self, ticket: u64) -> Option<pb::ShippedPart> {
        lock(&self.volumes.findings.shipped).get(&ticket).cloned()
    }

    async fn stands(&self, ticket: u64, state: State) {
        let is_so = || self.shipped(ticket).is_some_and(|found| found.state() == state);
        until(|| is_so().then_some(()).ok_or(self.shipped(ticket))).await;
    }

    async fn trouble(&self, ticket: u64, words: &str) {
        let is_so = || self.shipped(ticket).is_some_and(|found| found.trouble.contains(words));
        until(|| is_so().then_some(()).ok_or(self.shipped(ticket))).await;
    }

    async fn has(&self, volume: u64, epoch: u64, text: &str) {
        until(|| self.held(volume, epoch).filter(|it| it == text).ok_or(text)).await;
    }

    async fn ready(&self) -> pb::ReadyPart {
        until(|| self.volumes.report().and_then(|mut it| it.ready.pop()).ok_or("ready")).await
    }
}

async fn until<T, E: std::fmt::Debug>(look: impl Fn() -> Result<T, E>) -> T {
    let deadline = Instant::now() + Duration::from_secs(90) * cluster_daemon::test_slowdown();
    loop {
        match look() {
            Ok(found) => return found,
            Err(seen) => assert!(Instant::now() < deadline, "still {seen:?}"),
        }
        sleep(Duration::from_millis(50)).await;
    }
}

fn copy(volume_id: u64, epoch: u64) -> Option<pb::PartCopy> {
    Some(pb::PartCopy { volume: "db".into(), volume_id, part: "1".into(), epoch })
}

/// From one node and epoch to another. The ticket is ten times the volume, plus the second copy's epoch.
fn pair(volume: u64, from: (&str, u64), to: (&str, u64)) -> (pb::ShipPart, pb::HoldPart) {
    let (ticket, size_bytes) = (volume * 10 + to.1, FORM.size_bytes);
    let ship = pb::ShipPart {
        ticket,
        from: copy(volume, from.1),
        to: copy(volume, to.1),
        size_bytes,
        node_id: to.0.into(),
        max_loss_ms: 30_000,
        leased: true,
        ..Default::default()
    };
    let (copy, from_node_id) = (ship.to.clone(), from.0.into());
    (ship, pb::HoldPart { ticket, copy, size_bytes, from_node_id, ..Default::default() })
}

/// Of the first volume.
fn transfer(from: (&str, u64), to: (&str, u64)) -> (pb::SendPart, pb::ReceivePart) {
    let send = pb::SendPart {
        ticket: 99,
        from: copy(1, from.1),
        to: copy(1, to.1),
        node_id: to.0.into(),
        size_bytes: FORM.size_bytes,
        written: true,
        btrfs: true,
        ..Default::default()
    };
    let receive = pb::ReceivePart {
        ticket: send.ticket,
        to: send.to.clone(),
        size_bytes: send.size_bytes,
        from_node_id: from.0.into(),
        btrfs: true,
        ..Default::default()
    };
    (send, receive)
}
