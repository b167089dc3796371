//! `cluster backup-key`

use cluster_client::Error;
use cluster_pb::control::v1::GetBackupKeyRequest;

use crate::invocation::Invocation;

pub async fn run(invocation: &mut Invocation) -> Result<(), Error> {
    let key = invocation.client()?.get_backup_key(GetBackupKeyRequest {}).await?.key;
    invocation.printer.print_line(&key)
}
