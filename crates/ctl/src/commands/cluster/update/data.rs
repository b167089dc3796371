//! The flags of `cluster update` that apply to all volumes: backups and the default number of copies.

use cluster_client::{Client, Error};
use cluster_pb::control::v1::{GetDataSettingsRequest, UpdateDataSettingsRequest};
use cluster_values::protection::copies;

use crate::output::Printer;

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Volumes")]
pub struct DataSettingsArgs {
    /// Where backups of volumes and of the cluster's state go: s3:https://HOST/BUCKET, sftp:USER@HOST:/PATH, or an
    /// absolute path that all machines share; off: nowhere
    #[arg(long, value_name = "TARGET|off")]
    backup_to: Option<String>,

    /// Secret with lines KEY=VALUE for that target: AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or
    /// SSH_PRIVATE_KEY (in base64) and SSH_HOST_KEY; '': none
    #[arg(long, value_name = "SECRET")]
    backup_credentials: Option<String>,

    /// Number of copies of new volumes that do not name one; existing volumes stay as they are
    #[arg(long, value_name = "1|2", value_parser = copies)]
    volume_copies: Option<u32>,
}

impl DataSettingsArgs {
    /// Builds the update request, or returns `None` if no flag is set.
    pub fn to_request(&self) -> Option<UpdateDataSettingsRequest> {
        let empty_if_off = |text: &String| if text == "off" { String::new() } else { text.clone() };
        let request = UpdateDataSettingsRequest {
            backup_to: self.backup_to.as_ref().map(empty_if_off),
            backup_credentials: self.backup_credentials.clone(),
            volume_copies: self.volume_copies,
            rotate_key: false,
        };
        (request != UpdateDataSettingsRequest::default()).then_some(request)
    }
}

pub async fn update_volume_settings(
    request: UpdateDataSettingsRequest,
    client: &mut Client,
    printer: &mut Printer,
) -> Result<(), Error> {
    let response = client.get_data_settings(GetDataSettingsRequest::default()).await?;
    let old_target = response.settings.unwrap_or_default().backup_to;
    let changed_target =
        request.backup_to.clone().filter(|changed_target| *changed_target != old_target);
    client.update_data_settings(request).await?;
    match changed_target.as_deref() {
        None => {}
        Some("") => printer.message(&format!("no more backups are made; the backups at {old_target} stay")),
        Some(_) if old_target.is_empty() => printer.message(
            "Backups are encrypted with a key that only this cluster has. Print it with `clusterctl cluster \
             backup-key` and keep it elsewhere: without it, no backup can be read once the managers are lost.\n\
             `clusterctl volume update --backup-every 6h VOLUME` backs up a volume.",
        ),
        Some(_) => printer.message(&format!(
            "earlier backups stay at {old_target}, where `clusterctl volume restore` does not look; the key is the same"
        )),
    }
    Ok(())
}
