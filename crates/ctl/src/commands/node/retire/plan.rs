//! Checks that a server can leave the cluster, and describes what that does to its tasks and data.

use std::collections::BTreeSet;

use cluster_client::Error;
use cluster_input::quote::one_line;
use cluster_model::constraint::{Constraint, ConstraintKey, ConstraintRule};
use cluster_pb::control::v1::{
    GetIngressSettingsRequest, ListImagesRequest, ListImagesResponse, Volume, VolumePart,
};
use cluster_pb::types::v1::mount::Kind;
use cluster_pb::types::v1::{Node, Service};
use cluster_wire::states::{CopyStatus, DesiredState, HasState, NodeRole};

use super::Retirement;
use crate::commands::node::drain::truncation_warning;
use crate::maintenance::MaintenanceRun;
use crate::maintenance::waits::{list_volumes, no_other_ingress_node, parts};
use crate::provision::nothing_changed;
use crate::text::format_time_ago;

/// The best source for a part whose home is dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoverySource {
    CurrentCopy,
    LateCopy,
    Backup,
    Nothing,
}

impl RecoverySource {
    pub fn of_part(part: &VolumePart) -> Self {
        match part.second.as_ref().and_then(HasState::typed) {
            Some(CopyStatus::Current) => Self::CurrentCopy,
            Some(CopyStatus::Late) => Self::LateCopy,
            _ if part.backups.as_ref().is_some_and(|backups| backups.last.is_some()) => {
                Self::Backup
            }
            _ => Self::Nothing,
        }
    }
}

/// Returns the parts on a server that are not tied to it.
pub fn movable_parts<'a>(
    volumes: &'a [Volume],
    server: &'a str,
) -> impl Iterator<Item = (String, &'a Volume, &'a VolumePart)> {
    parts(volumes).filter(move |(_, volume, part)| {
        part.node == server && !part.of_node && !volume.plain && !part.lost
    })
}

impl Retirement<'_> {
    pub async fn plan(&self, run: &mut MaintenanceRun<'_>) -> Result<Vec<String>, Error> {
        run.require_upgraded_managers().await?;
        let (name, mut plan) = (&self.old.name, Vec::new());
        if self.successor.is_none() {
            let nodes = run.nodes().await?;
            let is_last = |role: NodeRole| {
                nodes.iter().filter(|node| node.is(role)).all(|node| self.old.has_node(&node.id))
            };
            if is_last(NodeRole::Manager)
                || self.old.worker.as_ref().is_some_and(|worker| worker.tasks > 0)
                    && is_last(NodeRole::Worker)
            {
                let error =
                    Error::refused(format!("{name} is the cluster's only manager or worker"));
                return Err(nothing_changed(error).hint(format!(
                    "`clusterctl node replace {name} USER@HOST` moves to another server"
                )));
            }
        }
        if let Some(worker) = &self.old.worker {
            let services = run.retry(async |client| client.all_services(false).await).await?;
            let volumes = run.retry(list_volumes).await?;
            check_constraints(run, worker, &services, self.successor.is_some())
                .await
                .map_err(nothing_changed)?;
            if self.is_alive() {
                if !self.args.no_wait_dns {
                    run.require_working_dns().await?;
                }
                plan.extend(describe_moves(worker, &volumes).map_err(nothing_changed)?);
                let images = run
                    .retry(async |client| client.list_images(ListImagesRequest::default()).await)
                    .await?;
                plan.extend(describe_lost_tags(worker, &images));
                if self.successor.is_none() {
                    plan.extend(
                        self.check_remaining_servers(run, worker).await.map_err(nothing_changed)?,
                    );
                }
            } else {
                plan.extend(self.describe_losses(run, &volumes)?);
            }
            let tasks =
                run.retry(async |client| client.all_tasks("", &worker.id, false).await).await?;
            // A stopped or sleeping service may have run on any server.
            let is_here = |service: &&Service| {
                service.running == 0
                    || tasks
                        .iter()
                        .any(|task| task.service_id == service.id && task.is(DesiredState::Running))
            };
            plan.extend(describe_leftovers(name, services.iter().filter(is_here), &volumes));
        }
        plan.push(format!("{name} then leaves the cluster. Its disk is left as it is."));
        Ok(plan)
    }

    /// Checks that the other servers can take over, and lists the second copies that none of them can hold.
    async fn check_remaining_servers(
        &self,
        run: &mut MaintenanceRun<'_>,
        worker: &Node,
    ) -> Result<Vec<String>, Error> {
        if let Some(cause) =
            run.retry(async |client| no_other_ingress_node(client, self.old).await).await?
        {
            return Err(Error::refused(cause));
        }
        let forecast = run.forecast_drain(&worker.id, false).await?;
        if let Some(step) = forecast.pending.iter().find(|step| step.from_node_name == worker.name)
        {
            return Err(Error::refused(format!(
                "no other server can take {}.{}",
                step.service_name, step.slot
            ))
            .cause(&step.reason)
            .hint("change or remove that service, or use `clusterctl node replace`"));
        }
        let lost = forecast.second_copies.iter().filter(|copy| copy.to_node_name.is_empty());
        Ok(lost
            .map(|copy| {
                format!("{} loses its second copy, because no other server can hold it.", copy.part)
            })
            .chain(
                truncation_warning(&forecast, &worker.name)
                    .map(|text| format!("{}: {text}.", worker.name)),
            )
            .collect())
    }

    fn describe_losses(
        &self,
        run: &mut MaintenanceRun<'_>,
        volumes: &[Volume],
    ) -> Result<Vec<String>, Error> {
        let (server, now_ms) = (&self.old.name, run.invocation.clock.now_ms());
        // Its containers may still run, and its disk may still be readable.
        if self.old.machine.is_some() && movable_parts(volumes, server).next().is_some() {
            let error = Error::refused(format!(
                "{server} has data of volumes and answers ssh, but its worker is down"
            ));
            return Err(nothing_changed(error).hint("start cluster-worker there, so that the data can move; if it is beyond repair, switch the server off"));
        }
        let blocked = movable_parts(volumes, server).find_map(|(name, _, part)| {
            Some((name, part.second.as_ref()?, part.uncopied_companions.first()?))
        });
        if let Some((name, second, other)) = blocked {
            let error = Error::refused(format!(
                "the second copy of {name} cannot take over, because its task also needs {other}"
            ));
            return Err(nothing_changed(error).hint(format!(
                "first run `clusterctl volume restore {other} --home-is-off --node {}`, or give that data up with `clusterctl volume reset {other}`",
                second.node
            )));
        }
        let mut lines = vec![format!(
            "{server} is down, so nothing is fetched from it. Remove its address from any DNS records that you manage yourself."
        )];
        lines.extend(movable_parts(volumes, server).map(|(name, _, part)| {
            match RecoverySource::of_part(part) {
                RecoverySource::CurrentCopy => format!("{name} is taken over by its second copy."),
                RecoverySource::LateCopy => format!(
                    "{name} is taken over by its late second copy, without the last writes."
                ),
                RecoverySource::Backup => {
                    let at_ms = part
                        .backups
                        .iter()
                        .flat_map(|backups| &backups.last)
                        .map(|backup| backup.at_ms)
                        .max()
                        .unwrap_or(0);
                    format!(
                        "{name} is restored from its backup of {}; later writes are lost.",
                        format_time_ago(at_ms, now_ms)
                    )
                }
                RecoverySource::Nothing => format!(
                    "{name} is lost. Its tasks wait, and do not start with an empty volume."
                ),
            }
        }));
        if !self.force
            && movable_parts(volumes, server)
                .any(|(.., part)| RecoverySource::of_part(part) != RecoverySource::CurrentCopy)
        {
            let error = nothing_changed(Error::refused(format!(
                "{server} is down, and has the newest data of volumes"
            )));
            return Err(Error { causes: lines.split_off(1), ..error }
                .hint("start the server to lose nothing; if it is off for good, add --force"));
        }
        Ok(lines)
    }
}

fn describe_moves(worker: &Node, volumes: &[Volume]) -> Result<Vec<String>, Error> {
    let server = &worker.name;
    if let Some((_, volume, _)) = parts(volumes).find(|(_, volume, part)| {
        volume.plain && part.node == *server && !volume.services.is_empty()
    }) {
        return Err(Error::refused(format!("{} uses the volume {} of an early release on {server}, which cannot move", volume.services.join(", "), volume.name))
            .hint("copy its data into a new volume with `clusterctl volume create --from`, and let the service use that"));
    }
    let moves = movable_parts(volumes, server).map(|(name, volume, part)| match part.tasks {
        0 => format!("{name} moves."),
        _ => {
            format!("{name} moves, and {} restarts once it is copied.", volume.services.join(", "))
        }
    });
    Ok([format!("{server} is drained. The command then waits until DNS no longer leads to it.")]
        .into_iter()
        .chain(moves)
        .collect())
}

/// Spare copies of images are made only for current revisions, and have no tags.
fn describe_lost_tags(worker: &Node, images: &ListImagesResponse) -> Option<String> {
    let tags = |is_own: bool| -> BTreeSet<&str> {
        let nodes = images.nodes.iter().filter(|node| (node.node_id == worker.id) == is_own);
        let names = nodes.flat_map(|node| &node.images).map(|image| image.name.as_str());
        names.filter(|name| !name.contains('@')).collect()
    };
    let lost: Vec<&str> = tags(true).difference(&tags(false)).copied().collect();
    (!lost.is_empty()).then(|| format!(
        "Only {} has the tags {}. Current revisions keep their images; before you deploy such a tag again, load it unless a registry has it.",
        worker.name,
        one_line(&lost.join(", "))
    ))
}

/// Lists the data that stays on the old disk.
fn describe_leftovers<'a>(
    server: &str,
    services: impl Iterator<Item = &'a Service>,
    volumes: &[Volume],
) -> Vec<String> {
    let mut lines = Vec::new();
    for spec in services.filter_map(|service| service.spec.as_ref()) {
        let mounts = spec
            .task
            .iter()
            .flat_map(|task| &task.container)
            .flat_map(|container| &container.mounts);
        lines.extend(
            mounts.filter(|mount| mount.kind() == Kind::Bind).map(|mount| {
                format!("{}, which {} mounts, does not move.", mount.source, spec.name)
            }),
        );
    }
    for (name, volume, part) in parts(volumes) {
        lines.extend(
            (part.node == server && (part.of_node || volume.plain))
                .then(|| format!("{name} belongs to the server, and does not move.")),
        );
        let set_aside = part.set_aside.iter().filter(|data| data.node == server);
        lines.extend(
            set_aside
                .map(|data| format!("The set-aside data {name}~{} does not move.", data.number)),
        );
    }
    lines
}

async fn check_constraints(
    run: &mut MaintenanceRun<'_>,
    worker: &Node,
    services: &[Service],
    is_replaced: bool,
) -> Result<(), Error> {
    let ingress = run
        .retry(async |client| {
            client.get_ingress_settings(GetIngressSettingsRequest::default()).await
        })
        .await?
        .nodes;
    let of_services =
        services.iter().filter_map(|service| service.spec.as_ref()).flat_map(|spec| {
            spec.task
                .iter()
                .flat_map(|task| &task.constraints)
                .map(|constraint| (format!("service {}", spec.name), constraint))
        });
    let mut all = of_services
        .chain(ingress.iter().map(|constraint| ("--ingress-nodes".to_owned(), constraint)));
    let Some((owner, constraint)) = all.find(|(_, constraint)| requires_node(constraint, worker))
    else {
        return Ok(());
    };
    let remedy = if is_replaced {
        format!(
            "give {0} a label with `clusterctl node update --label-add KEY=VALUE {0}`, and require that instead",
            worker.name
        )
    } else {
        "remove it, for a service with `clusterctl service update --constraint-rm`".to_owned()
    };
    Err(Error::refused(format!("{owner} has the constraint `{constraint}`"))
        .hint(format!("{remedy}; copy the data of any bind mounts yourself")))
}

fn requires_node(constraint: &str, node: &Node) -> bool {
    let Ok(Constraint { key, rule }) = constraint.parse() else { return false };
    let value = match key {
        ConstraintKey::NodeId => &node.id,
        ConstraintKey::NodeHostname => &node.name,
        ConstraintKey::NodeIp => {
            node.description.as_ref().map_or("", |description| &description.address)
        }
        _ => return false,
    };
    match rule {
        ConstraintRule::Equal(wanted) => wanted.eq_ignore_ascii_case(value),
        ConstraintRule::In(wanted) => {
            wanted.iter().any(|wanted| wanted.eq_ignore_ascii_case(value))
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use cluster_pb::control::v1::{NodeImages, StoredImage};

    use super::*;

    #[test]
    fn tag_is_lost_although_another_server_has_its_digest() {
        let mut images = ListImagesResponse::default();
        for (id, names) in [("old", ["db:1", "web:1"]), ("other", ["db:1@sha256:1", "web:1"])] {
            let list = names.map(|name| StoredImage { name: name.into(), ..Default::default() });
            images.nodes.push(NodeImages {
                node_id: id.into(),
                images: list.into(),
                ..Default::default()
            });
        }
        let describe =
            |id: &str| describe_lost_tags(&Node { id: id.into(), ..Default::default() }, &images);
        assert!(describe("old").unwrap().contains("the tags db:1. "));
        assert_eq!(describe("other"), None);
    }
}
