//! Applies security commands: certificate lifetime, revocation, CA rotation, and the keys that encrypt the managers'
//! data.

use std::sync::Arc;

use super::ApplyContext;
use crate::command::{ApplyError, ApplyReply};
use crate::id::NodeId;
use crate::node::NodeState;
use crate::security::{
    CERT_VALIDITY_MAX_S, CERT_VALIDITY_MIN_S, CaPhase, CaRotation, NewCa, REVOKED_MAX,
    SecurityCommand, SecuritySettings,
};
use crate::state::State;
use crate::validate::ValidationError;

impl ApplyContext<'_> {
    pub(super) fn change_security(
        &mut self,
        security_command: &SecurityCommand,
    ) -> Result<ApplyReply, ApplyError> {
        if self.state.cluster().is_none() {
            return Err(ApplyError::NotBootstrapped);
        }
        match security_command {
            SecurityCommand::SetCertValidity { seconds } => self.set_cert_validity(*seconds),
            SecurityCommand::SetUnlockKey { key } => {
                self.edit_security(|security| security.unlock_key = key.clone())
            }
            SecurityCommand::RotateDataKeys => {
                let index = self.index;
                self.edit_security(|security| security.key_rotation_index = index)
            }
            SecurityCommand::RotateCa(new) => self.rotate_ca(new),
            SecurityCommand::ForceCa => self.edit_rotation(|rotation| rotation.force = true),
            SecurityCommand::ConfirmCa { node, started_at_ms, phase } => {
                self.confirm_ca_phase(*node, *started_at_ms, *phase)
            }
            SecurityCommand::AdvanceCa { started_at_ms, phase, at_ms } => {
                self.advance_ca_rotation(*started_at_ms, *phase, *at_ms)
            }
        }
    }

    /// Revokes the certificate of a removed node.
    pub(super) fn revoke_node(&mut self, node: NodeId) {
        let index = self.index;
        let security = self.security_mut();
        security.revoked.insert(node, index);
        security.trust_version = index;
        while security.revoked.len() > REVOKED_MAX {
            let oldest =
                security.revoked.iter().min_by_key(|(id, revoked_at)| (**revoked_at, **id));
            let Some(oldest) = oldest.map(|(id, _)| *id) else { break };
            security.revoked.remove(&oldest);
        }
    }

    /// Lifts the revocation of a node that is a member again, as when a manager rejoins the Raft group.
    pub(super) fn unrevoke_node(&mut self, node: NodeId) {
        if self.state.security().is_some_and(|security| security.revoked.contains_key(&node)) {
            let index = self.index;
            let security = self.security_mut();
            security.revoked.remove(&node);
            security.trust_version = index;
        }
    }

    fn set_cert_validity(&mut self, seconds: u64) -> Result<ApplyReply, ApplyError> {
        if !(CERT_VALIDITY_MIN_S..=CERT_VALIDITY_MAX_S).contains(&seconds) {
            return Err(ApplyError::Invalid(ValidationError {
                field: "cert_validity".into(),
                problem: "is between 10s and 3650d, such as 24h or 90d".into(),
            }));
        }
        let index = self.index;
        self.edit_security(|security| {
            security.cert_validity_s = seconds;
            security.trust_version = index;
        })
    }

    fn rotate_ca(&mut self, new: &NewCa) -> Result<ApplyReply, ApplyError> {
        if self.state.ca_rotation().is_some() {
            return Err(ApplyError::CaNotNow("a change of the CA is under way".into()));
        }
        let old_certificate = self.state.cluster().map(|cluster| cluster.ca_certificate.clone());
        let old_certificate = old_certificate.unwrap_or_default();
        if old_certificate != new.replaces {
            return Err(ApplyError::CaNotNow(
                "the CA was changed meanwhile; look and repeat".into(),
            ));
        }
        self.edit_cluster(|cluster| {
            cluster.ca_certificate.clone_from(&new.certificate);
            cluster.ca_key = new.key.clone();
        })?;
        let rotation = CaRotation {
            started_at_ms: new.at_ms,
            phase: CaPhase::Reissue,
            old_certificate,
            cross_certificate: new.cross_certificate.clone(),
            worker_token: new.worker_token.clone(),
            manager_token: new.manager_token.clone(),
            force: false,
            confirmed: Default::default(),
        };
        let index = self.index;
        self.edit_security(|security| {
            security.rotation = Some(rotation);
            security.trust_version = index;
        })
    }

    fn confirm_ca_phase(
        &mut self,
        node: NodeId,
        started_at_ms: u64,
        phase: CaPhase,
    ) -> Result<ApplyReply, ApplyError> {
        let is_applicable = self.state.ca_rotation().is_some_and(|rotation| {
            rotation.started_at_ms == started_at_ms
                && phase <= rotation.phase
                && rotation.confirmed.get(&node).is_none_or(|confirmed| *confirmed < phase)
        });
        if !is_applicable || !self.state.is_member(node) {
            return Ok(ApplyReply::Done);
        }
        self.edit_rotation(|rotation| {
            rotation.confirmed.insert(node, phase);
        })
    }

    fn advance_ca_rotation(
        &mut self,
        started_at_ms: u64,
        phase: CaPhase,
        at_ms: u64,
    ) -> Result<ApplyReply, ApplyError> {
        let stale = || ApplyError::CaNotNow("the change of the CA is elsewhere by now".into());
        let rotation = self.state.ca_rotation().ok_or_else(stale)?;
        if rotation.started_at_ms != started_at_ms || rotation.phase != phase {
            return Err(stale());
        }
        if let Some(node) = self.state.ca_rotation_blockers().next() {
            return Err(ApplyError::CaNotNow(format!("node {node} has not confirmed yet")));
        }
        let index = self.index;
        match phase {
            CaPhase::Reissue => {
                let (worker_token, manager_token) =
                    (rotation.worker_token.clone(), rotation.manager_token.clone());
                self.edit_cluster(|cluster| {
                    cluster.worker_token = worker_token;
                    cluster.manager_token = manager_token;
                })?;
                self.edit_rotation(|rotation| rotation.phase = CaPhase::Retire)?;
            }
            CaPhase::Retire => {
                self.edit_security(|security| {
                    security.rotation = None;
                    security.ca_rotated_at_ms = at_ms;
                })?;
            }
        }
        self.edit_security(|security| security.trust_version = index)
    }

    /// Bumps the trust version, so that workers and managers reload their trust settings.
    pub(super) fn mark_trust_changed(&mut self) {
        let index = self.index;
        self.security_mut().trust_version = index;
    }

    fn security_mut(&mut self) -> &mut SecuritySettings {
        Arc::make_mut(self.state.tables.security.get_or_insert_default())
    }

    fn edit_security(
        &mut self,
        edit: impl FnOnce(&mut SecuritySettings),
    ) -> Result<ApplyReply, ApplyError> {
        edit(self.security_mut());
        Ok(ApplyReply::Done)
    }

    fn edit_rotation(
        &mut self,
        edit: impl FnOnce(&mut CaRotation),
    ) -> Result<ApplyReply, ApplyError> {
        let no_rotation = || ApplyError::CaNotNow("no change of the CA is under way".into());
        edit(self.security_mut().rotation.as_mut().ok_or_else(no_rotation)?);
        Ok(ApplyReply::Done)
    }
}

/// Read access to the security settings.
impl State {
    /// Returns the security settings, or `None` if they were never changed from the defaults.
    pub fn security(&self) -> Option<&SecuritySettings> {
        self.tables.security.as_deref()
    }

    pub fn ca_rotation(&self) -> Option<&CaRotation> {
        self.security()?.rotation.as_ref()
    }

    /// Returns the lifetime of a certificate in seconds.
    pub fn cert_validity_s(&self) -> u64 {
        self.security()
            .map_or(crate::security::CERT_VALIDITY_S, |security| security.cert_validity_s)
    }

    /// Returns the PEM bundle of all trusted CAs, with the signing CA first.
    pub fn trusted_cas(&self) -> String {
        let Some(cluster) = self.cluster() else { return String::new() };
        match self.ca_rotation() {
            Some(rotation) if rotation.phase == CaPhase::Reissue => {
                format!("{}{}", cluster.ca_certificate, rotation.old_certificate)
            }
            _ => cluster.ca_certificate.clone(),
        }
    }

    pub fn is_revoked(&self, node: NodeId) -> bool {
        self.security().is_some_and(|security| security.revoked.contains_key(&node))
    }

    /// Returns whether a worker or a manager has this id.
    pub fn is_member(&self, node: NodeId) -> bool {
        self.node(node).is_some()
            || self.cluster().is_some_and(|cluster| cluster.managers.contains_key(&node))
    }

    /// Returns the members that have not confirmed the current phase of the CA rotation.
    pub fn ca_unconfirmed_members(&self) -> impl Iterator<Item = NodeId> {
        let rotation = self.ca_rotation();
        let managers = self.cluster().into_iter().flat_map(|cluster| cluster.managers.keys());
        let members = managers.copied().chain(self.nodes().map(|node| node.id));
        members.filter(move |id| {
            rotation.is_some_and(|active| active.confirmed.get(id) < Some(&active.phase))
        })
    }

    /// Returns the unconfirmed members (workers and managers) that block the current phase. The reissue phase waits for
    /// all members, or only for ready workers if it is forced. The retire phase waits only for ready workers, because
    /// each manager drops the old CA by itself once it learns of that phase.
    pub fn ca_rotation_blockers(&self) -> impl Iterator<Item = NodeId> {
        let (phase, force) = self
            .ca_rotation()
            .map_or((CaPhase::Retire, false), |rotation| (rotation.phase, rotation.force));
        self.ca_unconfirmed_members().filter(move |id| {
            let ready = self.node(*id).is_some_and(|node| node.state == NodeState::Ready);
            ready || (phase == CaPhase::Reissue && !force)
        })
    }
}

#[cfg(test)]
mod tests;
