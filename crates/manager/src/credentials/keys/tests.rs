use super::*;

fn ids(store: &KeyStore) -> Vec<u64> {
    store.keyring().all().iter().map(DataKey::id).collect()
}

#[test]
fn keys_are_generated_once_with_private_permissions() {
    let dir = tempfile::tempdir().unwrap();
    let store = KeyStore::open(dir.path(), None).unwrap();
    assert!(!dir.path().join(KEYS_FILE).exists(), "a failed start leaves no key file");
    store.persist().unwrap();
    let generated = ids(&store);
    assert_eq!(ids(&KeyStore::open(dir.path(), None).unwrap()), generated);
    let mode = std::os::unix::fs::MetadataExt::mode(
        &std::fs::metadata(dir.path().join(KEYS_FILE)).unwrap(),
    );
    assert_eq!(mode & 0o777, 0o600);
    std::fs::write(dir.path().join(KEYS_FILE), br#"{"version":0}"#).unwrap();
    let error_text = KeyStore::open(dir.path(), None).err().map(|error| error.to_string());
    assert!(error_text.is_some_and(|text| text.contains("has version 0")));
    std::fs::write(dir.path().join(KEYS_FILE), b"{}").unwrap();
    assert!(matches!(KeyStore::open(dir.path(), None), Err(KeyStoreError::Damaged { .. })));
}

#[test]
fn locked_keys_open_only_with_the_right_key() {
    let dir = tempfile::tempdir().unwrap();
    let (key, other_key) = (UnlockKey::generate().unwrap(), UnlockKey::generate().unwrap());
    let store = KeyStore::open(dir.path(), None).unwrap();
    let before = store.keyring().current();
    store.set_lock(Some(key.clone()), 0, 0).unwrap();
    assert!(
        store.is_locked_with(Some(&key))
            && !store.is_locked_with(None)
            && !store.is_locked_with(Some(&other_key))
    );
    let current = store.keyring().current();
    assert_ne!(current.id(), before.id(), "the plaintext key is no longer used");
    let text = std::fs::read_to_string(dir.path().join(KEYS_FILE)).unwrap();
    assert!(!text.contains(&hex::encode(current.expose_secret())));
    assert!(!text.contains(&hex::encode(before.expose_secret())));
    assert!(matches!(KeyStore::open(dir.path(), None), Err(KeyStoreError::Locked { .. })));
    assert!(matches!(
        KeyStore::open(dir.path(), Some(&other_key)),
        Err(KeyStoreError::WrongKey { .. })
    ));
    let reopened = KeyStore::open(dir.path(), Some(&key)).unwrap();
    assert_eq!(ids(&reopened), [current.id(), before.id()]);
    reopened.set_lock(Some(other_key.clone()), 0, 0).unwrap();
    assert!(matches!(KeyStore::open(dir.path(), Some(&key)), Err(KeyStoreError::WrongKey { .. })));
    let reopened = KeyStore::open(dir.path(), Some(&other_key)).unwrap();
    reopened.set_lock(None, 0, 0).unwrap();
    assert_eq!(KeyStore::open(dir.path(), None).unwrap().keyring().all().len(), 4);
}

#[test]
fn unused_keys_are_removed_permanently() {
    let dir = tempfile::tempdir().unwrap();
    let store = KeyStore::open(dir.path(), None).unwrap();
    store.rotate(7).unwrap();
    store.rotate(9).unwrap();
    assert_eq!(store.remove_unused_keys(&[None].into()).unwrap(), 0, "may be in use");
    let store = KeyStore::open(dir.path(), None).unwrap();
    assert_eq!(store.rotation_index(), 9);
    let [current, middle, oldest] = ids(&store)[..] else { panic!("three keys") };
    assert_eq!(store.remove_unused_keys(&[None, Some(middle), Some(oldest)].into()).unwrap(), 0);
    assert_eq!(store.remove_unused_keys(&[None, Some(middle)].into()).unwrap(), 1);
    assert_eq!(ids(&store), [current, middle]);
    assert_eq!(ids(&KeyStore::open(dir.path(), None).unwrap()), [current, middle]);
}

#[test]
fn private_key_is_sealed_while_locked() {
    use cluster_identity::{ClusterCa, Role, Subject, now_unix};
    let dir = tempfile::tempdir().unwrap();
    let ca = ClusterCa::create("0000000000001", now_unix()).unwrap();
    let subject = Subject {
        role: Role::Manager,
        node_id: "0000000000002".into(),
        cluster_id: "0000000000001".into(),
    };
    let day = std::time::Duration::from_secs(86_400);
    let identity = ca.issue(&subject, now_unix(), day).unwrap();
    let store = KeyStore::open(dir.path(), None).unwrap();
    let identity_file = || std::fs::read_to_string(Identity::path(dir.path())).unwrap();
    store.store_identity(&identity).unwrap();
    assert!(identity_file().contains("PRIVATE KEY"));
    let key = UnlockKey::generate().unwrap();
    store.set_lock(Some(key.clone()), 0, 0).unwrap();
    // Simulates a crash before the identity was sealed.
    assert!(store.load_identity().is_ok());
    store.store_identity(&identity).unwrap();
    assert!(!identity_file().contains("PRIVATE KEY"));
    assert!(matches!(Identity::load(dir.path()), Err(IdentityError::Sealed { .. })));
    let store = KeyStore::open(dir.path(), Some(&key)).unwrap();
    let loaded = store.load_identity().unwrap();
    assert_eq!(loaded.key_pem.expose(), identity.key_pem.expose());
}

/// Every later release must open the files that this release writes. `UPDATE_GOLDEN=1` regenerates them.
#[test]
fn golden_key_files_can_be_opened() {
    let unlock = UnlockKey::parse(&format!("CLUSTER-UNLOCK-1-{}", "a".repeat(52))).unwrap();
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    for (name, lock) in [("keys-open.json", None), ("keys-locked.json", Some(&unlock))] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(KEYS_FILE);
        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            let store = KeyStore::open(dir.path(), None).unwrap();
            store.set_lock(lock.cloned(), 41, 0).unwrap();
            std::fs::copy(&path, golden.join(name)).unwrap();
        }
        std::fs::copy(golden.join(name), &path).unwrap();
        let store = KeyStore::open(dir.path(), lock).unwrap();
        assert_eq!((store.rotation_index(), ids(&store).len()), (41, 2), "{name}");
        assert!(store.is_locked_with(lock), "{name}");
    }
}
