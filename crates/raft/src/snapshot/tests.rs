use std::path::Path;

use cluster_archive::blocks::BLOCK_PAYLOAD_BYTES;

use super::*;
use crate::disk::sim::{SimDisk, WriteLoss};
use crate::tests::fixture::{big_state, snapshot_meta_at};

fn dir() -> &'static Path {
    Path::new("/raft/snapshots")
}

fn open(disk: &SimDisk) -> Result<SnapshotStore, StorageError> {
    SnapshotStore::open(Arc::new(disk.clone()), dir(), 7)
}

fn disk_with_snapshot() -> (SimDisk, State) {
    let disk = SimDisk::default();
    let state = big_state(3000);
    let store = open(&disk).unwrap();
    store.write(&snapshot_meta_at(1, 5), &State::default()).unwrap();
    store.write(&snapshot_meta_at(2, 900), &state).unwrap();
    (disk, state)
}

#[test]
fn only_newest_snapshot_remains_after_power_loss() {
    let (disk, state) = disk_with_snapshot();
    let store = open(&disk.after_power_loss(WriteLoss::All)).unwrap();
    let (meta, file) = store.current().unwrap();
    assert_eq!(meta, snapshot_meta_at(2, 900));
    let (_, read_state) = store.read(&file).unwrap();
    assert!(read_state == state, "the snapshot contains a different state");
    assert_eq!(disk.paths().len(), 1);
}

#[test]
fn bit_flip_is_reported_with_file_name() {
    let (disk, _) = disk_with_snapshot();
    let path = disk.paths().pop().unwrap();
    let len = disk.bytes(&path).len();
    for offset in (0..len).step_by(13) {
        let copy = disk.after_power_loss(WriteLoss::All);
        copy.corrupt_file(&path, |bytes| bytes[offset] ^= 4);
        let result = open(&copy).and_then(|store| {
            let (_, file) = store.current().unwrap();
            store.read(&file)
        });
        let error = result.map(|_| ()).unwrap_err();
        assert!(error.to_string().contains("00000000000000000900"), "at {offset}: {error}");
    }
}

#[test]
fn truncated_or_foreign_snapshot_is_rejected() {
    let (disk, _) = disk_with_snapshot();
    let path = disk.paths().pop().unwrap();
    let len = disk.bytes(&path).len();
    for keep in [0, 10, 40, len / 2, len - 8, len - 1] {
        let copy = disk.after_power_loss(WriteLoss::All);
        copy.corrupt_file(&path, |bytes| bytes.truncate(keep));
        let result = open(&copy).and_then(|store| {
            let (_, file) = store.current().unwrap();
            store.read(&file)
        });
        assert!(matches!(result.map(|_| ()), Err(StorageError::Truncated { .. })), "kept {keep}");
    }
    let foreign = SnapshotStore::open(Arc::new(disk), dir(), 8).map(|_| ());
    assert!(matches!(foreign, Err(StorageError::OtherCluster { found: 7, expected: 8, .. })));
}

#[test]
fn received_snapshot_is_verified_before_use() {
    let (disk, _) = disk_with_snapshot();
    let path = disk.paths().pop().unwrap();
    let mut bytes = disk.bytes(&path);
    let store = open(&SimDisk::default()).unwrap();
    let mut incoming = store.receive().unwrap();
    bytes.chunks(1000).for_each(|chunk| incoming.write(chunk).unwrap());
    let file = incoming.finish().unwrap();
    store.make_current(&snapshot_meta_at(2, 900), file).unwrap();
    assert!(store.current().is_some());

    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    let disk = SimDisk::default();
    let store = open(&disk).unwrap();
    let mut incoming = store.receive().unwrap();
    incoming.write(&bytes).unwrap();
    assert!(incoming.finish().is_err());
    assert!(disk.paths().is_empty(), "the refused file was left behind");
}

#[test]
fn older_snapshot_does_not_replace_newer() {
    let disk = SimDisk::default();
    let store = open(&disk).unwrap();
    store.write(&snapshot_meta_at(1, 50), &State::default()).unwrap();
    // A local snapshot finishes after the leader has sent a newer snapshot.
    store.write(&snapshot_meta_at(1, 41), &State::default()).unwrap();
    assert_eq!(store.current().unwrap().0, snapshot_meta_at(1, 50));
    assert_eq!(disk.paths().len(), 1, "the older snapshot was left behind: {:?}", disk.paths());
}

#[test]
fn unused_temporary_files_are_deleted() {
    let (disk, _) = disk_with_snapshot();
    let path = disk.paths().pop().unwrap();
    let bytes = disk.bytes(&path);
    let disk = SimDisk::default();
    let store = open(&disk).unwrap();
    let mut incoming = store.receive().unwrap();
    incoming.write(&bytes).unwrap();
    let file = incoming.finish().unwrap();
    assert_eq!(disk.paths().len(), 1);
    drop(file);
    assert!(disk.paths().is_empty(), "an unused received snapshot was left behind");

    disk.limit_space(100);
    let error = store.write(&snapshot_meta_at(1, 5), &big_state(3000)).map(|_| ()).unwrap_err();
    assert!(error.chain().contains("No space left"), "{}", error.chain());
    assert!(disk.paths().is_empty(), "an unfinished snapshot was left behind");
}

/// Tests of encrypted snapshots.
mod sealed {
    use super::*;
    use crate::cipher::{DataKey, Keyring};

    fn keys() -> Keyring {
        Keyring::new(DataKey::generate(), Vec::new())
    }

    fn open_with(disk: &SimDisk, keys: &Keyring) -> Result<SnapshotStore, StorageError> {
        SnapshotStore::open_with(Arc::new(disk.clone()), dir(), 7, Some(keys.clone()))
    }

    fn disk_with_snapshot(keys: &Keyring, state: &State) -> SimDisk {
        let disk = SimDisk::default();
        open_with(&disk, keys).unwrap().write(&snapshot_meta_at(2, 900), state).unwrap();
        disk
    }

    fn assert_same_state(a: &State, b: &State) {
        assert_eq!(a, b);
    }

    #[test]
    fn encrypted_snapshot_is_readable_and_corruption_is_detected() {
        let (keys, state) = (keys(), big_state(3000));
        let disk = disk_with_snapshot(&keys, &state);
        let path = disk.paths().pop().unwrap();
        let read = |disk: &SimDisk| {
            let store = open_with(disk, &keys)?;
            let (_, file) = store.current().unwrap();
            store.read(&file).map(|(_, state)| state)
        };
        assert_same_state(&read(&disk.after_power_loss(WriteLoss::All)).unwrap(), &state);
        let len = disk.bytes(&path).len();
        for offset in (0..len).step_by(13) {
            let copy = disk.after_power_loss(WriteLoss::All);
            copy.corrupt_file(&path, |bytes| bytes[offset] ^= 4);
            let error = read(&copy).unwrap_err();
            assert!(error.to_string().contains("00000000000000000900"), "at {offset}: {error}");
        }
        for keep in [0, 10, 40, len / 2, len - 8, len - 1] {
            let copy = disk.after_power_loss(WriteLoss::All);
            copy.corrupt_file(&path, |bytes| bytes.truncate(keep));
            assert!(matches!(read(&copy), Err(StorageError::Truncated { .. })), "kept {keep}");
        }
        let other = SnapshotStore::open(Arc::new(disk), dir(), 7).map(|_| ());
        assert!(matches!(other, Err(StorageError::MissingKey { .. })), "{other:?}");
    }

    #[test]
    fn newer_format_is_reported_as_newer_version() {
        let store = open_with(&SimDisk::default(), &keys()).unwrap();
        let mut bytes = [MAGIC.as_slice(), &[0; 40]].concat();
        bytes[12] = 3;
        let refused = store.receive().unwrap().write(&bytes);
        assert!(matches!(refused, Err(StorageError::NewerVersion { found: 3, .. })), "{refused:?}");
    }

    /// Returns a state that compresses poorly.
    fn incompressible_state(count: u64) -> State {
        let mut state = State::default();
        for number in 1..=count {
            let name: String =
                (0..60).map(|_| char::from(b'a' + rand::random::<u8>() % 26)).collect();
            let id = cluster_model::NodeId(number);
            let command = cluster_model::Command::RegisterNode { id, name, at_ms: number };
            cluster_model::apply(&mut state, number, &command).reply.unwrap();
        }
        state
    }

    #[test]
    fn full_disk_fails_multi_block_snapshot() {
        let (keys, disk) = (keys(), SimDisk::default());
        let store = open_with(&disk, &keys).unwrap();
        disk.limit_space(BLOCK_PAYLOAD_BYTES as u64 / 2);
        let error = store
            .write(&snapshot_meta_at(1, 5), &incompressible_state(20_000))
            .map(|_| ())
            .unwrap_err();
        assert!(error.chain().contains("cannot write the snapshot"), "{}", error.chain());
        assert!(disk.paths().is_empty(), "an unfinished snapshot was left behind");
    }

    /// Simulates a transfer between managers, each of which has its own keys or no keys.
    #[test]
    fn snapshot_is_sent_in_plaintext_and_stored_encrypted() {
        let (sender_keys, receiver_keys) = (keys(), keys());
        // One state fits in a single block, and the other needs several.
        for (state, min_blocks) in [(State::default(), 1), (incompressible_state(20_000), 3)] {
            let disk = disk_with_snapshot(&sender_keys, &state);
            let store = open_with(&disk, &sender_keys).unwrap();
            let (meta, file) = store.current().unwrap();
            assert!(file.len as usize > (min_blocks - 1) * BLOCK_PAYLOAD_BYTES, "{}", file.len);
            let plain = store.plaintext_view(file).unwrap();
            let mut bytes = vec![0; plain.len as usize];
            plain.file.read_at(&mut bytes, 0).unwrap();
            assert!(plain.file.read_at(&mut [0], plain.len).is_err());
            for chunk in [1000, 300_000, 3_000_000] {
                let mut pieces = vec![0; plain.len as usize];
                for (index, piece) in pieces.chunks_mut(chunk).enumerate() {
                    plain.file.read_at(piece, (index * chunk) as u64).unwrap();
                }
                assert!(pieces == bytes, "in pieces of {chunk}");
                let disk = SimDisk::default();
                let store = open_with(&disk, &receiver_keys).unwrap();
                let mut incoming = store.receive().unwrap();
                bytes.chunks(chunk).for_each(|chunk| incoming.write(chunk).unwrap());
                assert_eq!(incoming.len(), plain.len);
                let file = incoming.finish().unwrap();
                let file = store.make_current(&meta, file).unwrap();
                let (read_meta, read_state) = store.read(&file).unwrap();
                assert_eq!(read_meta, meta);
                assert_same_state(&read_state, &state);
                assert_eq!(store.key_id().unwrap(), Some(Some(receiver_keys.current().id())));
            }
            // A manager without keys stores the bytes unchanged.
            let store = open(&SimDisk::default()).unwrap();
            let mut incoming = store.receive().unwrap();
            incoming.write(&bytes).unwrap();
            assert_same_state(&store.read(&incoming.finish().unwrap()).unwrap().1, &state);
            // A flipped bit, an extra byte and a truncation are all rejected.
            for damage in 0..3 {
                let mut bytes = bytes.clone();
                let near_end = bytes.len() - 12;
                match damage {
                    0 => bytes[near_end] ^= 1,
                    1 => bytes.push(0),
                    _ => bytes.truncate(near_end),
                }
                let disk = SimDisk::default();
                let store = open_with(&disk, &receiver_keys).unwrap();
                let mut incoming = store.receive().unwrap();
                let result = incoming.write(&bytes).and_then(|()| incoming.finish().map(|_| ()));
                assert!(result.is_err(), "damage {damage}");
                assert!(disk.paths().is_empty(), "the refused file was left behind");
            }
        }
    }
}
