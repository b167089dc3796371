//! Downloads of backups. A worker reads the repository, and the data travels like the output of an exec.

use cluster_daemon::OnError;
use cluster_model::ClusterVersion;
use cluster_model::rights::check_volume_read;
use cluster_pb::control::v1 as pb;
use cluster_planner::data::backups::repository_readers;
use cluster_wire::{ApiError, Code};
use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::backups::{parse_backup_part, read_state_for_backups};
use crate::context::ManagerContext;
use crate::dispatch::exec::{EXEC_QUEUE_CAPACITY, relay};

const BACKUP_ID_DIGITS: usize = 8;

pub async fn start(
    context: &ManagerContext,
    download: pb::BackupDownload,
    requests: BoxStream<'static, Result<pb::ExecRequest, Status>>,
) -> Result<ReceiverStream<Result<pb::ExecResponse, Status>>, ApiError> {
    let pb::BackupDownload { volume, part, id, only_own } = download;
    let state = read_state_for_backups(context, &volume).await?;
    context.refuse(check_volume_read(&state, &context.rights, &volume))?;
    let part = parse_backup_part(&state, &volume, &part)?;
    if id.len() != BACKUP_ID_DIGITS || !id.chars().all(|c| c.is_ascii_hexdigit()) {
        return Err(ApiError::invalid_field(
            "backup.id",
            "write the id as `clusterctl volume backups` lists it",
        ));
    }
    let stored = state.volume(&volume).and_then(|volume| volume.parts.get(&part));
    let is_upgraded =
        |id: &_| state.node(*id).is_some_and(|node| node.supports(ClusterVersion::V0_5));
    let node = repository_readers(&state, stored).find(is_upgraded).ok_or_else(|| {
        ApiError::new(Code::NotNow, "no worker of this release is ready to read the backup")
    })?;
    let note = format!("a download of backup {id} was started");
    let object = format!("volume {volume}/{part}");
    let only_own = only_own || !context.rights.is_admin();
    let backup = Some(pb::BackupDownload { volume, part: part.to_string(), id, only_own });
    let start = pb::ExecStart { target: node.to_string(), backup, ..Default::default() };
    let permit = context.dispatch.execs.acquire_permit()?;
    let channel = context.dispatch.execs.open_on_node(node, start).await?;
    context.record_action(&object, &note);
    let (sender, receiver) = mpsc::channel(EXEC_QUEUE_CAPACITY);
    context.dispatch.request_scope.spawn("download", OnError::Log, async move {
        relay(requests, channel, sender).await;
        drop(permit);
    });
    Ok(ReceiverStream::new(receiver))
}
