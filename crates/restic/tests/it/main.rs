//! Integration tests against the `restic` in `PATH`. They run as root, and servers listen on loopback.

#![expect(clippy::unwrap_used, reason = "tests")]

mod failures;
mod servers;
mod snapshots;

use std::path::Path;

use cluster_restic::{NewSnapshotMetadata, RepositoryTarget, ResticRepository};

const PASSWORD: &str = "the password of these tests";
const METADATA: NewSnapshotMetadata<'static> =
    NewSnapshotMetadata { host: "db-1", method: "dump", is_set_aside: false };

fn repository_at(address: &str, credentials: &str) -> ResticRepository {
    ResticRepository::new(RepositoryTarget::new(address, credentials.as_bytes()).unwrap(), PASSWORD)
}

/// Initializes a new repository in `dir`.
async fn init_repository(dir: &Path) -> ResticRepository {
    let repository = repository_at(dir.join("repository").to_str().unwrap(), "");
    let repository = repository.with_work_dir(dir.join("work"));
    assert_eq!(repository.open_or_init().await.unwrap(), []);
    repository
}

async fn read_dump(repository: &ResticRepository, id: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    repository.dump(id, "dump", &mut bytes).await.unwrap();
    bytes
}
