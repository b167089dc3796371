//! The password that workers receive opens the repositories of volumes, but not that of the state. The tests run the
//! real restic in the worker's place.

use std::fs;
use std::path::{Path, PathBuf};

use cluster_archive::Header;
use cluster_model::cluster::Secret;
use cluster_model::volume::PartName;
use cluster_model::volume::backups::{Backup, Method, Work};
use cluster_model::volume::change::{DataChange, PartAt, PartChange};
use cluster_model::{Command, State};
use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::save_snapshot_response::Part;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::image_request::Ask;
use cluster_pb::dispatcher::v1::worker_message::Item;
use cluster_planner::data::backups;
use cluster_restic::{Error, Label, Repository, Target};

use crate::backups::{backup_directory, recover_with, settings, target};
use crate::harness::{Cluster, LEASE, Session, eventually};
use crate::volumes::with_volume;

fn repository(target: &Path, name: &str, password: &str) -> Repository {
    Repository::new(Target::new(target.join(name).to_str().unwrap(), b"").unwrap(), password)
}

async fn opens(repository: &Repository) -> bool {
    match Box::pin(repository.snapshots()).await {
        Ok(_) => true,
        Err(Error::WrongPassword { .. }) => false,
        Err(error) => panic!("{error}"),
    }
}

/// Tests wait for these files, because each run of restic takes half a second of CPU time from the manager.
fn key_files(repository: &Path) -> Vec<PathBuf> {
    fs::read_dir(repository.join("keys")).unwrap().map(|key| key.unwrap().path()).collect()
}

/// Starts a service with the volume `data` on this worker.
async fn use_volume(cluster: &Cluster, home: &mut Session) {
    let request = control::CreateServiceRequest { spec: Some(with_volume()), ..Default::default() };
    cluster.control(0).create_service(request).await.unwrap();
    home.run(1).await;
}

/// Orders a backup, and returns its ticket and the password that the worker receives.
async fn order_backup(cluster: &Cluster, home: &mut Session) -> (u64, String) {
    let request = control::BackUpVolumeRequest { volume: "data".into(), ..Default::default() };
    let ticket = cluster.control(0).back_up_volume(request).await.unwrap().into_inner().ticket;
    home.until("a backup", |known| !known.volume_work.back_up.is_empty()).await;
    (ticket, home.heard.volume_work.back_up[0].repository.clone().unwrap().password)
}

async fn finish_backup(home: &mut Session, ticket: u64) {
    let backup =
        control::Backup { id: "00ff00ff".into(), method: "in-use".into(), ..Default::default() };
    let finished = vec![pb::FinishedWork { ticket, backup: Some(backup), ..Default::default() }];
    home.send(Item::VolumeReport(pb::VolumeReport { finished, ..Default::default() })).await;
    home.until("the end of the backup", |known| known.volume_work.back_up.is_empty()).await;
}

async fn saved_state(cluster: &Cluster) -> (Header, State) {
    let saved = cluster.control(0).save_snapshot(control::SaveSnapshotRequest::default()).await;
    let (mut stream, mut bytes) = (saved.unwrap().into_inner(), Vec::new());
    while let Some(message) = stream.message().await.unwrap() {
        if let Some(Part::Chunk(chunk)) = message.part {
            bytes.extend_from_slice(&chunk);
        }
    }
    cluster_archive::read(&bytes[..]).unwrap()
}

#[tokio::test]
async fn workers_cannot_open_the_state_and_the_key_opens_new_repositories() {
    let cluster = Cluster::with_lease(1, LEASE * 20).await;
    let worker = cluster.worker("worker-1").await;
    let mut home = worker.ready(&cluster.managers[0]).await;
    use_volume(&cluster, &mut home).await;
    let folder = backup_directory().unwrap();
    let backups = folder.path();
    cluster.control(0).update_data_settings(target(backups.to_str().unwrap(), None)).await.unwrap();
    let key = cluster.control(0).get_backup_key(control::GetBackupKeyRequest {}).await;
    let key = key.unwrap().into_inner().key;

    let (ticket, password) = order_backup(&cluster, &mut home).await;
    Box::pin(repository(backups, "volumes/data/1", &password).open()).await.unwrap();
    finish_backup(&mut home, ticket).await;
    let is_added = async || (key_files(&backups.join("volumes/data/1")).len() > 1).then_some(());
    eventually("a second key", is_added).await;
    let with_key = repository(backups, "volumes/data/1", &key);
    eventually("the key to open the volume", async || opens(&with_key).await.then_some(())).await;

    let is_stored = async || (settings(&cluster).await.state_backup_at_ms > 0).then_some(());
    eventually("a stored state", is_stored).await;
    for password in [&password, &key] {
        assert!(!opens(&repository(backups, "state", password)).await);
    }
}

#[tokio::test]
async fn backups_to_an_unmounted_share_cause_warnings() {
    const WARNINGS: [&str; 2] = ["on the leader's own disk", "on that worker's own disk"];
    let cluster = Cluster::with_lease(1, LEASE * 20).await;
    let worker = cluster.worker("worker-1").await;
    let mut home = worker.ready(&cluster.managers[0]).await;
    use_volume(&cluster, &mut home).await;
    // Unlike /tmp, this is rarely a file system of its own.
    let directory = tempfile::tempdir_in("/proc/self/root/var/tmp").unwrap();
    let share = directory.path().join("share/backups");
    cluster.control(0).update_data_settings(target(share.to_str().unwrap(), None)).await.unwrap();
    let (ticket, _) = order_backup(&cluster, &mut home).await;
    finish_backup(&mut home, ticket).await;
    let are_shown = async |expected: bool| {
        let shown = cluster.info(0).await?.warnings.concat();
        WARNINGS.iter().all(|text| shown.contains(text) == expected).then_some(())
    };
    eventually("both warnings", async || are_shown(true).await).await;
    cluster.control(0).update_data_settings(target("", None)).await.unwrap();
    eventually("the end of the warnings", async || are_shown(false).await).await;
}

/// Replaces the manager by one that is recovered from a target as 0.3.0 wrote it. The part data/1 has a backup there.
async fn recover_from_shared_key(cluster: &mut Cluster, backups: &Path, key: &str) {
    let (header, mut state) = saved_state(cluster).await;
    let settings = DataChange::Settings {
        backup_to: Some(backups.to_str().unwrap().to_owned()),
        backup_credentials: None,
        second_copy: None,
        key: Secret::new(key.to_owned()),
    };
    let apply = |state: &mut State, change| {
        let command = Command::ChangeData { change, at_ms: header.created_at_ms };
        cluster_model::apply(state, header.index, &command).reply.unwrap();
    };
    apply(&mut state, settings);
    let part = state.volume("data").unwrap().parts[&PartName::Slot(1)].clone();
    let at = PartAt { volume: "data".into(), part: PartName::Slot(1), epoch: part.epoch };
    let run = backups::run_for(&state, &at, Work::Backup, 1, header.created_at_ms).unwrap();
    let backup = Some(Backup { id: "00ff00ff".into(), at_ms: 0, bytes: 1, method: Method::InUse });
    for change in [
        PartChange::BeginRun { run, after: None },
        PartChange::Finished { ticket: 1, error: None, backup },
    ] {
        apply(&mut state, DataChange::Part { at: at.clone(), change });
    }
    let header = Header::of(&state, (header.term, header.index), 1, "0.3.0").unwrap();
    let mut bytes = Vec::new();
    cluster_archive::write(&header, &state, &mut bytes).unwrap();
    let stored = repository(backups, "state", key);
    Box::pin(stored.open()).await.unwrap();
    let label = Label { host: "cluster", method: "state", is_set_aside: false };
    Box::pin(stored.store_bytes(label, "state.snapshot", &bytes)).await.unwrap();

    cluster.managers[0].kill();
    fs::remove_dir_all(&cluster.managers[0].data).unwrap();
    let (went_well, said) = recover_with(cluster, backups, key, &["--yes"]);
    assert!(went_well, "{said}");
}

#[tokio::test]
async fn repositories_with_the_shared_key_get_separate_passwords() {
    const KEY: &str = "the key of release 0.3.0";
    let mut cluster = Cluster::with_lease(1, LEASE * 20).await;
    let mut worker = cluster.worker("worker-1").await;
    let mut home = worker.ready(&cluster.managers[0]).await;
    use_volume(&cluster, &mut home).await;
    let folder = backup_directory().unwrap();
    let backups = folder.path().join("backups");
    for name in ["volumes/data/1", "volumes/removed/1"] {
        Box::pin(repository(&backups, name, KEY).open()).await.unwrap();
    }
    Box::pin(recover_from_shared_key(&mut cluster, &backups, KEY)).await;
    let shared_key = key_files(&backups.join("state")).remove(0);
    cluster.managers[0].start_again(&[]);
    eventually("a leader", async || cluster.info(0).await).await;
    worker.has_images = true;
    let mut home = worker.ready(&cluster.managers[0]).await;

    eventually("the key's removal", async || (!shared_key.exists()).then_some(())).await;
    assert!(!opens(&repository(&backups, "state", KEY)).await);
    let (_, password) = order_backup(&cluster, &mut home).await;
    assert_ne!(password, KEY);
    assert!(opens(&repository(&backups, "volumes/data/1", &password)).await);

    // The state does not know a removed volume, so its repository gets the password when the worker cannot list it.
    let mut client = cluster.control(0);
    let request = control::ListBackupsRequest { volume: "removed".into(), part: "1".into() };
    let answering = async {
        home.answer(pb::ImageReply { error: "wrong password".into(), ..Default::default() }).await;
        home.answer(pb::ImageReply::default()).await.ask
    };
    let (listed, ask) = tokio::join!(client.list_backups(request), answering);
    listed.unwrap();
    let Some(Ask::ListBackups(given)) = ask else { panic!("not a request for a list") };
    assert!(opens(&repository(&backups, "volumes/removed/1", &given.password)).await);
}
