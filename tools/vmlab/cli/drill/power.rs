//! Tests power failures, in which a VM stops without notice or shutdown.

use std::time::Instant;

use anyhow::{Context, Result, ensure};

use super::super::provision;
use super::cluster::ensure_same_tasks;
use super::counter::{self, CounterService};
use super::web::{self, REPLICAS, SERVICE};
use super::{DrillContext, print_progress};

pub(super) fn worker_power_loss(drill: &DrillContext<'_>) -> Result<()> {
    let victim = web::create(drill)?;
    let started = Instant::now();
    drill.lab.power_off(&victim)?;
    println!("    {victim} is without power");
    let replicas = web::wait_for_replicas(drill, Some(&victim))?;
    let nodes: Vec<_> = replicas.iter().map(|replica| replica.node.as_str()).collect();
    print_progress(started, &format!("two replicas answer elsewhere ({})", nodes.join(", ")));

    let started = Instant::now();
    drill.power_on(&victim)?;
    print_progress(started, &format!("{victim} has power again and is a ready node"));
    Ok(())
}

pub(super) fn leader_power_loss(drill: &DrillContext<'_>) -> Result<()> {
    let managers = provision::managers(drill.lab).count();
    if managers < 3 {
        println!("    left out: a lab of {managers} managers cannot lose one (`--managers 3`)");
        return Ok(());
    }
    web::create(drill)?;
    let before = drill.running_task_ids(SERVICE)?;
    let victim = current_leader(drill)?;
    let started = Instant::now();
    drill.lab.power_off(&victim)?;
    println!("    {victim}, the leader, is without power");
    let scale_arg = format!("{SERVICE}={}", REPLICAS + 1);
    drill.retry("a write", || {
        provision::ctl_output(drill.lab, &["service", "scale", "--detach", &scale_arg])
    })?;
    print_progress(started, "a write is accepted and durable");
    let new_leader = drill.retry("a leader", || current_leader(drill))?;
    ensure!(new_leader != victim, "{victim} is powered off but is reported as the leader");
    drill.retry("a third replica", || {
        let running = drill.running_task_ids(SERVICE)?.len();
        ensure!(running == REPLICAS + 1, "{running} replicas run");
        Ok(())
    })?;
    print_progress(started, &format!("{new_leader} leads; a third replica runs"));
    let after = drill.running_task_ids(SERVICE)?;
    let survivors: Vec<String> = after.into_iter().filter(|task| before.contains(task)).collect();
    ensure_same_tasks(&before, &survivors, "the loss of the leader")?;

    let started = Instant::now();
    drill.power_on(&victim)?;
    print_progress(started, &format!("{victim} has power again and is one of the group"));
    Ok(())
}

pub(super) fn current_leader(drill: &DrillContext<'_>) -> Result<String> {
    let info = provision::ctl_json(drill.lab, &["cluster", "info"])?;
    let managers = info["managers"].as_array().context("cluster info lists no managers")?;
    let leader = managers.iter().find(|manager| manager["leader"] == true);
    let name = leader.and_then(|leader| leader["name"].as_str());
    Ok(name.context("the cluster has no leader")?.to_owned())
}

pub(super) fn blackout(drill: &DrillContext<'_>) -> Result<()> {
    web::create(drill)?;
    let counter = CounterService::create(drill, "")?;
    let (name, target) = (counter::NAME, drill.other_worker(&counter.home()?)?);
    let task = drill.running_task_ids(name)?;
    let machines = drill.lab.machines();
    counter.ensure_no_loss_during(|| {
        drill.ctl(&format!("volume move --detach {name}/1 {target}"))?;
        drill.retry("the last round of the move", || {
            ensure!(drill.running_task_ids(name)? != task, "the volume is {}", counter.part()?);
            Ok(())
        })?;
        drill.ctl("secret create last /proc/version")?;
        let part = counter.part()?;
        provision::for_each_parallel(machines, |machine| {
            Ok(drill.lab.power_off(&machine.name())?)
        })?;
        println!(
            "    no machine has power; the volume was on {}, moving to {}",
            part["node"], part["moves_to"]
        );

        let started = Instant::now();
        provision::for_each_parallel(machines, |machine| {
            Ok(drill.lab.power_on(&machine.name())?)
        })?;
        web::wait_for_replicas(drill, None)?;
        print_progress(started, "two replicas answer without any help");
        provision::for_each_parallel(machines, |machine| drill.power_on(&machine.name()))?;
        drill.retry("the end of the move", || {
            let part = counter.part()?;
            ensure!(part["moves_to"].is_null(), "the volume is {part}");
            Ok(())
        })?;
        print_progress(
            started,
            &format!("all nodes are ready, and the volume is on {}", counter.home()?),
        );
        Ok(())
    })?;
    drill.ctl("secret inspect last").context("the last write before the power cut was lost")?;
    Ok(())
}
