//! The flags of `cluster update` that hold for the data of all volumes.

use cluster_client::{Client, Error};
use cluster_pb::control::v1::{GetDataSettingsRequest, UpdateDataSettingsRequest};
use cluster_values::protection::copies;

use crate::output::Printer;

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Volumes")]
pub struct Data {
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

impl Data {
    /// None if no flag is given.
    pub fn request(&self) -> Option<UpdateDataSettingsRequest> {
        let target = |text: &String| if text == "off" { String::new() } else { text.clone() };
        let request = UpdateDataSettingsRequest {
            backup_to: self.backup_to.as_ref().map(target),
            backup_credentials: self.backup_credentials.clone(),
            volume_copies: self.volume_copies,
        };
        (request != UpdateDataSettingsRequest::default()).then_some(request)
    }
}

pub async fn update(
    request: UpdateDataSettingsRequest,
    client: &mut Client,
    printer: &mut Printer,
) -> Result<(), Error> {
    let before = client.get_data_settings(GetDataSettingsRequest::default()).await?;
    let before = before.settings.unwrap_or_default().backup_to;
    let after = request.backup_to.clone().filter(|after| *after != before);
    client.update_data_settings(request).await?;
    match after.as_deref() {
        None => {}
        Some("") => printer.say(&format!("no more backups are made; those at {before} stay")),
        Some(_) if before.is_empty() => printer.say(
            "Backups are encrypted with a key that only this cluster has. Print it with `clusterctl cluster \
             backup-key` and keep it elsewhere: without it, no backup can be read once the managers are lost.\n\
             `clusterctl volume update --backup-every 6h VOLUME` backs up a volume.",
        ),
        Some(_) => printer.say(&format!(
            "earlier backups stay at {before}, where `clusterctl volume restore` does not look; the key is the same"
        )),
    }
    Ok(())
}
