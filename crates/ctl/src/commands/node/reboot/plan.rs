//! Describes the interruptions that a reboot causes.

use cluster_client::Error;
use cluster_pb::control::v1::{Step, Volume};
use cluster_pb::types::v1::mount::Kind;
use cluster_pb::types::v1::{Node, Service};

use super::{NodeRebootArgs, has_other_worker, loses_majority, switch_target};
use crate::commands::node::drain::truncation_warning;
use crate::commands::route::dns;
use crate::maintenance::MaintenanceRun;
use crate::maintenance::servers::Server;
use crate::maintenance::waits::{list_volumes, no_other_ingress_node, parts};

pub async fn describe(
    run: &mut MaintenanceRun<'_>,
    args: &NodeRebootArgs,
    servers: &[&Server],
) -> Result<Vec<String>, Error> {
    let action = match (args.system_updates, args.if_needed) {
        (true, true) => "get their system updates, and reboot if that needs it",
        (true, false) => "get their system updates and reboot",
        (false, _) => "reboot",
    };
    let mut plan = vec![format!("These servers {action}, one at a time:")];
    let volumes = run.retry(list_volumes).await?;
    let services = run.retry(async |client| client.all_services(false).await).await?;
    for server in servers {
        let (mut effects, loses_majority) = (Vec::new(), loses_majority(run, server));
        if loses_majority {
            effects.push(
                "the managers have no majority meanwhile, so nothing is deployed or replaced"
                    .to_owned(),
            );
        }
        if server.manager.is_some() && run.cluster.autolock {
            effects.push("you must unlock its manager after the boot".to_owned());
        }
        match &server.worker {
            Some(_) if !has_other_worker(run, server).await? => effects.push(
                "all services are down meanwhile, because no other worker is ready and active"
                    .to_owned(),
            ),
            Some(worker) => {
                run.require_working_dns().await?;
                let cause =
                    run.retry(async |client| no_other_ingress_node(client, server).await).await?;
                effects.extend(
                    cause.map(|cause| format!("all routes are down meanwhile, because {cause}")),
                );
                effects.extend(volume_effects(&volumes, &server.name, loses_majority));
                effects.extend(task_effects(run, worker, &services).await?);
            }
            None => {}
        }
        effects.extend(effects.is_empty().then(|| "its services go on".to_owned()));
        plan.extend(effects.iter().map(|effect| format!("{}: {effect}", server.name)));
    }
    if !run.retry(async |client| client.all_routes("", false).await).await?.routes.is_empty()
        && run.retry(dns::fetch_status).await?.is_none()
    {
        plan.push("The cluster does not write your DNS records, so visitors who get a rebooting server's address fail, unless a load balancer checks the health URL.".to_owned());
    }
    if servers.len() > 1 {
        plan.push(
            "A task that has moved is interrupted again if its new server reboots later."
                .to_owned(),
        );
    }
    Ok(plan)
}

fn volume_effects(volumes: &[Volume], server: &str, loses_majority: bool) -> Vec<String> {
    let used = parts(volumes).filter(|(.., part)| part.tasks > 0 && !part.of_node);
    used.filter_map(|(name, volume, part)| {
        let (services, is_home) = (volume.services.join(", "), part.node == server);
        if loses_majority && part.second.as_ref().is_some_and(|second| is_home || second.node == server) {
            return Some(format!("{services} is down meanwhile, because {name} needs the managers or both of its servers"));
        }
        is_home.then(|| match switch_target(volume, part) {
            Some(node) => format!("{services} restarts with the second copy of {name} on {node}"),
            None => format!("{services} is down meanwhile, because {name} has no second copy to switch to"),
        })
    })
    .collect()
}

async fn task_effects(
    run: &mut MaintenanceRun<'_>,
    worker: &Node,
    services: &[Service],
) -> Result<Vec<String>, Error> {
    let forecast = run.forecast_drain(&worker.id, true).await?;
    let is_leaving = |step: &&Step| step.from_node_name == worker.name;
    let mut effects = Vec::new();
    for Step { service_name, slot, .. } in forecast.pending.iter().filter(is_leaving) {
        effects.push(format!(
            "{service_name}.{slot} is down meanwhile, because no other server can take it"
        ));
    }
    for step @ Step { service_name, slot, .. } in &forecast.steps {
        effects.extend(
            step.interrupts
                .then(|| format!("{service_name}.{slot} stops before it starts elsewhere")),
        );
        let bind = writable_bind(services, service_name).filter(|_| is_leaving(&step));
        effects.extend(bind.map(|path| format!(
            "{service_name}.{slot} moves WITHOUT the data in {path}, unless you first run `clusterctl service update \
             --constraint-add node.hostname=={} {service_name}`",
            worker.name
        )));
    }
    effects.extend(truncation_warning(&forecast, &worker.name));
    Ok(effects)
}

/// Returns the source of a bind mount that the service can write to.
fn writable_bind<'a>(services: &'a [Service], name: &str) -> Option<&'a str> {
    let spec = services
        .iter()
        .filter_map(|service| service.spec.as_ref())
        .find(|spec| spec.name == name)?;
    let mut mounts = spec.task.as_ref()?.container.as_ref()?.mounts.iter();
    Some(&mounts.find(|mount| mount.kind() == Kind::Bind && !mount.read_only)?.source)
}

#[cfg(test)]
mod tests {
    use cluster_pb::control::v1::{SecondCopy, VolumePart};

    use super::*;

    #[test]
    fn database_stops_if_one_of_its_servers_takes_the_majority_along() {
        let second = Some(SecondCopy { node: "copy".into(), ..Default::default() });
        let parts =
            vec![VolumePart { node: "home".into(), tasks: 1, second, ..Default::default() }];
        let volumes = [Volume { services: vec!["db".into()], parts, ..Default::default() }];
        let effects =
            |server, loses_majority| volume_effects(&volumes, server, loses_majority).concat();
        assert!(effects("home", false).starts_with("db restarts"));
        assert!(
            effects("home", true).starts_with("db is down")
                && effects("copy", true).starts_with("db is down")
        );
        assert_eq!([effects("copy", false), effects("other", true)], ["", ""]);
    }
}
