//! The other members of a backup set, which `--together` restores with the part that the user names.

use std::collections::{BTreeMap, BTreeSet};

use cluster_client::Error;
use cluster_pb::control::v1::{Backup, ListBackupsResponse, SetAside, SetMember, Volume};

use super::earlier::{Earlier, Target};
use super::{Args, costs};
use crate::commands::volume::{backups, part};
use crate::invocation::Invocation;

pub struct Member {
    /// `VOLUME/PART`
    pub shown: String,
    earlier: Earlier,
}

/// The backups of the parts that share a set with the named one, by `VOLUME/PART`.
#[derive(Default)]
pub struct Partners(BTreeMap<String, Vec<Backup>>);

impl Member {
    pub fn to_request(&self) -> SetMember {
        let (volume, part) = part(&self.shown);
        let (backup, set_aside) = match &self.earlier {
            Earlier::Backup(backup) => (Some(backup.clone()), 0),
            Earlier::Aside(aside) => (None, aside.number),
            Earlier::Snapshot(_) => (None, 0),
        };
        SetMember { volume, part, backup, set_aside }
    }

    /// Returns the other parts of the same task whose data was set aside in one step with this data.
    pub fn of_aside(target: &Target, aside: &SetAside, volumes: &[Volume]) -> Vec<Self> {
        let (Some(own), Some(own_part)) = (target.volume, target.part) else { return Vec::new() };
        let shares_service = |it: &&Volume| it.services.iter().any(|it| own.services.contains(it));
        let is_of_set = |it: &&SetAside| it.at_ms == aside.at_ms && it.node == aside.node;
        let mut members = Vec::new();
        for volume in volumes.iter().filter(shares_service) {
            for other in &volume.parts {
                let Some(found) = other.set_aside.iter().find(is_of_set) else { continue };
                let shown = format!("{}/{}", volume.name, other.name);
                members.push((
                    other.name.as_str(),
                    Self { shown, earlier: Earlier::Aside(found.clone()) },
                ));
            }
        }
        // Replicas on one node are independent of each other, unless they share a part.
        let is_shared = members.iter().any(|(name, _)| *name == "all");
        members
            .retain(|(name, it)| it.shown != target.shown && (is_shared || *name == own_part.name));
        members.into_iter().map(|(_, member)| member).collect()
    }
}

impl Partners {
    /// Returns no partners without `--together`, because scripts rely on a restore changing only the named part. Parts
    /// that no longer exist are left out, because nothing can be restored into them.
    pub async fn read(
        args: &Args,
        own: &ListBackupsResponse,
        volumes: &[Volume],
        invocation: &mut Invocation,
    ) -> Result<Self, Error> {
        let mut partners = Self::default();
        if !args.together {
            return Ok(partners);
        }
        let names: BTreeSet<String> = own.backups.iter().flat_map(|it| it.set.clone()).collect();
        for name in names {
            if name == own.part || Target::of(name.clone(), volumes).part.is_none() {
                continue;
            }
            let hint = format!("leave out --together to restore {} without {name}", own.part);
            let stored = backups::stored(&name, volumes, invocation).await;
            partners.0.insert(name, stored.map_err(|error| error.hint(hint))?.backups);
        }
        Ok(partners)
    }

    /// Returns the other members of the backup's set. The error names a member that is missing.
    pub fn members(&self, backup: &Backup) -> Result<Vec<Member>, String> {
        let mut members = Vec::new();
        for (shown, theirs) in self.0.iter().filter(|(shown, _)| backup.set.contains(shown)) {
            let found = theirs.iter().find(|it| it.at_ms == backup.at_ms && it.set == backup.set);
            let found = found.ok_or_else(|| {
                format!("the set of backup {} lacks its backup of {shown}", backup.id)
            })?;
            members.push(Member { shown: shown.clone(), earlier: Earlier::Backup(found.clone()) });
        }
        Ok(members)
    }
}

/// Describes the effect on the other members, and names the related volumes that keep their data.
pub fn costs(
    args: &Args,
    target: &Target,
    earlier: &Earlier,
    members: &[Member],
    volumes: &[Volume],
    now_ms: u64,
) -> Result<Vec<String>, Error> {
    let mut lines = Vec::new();
    let Some(own) = target.volume.filter(|_| args.as_volume.is_none()) else { return Ok(lines) };
    for member in members {
        let other = Target::of(member.shown.clone(), volumes);
        lines.extend(costs::of(args, &other, &member.earlier, now_ms)?);
    }
    let set_aside = match earlier {
        Earlier::Aside(aside) => Member::of_aside(target, aside, volumes),
        Earlier::Backup(_) | Earlier::Snapshot(_) => Vec::new(),
    };
    let mut partners: Vec<&str> = set_aside.iter().map(|member| member.shown.as_str()).collect();
    if !args.together && !partners.is_empty() {
        let names = set_aside.iter().filter_map(|member| match &member.earlier {
            Earlier::Aside(aside) => Some(format!("{}~{}", member.shown, aside.number)),
            Earlier::Backup(_) | Earlier::Snapshot(_) => None,
        });
        lines.push(format!(
            "warning: this data was set aside together with {}, but only {} is restored, so their data may \
             not match; add --together to restore all of them.",
            names.collect::<Vec<_>>().join(", "),
            target.shown
        ));
    }
    if let Earlier::Backup(backup) = earlier {
        let exists = |name: &str| Target::of(name.to_owned(), volumes).part.is_some();
        partners.extend(backup.set.iter().map(String::as_str));
        partners.retain(|name| *name != target.shown && exists(name));
        if !args.together && !partners.is_empty() {
            lines.push(format!(
                "warning: this backup belongs to a set with {others}, but only {shown} is restored, so their data may \
                 not match; `clusterctl volume restore {shown} --backup {id} --together` restores the whole set.",
                others = partners.join(", "),
                shown = target.shown,
                id = backup.id
            ));
        }
    }
    for volume in volumes.iter().filter(|volume| volume.name != own.name) {
        let is_member = partners.iter().any(|name| part(name).0 == volume.name);
        let shared = volume.services.iter().find(|service| own.services.contains(service));
        if let Some(service) = shared.filter(|_| !is_member) {
            lines.push(format!(
                "{service} also uses {}, which keeps its present data.",
                volume.name
            ));
        }
    }
    Ok(lines)
}

/// The services that use the part or another member of its set.
pub fn services(own: &Volume, members: &[Member], volumes: &[Volume]) -> Vec<String> {
    let others = members.iter().filter_map(|it| Target::of(it.shown.clone(), volumes).volume);
    let names: BTreeSet<&String> = others.chain([own]).flat_map(|it| &it.services).collect();
    names.into_iter().cloned().collect()
}
