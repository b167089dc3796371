//! The state goes to the target of backups with the real restic, and a new manager begins from there.

use std::fs;
use std::path::Path;
use std::process::Command;

use cluster_pb::control::v1 as control;
use cluster_pb::types::v1 as types;
use cluster_wire::Code;

use crate::harness::{Cluster, eventually, refusal};

pub fn target(
    backup_to: &str,
    backup_credentials: Option<&str>,
) -> control::UpdateDataSettingsRequest {
    let backup_credentials = backup_credentials.map(str::to_owned);
    control::UpdateDataSettingsRequest {
        backup_to: Some(backup_to.into()),
        backup_credentials,
        volume_copies: None,
    }
}

/// Managers refuse targets in temporary directories, but do not follow links to them.
pub fn backup_directory() -> std::io::Result<tempfile::TempDir> {
    tempfile::tempdir_in("/proc/self/root/tmp")
}

pub async fn settings(cluster: &Cluster) -> control::GetDataSettingsResponse {
    let request = control::GetDataSettingsRequest::default();
    cluster.control(0).get_data_settings(request).await.unwrap().into_inner()
}

fn recover(cluster: &Cluster, from: &Path, key: &str) -> (bool, String) {
    recover_with(cluster, from, key, &["--yes", "--machines-are-lost"])
}

/// Returns whether it succeeded, and all its output.
pub fn recover_with(cluster: &Cluster, from: &Path, key: &str, flags: &[&str]) -> (bool, String) {
    let (manager, key_file) = (&cluster.managers[0], from.with_extension("key"));
    fs::write(&key_file, format!("{key}\n")).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_cluster-manager"));
    command.args(["recover", "--name", "manager-1", "--advertise", &manager.address]).args(flags);
    command
        .arg("--data-dir")
        .arg(&manager.data)
        .arg("--from-backup")
        .arg(from)
        .arg("--key")
        .arg(key_file);
    let output = command.output().unwrap();
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[tokio::test]
async fn a_cluster_comes_back_from_its_target_and_its_key_without_its_workers() {
    let mut cluster = Cluster::new().await;
    let service = cluster.service("web", 1, 0).await;
    cluster.worker("worker-1").await;
    let folder = backup_directory().unwrap();
    let backups = folder.path().join("backups");
    fs::create_dir(&backups).unwrap();
    cluster.control(0).update_data_settings(target(backups.to_str().unwrap(), None)).await.unwrap();
    let is_stored = async || (settings(&cluster).await.state_backup_at_ms > 0).then_some(());
    eventually("a stored state", is_stored).await;
    let key = cluster.control(0).get_backup_key(control::GetBackupKeyRequest {}).await;
    let key = key.unwrap().into_inner().key;
    cluster.managers[0].kill();
    fs::remove_dir_all(&cluster.managers[0].data).unwrap();

    let (went_well, said) = recover(&cluster, &backups, "another");
    assert!(!went_well && said.contains("--key does not open"), "{said}");
    let copy = folder.path().join("copy");
    fs::rename(&backups, &copy).unwrap();
    let (went_well, said) = recover(&cluster, &copy, &key);
    assert!(
        went_well && said.contains("1 services") && said.contains("All workers are removed"),
        "{said}"
    );
    cluster.managers[0].start_again(&[]);
    eventually("a leader", async || cluster.info(0).await).await;
    let nodes = cluster.control(0).list_nodes(control::ListNodesRequest::default()).await;
    let names: Vec<_> =
        nodes.unwrap().into_inner().nodes.into_iter().map(|node| node.name).collect();
    assert_eq!(names, ["manager-1"]);
    eventually("a task", async || cluster.tasks(0, &service).await.pop()).await;
    assert_eq!(Path::new(&settings(&cluster).await.settings.unwrap().backup_to), copy);
    assert!(!backups.exists(), "the recovered cluster wrote to the original target");
}

/// Starts the manager again, and waits until it has stored its state.
async fn start_and_store(cluster: &mut Cluster) -> control::GetDataSettingsResponse {
    let started_ms = cluster_daemon::date_ms();
    cluster.managers[0].start_again(&[]);
    eventually("a leader", async || cluster.info(0).await).await;
    let is_stored =
        async || Some(settings(cluster).await).filter(|it| it.state_backup_at_ms >= started_ms);
    eventually("a stored state", is_stored).await
}

#[tokio::test]
async fn practice_cluster_uses_its_own_credentials_and_the_original_warns_of_it() {
    const WARNING: &str = "another cluster writes to the backup target";
    let mut cluster = Cluster::new().await;
    let folder = backup_directory().unwrap();
    let (backups, credentials) = (folder.path().join("backups"), folder.path().join("credentials"));
    fs::create_dir(&backups).unwrap();
    fs::write(&credentials, "AWS_DEFAULT_REGION=practice\n").unwrap();
    cluster.control(0).update_data_settings(target(backups.to_str().unwrap(), None)).await.unwrap();
    let is_stored = async || (settings(&cluster).await.state_backup_at_ms > 0).then_some(());
    eventually("a stored state", is_stored).await;
    let key = cluster.control(0).get_backup_key(control::GetBackupKeyRequest {}).await;
    let key = key.unwrap().into_inner().key;
    cluster.managers[0].kill();
    let data = cluster.managers[0].data.clone();
    let original = data.with_extension("original");
    fs::rename(&data, &original).unwrap();

    let flags = ["--yes", "--credentials", credentials.to_str().unwrap()];
    let (went_well, said) = recover_with(&cluster, &backups, &key, &flags);
    assert!(went_well, "{said}");
    let secret = start_and_store(&mut cluster).await.settings.unwrap().backup_credentials;
    assert!(secret.starts_with("backup-credentials-"), "{secret}");
    let warnings = cluster.info(0).await.unwrap().warnings.concat();
    assert!(!warnings.contains(WARNING), "the original has not written since: {warnings}");
    cluster.managers[0].kill();
    fs::remove_dir_all(&data).unwrap();

    // A second recovery offers the original's state, which lacks the new secret.
    let (_, said) = recover_with(&cluster, &backups, &key, &[]);
    let id = said.split("--state-id ").nth(1).and_then(|rest| rest.split(' ').next()).expect(&said);
    let (_, said) = recover_with(&cluster, &backups, &key, &["--state-id", id, flags[1], flags[2]]);
    assert!(said.contains("as the new secret"), "{said}");
    fs::remove_dir_all(&data).unwrap();

    fs::rename(&original, &data).unwrap();
    start_and_store(&mut cluster).await;
    let warnings = cluster.info(0).await.unwrap().warnings.concat();
    assert!(warnings.contains(WARNING), "{warnings}");
}

#[tokio::test]
async fn credentials_that_do_not_fit_are_refused_and_a_failure_is_recorded() {
    let cluster = Cluster::new().await;
    let (kind, content) =
        (types::FileKind::Secret.into(), b"RESTIC_PASSWORD_COMMAND=true".to_vec());
    let create =
        control::CreateFileRequest { kind, name: "keys".into(), content, ..Default::default() };
    cluster.control(0).create_file(create).await.unwrap();
    let folder = backup_directory().unwrap();
    let file = folder.path().join("file");
    fs::write(&file, "").unwrap();
    let file = file.to_str().unwrap();
    let (code, said) =
        refusal(cluster.control(0).update_data_settings(target(file, Some("keys"))).await);
    assert!(
        code == Code::InvalidField && said.contains("may not set RESTIC_PASSWORD_COMMAND"),
        "{said}"
    );

    cluster.control(0).update_data_settings(target(file, None)).await.unwrap();
    let has_failed =
        async || Some(settings(&cluster).await).filter(|it| !it.state_backup_error.is_empty());
    let failed = eventually("a failure", has_failed).await;
    assert!(failed.state_backup_error.contains("not a directory"), "{failed:?}");
    assert_eq!(failed.state_backup_at_ms, 0);
}

#[tokio::test]
async fn state_backup_creates_a_new_target_directory_but_not_one_that_had_backups() {
    let mut cluster = Cluster::new().await;
    let folder = backup_directory().unwrap();
    let share = folder.path().join("share");
    cluster.control(0).update_data_settings(target(share.to_str().unwrap(), None)).await.unwrap();
    let is_stored = async || (settings(&cluster).await.state_backup_at_ms > 0).then_some(());
    eventually("a stored state", is_stored).await;
    cluster.managers[0].kill();
    fs::rename(&share, folder.path().join("unmounted")).unwrap();
    // A new leader stores the state at once.
    cluster.managers[0].start_again(&[]);
    eventually("a leader", async || cluster.info(0).await).await;
    let has_failed =
        async || Some(settings(&cluster).await).filter(|it| !it.state_backup_error.is_empty());
    let failed = eventually("a failure", has_failed).await;
    assert!(failed.state_backup_error.contains("mount that storage"), "{failed:?}");
    assert!(!share.exists());
}
