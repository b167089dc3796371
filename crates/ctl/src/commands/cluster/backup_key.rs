//! `cluster backup-key [--rotate --backup-to TARGET]`

use cluster_client::Error;
use cluster_pb::control::v1::{GetBackupKeyRequest, UpdateDataSettingsRequest};

use crate::confirmation::ConfirmArgs;
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
pub struct BackupKeyArgs {
    /// Replace the key, and print the new one. Existing backups keep the old key
    #[arg(long, requires = "backup_to")]
    rotate: bool,

    /// The new, empty target for the backups with the new key
    #[arg(long, value_name = "TARGET", requires = "rotate")]
    backup_to: Option<String>,

    /// Secret with the credentials of that target [default: as before]
    #[arg(long, value_name = "SECRET", requires = "rotate")]
    backup_credentials: Option<String>,

    #[command(flatten)]
    confirmation: ConfirmArgs,
}

pub async fn run(args: &BackupKeyArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    let mut key = client.get_backup_key(GetBackupKeyRequest {}).await?.key;
    if args.rotate {
        let impact = "The cluster forgets the present key, and can no longer restore the existing backups. Save that key \
                      first, with `clusterctl cluster backup-key`, and do not overwrite its file.";
        args.confirmation.confirm(&mut invocation.printer, &[impact.to_owned()])?;
        let request = UpdateDataSettingsRequest {
            backup_to: args.backup_to.clone(),
            backup_credentials: args.backup_credentials.clone(),
            volume_copies: None,
            rotate_key: true,
        };
        client.update_data_settings(request).await?;
        invocation.printer.message(
            "The key is replaced. Keep the new one outside the cluster, and back up each volume without a schedule again.",
        );
        key = client.get_backup_key(GetBackupKeyRequest {}).await?.key;
    }
    invocation.printer.print_line(&key)
}
