//! Golden-file tests: every later release must be able to read the files that this release writes. The keys in the
//! files belong to no real cluster.

use std::fs;
use std::path::{Path, PathBuf};

use crate::{Context, ContextError, Identity, IdentityError};

fn golden_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name)
}

#[test]
fn identity_file_format_is_stable() {
    let (input_dir, output_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let expected = fs::read_to_string(golden_path("identity.json")).unwrap();
    fs::write(Identity::path(input_dir.path()), &expected).unwrap();
    let identity = Identity::load_ignoring_expiry(input_dir.path()).unwrap();
    assert_eq!((&*identity.cluster_id, &*identity.node_id), ("c1", "n1"));
    identity.store(output_dir.path()).unwrap();
    let actual = fs::read_to_string(Identity::path(output_dir.path())).unwrap();
    assert!(actual == expected, "the identity file format changed");
}

#[test]
fn context_file_format_is_stable() {
    let output_dir = tempfile::tempdir().unwrap();
    let context = Context::load(&golden_path("context.json")).unwrap();
    assert_eq!((&*context.name, &*context.managers), ("c", &["10.0.0.1:7100".to_owned()][..]));
    context.save(&output_dir.path().join("context.json")).unwrap();
    let actual = fs::read_to_string(output_dir.path().join("context.json")).unwrap();
    let expected = fs::read_to_string(golden_path("context.json")).unwrap();
    assert!(actual == expected, "the context file format changed");
}

/// The version is checked before the other fields, whose types a newer release may have changed.
#[test]
fn newer_file_version_is_rejected_with_a_hint() {
    let dir = tempfile::tempdir().unwrap();
    let newer = br#"{"version": 2, "certificate": ["a", "b"]}"#;
    let path = Identity::path(dir.path());
    fs::write(&path, newer).unwrap();
    let error = Identity::load_ignoring_expiry(dir.path()).unwrap_err();
    assert!(matches!(error, IdentityError::UnknownVersion { found: 2, .. }), "{error}");
    assert_version_error(&error.to_string(), &path, "start the newer program");
    let path = dir.path().join("context.json");
    fs::write(&path, newer).unwrap();
    let error = Context::load(&path).unwrap_err();
    assert!(matches!(error, ContextError::UnknownVersion { found: 2, .. }), "{error}");
    assert_version_error(&error.to_string(), &path, "use a clusterctl as new as the managers");
}

fn assert_version_error(text: &str, path: &Path, hint: &str) {
    for part in [&*path.display().to_string(), "version 2", "knows version 1", hint] {
        assert!(text.contains(part), "missing `{part}`: {text}");
    }
}
