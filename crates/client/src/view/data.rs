//! The cluster's settings for the data of volumes.

use cluster_pb::control::v1 as control;
use serde::Serialize;

#[derive(Debug, Serialize)]
pub struct DataView {
    /// Where backups go; empty: nowhere.
    pub backup_to: String,
    /// The name of a secret.
    pub backup_credentials: String,
    /// Of new volumes.
    pub volume_copies: u32,
    /// When the managers' state was last stored with the backups; null: never.
    pub state_backup_at_ms: Option<u64>,
    /// Why the last try failed.
    pub state_backup_error: String,
}

impl Default for DataView {
    fn default() -> Self {
        control::GetDataSettingsResponse::default().into()
    }
}

impl From<control::GetDataSettingsResponse> for DataView {
    fn from(response: control::GetDataSettingsResponse) -> Self {
        let settings = response.settings.unwrap_or_default();
        Self {
            backup_to: settings.backup_to,
            backup_credentials: settings.backup_credentials,
            volume_copies: settings.volume_copies.max(1),
            state_backup_at_ms: Some(response.state_backup_at_ms).filter(|at_ms| *at_ms > 0),
            state_backup_error: response.state_backup_error,
        }
    }
}
