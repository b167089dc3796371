//! The other members of a backup set, which `--together` restores with the part that the user names.
//!
//! A *backup set* consists of parts that were backed up together; the other parts of a set are called *partners*.
//! *Set-aside* data was replaced by a restore, rollback or takeover, and is kept for a limited time.

use std::collections::{BTreeMap, BTreeSet};

use cluster_client::Error;
use cluster_pb::control::v1::{Backup, ListBackupsResponse, SetAside, SetMember, Volume};

use super::source::{RestoreSource, RestoreTarget};
use super::{VolumeRestoreArgs, all_parts, impact};
use crate::commands::volume::{backup_list, split_part_name};
use crate::invocation::Invocation;

pub struct BackupSetMember {
    /// The part's name as `VOLUME/PART`.
    pub full_name: String,
    pub source: RestoreSource,
}

/// The backups of the parts that share a set with the target part, keyed by `VOLUME/PART`.
#[derive(Default)]
pub struct PartnerBackups(BTreeMap<String, Vec<Backup>>);

impl BackupSetMember {
    pub fn to_request(&self) -> SetMember {
        let (volume, part) = split_part_name(&self.full_name);
        let (backup, set_aside) = match &self.source {
            RestoreSource::Backup(backup) => (Some(backup.clone()), 0),
            RestoreSource::SetAside(aside) => (None, aside.number),
            RestoreSource::Snapshot(_) => (None, 0),
        };
        SetMember { volume, part, backup, set_aside }
    }

    /// Returns the other parts that the target's task uses and whose data was set aside in the same operation as
    /// `aside`.
    pub fn set_aside_with(
        target: &RestoreTarget,
        aside: &SetAside,
        volumes: &[Volume],
    ) -> Vec<Self> {
        let (Some(own_volume), Some(own_part)) = (target.volume, target.part) else {
            return Vec::new();
        };
        let shares_service = |candidate: &&Volume| {
            candidate.services.iter().any(|service| own_volume.services.contains(service))
        };
        let is_in_set =
            |candidate: &&SetAside| candidate.at_ms == aside.at_ms && candidate.node == aside.node;
        let mut members = Vec::new();
        for volume in volumes.iter().filter(shares_service) {
            for part in &volume.parts {
                let Some(found) = part.set_aside.iter().find(is_in_set) else { continue };
                let full_name = format!("{}/{}", volume.name, part.name);
                members.push((
                    part.name.as_str(),
                    Self { full_name, source: RestoreSource::SetAside(found.clone()) },
                ));
            }
        }
        // The replicas of a service on one node are independent, so keep only the parts of the target's own slot. If
        // there is a part named `all`, which all replicas share, keep every part.
        let is_shared = members.iter().any(|(name, _)| *name == "all");
        members.retain(|(name, member)| {
            member.full_name != target.full_name && (is_shared || *name == own_part.name)
        });
        members.into_iter().map(|(_, member)| member).collect()
    }
}

impl PartnerBackups {
    /// Fetches the backups of the partners. Without `--together` the result is empty, because scripts rely on a restore
    /// changing only the named part. Parts that no longer exist are left out, because nothing can be restored into
    /// them.
    pub async fn fetch(
        args: &VolumeRestoreArgs,
        own_backups: &ListBackupsResponse,
        volumes: &[Volume],
        invocation: &mut Invocation,
    ) -> Result<Self, Error> {
        let mut partners = Self::default();
        if !args.together {
            return Ok(partners);
        }
        let names: BTreeSet<String> =
            own_backups.backups.iter().flat_map(|backup| backup.set.clone()).collect();
        for name in names {
            if name == own_backups.part
                || RestoreTarget::lookup(name.clone(), volumes).part.is_none()
            {
                continue;
            }
            let hint =
                format!("leave out --together to restore {} without {name}", own_backups.part);
            let listing = backup_list::fetch_backups(&name, volumes, invocation).await;
            partners.0.insert(name, listing.map_err(|error| error.hint(hint))?.backups);
        }
        Ok(partners)
    }

    /// Returns the other members of the backup's set. The error names a member that is missing.
    pub fn members(&self, backup: &Backup) -> Result<Vec<BackupSetMember>, String> {
        let mut members = Vec::new();
        for (full_name, backups) in
            self.0.iter().filter(|(full_name, _)| backup.set.contains(full_name))
        {
            let found =
                backups.iter().find(|other| other.at_ms == backup.at_ms && other.set == backup.set);
            let found = found.ok_or_else(|| {
                format!("the set of backup {} lacks its backup of {full_name}", backup.id)
            })?;
            members.push(BackupSetMember {
                full_name: full_name.clone(),
                source: RestoreSource::Backup(found.clone()),
            });
        }
        Ok(members)
    }
}

/// Describes the effect on the other members, and names the related volumes that keep their data.
pub fn describe_impact(
    args: &VolumeRestoreArgs,
    target: &RestoreTarget,
    source: &RestoreSource,
    members: &[BackupSetMember],
    volumes: &[Volume],
    now_ms: u64,
) -> Result<Vec<String>, Error> {
    let mut lines = Vec::new();
    let Some(own_volume) = target.volume.filter(|_| args.as_volume.is_none()) else {
        return Ok(lines);
    };
    for member in members {
        let other = RestoreTarget::lookup(member.full_name.clone(), volumes);
        lines.extend(impact::describe(args, &other, &member.source, now_ms)?);
    }
    let aside_partners = match source {
        RestoreSource::SetAside(aside) => BackupSetMember::set_aside_with(target, aside, volumes),
        RestoreSource::Backup(_) | RestoreSource::Snapshot(_) => Vec::new(),
    };
    let mut partners: Vec<&str> =
        aside_partners.iter().map(|member| member.full_name.as_str()).collect();
    if !args.together && !partners.is_empty() {
        let names = aside_partners.iter().filter_map(|member| match &member.source {
            RestoreSource::SetAside(aside) => {
                Some(format!("{}~{}", member.full_name, aside.number))
            }
            RestoreSource::Backup(_) | RestoreSource::Snapshot(_) => None,
        });
        lines.push(format!(
            "warning: this data was set aside together with {}, but only {} is restored, so their data may \
             not match; add --together to restore all of them.",
            names.collect::<Vec<_>>().join(", "),
            target.full_name
        ));
    }
    if let RestoreSource::Backup(backup) = source {
        let exists = |name: &str| RestoreTarget::lookup(name.to_owned(), volumes).part.is_some();
        partners.extend(backup.set.iter().map(String::as_str));
        partners.retain(|name| *name != target.full_name && exists(name));
        if !args.together && !partners.is_empty() {
            lines.push(format!(
                "warning: this backup belongs to a set with {others}, but only {shown} is restored, so their data may \
                 not match; `clusterctl volume restore {shown} --backup {id} --together` restores the whole set.",
                others = partners.join(", "),
                shown = target.full_name,
                id = backup.id
            ));
        }
    }
    for volume in volumes.iter().filter(|volume| volume.name != own_volume.name) {
        let is_member = partners.iter().any(|name| split_part_name(name).0 == volume.name);
        let shared_service =
            volume.services.iter().find(|service| own_volume.services.contains(service));
        if let Some(service) = shared_service.filter(|_| !is_member) {
            lines.push(format!(
                "{service} also uses {}, which keeps its present data.",
                volume.name
            ));
        }
    }
    lines.extend(all_parts::describe_other_parts(args, own_volume));
    Ok(lines)
}

/// Returns the services that use the part or another member of its set.
pub fn affected_services(
    own_volume: &Volume,
    members: &[BackupSetMember],
    volumes: &[Volume],
) -> Vec<String> {
    let others = members
        .iter()
        .filter_map(|member| RestoreTarget::lookup(member.full_name.clone(), volumes).volume);
    let names: BTreeSet<&String> =
        others.chain([own_volume]).flat_map(|volume| &volume.services).collect();
    names.into_iter().cloned().collect()
}
