//! Reads the list of a volume's backups, for its page and for the action that restores one.

use std::time::Duration;

use cluster_client::{Client, Error};
use cluster_pb::control::v1::{ListBackupsRequest, ListBackupsResponse};

/// A worker reads the list of backups from the repository, which may be slow.
const LIST_TIMEOUT: Duration = Duration::from_secs(5 * 60);

pub async fn list_backups(
    client: Client,
    volume: &str,
    part: &str,
) -> Result<ListBackupsResponse, Error> {
    client
        .with_timeout(LIST_TIMEOUT)
        .list_backups(ListBackupsRequest { volume: volume.to_owned(), part: part.to_owned() })
        .await
}
