//! The time of commands, and [`Command::By`], which adds a user and a time to any other.

use std::cell::Cell;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use super::Command;
use crate::ingress::IngressChange;

impl Command {
    /// When it was proposed. None: it does not say.
    pub fn at_ms(&self) -> Option<u64> {
        match self {
            Command::CreateService { at_ms, .. }
            | Command::UpdateService { at_ms, .. }
            | Command::RemoveService { at_ms, .. }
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
            | Command::WriteService { at_ms, .. }
            | Command::RemoveVolume { at_ms, .. }
            | Command::ResetPart { at_ms, .. }
            | Command::MovePart { at_ms, .. }
            | Command::RecordVolumes { at_ms, .. }
            | Command::QueueChange { at_ms, .. }
            | Command::WriteRoutedService { at_ms, .. }
            | Command::ChangeIngress(
                IngressChange::Hook { at_ms, .. } | IngressChange::Scale { at_ms, .. },
            )
            | Command::ChangeData { at_ms, .. }
            | Command::ChangeMonitoring { at_ms, .. }
            | Command::RecordEvents { at_ms, .. }
            | Command::By { at_ms, .. } => Some(*at_ms),
            Command::Recover { manager, .. } => Some(manager.joined_at_ms),
            _ => None,
        }
    }
}

thread_local! {
    static IS_INSIDE: Cell<bool> = const { Cell::new(false) };
}

/// Refuses a carried command that carries another: damaged bytes could nest them until the stack overflows.
pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Box<Command>, D::Error> {
    if IS_INSIDE.replace(true) {
        return Err(D::Error::custom("a carried command carries another"));
    }
    let read = Box::deserialize(from);
    IS_INSIDE.set(false);
    read
}
