//! A volume whose part changes from one look to the next.

use cluster_pb::control::v1::{
    Backup, GetServiceResponse, ListVolumesRequest, ListVolumesResponse, SecondCopy, Volume,
    VolumePart, WorkOutcome,
};
use cluster_pb::types::v1::service_spec::Mode;
use cluster_pb::types::v1::{Service, ServiceSpec, VolumeProtection, VolumeSpec};

use super::part;
use crate::testing::fake::Script;

/// 2026-12-01 13:00 UTC
pub const NOW_MS: u64 = 1_796_130_000_000;

/// The last part stays. Its service is a job, for which nobody waits.
pub fn story(protection: VolumeProtection, parts: &[VolumePart]) -> Script {
    let spec = ServiceSpec {
        name: "postgres".into(),
        mode: Mode::ReplicatedJob.into(),
        ..Default::default()
    };
    let service = Service { id: "s1".into(), version: 4, spec: Some(spec), ..Default::default() };
    let service = GetServiceResponse { service: Some(service), ..Default::default() };
    let mut parts = parts.to_vec();
    let script = Script { service, time_ms: Some(NOW_MS), ..Script::default() };
    script.answer(move |_: &ListVolumesRequest| {
        let volume = Volume {
            name: "db".into(),
            spec: Some(VolumeSpec { protection: Some(protection.clone()), ..Default::default() }),
            services: vec!["postgres".into()],
            parts: vec![if parts.len() > 1 { parts.remove(0) } else { parts[0].clone() }],
            ..Volume::default()
        };
        Ok(ListVolumesResponse { volumes: vec![volume], index: 1 })
    })
}

pub fn two_copies() -> VolumeProtection {
    VolumeProtection { copies: 2, ..Default::default() }
}

pub fn on_btrfs() -> VolumePart {
    VolumePart { stored_as: "btrfs".into(), ..part() }
}

pub fn second(state: &str) -> SecondCopy {
    SecondCopy { node: "worker-3".into(), state: state.into(), ..Default::default() }
}

pub fn backup(id: &str, age_ms: u64) -> Backup {
    Backup {
        id: id.into(),
        at_ms: NOW_MS - age_ms,
        bytes: 1_600_000_000,
        method: "snapshot".into(),
        set: Vec::new(),
    }
}

pub fn ended(ticket: u64, error: &str) -> Option<WorkOutcome> {
    Some(WorkOutcome { ticket, at_ms: NOW_MS - 1_000, error: error.into() })
}

#[track_caller]
pub fn has(text: &str, wanted: &[&str]) {
    wanted.iter().for_each(|wanted| assert!(text.contains(wanted), "no `{wanted}` in:\n{text}"));
}
