//! New slots of a service that keeps its data by slot. They begin with none, while the service's name leads
//! to them like to the others: a second database is no copy of the first.

use std::collections::BTreeSet;

use cluster_client::Client;
use cluster_input::quote::shortened;
use cluster_pb::control::v1::{ListVolumesRequest, Volume};
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::mount::Kind;
use cluster_pb::types::v1::service_spec::Mode;

/// Characters of a list of slots.
const SLOTS_SHOWN: usize = 60;

/// What to say of a change from `before` to `spec`, asked for before it is made.
pub async fn slots(
    client: &mut Client,
    before: &pb::ServiceSpec,
    spec: &pb::ServiceSpec,
) -> Vec<String> {
    let is_replicated = matches!(spec.mode(), Mode::Unspecified | Mode::Replicated);
    if !is_replicated || spec.replicas <= before.replicas || volumes(spec).is_empty() {
        return Vec::new();
    }
    // Without a response there is nothing to warn of; the change itself will report the error.
    let answer = client.list_volumes(ListVolumesRequest { stale: false, measured: false }).await;
    answer.map_or_else(|_| Vec::new(), |answer| warnings(spec, &answer.volumes))
}

fn volumes(spec: &pb::ServiceSpec) -> BTreeSet<&str> {
    let container = spec.task.as_ref().and_then(|task| task.container.as_ref());
    let mounts = container.map(|container| container.mounts.as_slice()).unwrap_or_default();
    let volumes = mounts.iter().filter(|mount| mount.kind() == Kind::Volume);
    volumes.map(|mount| mount.source.as_str()).collect()
}

fn warnings(spec: &pb::ServiceSpec, known: &[Volume]) -> Vec<String> {
    let used = volumes(spec);
    let own = known.iter().filter(|volume| used.contains(volume.name.as_str()));
    let own = own.filter(|volume| match volume.owner.as_str() {
        // Managers of an older release do not return its owner.
        "" => volume.services.iter().all(|user| *user == spec.name),
        owner => owner == spec.name,
    });
    own.filter_map(|volume| {
        let parts: BTreeSet<u32> =
            volume.parts.iter().filter_map(|part| part.name.parse().ok()).collect();
        let (full, empty): (Vec<u32>, Vec<u32>) =
            (1..=spec.replicas).partition(|slot| parts.contains(slot));
        let (first, several) = (empty.first()?, empty.len() > 1);
        if full.is_empty() {
            return None;
        }
        let begin = if several {
            let slots: Vec<String> = empty.iter().map(u32::to_string).collect();
            let slots = shortened(&slots.join(", "), SLOTS_SHOWN);
            format!("slots {slots} begin with empty parts of {}", volume.name)
        } else {
            format!("slot {first} begins with an empty {}/{first}", volume.name)
        };
        let all = if spec.replicas == 2 { "both" } else { "all" };
        Some(format!("{begin}; the name {} leads to {all}", spec.name))
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use cluster_pb::control::v1::VolumePart;

    use super::*;

    fn service(replicas: u32) -> pb::ServiceSpec {
        let mounts = vec![pb::Mount {
            kind: Kind::Volume.into(),
            source: "pgdata".into(),
            ..Default::default()
        }];
        let container = pb::ContainerSpec { mounts, ..Default::default() };
        let task = pb::TaskSpec { container: Some(container), ..Default::default() };
        pb::ServiceSpec { name: "db".into(), replicas, task: Some(task), ..Default::default() }
    }

    fn volume(parts: &[&str], owner: &str, services: &[&str]) -> Volume {
        let part = |name: &&str| VolumePart { name: (*name).to_owned(), ..Default::default() };
        Volume {
            name: "pgdata".into(),
            parts: parts.iter().map(part).collect(),
            owner: owner.into(),
            services: services.iter().map(|name| (*name).to_owned()).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn a_second_database_begins_empty_and_is_reached_by_the_same_name() {
        let one = || volume(&["1"], "db", &["backup", "db"]);
        let said = "slot 2 begins with an empty pgdata/2; the name db leads to both";
        assert_eq!(warnings(&service(2), &[one()]), [said]);
        assert_eq!(warnings(&service(2), &[volume(&["1"], "", &["db"])]), [said]);
        let said = "slots 2, 3 begin with empty parts of pgdata; the name db leads to all";
        assert_eq!(warnings(&service(3), &[one()]), [said]);
        for nothing_new in [
            volume(&["1", "2"], "db", &["db"]),
            volume(&["1"], "other", &["db", "other"]),
            volume(&["1"], "", &["db", "other"]),
            // One folder for all, of each node, or somebody else's server.
            volume(&["all"], "db", &["db"]),
            volume(&["worker-1"], "db", &["db"]),
            volume(&[], "db", &["db"]),
        ] {
            assert_eq!(warnings(&service(2), &[nothing_new]), Vec::<String>::new());
        }
    }
}
