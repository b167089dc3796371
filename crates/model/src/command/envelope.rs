//! The envelope that every command has in the log.

use super::Command;
use crate::ingress::IngressChange;
use crate::version::ClusterVersion;

/// An entry of the log: a command with its version, its author and its time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// The cluster version in whose format the entry is encoded. Applying the entry raises the cluster to this version. The
    /// encoder chooses a later one if the command needs it.
    pub version: ClusterVersion,
    /// The user to whom the command's events are attributed. Empty if the managers acted on their own.
    pub user: String,
    /// The timestamp of the events that the command causes. If it is `None`, the events get [`Command::at_ms`], or else
    /// the time of the last recorded event.
    pub at_ms: Option<u64>,
    pub body: Command,
}

impl From<Command> for Envelope {
    fn from(body: Command) -> Self {
        let is_raise = matches!(body, Command::RaiseVersion);
        let version = if is_raise { ClusterVersion::CURRENT } else { ClusterVersion::default() };
        Self { version, user: String::new(), at_ms: None, body }
    }
}

impl Command {
    /// Returns the time at which the command was proposed, or `None` if the command has no timestamp.
    pub fn at_ms(&self) -> Option<u64> {
        match self {
            Command::WriteService(write) => Some(write.at_ms),
            Command::RecordFollowCheck(check) => Some(check.at_ms),
            Command::RemoveService { at_ms, .. }
            | Command::RollBackService { at_ms, .. }
            | Command::SteerRollout { at_ms, .. }
            | Command::RegisterNode { at_ms, .. }
            | Command::NodeReady { at_ms, .. }
            | Command::UpdateNode { at_ms, .. }
            | Command::RemoveNode { at_ms, .. }
            | Command::Plan { at_ms, .. }
            | Command::SetLogin { at_ms, .. }
            | Command::CreateNetwork { at_ms, .. }
            | Command::CreateFile { at_ms, .. }
            | Command::UpdateFile { at_ms, .. }
            | Command::LabelFile { at_ms, .. }
            | Command::CreateVolume { at_ms, .. }
            | Command::RemoveVolume { at_ms, .. }
            | Command::ResetPart { at_ms, .. }
            | Command::MovePart { at_ms, .. }
            | Command::RecordVolumes { at_ms, .. }
            | Command::ChangeIngress(
                IngressChange::Hook { at_ms, .. } | IngressChange::Scale { at_ms, .. },
            )
            | Command::ChangeData { at_ms, .. }
            | Command::ChangeProposals { at_ms, .. }
            | Command::ChangeMonitoring { at_ms, .. }
            | Command::RecordEvents { at_ms, .. } => Some(*at_ms),
            Command::Recover { manager, .. } => Some(manager.joined_at_ms),
            _ => None,
        }
    }
}
