use std::fs;
use std::os::unix::fs::PermissionsExt;

use super::*;
use crate::testing::{DAY, ca, member, member_issued_in_future, member_issued_in_past};

fn store_in_temp_dir(identity: &Identity) -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    identity.store(dir.path()).unwrap();
    let path = Identity::path(dir.path());
    (dir, path)
}

/// Stores an identity, corrupts the file's JSON with `corrupt`, and returns the error from loading it.
fn load_corrupted(corrupt: impl FnOnce(&mut serde_json::Value)) -> IdentityError {
    let (dir, path) = store_in_temp_dir(&member(&ca("clusterone"), Role::Worker, "node1"));
    let mut value: serde_json::Value =
        serde_json::from_str(&fs::read_to_string(&path).unwrap()).unwrap();
    corrupt(&mut value);
    fs::write(&path, value.to_string()).unwrap();
    Identity::load(dir.path()).unwrap_err()
}

#[test]
fn stored_identity_loads_and_can_be_replaced() {
    let ca = ca("clusterone");
    let first = member(&ca, Role::Worker, "node1");
    let (dir, path) = store_in_temp_dir(&first);
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    let loaded = Identity::load(dir.path()).unwrap();
    assert_eq!(loaded.subject(), first.subject());
    assert_eq!(loaded.key_pem.expose(), first.key_pem.expose());
    assert_eq!(loaded.not_after().unwrap(), first.not_after().unwrap());
    assert!(!format!("{loaded:?}").contains("PRIVATE"));

    let renewed = member(&ca, Role::Worker, "node1");
    renewed.store(dir.path()).unwrap();
    let loaded = Identity::load(dir.path()).unwrap();
    assert_eq!(loaded.key_pem.expose(), renewed.key_pem.expose());
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
fn missing_and_unreadable_files_have_distinct_errors() {
    let dir = tempfile::tempdir().unwrap();
    assert!(matches!(Identity::load(dir.path()).unwrap_err(), IdentityError::NotFound { .. }));
    fs::create_dir(Identity::path(dir.path())).unwrap();
    assert!(matches!(Identity::load(dir.path()).unwrap_err(), IdentityError::Read { .. }));
    let identity = member(&ca("clusterone"), Role::Worker, "node1");
    assert!(matches!(
        identity.store(&dir.path().join("no")).unwrap_err(),
        IdentityError::Write { .. }
    ));
}

#[test]
fn truncated_file_is_detected() {
    let (dir, path) = store_in_temp_dir(&member(&ca("clusterone"), Role::Worker, "node1"));
    let text = fs::read(&path).unwrap();
    for length in (0..text.len()).step_by(37) {
        fs::write(&path, &text[..length]).unwrap();
        let error = Identity::load(dir.path()).unwrap_err();
        assert!(matches!(error, IdentityError::Truncated { .. }), "{length}: {error:?}");
        assert!(error.to_string().contains("identity.json"));
    }
}

#[test]
fn bit_flips_never_load_a_different_identity() {
    let identity = member(&ca("clusterone"), Role::Worker, "node1");
    let (dir, path) = store_in_temp_dir(&identity);
    let text = fs::read(&path).unwrap();
    for offset in (0..text.len()).step_by(11) {
        let mut corrupted = text.clone();
        corrupted[offset] ^= 0x04;
        fs::write(&path, &corrupted).unwrap();
        // Some bit flips are harmless, such as in a PEM line break. The loaded identity must then be unchanged.
        if let Ok(loaded) = Identity::load(dir.path()) {
            assert_eq!(loaded.subject(), identity.subject(), "byte {offset}");
            let der_chain =
                |identity: &Identity| certificate::pem_to_der_chain(&identity.chain_pem).unwrap();
            assert_eq!(der_chain(&loaded)[0], der_chain(&identity)[0], "byte {offset}");
        }
    }
}

#[test]
fn mismatched_fields_have_specific_errors() {
    let other = member(&ca("clusterone"), Role::Worker, "node1");
    assert!(matches!(
        load_corrupted(|value| value["key"] = other.key_pem.expose().into()),
        IdentityError::KeyMismatch
    ));
    assert!(matches!(
        load_corrupted(|value| value["ca"] = other.ca_pem.clone().into()),
        IdentityError::UntrustedCa
    ));
    assert!(matches!(load_corrupted(|value| value["key"] = "".into()), IdentityError::Key(_)));
    assert!(matches!(
        load_corrupted(|value| value["certificate"] = "".into()),
        IdentityError::Certificate(_)
    ));
    assert!(matches!(
        load_corrupted(|value| value["ca"] = "".into()),
        IdentityError::CaCertificate(_)
    ));
    assert!(matches!(
        load_corrupted(|value| value["version"] = 2.into()),
        IdentityError::UnknownVersion { found: 2, .. }
    ));
    assert!(matches!(
        load_corrupted(|value| value["role"] = "king".into()),
        IdentityError::Damaged { .. }
    ));
    let error = load_corrupted(|value| value["node_id"] = "node2".into());
    let text = error.to_string();
    assert!(text.contains("worker node1") && text.contains("worker node2"), "{text}");
    assert!(matches!(
        load_corrupted(|value| value["role"] = "manager".into()),
        IdentityError::WrongSubject { .. }
    ));
}

#[test]
fn validity_period_is_checked_by_default() {
    let ca = ca("clusterone");
    let (dir, _) = store_in_temp_dir(&member_issued_in_past(&ca, Role::Manager, "node1", 3 * DAY));
    let error = Identity::load(dir.path()).unwrap_err();
    assert!(matches!(error, IdentityError::Expired { .. }), "{error:?}");
    assert_eq!(Identity::load_ignoring_expiry(dir.path()).unwrap().node_id, "node1");

    let (dir, _) =
        store_in_temp_dir(&member_issued_in_future(&ca, Role::Manager, "node1", 2 * DAY));
    let error = Identity::load(dir.path()).unwrap_err();
    assert!(matches!(error, IdentityError::NotYetValid { .. }), "{error:?}");
    assert!(error.to_string().contains("clock"), "{error}");
}
