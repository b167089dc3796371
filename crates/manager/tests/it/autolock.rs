//! Tests of the encryption at rest of a manager's data directory, with and without autolock.

use std::path::Path;
use std::process::{Command, Output, Stdio};

use cluster_identity::{Context, TlsIdentity, UnlockKey};
use cluster_pb::control::v1 as control;
use cluster_wire::Code;

use crate::harness::{ManagerProcess, TestCluster, eventually, expect_error};

async fn set_autolock(cluster: &TestCluster, enabled: bool) -> String {
    let request = control::UpdateSecurityRequest { autolock: Some(enabled), ..Default::default() };
    cluster.control(0).update_security(request).await.unwrap().into_inner().unlock_key
}

async fn get_unlock_key(cluster: &TestCluster, rotate: bool) -> String {
    let request = control::GetUnlockKeyRequest { rotate };
    cluster.control(0).get_unlock_key(request).await.unwrap().into_inner().unlock_key
}

fn run_unlock(manager: &ManagerProcess, key: &str) -> Output {
    use std::io::Write as _;
    let mut child = Command::new(env!("CARGO_BIN_EXE_cluster-manager"))
        .args(["unlock", "--data-dir", manager.data_dir.to_str().unwrap()])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // The command may have exited already if no locked manager is listening.
    let _ = child.stdin.take().unwrap().write_all(format!("{key}\n").as_bytes());
    child.wait_with_output().unwrap()
}

fn stderr_text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Returns the names of all files below `dir` that contain one of the `needles`.
fn files_containing(dir: &Path, needles: &[&str]) -> Vec<String> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files_containing(&path, needles));
        } else if let Ok(bytes) = std::fs::read(&path) {
            let contains = |needle: &&str| {
                bytes.windows(needle.len()).any(|window| window == needle.as_bytes())
            };
            if needles.iter().any(contains) {
                found.push(path.file_name().unwrap().to_string_lossy().into_owned());
            }
        }
    }
    found.sort();
    found
}

async fn wait_until_locked(manager: &ManagerProcess) {
    eventually("the data directory to be locked", async || {
        let keys_file = std::fs::read_to_string(manager.data_dir.join("keys.json")).ok()?;
        let identity = std::fs::read_to_string(manager.data_dir.join("identity.json")).ok()?;
        (keys_file.contains("\"locked\"") && identity.contains("sealed_key")).then_some(())
    })
    .await;
}

/// Returns the Raft log index of the state from which the data directory was last locked.
fn lock_index(manager: &ManagerProcess) -> u64 {
    let keys_file = std::fs::read_to_string(manager.data_dir.join("keys.json")).unwrap();
    serde_json::from_str::<serde_json::Value>(&keys_file).unwrap()["index"].as_u64().unwrap()
}

async fn wait_for_unlock_prompt(manager: &ManagerProcess) {
    eventually("the manager to log that it is locked", async || {
        manager.read_log().contains("this manager is locked").then_some(())
    })
    .await;
    assert!(
        manager.read_log().contains("cluster-manager unlock"),
        "the log explains how to unlock"
    );
}

#[tokio::test]
async fn state_is_encrypted_on_disk() {
    let cluster = TestCluster::new().await;
    cluster.create_service("a-very-secret-name", 0, 0).await;
    let raft_dir = cluster.managers[0].data_dir.join("raft");
    assert_eq!(
        files_containing(&raft_dir, &["a-very-secret-name", "PRIVATE KEY"]),
        Vec::<String>::new()
    );
    assert!(!raft_dir.with_file_name("founding.json").exists());
}

#[tokio::test]
async fn locked_manager_starts_only_with_correct_key() {
    let mut cluster = TestCluster::new().await;
    let service = cluster.create_service("web", 0, 0).await;
    let request = control::GetUnlockKeyRequest { rotate: false };
    let result = cluster.control(0).get_unlock_key(request).await;
    assert_eq!(expect_error(result).0, Code::NotLocked);
    let key = set_autolock(&cluster, true).await;
    assert_eq!(set_autolock(&cluster, true).await, key, "enabling autolock again keeps the key");
    assert_eq!(get_unlock_key(&cluster, false).await, key);
    wait_until_locked(&cluster.managers[0]).await;
    assert!(
        stderr_text(&run_unlock(&cluster.managers[0], &key)).contains("no locked manager waits")
    );

    cluster.managers[0].stop();
    let unencrypted = files_containing(&cluster.managers[0].data_dir, &["PRIVATE KEY"]);
    assert_eq!(unencrypted, ["admin.json"], "the operator is instructed to remove this file");
    cluster.managers[0].restart(&[]);
    wait_for_unlock_prompt(&cluster.managers[0]).await;
    let path = cluster.managers[0].data_dir.join("unlock.sock");
    let mode = std::os::unix::fs::MetadataExt::mode(&std::fs::metadata(&path).unwrap());
    assert_eq!(mode & 0o777, 0o600);
    assert!(cluster.info(0).await.is_none(), "a locked manager serves no requests");
    // Wrong keys change nothing, even after repeated attempts.
    let wrong_key = UnlockKey::generate().unwrap().expose();
    for (text, expected) in [
        (wrong_key.as_str(), "not the one"),
        ("CLUSTER-UNLOCK-1-abc", "damaged"),
        ("", "not an unlock"),
    ] {
        for _ in 0..3 {
            let output = run_unlock(&cluster.managers[0], text);
            assert!(!output.status.success());
            assert!(stderr_text(&output).contains(expected), "{text}: {}", stderr_text(&output));
        }
    }
    let output = run_unlock(&cluster.managers[0], &key);
    assert!(output.status.success(), "{}", stderr_text(&output));
    eventually("a response", async || cluster.info(0).await).await;
    assert_eq!(cluster.tasks(0, &service).await.len(), 0);

    // Rotate the unlock key, and then the data keys.
    let new_key = get_unlock_key(&cluster, true).await;
    assert_ne!(new_key, key);
    let old_keys_file =
        std::fs::read_to_string(cluster.managers[0].data_dir.join("keys.json")).unwrap();
    let rotate = control::UpdateSecurityRequest { rotate_data_keys: true, ..Default::default() };
    cluster.control(0).update_security(rotate).await.unwrap();
    eventually("new data keys", async || {
        let keys_file =
            std::fs::read_to_string(cluster.managers[0].data_dir.join("keys.json")).ok()?;
        (keys_file != old_keys_file && !keys_file.contains("\"epoch\": 0")).then_some(())
    })
    .await;
    cluster.managers[0].stop();
    let key_file = cluster.managers[0].data_dir.with_extension("key");
    std::fs::write(&key_file, &key).unwrap();
    cluster.managers[0].restart(&["--unlock-key-file", key_file.to_str().unwrap()]);
    eventually("the old key to be refused", async || {
        cluster.managers[0].read_log().contains("nothing was changed").then_some(())
    })
    .await;
    std::fs::write(&key_file, &new_key).unwrap();
    cluster.managers[0].restart(&["--unlock-key-file", key_file.to_str().unwrap()]);
    eventually("a response", async || cluster.info(0).await).await;

    // After autolock is disabled, the manager starts without a key again.
    set_autolock(&cluster, false).await;
    eventually("the data directory to be unlocked", async || {
        let keys_file =
            std::fs::read_to_string(cluster.managers[0].data_dir.join("keys.json")).ok()?;
        let identity = std::fs::read_to_string(cluster.managers[0].data_dir.join("identity.json"));
        (!keys_file.contains("\"locked\"") && identity.ok()?.contains("PRIVATE KEY")).then_some(())
    })
    .await;
    cluster.managers[0].kill();
    cluster.managers[0].restart(&[]);
    eventually("a response", async || cluster.info(0).await).await;
    assert_eq!(cluster.tasks(0, "web").await.len(), 0);
}

#[tokio::test]
async fn offline_manager_adopts_rotated_unlock_key() {
    let mut cluster = TestCluster::with_managers(3).await;
    let key = set_autolock(&cluster, true).await;
    for manager in &cluster.managers {
        wait_until_locked(manager).await;
    }
    let first_lock_index = lock_index(&cluster.managers[2]);
    cluster.managers[2].kill();
    let new_key = get_unlock_key(&cluster, true).await;
    for manager in &cluster.managers[..2] {
        eventually("the new lock", async || {
            manager.read_log().matches("data directory locked").nth(1).map(|_| ())
        })
        .await;
    }
    cluster.managers[2].restart(&[]);
    wait_for_unlock_prompt(&cluster.managers[2]).await;
    let output = run_unlock(&cluster.managers[2], &new_key);
    assert!(stderr_text(&output).contains("the one from before"), "{}", stderr_text(&output));
    assert!(run_unlock(&cluster.managers[2], &key).status.success());
    eventually("a response", async || cluster.info(2).await).await;
    // Check the Raft log index in `keys.json` instead of the manager's output: after a restart, the manager may log the
    // locking with the old key again if its last step was interrupted.
    eventually("the new lock", async || {
        (lock_index(&cluster.managers[2]) > first_lock_index).then_some(())
    })
    .await;
    cluster.managers[2].kill();
    cluster.managers[2].restart(&[]);
    wait_for_unlock_prompt(&cluster.managers[2]).await;
    assert!(!run_unlock(&cluster.managers[2], &key).status.success(), "the old key is rejected");
    assert!(run_unlock(&cluster.managers[2], &new_key).status.success());
    let path = cluster.managers[0].data_dir.join("admin.json");
    let admin = Context::load(&path).unwrap().identity().unwrap();
    cluster.admin_identity = TlsIdentity::new(admin).unwrap();
    eventually("a response", async || cluster.info(2).await).await;
}

#[tokio::test]
async fn joined_manager_has_a_working_admin_context_unless_it_is_locked() {
    let cluster = TestCluster::with_managers(2).await;
    let joined = &cluster.managers[1];
    let path = joined.data_dir.join("admin.json");
    let load = async || Context::load(&path).ok();
    let context = eventually("the context file", load).await;
    let identity = TlsIdentity::new(context.identity().unwrap()).unwrap();
    let channel = crate::harness::channel(&joined.address, &identity);
    let request = control::UpdateSecurityRequest { autolock: Some(true), ..Default::default() };
    control::control_client::ControlClient::new(channel).update_security(request).await.unwrap();
    eventually("the file is deleted", async || (!path.exists()).then_some(())).await;
    assert!(cluster.managers[0].data_dir.join("admin.json").exists());
    set_autolock(&cluster, false).await;
    eventually("a new context file", load).await;
}
