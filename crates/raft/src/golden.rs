//! Golden tests: every later release must be able to read the bytes that this release writes to the log, to snapshots
//! and to other managers.
//!
//! The files in tests/golden have one line for each value: a name and the bytes in hexadecimal. A deliberate change
//! needs a new format version and new lines; released lines never change. `UPDATE_GOLDEN=1 cargo test -p cluster-raft
//! golden` adds the missing lines.

mod messages;
mod samples;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc;

use cluster_model::{ClusterVersion, Command, Envelope, State, format};

use super::cipher::{DATA_KEY_LEN, DataKey, Keyring};
use super::codec;
use super::config::ThreadingMode;
use super::disk::Disk;
use super::disk::sim::SimDisk;
use super::error::StorageError;
use super::log::record::{self, LogRecord, RecordLocation};
use super::log::{
    DoneCallback, EntryKind, LogEntry, LogOwner, LogPosition, LogSettings, RaftLog, StoredVote,
};
use super::snapshot::SnapshotStore;
use super::tests::fixture::snapshot_meta_at;
use super::types::Membership;

/// The segment and offset for which the golden records are encoded.
const LOCATION: RecordLocation = RecordLocation { segment: 3, offset: 512 };

fn golden_path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(file)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").unwrap();
        text
    })
}

fn unhex(text: &str) -> Vec<u8> {
    assert!(text.len().is_multiple_of(2), "odd number of digits");
    let parse_byte = |offset: usize| u8::from_str_radix(&text[offset..offset + 2], 16).unwrap();
    (0..text.len()).step_by(2).map(parse_byte).collect()
}

/// Loads a golden file as a map from name to bytes. `current` has the samples as this release encodes them. With
/// UPDATE_GOLDEN, samples that have no line yet are appended first.
fn load_golden(file: &str, current: &[(String, Vec<u8>)]) -> BTreeMap<String, Vec<u8>> {
    let path = golden_path(file);
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        let mut lines = std::fs::read_to_string(&path).unwrap_or_default();
        for (name, bytes) in current {
            if !lines.lines().any(|line| line.split(' ').next() == Some(name)) {
                writeln!(lines, "{name} {}", hex(bytes)).unwrap();
            }
        }
        std::fs::write(&path, lines).unwrap();
    }
    let golden = read_golden(file);
    let names: Vec<&String> = current.iter().map(|(name, _)| name).collect();
    for name in golden.keys() {
        assert!(names.contains(&name), "{file}: `{name}` has a golden line but no sample");
    }
    for name in names {
        assert!(
            golden.contains_key(name),
            "{file}: `{name}` has no golden line yet; run again with UPDATE_GOLDEN=1"
        );
    }
    golden
}

fn read_golden(file: &str) -> BTreeMap<String, Vec<u8>> {
    let text = std::fs::read_to_string(golden_path(file)).unwrap();
    let lines = text.lines().map(|line| line.split_once(' ').unwrap());
    lines.map(|(name, bytes)| (name.to_owned(), unhex(bytes))).collect()
}

/// Asserts that `bytes` decode to the sample, in whichever version they were written.
fn assert_decodes_to_sample(name: &str, bytes: &[u8], sample: Command) {
    let decoded = format::decode_command(bytes).unwrap_or_else(|error| panic!("{name}: {error}"));
    let expected = Envelope { version: decoded.version, ..samples::envelope(name, sample) };
    assert_eq!(decoded, expected, "{name} decodes to a different value");
}

#[test]
fn commands_of_releases_up_to_0_3_0_are_read_unchanged() {
    let mut samples = BTreeMap::from_iter(samples::commands());
    for (name, bytes) in read_golden("commands.hex") {
        assert_decodes_to_sample(&name, &bytes, samples.remove(&name).unwrap());
    }
}

/// The bytes must stay the same too, because managers of the release that introduced a command have to read it during an
/// upgrade. The first byte shows that the command's marks ask for that release and for no later one.
#[test]
fn commands_since_0_4_0_are_read_and_written_unchanged() {
    let samples = samples::commands();
    let encode = |(name, body): &(String, Command)| {
        let envelope =
            Envelope { version: ClusterVersion::V0_4, ..samples::envelope(name, body.clone()) };
        (name.clone(), format::encode_command(&envelope).unwrap())
    };
    let current: Vec<_> = samples.iter().map(encode).collect();
    let golden = load_golden("commands-13.hex", &current);
    for ((name, sample), (_, written)) in samples.into_iter().zip(current) {
        assert_decodes_to_sample(&name, &golden[&name], sample);
        assert_eq!(hex(&written), hex(&golden[&name]), "{name} is encoded differently");
    }
}

#[test]
fn every_command_variant_has_a_sample() {
    // Serde's error lists the names of all variants.
    let error = serde_json::from_str::<Command>("\"?\"").unwrap_err().to_string();
    let variants: Vec<&str> = error.split('`').skip(3).step_by(2).collect();
    assert!(variants.contains(&"WriteService"), "{error}");
    let sampled: Vec<String> = samples::commands()
        .iter()
        .map(|(_, command)| serde_json::to_string(command).unwrap())
        .collect();
    for variant in variants {
        assert!(
            sampled.iter().any(|json| json.split('"').nth(1) == Some(variant)),
            "{variant} has no sample"
        );
    }
}

#[test]
fn membership_and_snapshot_meta_match_golden_bytes() {
    let meta = snapshot_meta_at(3, 41);
    let members = meta.last_membership.membership().clone();
    let current = [
        ("members".to_owned(), codec::encode(&members).unwrap().to_vec()),
        ("snapshot-meta".to_owned(), codec::encode(&meta).unwrap().to_vec()),
    ];
    let golden = load_golden("consensus.hex", &current);
    let decoded: Membership = codec::decode(&golden["members"]).unwrap();
    assert_eq!(decoded, members);
    let decoded: super::types::SnapshotMeta = codec::decode(&golden["snapshot-meta"]).unwrap();
    assert_eq!(decoded, meta);
    for (name, bytes) in current {
        assert_eq!(hex(&golden[&name]), hex(&bytes), "{name} is encoded differently");
    }
}

/// The golden commands must produce the golden state. This also pins the behaviour of `apply`: managers of two releases
/// that apply the same log must reach identical states.
#[test]
fn applied_state_matches_golden_bytes() {
    let states = [
        samples::state(),
        samples::state_with_options(),
        samples::networked_state(),
        samples::volumes::state(),
        samples::users::state(),
        samples::queue::state(),
        samples::certificates::state(),
        samples::data::state(),
        samples::monitoring::state(),
    ];
    let line_name =
        |format| if format == 1 { "state".to_owned() } else { format!("state-{format}") };
    let current: Vec<_> = (1..)
        .zip(&states)
        .map(|(format, state)| (line_name(format), encode_state_bytes(state)))
        .collect();
    let legacy_golden = load_golden("state.hex", &current);
    let upgraded = states.clone().map(|mut state| {
        let raise = Envelope { version: ClusterVersion::V0_4, ..Command::RaiseVersion.into() };
        cluster_model::apply_entry(&mut state, u64::MAX, &raise).reply.unwrap();
        state
    });
    let named_field_bytes: Vec<_> = (1..)
        .zip(&upgraded)
        .map(|(format, state)| (line_name(format), encode_state_bytes(state)))
        .collect();
    let named_field_golden = load_golden("state-13.hex", &named_field_bytes);
    let decode = |mut bytes: &[u8]| format::decode_state(&mut bytes).unwrap();
    for (((name, applied), format), upgraded) in current.iter().zip(1u8..).zip(&upgraded) {
        let bytes = &legacy_golden[name];
        assert_eq!(bytes.first(), Some(&format), "{name} claims another format");
        let decoded = decode(bytes);
        // This release writes only state format 4 (of 0.2.0) and 9 (of 0.3.0), so the expected format byte is replaced.
        let expected = [&[if format <= 4 { 4 } else { 9 }], &bytes[1..]].concat();
        assert_eq!(
            hex(&encode_state_bytes(&decoded)),
            hex(&expected),
            "{name} is encoded differently"
        );
        assert_eq!(hex(applied), hex(&expected), "apply produces a different {name}");
        assert!(
            decoded == states[usize::from(format) - 1],
            "{name} decodes to a different state than apply produces"
        );
        assert!(
            decode(&named_field_golden[name]) == *upgraded,
            "{name} of 0.4.0 decodes to a different state"
        );
        // Managers of two releases compare the hashes of these bytes.
        assert_eq!(
            hex(&encode_state_bytes(upgraded)),
            hex(&named_field_golden[name]),
            "{name} is stored differently than by 0.4.0"
        );
    }
}

fn encode_state_bytes(state: &State) -> Vec<u8> {
    let mut bytes = Vec::new();
    format::encode_state(state, &mut bytes).unwrap();
    bytes
}

/// Returns a sample command as 0.1.0 encoded it, for the golden log.
fn command_of_0_1_0(name: &str) -> bytes::Bytes {
    read_golden("commands.hex").remove(name).unwrap().into()
}

#[test]
fn golden_snapshot_file_is_readable() {
    let dir = Path::new("/raft/snapshots");
    let state = samples::state();
    let disk = SimDisk::default();
    let store = SnapshotStore::open(Arc::new(disk.clone()), dir, 7).unwrap();
    let file = store.write(&snapshot_meta_at(3, 41), &state).unwrap();
    let current = [("snapshot".to_owned(), disk.bytes(&file.path))];
    // Compression may differ from release to release; the file must only be readable.
    let golden = load_golden("snapshot.hex", &current);
    let disk = SimDisk::default();
    write_file(&disk, &file.path, &golden["snapshot"]);
    let store = SnapshotStore::open(Arc::new(disk), dir, 7).unwrap();
    let (meta, file) = store.current().unwrap();
    assert_eq!(meta, snapshot_meta_at(3, 41));
    let (_, decoded) = store.read(&file).unwrap();
    assert_eq!(encode_state_bytes(&decoded), encode_state_bytes(&state));
}

fn write_file(disk: &SimDisk, path: &Path, bytes: &[u8]) {
    let file = disk.create(path, bytes.len() as u64).unwrap();
    file.write_at(bytes, 0).unwrap();
    file.sync().unwrap();
    disk.sync_dir(path.parent().unwrap()).unwrap();
}

fn records() -> Vec<(&'static str, LogRecord)> {
    let position = LogPosition { term: 3, index: 41 };
    let payload = command_of_0_1_0("bootstrap");
    let entry = |kind, payload| LogRecord::Entry(LogEntry { position, kind, payload });
    vec![
        ("blank", entry(EntryKind::Blank, Default::default())),
        ("command", entry(EntryKind::Command, payload)),
        ("members", entry(EntryKind::Membership, vec![1, 2, 3].into())),
        ("vote", LogRecord::Vote(StoredVote { term: 3, node: 5, committed: true })),
        ("truncate", LogRecord::Truncate(40)),
        ("committed", LogRecord::Committed(position)),
        ("purge", LogRecord::Purge(position)),
        ("seal", LogRecord::Seal),
    ]
}

#[test]
fn log_records_match_golden_bytes() {
    let encode = |record: &LogRecord| {
        let mut bytes = Vec::new();
        record.encode(512, LOCATION, None, &mut bytes);
        bytes
    };
    let current: Vec<_> =
        records().iter().map(|(name, record)| ((*name).to_owned(), encode(record))).collect();
    let golden = load_golden("records.hex", &current);
    for (name, record) in records() {
        let (decoded, end) = record::read(&golden[name], LOCATION, None).unwrap();
        assert_eq!((decoded, end), (record.clone(), golden[name].len()), "{name}");
        assert_eq!(hex(&encode(&record)), hex(&golden[name]), "{name} is encoded differently");
    }
}

/// Returns the keyring of the encrypted golden files.
fn golden_keys() -> Keyring {
    Keyring::new(DataKey::new(0x0123_4567_89ab_cdef, [0x42; DATA_KEY_LEN]), Vec::new())
}

/// Ciphertext differs on every run, so the golden files only have to be readable with the key.
#[test]
fn encrypted_golden_files_are_readable() {
    let (log_dir, snapshot_dir) = (Path::new("/raft/log"), Path::new("/raft/snapshots"));
    let settings = LogSettings { segment_bytes: 2048, cache_bytes: 1024 };
    let open_log = |disk: &SimDisk| {
        let keys = Some(golden_keys());
        RaftLog::open_with(
            Arc::new(disk.clone()),
            log_dir,
            OWNER,
            settings,
            ThreadingMode::Dedicated,
            keys,
        )
        .unwrap()
    };
    let vote = StoredVote { term: 3, node: 1, committed: true };
    let disk = SimDisk::default();
    let (log, thread) = open_log(&disk);
    run_and_wait(|done| log.save_vote(vote, done));
    for entry in entries() {
        run_and_wait(|done| log.append(vec![entry], done));
    }
    log.close();
    drop(log);
    thread.join();
    let log_path = disk.paths().remove(0);
    let segment = disk.bytes(&log_path);
    let state = samples::state();
    let open_store = |disk: &SimDisk| {
        let disk = Arc::new(disk.clone());
        SnapshotStore::open_with(disk, snapshot_dir, 7, Some(golden_keys())).unwrap()
    };
    let file = open_store(&disk).write(&snapshot_meta_at(3, 41), &state).unwrap();
    let snapshot = disk.bytes(&file.path);
    let current = [("segment".to_owned(), segment), ("snapshot".to_owned(), snapshot)];
    let golden = load_golden("encrypted.hex", &current);

    let disk = SimDisk::default();
    write_file(&disk, &log_path, &golden["segment"]);
    write_file(&disk, &file.path, &golden["snapshot"]);
    let (log, thread) = open_log(&disk);
    assert_eq!(log.vote(), Some(vote));
    assert_eq!(log.read(0..u64::MAX, usize::MAX).unwrap(), entries());
    log.close();
    drop(log);
    thread.join();
    let store = open_store(&disk);
    let (meta, file) = store.current().unwrap();
    assert_eq!(meta, snapshot_meta_at(3, 41));
    let (_, decoded) = store.read(&file).unwrap();
    assert_eq!(encode_state_bytes(&decoded), encode_state_bytes(&state));
}

const OWNER: LogOwner = LogOwner { cluster_id: 7, node_id: 1 };

fn open_plaintext_log(disk: &SimDisk) -> Result<(RaftLog, super::log::LogThread), StorageError> {
    let settings = LogSettings { segment_bytes: 2048, cache_bytes: 1024 };
    RaftLog::open(
        Arc::new(disk.clone()),
        Path::new("/raft/log"),
        OWNER,
        settings,
        ThreadingMode::Dedicated,
    )
}

/// Starts one log operation and waits for its result.
fn run_and_wait(start: impl FnOnce(DoneCallback) -> Result<(), StorageError>) {
    let (sender, receiver) = mpsc::channel();
    start(Box::new(move |result| sender.send(result).unwrap())).unwrap();
    receiver.recv().unwrap().unwrap();
}

/// Returns `RegisterNode`, which has the variant index 7, as 0.1.0 encoded it.
fn register_node_of_0_1_0(number: u64) -> bytes::Bytes {
    format::encode_positional(1, &(7u8, number, format!("n{number}"), number)).unwrap().into()
}

fn entries() -> Vec<LogEntry> {
    (0..3)
        .map(|index| LogEntry {
            position: LogPosition { term: 3, index },
            kind: EntryKind::Command,
            payload: register_node_of_0_1_0(index),
        })
        .collect()
}

#[test]
fn log_segment_matches_golden_bytes() {
    let vote = StoredVote { term: 3, node: 1, committed: true };
    let disk = SimDisk::default();
    let (log, thread) = open_plaintext_log(&disk).unwrap();
    run_and_wait(|done| log.save_vote(vote, done));
    for entry in entries() {
        run_and_wait(|done| log.append(vec![entry], done));
    }
    log.close();
    drop(log);
    thread.join();
    let path = disk.paths().remove(0);
    let current = [("segment".to_owned(), disk.bytes(&path))];
    let golden = load_golden("segment.hex", &current);
    assert_eq!(hex(&current[0].1), hex(&golden["segment"]), "the segment is encoded differently");
    let disk = SimDisk::default();
    write_file(&disk, &path, &golden["segment"]);
    let (log, thread) = open_plaintext_log(&disk).unwrap();
    assert_eq!(log.vote(), Some(vote));
    assert_eq!(log.read(0..u64::MAX, usize::MAX).unwrap(), entries());
    log.close();
    drop(log);
    thread.join();
}
