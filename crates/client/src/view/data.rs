//! JSON view of the cluster's settings for volume data.

use cluster_pb::control::v1 as control;
use serde::Serialize;

#[derive(Debug, Serialize)]
pub struct DataView {
    /// The backup target, or empty if none is configured.
    pub backup_to: String,
    /// Name of the secret with the target's credentials.
    pub backup_credentials: String,
    /// Default number of copies for new volumes.
    pub volume_copies: u32,
    /// Time of the last backup of the managers' state, or null if there was none.
    pub state_backup_at_ms: Option<u64>,
    /// The error of the last attempt to back up the state.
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
