//! Fuzz targets for state files that persist across restarts.

use std::fs;

use cluster_identity::{Context, Identity};
use cluster_model::TaskId;
use cluster_worker::assignments::store;
use cluster_worker::contact::ManagerContact;
use cluster_worker::managers::member::MemberRecord;
use cluster_worker::node::data_dir::DataDir;
use cluster_worker::task::record::TaskRecord;

use crate::scratch;

/// Loads the input as an identity file and as a context file.
pub fn identity(data: &[u8]) {
    let temp = scratch::temp_dir();
    fs::write(Identity::path(temp.path()), data).expect("the input is written");
    if let Ok(identity) = Identity::load_ignoring_expiry(temp.path()) {
        let _ = identity.check_validity_period(1_700_000_000);
        identity.store(temp.path()).expect("a loaded identity can be stored");
        Identity::load_ignoring_expiry(temp.path()).expect("a stored identity loads");
    }
    let path = temp.path().join("context.json");
    fs::write(&path, data).expect("the input is written");
    if let Ok(context) = Context::load(&path) {
        context.save(&path).expect("a loaded context can be saved");
        Context::load(&path).expect("a saved context loads");
    }
}

/// Loads the input as one of a worker's state files. The first byte selects the file.
pub fn worker_files(data: &[u8]) {
    let Some((&kind, data)) = data.split_first() else { return };
    let temp = scratch::temp_dir();
    let dir = DataDir::new(temp.path());
    match kind % 5 {
        0 => round_trip_assignments(&dir, data),
        1 => {
            // Prepend a valid checksum.
            let mut bytes = format!("{:08x}\n", crc32fast::hash(data)).into_bytes();
            bytes.extend_from_slice(data);
            round_trip_assignments(&dir, &bytes);
        }
        2 => {
            fs::write(dir.member_file(), data).expect("the input is written");
            if let Ok(Some(member)) = MemberRecord::load(&dir) {
                member.store(&dir).expect("a loaded file can be stored");
                assert_eq!(MemberRecord::load(&dir).ok().flatten(), Some(member));
            }
        }
        3 => {
            let task = dir.task_dir(TaskId(1));
            fs::create_dir_all(&task).expect("the task directory is created");
            fs::write(task.join("record.json"), data).expect("the input is written");
            let _ = TaskRecord::load(&task);
        }
        _ => {
            fs::write(dir.last_contact_file(), data).expect("the input is written");
            let _ = ManagerContact::load(dir.last_contact_file()).elapsed_ms();
        }
    }
}

fn round_trip_assignments(dir: &DataDir, bytes: &[u8]) {
    let path = dir.assignments_file();
    fs::write(&path, bytes).expect("the input is written");
    if let Ok(table) = store::load(&path) {
        store::save(&path, &table).expect("a loaded table can be saved");
        assert_eq!(store::load(&path).ok(), Some(table), "the table does not round-trip");
    }
}

/// Reads the input as a file from `cluster snapshot save`. The first byte selects whether the header checksum is
/// repaired, so that the fuzzer reaches the data after it.
pub fn state_file(data: &[u8]) {
    let Some((&kind, data)) = data.split_first() else { return };
    let mut bytes = data.to_vec();
    if kind % 2 == 1 {
        cluster_archive::fuzzing::fix_checksums(&mut bytes);
    }
    if let Ok((header, state)) = cluster_archive::read(bytes.as_slice()) {
        let mut encoded = Vec::new();
        cluster_archive::write(&header, &state, &mut encoded).expect("a decoded file encodes");
        let decoded = cluster_archive::read(encoded.as_slice()).expect("an encoded file decodes");
        assert_eq!(decoded, (header, state));
    }
}
