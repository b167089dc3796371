//! Which earlier data of a part the user means.

use cluster_client::Error;
use cluster_input::quote::shown;
use cluster_pb::control::v1::restore_volume_request::Source;
use cluster_pb::control::v1::{Backup, SetAside, Volume, VolumePart, VolumeSnapshot};
use cluster_wire::backups::{SET_ASIDE, is_dump};

use super::Args;
use super::set::{Member, Partners};
use crate::commands::volume::protection::ProtectionView;
use crate::commands::volume::{aside, backups, part, part_of, unknown};
use crate::invocation::Invocation;
use crate::local_time::Zone;

pub enum Earlier {
    Backup(Backup),
    Snapshot(VolumeSnapshot),
    Aside(SetAside),
}

/// The part whose data is restored. Its backups outlive it, and its volume.
pub struct Target<'a> {
    /// `VOLUME/PART`
    pub shown: String,
    pub volume: Option<&'a Volume>,
    pub part: Option<&'a VolumePart>,
}

impl<'a> Target<'a> {
    pub fn of(shown: String, volumes: &'a [Volume]) -> Self {
        let (volume, name) = part(&shown);
        let volume = volumes.iter().find(|known| known.name == volume);
        let part = volume.and_then(|volume| volume.parts.iter().find(|part| part.name == name));
        Self { shown, volume, part }
    }

    pub fn protection(&self) -> ProtectionView {
        ProtectionView::of(self.volume.and_then(|volume| volume.spec.as_ref()))
    }
}

/// `db/1~7`: the part, and the number of what was set aside.
pub fn parted(args: &Args) -> Result<(&str, Option<u64>), Error> {
    let Some((part, number)) = aside::parse(&args.part)? else { return Ok((&args.part, None)) };
    let text = shown(&args.part);
    if args.at.is_some() || args.backup.is_some() || args.snapshot.is_some() {
        let message =
            format!("`{text}` names the data already: leave out --at, --backup and --snapshot");
        return Err(Error::usage(message));
    }
    Ok((part, Some(number)))
}

impl Earlier {
    /// Also returns the part's full name and, with `--together`, the other members of its set.
    pub async fn find(
        args: &Args,
        named: &str,
        aside: Option<u64>,
        volumes: &[Volume],
        invocation: &mut Invocation,
    ) -> Result<(String, Self, Vec<Member>), Error> {
        if let Some(number) = aside.or(args.snapshot) {
            let (shown, earlier) = kept(named, number, aside.is_some(), volumes)?;
            let members = match &earlier {
                Self::Aside(aside) if args.together => {
                    Member::of_aside(&Target::of(shown.clone(), volumes), aside, volumes)
                }
                _ => Vec::new(),
            };
            if args.together && members.is_empty() {
                let message = format!("no other part was set aside together with {shown}~{number}");
                return Err(Error::refused(message).hint("leave out --together"));
            }
            return Ok((shown, earlier, members));
        }
        let now_ms = invocation.clock.now_ms();
        let at_ms = args.at.map(|at| at.at_ms(now_ms, Zone::local)).transpose()?;
        let mut stored = backups::stored(named, volumes, invocation).await?;
        if args.backup.is_none() {
            stored.backups.retain(|backup| !stored.foreign_ids.contains(&backup.id));
        }
        let zone = Zone::local_or_utc();
        if let Some(at_ms) = at_ms {
            invocation.printer.say(&format!("--at is {}.", zone.show(at_ms)));
        }
        let partners = Box::pin(Partners::read(args, &stored, volumes, invocation)).await?;
        let pick = |backups| choose(backups, args.backup.as_deref(), at_ms, &zone);
        let complete = stored.backups.iter().filter(|it| partners.members(it).is_ok());
        let older = pick(complete.cloned().collect()).ok();
        let backup = pick(stored.backups).map_err(|why| {
            Error::refused(format!("{} {why}", stored.part))
                .hint(format!("`clusterctl volume backups {}` lists them", stored.part))
        })?;
        let backup = match (partners.members(&backup), older) {
            (Err(why), Some(older)) => {
                invocation.printer.say(&format!("Skipping a newer backup: {why}."));
                older
            }
            _ => backup,
        };
        let members = match args.together && backup.set.is_empty() {
            true => Err(format!("backup {} of {} belongs to no set", backup.id, stored.part)),
            false => partners.members(&backup),
        };
        let members = members.map_err(|why| {
            Error::refused(why).hint(format!(
                "choose another one with --backup, or leave out --together to restore only {}",
                stored.part
            ))
        })?;
        Ok((stored.part, Self::Backup(backup), members))
    }

    pub fn is_dump(&self) -> bool {
        matches!(self, Self::Backup(backup) if is_dump(&backup.method))
    }

    pub fn source(&self) -> Source {
        match self {
            Self::Backup(backup) => Source::Backup(backup.clone()),
            Self::Snapshot(snapshot) => Source::Snapshot(snapshot.number),
            Self::Aside(aside) => Source::SetAside(aside.number),
        }
    }
}

/// What is on the part's nodes.
fn kept(
    named: &str,
    number: u64,
    is_aside: bool,
    volumes: &[Volume],
) -> Result<(String, Earlier), Error> {
    let (name, part) = part(named);
    let volume = volumes.iter().find(|volume| volume.name == name).ok_or_else(|| unknown(&name))?;
    let part = part_of(volume, &part)?;
    let shown = format!("{name}/{}", part.name);
    let (found, missing) = match is_aside {
        true => (
            part.set_aside.iter().find(|it| it.number == number).cloned().map(Earlier::Aside),
            format!("nothing is set aside as {shown}~{number}"),
        ),
        false => (
            part.snapshots.iter().find(|it| it.number == number).copied().map(Earlier::Snapshot),
            format!("{shown} has no snapshot {number}"),
        ),
    };
    let hint = format!("`clusterctl volume inspect {name}` shows what is kept");
    Ok((shown, found.ok_or_else(|| Error::refused(missing).hint(hint))?))
}

fn choose(
    mut backups: Vec<Backup>,
    id: Option<&str>,
    at_ms: Option<u64>,
    zone: &Zone,
) -> Result<Backup, String> {
    let oldest_ms = backups.iter().map(|backup| backup.at_ms).min().ok_or("has no backup")?;
    if let Some(id) = id {
        backups.retain(|backup| backup.id.starts_with(id));
        return match (backups.pop(), backups.is_empty()) {
            (Some(only), true) => Ok(only),
            (Some(_), false) => {
                Err(format!("has several backups whose ids begin with `{}`", shown(id)))
            }
            (None, _) => Err(format!("has no backup `{}`", shown(id))),
        };
    }
    // A restore that is repeated must not bring back what the first one replaced.
    backups.retain(|backup| backup.method != SET_ASIDE);
    // Lists show whole seconds, and a time that is copied from one means that backup.
    backups.retain(|backup| at_ms.is_none_or(|at_ms| backup.at_ms / 1000 <= at_ms / 1000));
    let newest = backups.into_iter().max_by_key(|backup| backup.at_ms);
    newest.ok_or_else(|| {
        format!("has no backup at or before that time; the oldest is from {}", zone.show(oldest_ms))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_restore_set_aside_is_chosen_only_by_its_id() {
        let backup = |id: &str, at_ms, method: &str| Backup {
            id: id.into(),
            at_ms,
            bytes: 1,
            method: method.into(),
            set: Vec::new(),
        };
        let backups = vec![backup("aa", 1000, "dump"), backup("bb", 2000, SET_ASIDE)];
        let chosen = |id| choose(backups.clone(), id, None, &Zone::local_or_utc()).unwrap();
        assert_eq!(chosen(None).id, "aa");
        assert!(Earlier::Backup(chosen(Some("bb"))).is_dump());
    }
}
