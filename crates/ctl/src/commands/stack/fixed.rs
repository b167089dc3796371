//! What is there already and cannot be changed, beside what the file wants.

use cluster_client::Error;
use cluster_compose::stack::{Stack, StackService, Until};
use cluster_model::volume::{Per, VolumeSpec};
use cluster_pb::control::v1::{CreateNetworkRequest, Network};
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::service_spec::Mode;
use cluster_wire::spec::volume_spec_from_pb;

use super::present::{Present, is_of};
use crate::text::bytes;

/// Refused is what would give services less protection than the file says, or other data or contents.
pub fn admit(stack: &Stack, present: &Present) -> Result<(), Error> {
    for (network, known) in known_networks(stack, present) {
        let key = if network.internal && !known.internal {
            "internal"
        } else if network.encrypted == Some(true) && known.encrypted == Some(false) {
            "encrypted"
        } else {
            continue;
        };
        let name = &network.name;
        let message = format!(
            "network `{name}` is there already, without `{key}`, and networks cannot be changed"
        );
        return Err(Error::refused(message).hint(format!(
            "`clusterctl stack rm {}` removes it with the services, and the next deploy makes it anew; volumes stay",
            stack.name
        )));
    }
    volumes(stack, present)?;
    for file in &stack.files {
        let Some(known) = present.file(file.kind, &file.name) else { continue };
        let (place, word, name) = (&file.place, file.kind.name(), &file.name);
        if !is_of(&stack.name, &known.labels) {
            let message = format!(
                "{place}: the cluster has a {word} `{name}`, which this stack did not make"
            );
            return Err(Error::refused(message).hint(format!(
                "`external: true` uses it as it is; else give the {word} another name"
            )));
        }
        if known.template != file.template {
            let message = format!(
                "{place}: {word} `{name}` is there already, with another `template_driver`, which cannot be changed"
            );
            return Err(Error::refused(message).hint(format!("give the {word} another name")));
        }
    }
    Ok(())
}

/// Managers refuse a service whose volume is another one than it describes: here before anything is made.
fn volumes(stack: &Stack, present: &Present) -> Result<(), Error> {
    let mounts = stack.services.iter().flat_map(|member| {
        let container = member.spec.task.as_ref().and_then(|task| task.container.as_ref());
        container.into_iter().flat_map(|container| &container.mounts)
    });
    for mount in mounts {
        let known = present.volume(&mount.source);
        let (Some(wanted), Some(known)) = (&mount.volume, known.filter(|known| !known.plain))
        else {
            continue;
        };
        let known = volume_spec_from_pb(known.spec.clone().unwrap_or_default());
        let (Ok(wanted), Ok(known)) = (volume_spec_from_pb(wanted.clone()), known) else {
            continue;
        };
        let Some((now, then)) = difference(&known, &wanted) else { continue };
        let (name, stack) = (&mount.source, &stack.name);
        let message = format!("volume `{name}` is there already, with {now}; the file has {then}");
        let grows = known.size_bytes > 0 && wanted.size_bytes > known.size_bytes;
        return Err(Error::refused(message).hint(match grows && known.options == wanted.options {
            true => format!(
                "`clusterctl volume update --size {} {name}` gives it more room",
                wanted.size_bytes
            ),
            false => format!(
                "volumes cannot be changed: `clusterctl stack rm {stack}`, then `clusterctl volume rm {name}` removes \
                 it with its data, and the next deploy makes it anew"
            ),
        }));
    }
    Ok(())
}

/// What a volume has, and what is wanted instead. What the file does not say is left to the volume.
fn difference(known: &VolumeSpec, wanted: &VolumeSpec) -> Option<(String, String)> {
    if known.options != wanted.options {
        let differing = |one: &VolumeSpec, other: &VolumeSpec| {
            let own =
                one.options.iter().filter(|(key, value)| other.options.get(*key) != Some(value));
            match own.map(|(key, value)| format!("`{key}: {value}`")).collect::<Vec<_>>() {
                none if none.is_empty() => "nothing in its place".to_owned(),
                own => own.join(" and "),
            }
        };
        return Some((differing(known, wanted), differing(wanted, known)));
    }
    // Volumes grow, and the file may say what they began with.
    if wanted.size_bytes > known.size_bytes || wanted.size_bytes > 0 && known.size_bytes == 0 {
        let size = |spec: &VolumeSpec| match spec.size_bytes {
            0 => "no size".to_owned(),
            size => bytes(size),
        };
        return Some((size(known), size(wanted)));
    }
    let per = wanted.per.filter(|_| known.per != wanted.per)?;
    let known = known.per.map_or("slot".to_owned(), |per| per.to_string());
    Some((format!("data per {known}"), format!("data per {per}")))
}

fn known_networks<'a>(
    stack: &'a Stack,
    present: &'a Present,
) -> impl Iterator<Item = (&'a CreateNetworkRequest, &'a Network)> {
    stack.networks.iter().filter_map(|network| {
        let known = present.networks.iter().find(|known| known.name == network.name)?;
        Some((network, known))
    })
}

/// Networks that stay otherwise than the file has them.
pub fn networks_that_stay(stack: &Stack, present: &Present) -> Vec<String> {
    let differs = |(wanted, known): (&CreateNetworkRequest, &Network)| {
        // Those that the cluster chose grow by themselves.
        let subnets = wanted.subnets.iter().any(|subnet| !known.subnets.contains(subnet));
        let keys = [
            (wanted.internal != known.internal, "internal"),
            (subnets, "ipam"),
            (wanted.ipv6 != known.ipv6, "enable_ipv6"),
        ];
        let keys: Vec<&str> =
            keys.into_iter().filter(|(differs, _)| *differs).map(|(_, key)| key).collect();
        (!keys.is_empty()).then(|| {
            format!(
                "notice: network {} stays as it is: `{}` counts for new ones only",
                known.name,
                keys.join("` and `")
            )
        })
    };
    known_networks(stack, present).filter_map(differs).collect()
}

/// Services never change their mode: one that becomes a job is made anew.
pub fn is_made_anew(existing: &pb::Service, spec: &pb::ServiceSpec) -> bool {
    existing.spec.as_ref().is_some_and(|before| mode(before) != mode(spec))
}

/// Managers write out what a file leaves to them.
pub fn mode(spec: &pb::ServiceSpec) -> Mode {
    match spec.mode() {
        Mode::Unspecified => Mode::Replicated,
        mode => mode,
    }
}

/// Says so of services, and why: perhaps nobody meant it.
pub fn made_anew(stack: &Stack, present: &Present) -> Vec<String> {
    let notice = |member: &StackService| {
        let existing = present.service(&member.spec.name)?;
        is_made_anew(existing, &member.spec).then(|| {
            let waits = |other: &&StackService| {
                other.after.iter().any(|on| on.on == member.key && on.until == Until::Completed)
            };
            let was_job = matches!(
                existing.spec.as_ref().map(mode),
                Some(Mode::ReplicatedJob | Mode::GlobalJob)
            );
            let what = match (was_job, member.is_job(), stack.services.iter().find(waits)) {
                (false, true, Some(other)) => {
                    format!("becomes a job, since {} waits until it has completed", other.key)
                }
                (false, true, None) => "becomes a job".to_owned(),
                (true, false, _) => "is no job any more".to_owned(),
                _ => "gets another mode".to_owned(),
            };
            let away = if was_job { "" } else { ", and away meanwhile" };
            let data = begins_empty(existing, member, present).map(|volume| {
                format!(". It begins without the data of volume {volume}, which stays")
            });
            format!(
                "notice: service {} {what}: it is removed and made anew{away}{}",
                member.spec.name,
                data.unwrap_or_default()
            )
        })
    };
    stack.services.iter().filter_map(notice).collect()
}

/// A volume whose data the new tasks do not find: those of a global service have a part for each node, others one for
/// each slot.
fn begins_empty<'a>(
    existing: &pb::Service,
    member: &StackService,
    present: &'a Present,
) -> Option<&'a str> {
    let was_global = existing.spec.as_ref().map(mode).is_some_and(is_global);
    if was_global == is_global(mode(&member.spec)) {
        return None;
    }
    let container = member.spec.task.as_ref()?.container.as_ref()?;
    let volume = present.volumes.iter().find(|volume| {
        let is_used = container.mounts.iter().any(|mount| mount.source == volume.name);
        let spec = volume_spec_from_pb(volume.spec.clone().unwrap_or_default());
        let is_apart =
            spec.is_ok_and(|spec| !spec.is_mounted() && matches!(spec.per, None | Some(Per::Slot)));
        is_used && is_apart && !volume.parts.is_empty()
    })?;
    Some(&volume.name)
}

fn is_global(mode: Mode) -> bool {
    matches!(mode, Mode::Global | Mode::GlobalJob)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_differs_of_a_volume_is_named() {
        let with = |options: &[(&str, &str)], size_bytes| VolumeSpec {
            options: options.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect(),
            size_bytes,
            ..VolumeSpec::default()
        };
        let of = |size| with(&[("type", "tmpfs"), ("o", size)], 0);
        let pair = |one: &str, other: &str| Some((one.to_owned(), other.to_owned()));
        assert_eq!(
            difference(&of("size=10m"), &of("size=20m")),
            pair("`o: size=10m`", "`o: size=20m`")
        );
        assert_eq!(difference(&of("size=10m"), &of("size=10m")), None);
        assert_eq!(
            difference(&with(&[], 0), &with(&[("o", "ro")], 0)),
            pair("nothing in its place", "`o: ro`")
        );
        assert_eq!(difference(&with(&[], 1 << 30), &with(&[], 2 << 30)), pair("1GiB", "2GiB"));
        // A file that says no size is content with any.
        assert_eq!(difference(&with(&[], 1 << 30), &with(&[], 0)), None);
    }
}
