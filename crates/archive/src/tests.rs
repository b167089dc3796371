use std::collections::BTreeMap;
use std::path::Path;

use cluster_model::cluster::{Cluster, Secret};
use cluster_model::{Command, ManagerMember, NodeId, State};

use super::*;

fn sample_state(nodes: u64) -> State {
    let manager =
        ManagerMember { name: "m1".into(), address: "10.0.0.1:7100".into(), joined_at_ms: 5 };
    let cluster = Cluster {
        name: "prod".into(),
        created_at_ms: 5,
        ca_certificate: "certificate".into(),
        ca_key: Secret::new("key".into()),
        worker_token: Secret::new("worker".into()),
        manager_token: Secret::new("manager".into()),
        managers: BTreeMap::from([(NodeId(1), manager)]),
        ..cluster_model::testing::cluster(7)
    };
    let mut state = State::default();
    cluster_model::apply(&mut state, 1, &Command::Bootstrap(Box::new(cluster))).reply.unwrap();
    for number in 2..2 + nodes {
        let name = format!("n{number}-{}", number.wrapping_mul(0x9E37_79B9_7F4A_7C15));
        let join = Command::RegisterNode { id: NodeId(number), name, at_ms: number };
        cluster_model::apply(&mut state, number, &join).reply.unwrap();
    }
    state
}

fn sample_file(nodes: u64) -> (ArchiveHeader, State, Vec<u8>) {
    let state = sample_state(nodes);
    let header = ArchiveHeader::from_state(&state, (3, 1 + nodes), 9, "0.1.0").unwrap();
    let mut bytes = Vec::new();
    write(&header, &state, &mut bytes).unwrap();
    (header, state, bytes)
}

#[test]
fn round_trip_preserves_state_and_hash() {
    // The largest state spans several blocks.
    for nodes in [0, 3, 40_000] {
        let (header, state, bytes) = sample_file(nodes);
        let (read_header, read_state) = read(bytes.as_slice()).unwrap();
        assert_eq!((&read_header, &read_state), (&header, &state));
        assert_eq!(state_hash(&read_state).unwrap(), header.state_hash);
        assert_eq!(super::read_header(bytes.as_slice()).unwrap(), header);
    }
}

#[test]
fn different_states_have_different_hashes() {
    assert_ne!(state_hash(&sample_state(1)).unwrap(), state_hash(&sample_state(2)).unwrap());
}

#[test]
fn bit_flips_and_truncation_are_detected() {
    let (_, _, bytes) = sample_file(20);
    for offset in 0..bytes.len() {
        let mut flipped = bytes.clone();
        flipped[offset] ^= 1 << (offset % 8);
        assert!(read(flipped.as_slice()).is_err(), "bit flip at {offset} of {}", bytes.len());
        assert!(read(&bytes[..offset]).is_err(), "truncation at {offset}");
        let undetected = check(flipped.as_slice()).is_ok() || check(&bytes[..offset]).is_ok();
        assert!(!undetected, "check missed a bit flip or truncation at {offset}");
    }
    let mut longer = bytes.clone();
    longer.push(0);
    assert!(matches!(read(longer.as_slice()), Err(ArchiveError::Corrupt { .. })));
    assert!(matches!(read(&b"hello"[..]), Err(ArchiveError::NotASnapshot)));
    assert!(matches!(read(&bytes[..12]), Err(ArchiveError::Truncated { .. })));
}

#[test]
fn newer_format_is_reported_as_newer() {
    let (_, _, mut bytes) = sample_file(0);
    bytes[8] = 2;
    let len = u32::from_le_bytes(bytes[12..16].try_into().unwrap()) as usize;
    let mut sum = crc32fast::Hasher::new();
    sum.update(&bytes[8..16]);
    sum.update(&bytes[20..20 + len]);
    bytes[16..20].copy_from_slice(&sum.finalize().to_le_bytes());
    let error = read(bytes.as_slice()).unwrap_err();
    assert!(error.to_string().contains("newer"), "{error}");
}

/// All later releases must be able to read the files of this release. `UPDATE_GOLDEN=1` regenerates the golden file.
#[test]
fn golden_file_remains_readable() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/snapshot-1.hex");
    let (header, state, bytes) = sample_file(3);
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, hex::encode(&bytes)).unwrap();
    }
    let golden = hex::decode(std::fs::read_to_string(&path).unwrap().trim()).unwrap();
    let (read_header, read_state) = read(golden.as_slice()).unwrap();
    assert_eq!((read_header, read_state), (header, state));
}

/// The golden file has a state format that no release will ever support, and represents a snapshot from a newer
/// manager. `clusterctl` verifies a snapshot with `check` when it saves it, so `check` must accept the file.
#[test]
fn check_accepts_unknown_state_format() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/unknown-state.hex");
    let (header, _, known_format) = sample_file(3);
    assert_eq!(check(known_format.as_slice()).unwrap(), header);
    let unknown_format = hex::decode(std::fs::read_to_string(&path).unwrap().trim()).unwrap();
    assert!(matches!(read(unknown_format.as_slice()), Err(ArchiveError::UnsupportedFormat { .. })));
    assert_eq!(check(unknown_format.as_slice()).unwrap(), header);
}
