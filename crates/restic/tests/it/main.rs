//! Against the `restic` in `PATH`, as root. Servers run on loopback.

#![expect(clippy::unwrap_used, reason = "tests")]

mod failures;
mod servers;
mod snapshots;

use std::path::Path;

use cluster_restic::{Label, Repository, Target};

const PASSWORD: &str = "the password of these tests";
const LABEL: Label<'static> = Label { host: "db-1", method: "dump", is_set_aside: false };

fn at(address: &str, credentials: &str) -> Repository {
    Repository::new(Target::new(address, credentials.as_bytes()).unwrap(), PASSWORD)
}

/// A new one in this folder.
async fn made(folder: &Path) -> Repository {
    let repository = at(folder.join("repository").to_str().unwrap(), "");
    let repository = repository.working_in(folder.join("work"));
    assert_eq!(repository.open().await.unwrap(), []);
    repository
}

async fn dumped(repository: &Repository, id: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    repository.dump(id, "dump", &mut bytes).await.unwrap();
    bytes
}
