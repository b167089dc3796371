//! Sends a backup of a volume as the output of an exec. The user's reading speed limits restic, so nothing is buffered.

use std::sync::Arc;
use std::time::Duration;

use cluster_pb::control::v1::exec_response::Item as ToUser;
use cluster_pb::control::v1::{BackupDownload, ExecEnded, ExecRequest, ExecStarted};
use cluster_pb::dispatcher::v1::Repository;
use cluster_volume::LocalVolumes;
use cluster_volume::backup::download::write_backup;
use tokio::io::AsyncReadExt as _;
use tokio::sync::Semaphore;
use tonic::Streaming;

use super::{ExecError, UserSender, next_request};

const PIPE_BYTES: usize = 64 << 10;
/// Each download runs restic, which loads the index of the repository.
const MAX_DOWNLOADS: usize = 2;
/// A paused download holds a permit, and a lock that keeps restic from removing old backups.
const STALL_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// Limits the downloads of one node.
pub(super) struct DownloadPermits(Semaphore);

impl Default for DownloadPermits {
    fn default() -> Self {
        Self(Semaphore::new(MAX_DOWNLOADS))
    }
}

pub(super) async fn run(
    (volumes, permits): (&Arc<LocalVolumes>, &DownloadPermits),
    repository: &Repository,
    download: &BackupDownload,
    requests: &mut Streaming<ExecRequest>,
    user: &UserSender,
) -> Result<ExecEnded, ExecError> {
    let Ok(_permit) = permits.0.try_acquire() else {
        let reason = format!(
            "{MAX_DOWNLOADS} backups are being downloaded from this worker; try again later"
        );
        return Ok(ExecEnded { exit_code: None, reason });
    };
    user.send(ToUser::Started(ExecStarted {})).await?;
    let (mut writer, mut reader) = tokio::io::duplex(PIPE_BYTES);
    let write = async move {
        Ok(Box::pin(write_backup(&volumes.node, repository, download, &mut writer)).await)
    };
    let forward = async move {
        let mut chunk = vec![0; PIPE_BYTES];
        while let Ok(length @ 1..) = reader.read(&mut chunk).await {
            let send = user.send(ToUser::Stdout(chunk[..length].to_vec()));
            tokio::time::timeout(STALL_TIMEOUT, send)
                .await
                .map_err(|_| ExecError::Disconnected)??;
        }
        Ok::<_, ExecError>(())
    };
    let transfer = async { tokio::try_join!(write, forward) };
    let disconnect = async {
        while next_request(requests).await?.is_some() {}
        Err(ExecError::Disconnected)
    };
    tokio::select! {
        result = transfer => Ok(match result?.0 {
            Ok(()) => ExecEnded { exit_code: Some(0), reason: String::new() },
            Err(error) => ExecEnded { exit_code: Some(1), reason: error.to_string() },
        }),
        result = disconnect => result,
    }
}
