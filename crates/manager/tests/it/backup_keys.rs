//! Tests that the password which workers receive opens the repositories of volumes, but not the repository of the
//! cluster state. The tests run the real restic on behalf of the fake worker.

use std::fs;
use std::path::{Path, PathBuf};

use cluster_archive::ArchiveHeader;
use cluster_model::cluster::Secret;
use cluster_model::volume::PartName;
use cluster_model::volume::backups::{BackupMethod, BackupOperation, BackupRecord};
use cluster_model::volume::change::{DataChange, PartAtEpoch, PartChange};
use cluster_model::{Command, State};
use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::save_snapshot_response::Part;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::image_request::Ask;
use cluster_pb::dispatcher::v1::worker_message::Item;
use cluster_planner::data::backups;
use cluster_restic::{NewSnapshotMetadata, RepositoryTarget, ResticError, ResticRepository};

use crate::backups::{backup_directory, get_data_settings, recover_with_flags, set_target_request};
use crate::harness::{LEASE, TestCluster, WorkerSession, eventually};
use crate::volumes::spec_with_volume;

fn repository(target: &Path, name: &str, password: &str) -> ResticRepository {
    ResticRepository::new(
        RepositoryTarget::new(target.join(name).to_str().unwrap(), b"").unwrap(),
        password,
    )
}

async fn can_open(repository: &ResticRepository) -> bool {
    match Box::pin(repository.snapshots()).await {
        Ok(_) => true,
        Err(ResticError::WrongPassword { .. }) => false,
        Err(error) => panic!("{error}"),
    }
}

/// Lists the key files of a repository. Tests poll these files instead of running restic, because each run takes half a
/// second of CPU time from the manager.
fn key_files(repository: &Path) -> Vec<PathBuf> {
    fs::read_dir(repository.join("keys")).unwrap().map(|key| key.unwrap().path()).collect()
}

/// Starts a service with the volume `data` on this worker.
async fn start_volume_service(cluster: &TestCluster, session: &mut WorkerSession) {
    let request =
        control::CreateServiceRequest { spec: Some(spec_with_volume()), ..Default::default() };
    cluster.control(0).create_service(request).await.unwrap();
    session.run_tasks(1).await;
}

/// Requests a backup, and returns its operation id and the password that the worker receives.
async fn request_backup(cluster: &TestCluster, session: &mut WorkerSession) -> (u64, String) {
    let request = control::BackUpVolumeRequest { volume: "data".into(), ..Default::default() };
    let operation_id =
        cluster.control(0).back_up_volume(request).await.unwrap().into_inner().ticket;
    session.wait_for("a backup", |view| !view.volume_work.back_up.is_empty()).await;
    (operation_id, session.view.volume_work.back_up[0].repository.clone().unwrap().password)
}

async fn finish_backup(session: &mut WorkerSession, operation_id: u64) {
    let backup =
        control::Backup { id: "00ff00ff".into(), method: "in-use".into(), ..Default::default() };
    let finished =
        vec![pb::FinishedWork { ticket: operation_id, backup: Some(backup), ..Default::default() }];
    session.send(Item::VolumeReport(pb::VolumeReport { finished, ..Default::default() })).await;
    session.wait_for("the end of the backup", |view| view.volume_work.back_up.is_empty()).await;
}

async fn download_state(cluster: &TestCluster) -> (ArchiveHeader, State) {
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
async fn rotated_key_needs_a_new_target_and_alone_opens_it() {
    let cluster = TestCluster::with_lease(1, LEASE * 20).await;
    let (old_dir, new_dir) = (backup_directory().unwrap(), backup_directory().unwrap());
    let update = async |dir: &Path, rotate_key| {
        let request = set_target_request(dir.to_str().unwrap(), None);
        let request = control::UpdateDataSettingsRequest { rotate_key, ..request };
        cluster.control(0).update_data_settings(request).await
    };
    let key = async || {
        let response = cluster.control(0).get_backup_key(control::GetBackupKeyRequest {}).await;
        response.unwrap().into_inner().key
    };
    update(old_dir.path(), false).await.unwrap();
    let old_key = key().await;
    let is_state_backed_up =
        async || (get_data_settings(&cluster).await.state_backup_at_ms > 0).then_some(());
    eventually("a backup of the state", is_state_backed_up).await;
    let link = new_dir.path().join("link");
    std::os::unix::fs::symlink(old_dir.path(), &link).unwrap();
    for (dir, reason) in [
        (old_dir.path(), "new, empty target"),
        (&link, "has backups already"),
        (&old_dir.path().join("state/config/inner"), "cannot write"),
    ] {
        let refusal = update(dir, true).await.unwrap_err();
        assert!(refusal.message().contains(reason), "{refusal}");
    }
    assert_eq!(key().await, old_key);

    update(new_dir.path(), true).await.unwrap();
    eventually("a backup of the state", is_state_backed_up).await;
    for (key, opens) in [(key().await, true), (old_key, false)] {
        let state = repository(new_dir.path(), "state", &format!("state:{key}"));
        assert_eq!(can_open(&state).await, opens);
    }
}

#[tokio::test]
async fn backup_key_opens_volumes_and_workers_cannot_open_state() {
    let cluster = TestCluster::with_lease(1, LEASE * 20).await;
    let worker = cluster.join_worker("worker-1").await;
    let mut session = worker.connect(&cluster.managers[0]).await;
    start_volume_service(&cluster, &mut session).await;
    let dir = backup_directory().unwrap();
    let backup_dir = dir.path();
    cluster
        .control(0)
        .update_data_settings(set_target_request(backup_dir.to_str().unwrap(), None))
        .await
        .unwrap();
    let key = cluster.control(0).get_backup_key(control::GetBackupKeyRequest {}).await;
    let key = key.unwrap().into_inner().key;

    let (operation_id, password) = request_backup(&cluster, &mut session).await;
    Box::pin(repository(backup_dir, "volumes/data/1", &password).open_or_init()).await.unwrap();
    finish_backup(&mut session, operation_id).await;
    let has_second_key =
        async || (key_files(&backup_dir.join("volumes/data/1")).len() > 1).then_some(());
    eventually("a second key", has_second_key).await;
    let repo_with_key = repository(backup_dir, "volumes/data/1", &key);
    eventually("the key to open the volume", async || can_open(&repo_with_key).await.then_some(()))
        .await;

    let is_state_backed_up =
        async || (get_data_settings(&cluster).await.state_backup_at_ms > 0).then_some(());
    eventually("a stored state", is_state_backed_up).await;
    for password in [&password, &key] {
        assert!(!can_open(&repository(backup_dir, "state", password)).await);
    }
}

#[tokio::test]
async fn unmounted_backup_storage_causes_warnings() {
    const WARNINGS: [&str; 2] = ["on the leader's own disk", "on that worker's own disk"];
    let cluster = TestCluster::with_lease(1, LEASE * 20).await;
    let worker = cluster.join_worker("worker-1").await;
    let mut session = worker.connect(&cluster.managers[0]).await;
    start_volume_service(&cluster, &mut session).await;
    // Unlike /tmp, this directory is rarely a separate file system.
    let directory = tempfile::tempdir_in("/proc/self/root/var/tmp").unwrap();
    let mount_path = directory.path().join("share/backups");
    cluster
        .control(0)
        .update_data_settings(set_target_request(mount_path.to_str().unwrap(), None))
        .await
        .unwrap();
    let (operation_id, _) = request_backup(&cluster, &mut session).await;
    finish_backup(&mut session, operation_id).await;
    let warnings_match = async |expected: bool| {
        let warnings = cluster.info(0).await?.warnings.concat();
        WARNINGS.iter().all(|text| warnings.contains(text) == expected).then_some(())
    };
    eventually("both warnings", async || warnings_match(true).await).await;
    cluster.control(0).update_data_settings(set_target_request("", None)).await.unwrap();
    eventually("the end of the warnings", async || warnings_match(false).await).await;
}

/// Replaces the manager with one that is recovered from a backup target in the format of 0.3.0, in which all
/// repositories share one key. The part data/1 (the instance of the volume `data` for slot 1) has a backup in that
/// target.
async fn recover_from_shared_key(cluster: &mut TestCluster, backup_dir: &Path, key: &str) {
    let (header, mut state) = download_state(cluster).await;
    let settings = DataChange::Settings {
        backup_to: Some(backup_dir.to_str().unwrap().to_owned()),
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
    let part_ref =
        PartAtEpoch { volume: "data".into(), part: PartName::Slot(1), epoch: part.epoch };
    let run =
        backups::prepare_run(&state, &part_ref, BackupOperation::Backup, 1, header.created_at_ms)
            .unwrap();
    let backup = Some(BackupRecord {
        id: "00ff00ff".into(),
        at_ms: 0,
        bytes: 1,
        method: BackupMethod::InUse,
    });
    for change in [
        PartChange::BeginRun { run, after: None },
        PartChange::Finished { operation_id: 1, error: None, backup },
    ] {
        apply(&mut state, DataChange::Part { at: part_ref.clone(), change });
    }
    let header =
        ArchiveHeader::from_state(&state, (header.term, header.index), 1, "0.3.0").unwrap();
    let mut bytes = Vec::new();
    cluster_archive::write(&header, &state, &mut bytes).unwrap();
    let state_repo = repository(backup_dir, "state", key);
    Box::pin(state_repo.open_or_init()).await.unwrap();
    let metadata = NewSnapshotMetadata { host: "cluster", method: "state", is_set_aside: false };
    Box::pin(state_repo.store_bytes(metadata, "state.snapshot", &bytes)).await.unwrap();

    cluster.managers[0].kill();
    fs::remove_dir_all(&cluster.managers[0].data_dir).unwrap();
    let (succeeded, output) = recover_with_flags(cluster, backup_dir, key, &["--yes"]);
    assert!(succeeded, "{output}");
}

#[tokio::test]
async fn repositories_with_the_shared_key_get_separate_passwords() {
    const KEY: &str = "the key of release 0.3.0";
    let mut cluster = TestCluster::with_lease(1, LEASE * 20).await;
    let mut worker = cluster.join_worker("worker-1").await;
    let mut session = worker.connect(&cluster.managers[0]).await;
    start_volume_service(&cluster, &mut session).await;
    let dir = backup_directory().unwrap();
    let backup_dir = dir.path().join("backups");
    for name in ["volumes/data/1", "volumes/removed/1"] {
        Box::pin(repository(&backup_dir, name, KEY).open_or_init()).await.unwrap();
    }
    Box::pin(recover_from_shared_key(&mut cluster, &backup_dir, KEY)).await;
    let shared_key_file = key_files(&backup_dir.join("state")).remove(0);
    cluster.managers[0].restart(&[]);
    eventually("a leader", async || cluster.info(0).await).await;
    worker.supports_images = true;
    let mut session = worker.connect(&cluster.managers[0]).await;

    eventually("the key's removal", async || (!shared_key_file.exists()).then_some(())).await;
    assert!(!can_open(&repository(&backup_dir, "state", KEY)).await);
    let (_, password) = request_backup(&cluster, &mut session).await;
    assert_ne!(password, KEY);
    assert!(can_open(&repository(&backup_dir, "volumes/data/1", &password)).await);

    // A removed volume is not in the state, so its repository gets the new password only after the worker fails to list
    // it.
    let mut client = cluster.control(0);
    let request = control::ListBackupsRequest { volume: "removed".into(), part: "1".into() };
    let reply = async {
        session
            .reply_to_image_request(pb::ImageReply {
                error: "wrong password".into(),
                ..Default::default()
            })
            .await;
        session.reply_to_image_request(pb::ImageReply::default()).await.ask
    };
    let (listed, worker_request) = tokio::join!(client.list_backups(request), reply);
    listed.unwrap();
    let Some(Ask::ListBackups(repo)) = worker_request else { panic!("not a request for a list") };
    assert!(can_open(&repository(&backup_dir, "volumes/removed/1", &repo.password)).await);
}
