//! The data of a move: copied while the application runs, completed after its stop, and copied back.
//!
//! A volume that a move has made has the label [`LABEL`], with the folder that it came from.

use std::time::{Duration, Instant};

use cluster_client::Error;
use cluster_pb::control::v1::{
    CreateVolumeRequest, FinishVolumeRequest, ListVolumesRequest, MoveVolumeRequest,
    RemoveVolumeRequest, Volume, VolumePart,
};
use cluster_values::stack::{name_of, stack_of};

use super::context::{Move, Wait, since};
use super::frontend::ClusterView;
use super::helper_jobs;
use super::plan::Plan;
use crate::moving::LABEL;
use crate::moving::data::{Folder, NONE, Wanted};
use crate::moving::progress::{Copies, Progress, Stored as _};

/// A copy that fails says so, and one that does not may be large.
const COPY_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
const KEEP_OLD: &str = "--keep-old-data goes back without what was written here";

/// What happens to a volume before the data is copied.
#[derive(Debug, PartialEq, Eq)]
enum Fate {
    Made,
    /// An earlier attempt made it, and it has nothing that Docker lacks.
    Replaced,
    /// An earlier attempt has begun the same copy.
    Continued,
    /// Nothing is copied into it.
    Used,
    Taken,
}

fn fate(wanted: &Wanted, known: Option<&Volume>, copies: &Copies, is_chosen: bool) -> Fate {
    let Some(known) = known else { return Fate::Made };
    if is_chosen {
        return Fate::Used;
    }
    if copies.spare_volumes.get(&known.name) == Some(&known.created_at_ms) {
        return Fate::Replaced;
    }
    let place = wanted.from.as_ref().map_or(NONE.to_owned(), Folder::place);
    let is_unused = known.parts.iter().all(|part| part.incoming);
    match origin(known) {
        Some(origin) if is_unused => {
            let is_well =
                known.parts.first().map_or(wanted.from.is_none(), |it| it.trouble.is_empty());
            if origin == place && is_well { Fate::Continued } else { Fate::Replaced }
        }
        _ if wanted.from.is_none() => Fate::Used,
        _ => Fate::Taken,
    }
}

fn origin(volume: &Volume) -> Option<&str> {
    volume.spec.as_ref()?.labels.get(LABEL).map(String::as_str)
}

fn fates<'a>(it: &Move<'_>, plan: &'a Plan) -> Result<Vec<(&'a Wanted, Fate)>, Error> {
    let copies = it.copies()?;
    // The managers make those with placeholders, one for each task.
    let plain = plan.volumes.iter().filter(|wanted| !wanted.name.contains("{{"));
    let with_fate = |wanted: &'a Wanted| {
        let known = plan.present.volumes().iter().find(|known| known.name == wanted.name);
        (wanted, fate(wanted, known, &copies, it.options.use_existing.contains(&wanted.name)))
    };
    Ok(plain.map(with_fate).collect())
}

pub fn refuse_taken(it: &Move<'_>, plan: &Plan) -> Result<(), Error> {
    let taken = fates(it, plan)?.into_iter().find(|(_, fate)| *fate == Fate::Taken);
    taken.map_or(Ok(()), |(Wanted { name, .. }, _)| {
        Err(Error::refused(format!("the cluster has a volume `{name}` with data of its own")).hint(format!(
            "after `clusterctl volume rm {name}`, Docker's data is copied; `--use-existing {name}` starts without \
             Docker's data"
        )))
    })
}

/// Returns when all that there is has been copied.
pub async fn begin(it: &mut Move<'_>, plan: &Plan) -> Result<(), Error> {
    for (wanted, fate) in fates(it, plan)? {
        let name = &wanted.name;
        if fate == Fate::Replaced {
            it.client.remove_volume(RemoveVolumeRequest { name: name.clone() }).await?;
            it.say(format!("volume {name} of an earlier attempt is removed"));
        }
        // From here on it may get data that no way back gives to Docker.
        let mut copies = it.copies()?;
        if copies.spare_volumes.remove(name).is_some() {
            copies.write(&it.folder)?;
        }
        if matches!(fate, Fate::Made | Fate::Replaced) {
            let made = it.client.create_volume(creation(wanted)).await;
            made.map_err(|error| Error { message: format!("volume {name}: {error}"), ..error })?;
        }
        it.say(match &wanted.from {
            Some(folder) => format!("volume {name}: copying {}", folder.place()),
            None if fate == Fate::Used => format!("volume {name} is used as it is"),
            None => format!("volume {name} begins empty"),
        });
    }
    let folders: Vec<Folder> = plan.folders().cloned().collect();
    await_all(it, &folders, |_, part| part.awaits_finish).await
}

fn creation(wanted: &Wanted) -> CreateVolumeRequest {
    let mut spec = wanted.spec.clone();
    spec.labels
        .insert(LABEL.to_owned(), wanted.from.as_ref().map_or(NONE.to_owned(), Folder::place));
    let (from_node, from_path) =
        wanted.from.clone().map(|folder| (folder.node, folder.path)).unwrap_or_default();
    let live = wanted.from.is_some();
    CreateVolumeRequest { name: wanted.name.clone(), spec: Some(spec), from_node, from_path, live }
}

/// Copies the last changes of all folders at once.
pub async fn finish(it: &mut Move<'_>, folders: &[Folder]) -> Result<(), Error> {
    if folders.is_empty() {
        return Ok(());
    }
    let (begun, volumes) = (Instant::now(), list(it).await?);
    for folder in folders {
        if part(&volumes, folder)?.1.incoming {
            it.client.finish_volume(FinishVolumeRequest { volume: folder.volume.clone() }).await?;
        }
    }
    await_all(it, folders, |_, part| !part.incoming).await?;
    it.say(format!("the data is complete, after {}", since(begun)));
    Ok(())
}

async fn list(it: &mut Move<'_>) -> Result<Vec<Volume>, Error> {
    Ok(it.client.list_volumes(ListVolumesRequest::default()).await?.volumes)
}

/// The volume that was made of a folder, and the part of it that has this data.
fn part<'a>(volumes: &'a [Volume], folder: &Folder) -> Result<(&'a Volume, &'a VolumePart), Error> {
    let place = folder.place();
    let volume = volumes.iter().find(|it| it.name == folder.volume && origin(it) == Some(&place));
    let found = volume.and_then(|volume| {
        let per = volume.spec.as_ref().map_or("", |spec| spec.per.as_str());
        let name = match per {
            "node" => folder.node.as_str(),
            "all" => "all",
            _ => "1",
        };
        Some((volume, volume.parts.iter().find(|part| part.name == name && !part.lost)?))
    });
    found.ok_or_else(|| {
        Error::refused(format!("volume {} no longer has the data of {place}", folder.volume))
    })
}

async fn await_all(
    it: &mut Move<'_>,
    folders: &[Folder],
    is_done: impl Fn(&Folder, &VolumePart) -> bool,
) -> Result<(), Error> {
    let wait = Wait::at_most(COPY_MAX);
    let mut open: Vec<&Folder> = folders.iter().collect();
    while !open.is_empty() {
        let volumes = list(it).await?;
        for folder in std::mem::take(&mut open) {
            let (_, part) = part(&volumes, folder)?;
            if is_done(folder, part) {
                continue;
            }
            let failed =
                Error::refused(format!("the data of volume {} was not copied", folder.volume));
            if part.node_down {
                return Err(failed.cause(format!("{} is down", part.node)));
            }
            let is_off =
                if part.incoming { !part.trouble.is_empty() } else { part.moves_to.is_empty() };
            if is_off {
                return Err(failed.cause(part.trouble.clone()));
            }
            open.push(folder);
        }
        if let Some(folder) = open.first() {
            wait.more(|| format!("volume {} is still being copied", folder.volume)).await?;
        }
    }
    Ok(())
}

/// Refuses volumes that cannot be copied back: an empty one would empty Docker's folder.
pub fn refuse_unfit(
    present: &dyn ClusterView,
    stack: &str,
    folders: &[Folder],
) -> Result<(), Error> {
    for folder in folders {
        let (volume, part) =
            part(present.volumes(), folder).map_err(|error| error.hint(KEEP_OLD))?;
        let name = &volume.name;
        if part.node_down {
            let message = format!("{}, which has the data of volume {name}, is down", part.node);
            return Err(Error::refused(message).hint(format!("start it; {KEEP_OLD}")));
        }
        let is_other = |user: &&String| {
            present.services().iter().any(|it| name_of(it) == *user && stack_of(it) != Some(stack))
        };
        if let Some(other) = volume.services.iter().find(is_other) {
            let message = format!("service {other} uses volume {name}, too");
            return Err(Error::refused(message).hint("remove it first"));
        }
    }
    Ok(())
}

/// Reports the volumes of these services that are not copied back to Docker.
pub async fn tell_of_others(it: &mut Move<'_>, progress: &Progress) -> Result<(), Error> {
    let folders = progress.folders_to_copy_back();
    for volume in list(it).await? {
        let is_stored = volume.spec.as_ref().is_none_or(|spec| spec.options.is_empty());
        let is_own = volume.services.iter().any(|user| progress.services.contains(user));
        if is_stored && is_own && folders.iter().all(|folder| folder.volume != volume.name) {
            it.say(format!("notice: volume {} keeps data that Docker does not get", volume.name));
        }
    }
    Ok(())
}

/// No task has the volumes any more. Files that changed in Docker's folders after `since_ms` are saved.
pub async fn copy_back(
    it: &mut Move<'_>,
    folders: &[Folder],
    since_ms: Option<u64>,
) -> Result<(), Error> {
    let volumes = list(it).await?;
    for folder in folders {
        let (_, part) = part(&volumes, folder)?;
        if part.node != folder.node || !part.moves_to.is_empty() {
            it.say(format!("volume {} returns to {}", folder.volume, folder.node));
            let (volume, part, node) =
                (folder.volume.clone(), part.name.clone(), folder.node.clone());
            it.client.move_volume(MoveVolumeRequest { volume, part, node }).await?;
        }
    }
    await_all(it, folders, |folder, part| part.node == folder.node && part.moves_to.is_empty())
        .await?;
    Box::pin(helper_jobs::mirror(it, folders, since_ms)).await
}

/// The volumes stay. If Docker `has_all` of their data, the next move may replace them.
pub async fn release(it: &mut Move<'_>, folders: &[Folder], has_all: bool) -> Result<(), Error> {
    let (volumes, mut copies) = (list(it).await?, it.copies()?);
    for (volume, _) in folders.iter().filter_map(|folder| part(&volumes, folder).ok()) {
        let name = &volume.name;
        if has_all && volume.parts.len() == 1 {
            copies.spare_volumes.insert(name.clone(), volume.created_at_ms);
            it.say(format!(
                "volume {name} has nothing that Docker lacks; the next --go replaces it"
            ));
        } else {
            it.say(format!("notice: volume {name} keeps data that Docker does not get"));
        }
    }
    copies.write(&it.folder)
}

#[cfg(test)]
mod tests {
    use cluster_pb::types::v1::VolumeSpec;

    use super::*;

    #[test]
    fn only_a_volume_without_data_of_its_own_is_replaced() {
        let folder =
            Folder { volume: "v".into(), node: "a".into(), path: "/p".into(), anonymous: None };
        let wanted = Wanted { name: "v".into(), spec: VolumeSpec::default(), from: Some(folder) };
        let known = |origin: Option<&str>, incoming: bool, trouble: &str| Volume {
            name: "v".into(),
            created_at_ms: 7,
            spec: Some(VolumeSpec {
                labels: origin
                    .map(|origin| (LABEL.to_owned(), origin.to_owned()))
                    .into_iter()
                    .collect(),
                ..Default::default()
            }),
            parts: vec![VolumePart { incoming, trouble: trouble.into(), ..Default::default() }],
            ..Default::default()
        };
        let spare =
            |at| Copies { spare_volumes: [("v".to_owned(), at)].into(), ..Copies::default() };
        let of = |known: Volume, spare_at| fate(&wanted, Some(&known), &spare(spare_at), false);
        assert_eq!(of(known(Some("a:/p"), true, ""), 0), Fate::Continued);
        assert_eq!(of(known(Some("a:/p"), true, "the disk is full"), 0), Fate::Replaced);
        assert_eq!(of(known(Some("b:/p"), true, ""), 0), Fate::Replaced);
        assert_eq!(of(known(Some("a:/p"), false, ""), 7), Fate::Replaced);
        assert_eq!(of(known(Some("a:/p"), false, ""), 6), Fate::Taken);
        assert_eq!(of(known(None, true, ""), 0), Fate::Taken);
        assert_eq!(fate(&wanted, Some(&known(None, false, "")), &spare(7), true), Fate::Used);
    }
}
