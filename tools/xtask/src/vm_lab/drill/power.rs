//! Power cuts: nobody is told, nothing is shut down.

use std::time::Instant;

use anyhow::{Context, Result, ensure};

use super::super::form;
use super::cluster::ensure_untouched;
use super::ledger::{self, Ledger};
use super::web::{self, REPLICAS, SERVICE};
use super::{Drill, report};

pub(super) fn worker(drill: &Drill<'_>) -> Result<()> {
    let victim = web::create(drill)?;
    let begin = Instant::now();
    drill.lab.power_off(&victim)?;
    println!("    {victim} is without power");
    let replicas = web::wait(drill, Some(&victim))?;
    let nodes: Vec<_> = replicas.iter().map(|replica| replica.node.as_str()).collect();
    report(begin, &format!("two replicas answer elsewhere ({})", nodes.join(", ")));

    let begin = Instant::now();
    drill.power_on(&victim)?;
    report(begin, &format!("{victim} has power again and is a ready node"));
    Ok(())
}

pub(super) fn leader(drill: &Drill<'_>) -> Result<()> {
    let managers = form::managers(drill.lab).count();
    if managers < 3 {
        println!("    left out: a lab of {managers} managers cannot lose one (`--managers 3`)");
        return Ok(());
    }
    web::create(drill)?;
    let before = drill.running_tasks(SERVICE)?;
    let victim = leading(drill)?;
    let begin = Instant::now();
    drill.lab.power_off(&victim)?;
    println!("    {victim}, the leader, is without power");
    let more = format!("{SERVICE}={}", REPLICAS + 1);
    drill.retry("a write", || {
        form::ctl_output(drill.lab, &["service", "scale", "--detach", &more])
    })?;
    report(begin, "a write is accepted and durable");
    let successor = drill.retry("a leader", || leading(drill))?;
    ensure!(successor != victim, "{victim} is without power and said to lead");
    drill.retry("a third replica", || {
        let running = drill.running_tasks(SERVICE)?.len();
        ensure!(running == REPLICAS + 1, "{running} replicas run");
        Ok(())
    })?;
    report(begin, &format!("{successor} leads; a third replica runs"));
    let after = drill.running_tasks(SERVICE)?;
    let stayed: Vec<String> = after.into_iter().filter(|task| before.contains(task)).collect();
    ensure_untouched(&before, &stayed, "the loss of the leader")?;

    let begin = Instant::now();
    drill.power_on(&victim)?;
    report(begin, &format!("{victim} has power again and is one of the group"));
    Ok(())
}

pub(super) fn leading(drill: &Drill<'_>) -> Result<String> {
    let info = form::ctl_json(drill.lab, &["cluster", "info"])?;
    let managers = info["managers"].as_array().context("cluster info lists no managers")?;
    let leader = managers.iter().find(|manager| manager["leader"] == true);
    let name = leader.and_then(|leader| leader["name"].as_str());
    Ok(name.context("no manager leads")?.to_owned())
}

pub(super) fn blackout(drill: &Drill<'_>) -> Result<()> {
    web::create(drill)?;
    let ledger = Ledger::create(drill, "")?;
    let (name, target) = (ledger::NAME, drill.other_worker(&ledger.home()?)?);
    let task = drill.running_tasks(name)?;
    let machines = drill.lab.machines();
    ledger.loses_nothing_during(|| {
        drill.ctl(&format!("volume move --detach {name}/1 {target}"))?;
        drill.retry("the last round of the move", || {
            ensure!(drill.running_tasks(name)? != task, "the volume is {}", ledger.part()?);
            Ok(())
        })?;
        drill.ctl("secret create last /proc/version")?;
        let part = ledger.part()?;
        form::each(machines, |machine| Ok(drill.lab.power_off(&machine.name())?))?;
        println!(
            "    no machine has power; the volume was on {}, moving to {}",
            part["node"], part["moves_to"]
        );

        let begin = Instant::now();
        form::each(machines, |machine| Ok(drill.lab.power_on(&machine.name())?))?;
        web::wait(drill, None)?;
        report(begin, "two replicas answer without any help");
        form::each(machines, |machine| drill.power_on(&machine.name()))?;
        drill.retry("the end of the move", || {
            let part = ledger.part()?;
            ensure!(part["moves_to"].is_null(), "the volume is {part}");
            Ok(())
        })?;
        report(begin, &format!("all nodes are ready, and the volume is on {}", ledger.home()?));
        Ok(())
    })?;
    drill.ctl("secret inspect last").context("the last write before the power cut was lost")?;
    Ok(())
}
