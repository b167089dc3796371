//! Backups with restic, which the manager runs inside the sandbox of its systemd unit.

use std::fs;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use cluster_vmlab::Machine;

use super::super::form;
use super::cluster::text;
use super::ledger::{Ledger, NAME};
use super::{Drill, report};

const SERVER: &str = "manager-1";
/// Creates an account with an empty directory on the server, and prints its credentials.
const ACCOUNT: &str = r#"id drill >/dev/null 2>&1 || useradd drill
    rm -rf /home/drill; mkdir -p /home/drill/.ssh /home/drill/backups; cd /home/drill/.ssh
    ssh-keygen -q -t ed25519 -N '' -f key; mv key.pub authorized_keys; chown -R drill /home/drill
    echo "SSH_PRIVATE_KEY=$(base64 --wrap 0 key)"
    echo "SSH_HOST_KEY=$address $(cut -d ' ' -f 1,2 /etc/ssh/ssh_host_ed25519_key.pub)""#;

/// Stands for a share that is mounted below /srv.
const SHARE: &str = "/srv/drill";
/// The manual advises this line for such a share, and the error of the manager begins its own so.
const ADVICE: &str = "ReadWritePaths=-/srv";
const DROP_IN: &str = "/etc/systemd/system/cluster-manager.service.d/drill.conf";

pub(super) fn sftp(drill: &Drill<'_>) -> Result<()> {
    let begin = Instant::now();
    let ledger = Ledger::create(drill, "")?;
    let saved = ledger.write()?;
    use_sftp_target(drill)?;
    drill.ctl(&format!("volume backup --quiet {NAME}/1"))?;
    report(begin, "the volume is backed up");

    let time = drill.shell(&ledger.home()?, "date --utc +%FT%TZ")?;
    ledger.write()?;
    drill.exec(NAME, "rm /data/random")?;
    drill.ctl(&format!("volume restore {} --yes --at {time} {NAME}/1", drill.wait_options()))?;
    let next = ledger.write()?;
    ensure!(next == saved + 1, "the backup had {saved} writes, but the next one is number {next}");
    ledger.verify()?;
    report(begin, "the volume is restored, and its data is intact");

    wait_for_state(drill, SERVER, "/home/drill/backups")?;
    report(begin, "the manager has stored its state over SFTP");
    Ok(())
}

/// Makes an empty directory on the first manager the cluster's backup target.
pub(super) fn use_sftp_target(drill: &Drill<'_>) -> Result<()> {
    let address = drill.lab.machine(SERVER)?.address();
    let credentials = tempfile::NamedTempFile::new().context("creating a file")?;
    fs::write(&credentials, drill.shell(SERVER, &format!("address={address}; {ACCOUNT}"))?)
        .context("writing the credentials")?;
    form::ctl_output(
        drill.lab,
        &["secret", "create", "sftp", &credentials.path().to_string_lossy()],
    )?;
    let target = format!("sftp:drill@{address}:/home/drill/backups");
    drill.ctl(&format!("cluster update --backup-to {target} --backup-credentials sftp"))?;
    Ok(())
}

pub(super) fn directory(drill: &Drill<'_>) -> Result<()> {
    let begin = Instant::now();
    // systemd gives the manager private versions of these, and deletes them when it stops.
    for private in ["/tmp/drill", "/var/tmp/drill"] {
        let accepted = drill.ctl(&format!("cluster update --backup-to {private}")).is_ok();
        ensure!(!accepted, "{private} was accepted as a backup target");
    }
    form::each(&managers(drill), |manager| {
        drill.shell(&manager.name(), "ln -sfn /var/tmp /opt/drill").map(drop)
    })?;
    for (target, reason) in [("/opt/drill/b", "private /var/tmp"), ("/run/shm/b", "in memory")] {
        drill.ctl(&format!("cluster update --backup-to {target}"))?;
        drill.retry(&format!("a failed backup to {target}"), || {
            let error = text(&drill.json("cluster info")?["data"]["state_backup_error"])?;
            ensure!(error.contains(reason), "the error is {error:?}");
            Ok(())
        })?;
    }
    drill.ctl("cluster update --backup-to off")?;
    let create = format!("install -d -o cluster-manager {SHARE}");
    restart_managers(drill, &format!("rm -rf {DROP_IN} {SHARE}; {create}"))?;
    drill.ctl(&format!("cluster update --backup-to {SHARE}"))?;
    let error = drill.retry("a failed backup", || {
        let error = text(&drill.json("cluster info")?["data"]["state_backup_error"])?;
        ensure!(!error.is_empty(), "the sandbox does not keep the manager from writing");
        Ok(error)
    })?;
    ensure!(error.contains(ADVICE), "the error does not advise {ADVICE}: {error}");
    drill.ctl("cluster update --backup-to off")?;
    report(begin, "the backup fails in the sandbox, and the error advises a path with a minus");

    let advised =
        format!("printf '[Service]\\n{ADVICE}\\n' | install -D -m 644 /dev/stdin {DROP_IN}");
    restart_managers(drill, &format!("{advised}; rm -rf /srv"))?;
    restart_managers(drill, "mkdir /srv")?;
    report(begin, "with that line, the manager starts without /srv, and without the share");

    form::each(&managers(drill), |manager| drill.shell(&manager.name(), &create).map(drop))?;
    drill.ctl(&format!("cluster update --backup-to {SHARE}"))?;
    wait_for_state(drill, &drill.retry("a leader", || super::power::leading(drill))?, SHARE)?;
    report(begin, "the share has appeared, and the manager has stored its state without a restart");
    Ok(())
}

fn managers(drill: &Drill<'_>) -> Vec<Machine> {
    form::managers(drill.lab).cloned().collect()
}

/// Runs the script on each manager, and restarts it.
fn restart_managers(drill: &Drill<'_>, script: &str) -> Result<()> {
    let script = format!("{script}; systemctl daemon-reload; systemctl restart cluster-manager");
    for manager in managers(drill) {
        drill.shell(&manager.name(), &script)?;
        drill.wait_ready()?;
    }
    Ok(())
}

/// Waits until the cluster reports a backup of its state, and the target really has one.
fn wait_for_state(drill: &Drill<'_>, machine: &str, directory: &str) -> Result<()> {
    drill.retry("a backup of the cluster's state", || {
        let data = drill.json("cluster info")?["data"].take();
        let stored = data["state_backup_at_ms"].as_u64().is_some_and(|at| at > 0);
        ensure!(stored && data["state_backup_error"] == "", "`cluster info` says {data}");
        drill.shell(machine, &format!("ls {directory}/state/snapshots/*")).map(drop)
    })
}
