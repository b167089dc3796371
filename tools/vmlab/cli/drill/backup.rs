//! Backups with restic, which the manager runs inside the sandbox of its systemd unit.

use std::fs;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use cluster_vmlab::VirtualMachine;

use super::super::provision;
use super::cluster::json_string;
use super::counter::{CounterService, NAME};
use super::{DrillContext, print_progress};

const SFTP_SERVER: &str = "manager-1";
/// A script that creates an account with an empty directory on the SFTP server, and prints its credentials.
const CREATE_ACCOUNT_SCRIPT: &str = r#"id drill >/dev/null 2>&1 || useradd drill
    rm -rf /home/drill; mkdir -p /home/drill/.ssh /home/drill/backups; cd /home/drill/.ssh
    ssh-keygen -q -t ed25519 -N '' -f key; mv key.pub authorized_keys; chown -R drill /home/drill
    echo "SSH_PRIVATE_KEY=$(base64 --wrap 0 key)"
    echo "SSH_HOST_KEY=$address $(cut -d ' ' -f 1,2 /etc/ssh/ssh_host_ed25519_key.pub)""#;

/// A directory that stands in for a network share mounted below /srv.
const SHARE_DIR: &str = "/srv/drill";
/// The unit setting that the manual recommends for such a share. The setting in the manager's error message begins with
/// the same text.
const RECOMMENDED_SETTING: &str = "ReadWritePaths=-/srv";
const DROP_IN: &str = "/etc/systemd/system/cluster-manager.service.d/drill.conf";

pub(super) fn backup_over_sftp(drill: &DrillContext<'_>) -> Result<()> {
    let started = Instant::now();
    let counter = CounterService::create(drill, "")?;
    let saved = counter.write()?;
    use_sftp_target(drill)?;
    drill.ctl(&format!("volume backup --quiet {NAME}/1"))?;
    print_progress(started, "the volume is backed up");

    let time = drill.shell(&counter.home()?, "date --utc +%FT%TZ")?;
    counter.write()?;
    drill.exec(NAME, "rm /data/random")?;
    drill.ctl(&format!("volume restore {} --yes --at {time} {NAME}/1", drill.wait_options()))?;
    let next = counter.write()?;
    ensure!(next == saved + 1, "the backup had {saved} writes, but the next one is number {next}");
    counter.verify_checksum()?;
    print_progress(started, "the volume is restored, and its data is intact");

    wait_for_state_backup(drill, SFTP_SERVER, "/home/drill/backups")?;
    print_progress(started, "the manager has stored its state over SFTP");
    Ok(())
}

/// Makes an empty directory on the first manager the cluster's backup target.
pub(super) fn use_sftp_target(drill: &DrillContext<'_>) -> Result<()> {
    let address = drill.lab.machine(SFTP_SERVER)?.address();
    let credentials = tempfile::NamedTempFile::new().context("creating a file")?;
    fs::write(
        &credentials,
        drill.shell(SFTP_SERVER, &format!("address={address}; {CREATE_ACCOUNT_SCRIPT}"))?,
    )
    .context("writing the credentials")?;
    provision::ctl_output(
        drill.lab,
        &["secret", "create", "sftp", &credentials.path().to_string_lossy()],
    )?;
    let target = format!("sftp:drill@{address}:/home/drill/backups");
    drill.ctl(&format!("cluster update --backup-to {target} --backup-credentials sftp"))?;
    Ok(())
}

pub(super) fn state_backup_to_directory(drill: &DrillContext<'_>) -> Result<()> {
    let started = Instant::now();
    // systemd gives the manager private instances of these directories, and deletes them when it stops.
    for private in ["/tmp/drill", "/var/tmp/drill"] {
        let accepted = drill.ctl(&format!("cluster update --backup-to {private}")).is_ok();
        ensure!(!accepted, "{private} was accepted as a backup target");
    }
    provision::for_each_parallel(&managers(drill), |manager| {
        drill.shell(&manager.name(), "ln -sfn /var/tmp /opt/drill").map(drop)
    })?;
    for (target, reason) in [("/opt/drill/b", "private /var/tmp"), ("/run/shm/b", "in memory")] {
        drill.ctl(&format!("cluster update --backup-to {target}"))?;
        drill.retry(&format!("a failed backup to {target}"), || {
            let error =
                json_string(&drill.ctl_json("cluster info")?["data"]["state_backup_error"])?;
            ensure!(error.contains(reason), "the error is {error:?}");
            Ok(())
        })?;
    }
    drill.ctl("cluster update --backup-to off")?;
    let create = format!("install -d -o cluster-manager {SHARE_DIR}");
    restart_managers(drill, &format!("rm -rf {DROP_IN} {SHARE_DIR}; {create}"))?;
    drill.ctl(&format!("cluster update --backup-to {SHARE_DIR}"))?;
    let error = drill.retry("a failed backup", || {
        let error = json_string(&drill.ctl_json("cluster info")?["data"]["state_backup_error"])?;
        ensure!(!error.is_empty(), "the sandbox does not keep the manager from writing");
        Ok(error)
    })?;
    ensure!(
        error.contains(RECOMMENDED_SETTING),
        "the error does not advise {RECOMMENDED_SETTING}: {error}"
    );
    drill.ctl("cluster update --backup-to off")?;
    print_progress(
        started,
        "the backup fails in the sandbox, and the error advises a path with a minus",
    );

    let install_drop_in = format!(
        "printf '[Service]\\n{RECOMMENDED_SETTING}\\n' | install -D -m 644 /dev/stdin {DROP_IN}"
    );
    restart_managers(drill, &format!("{install_drop_in}; rm -rf /srv"))?;
    restart_managers(drill, "mkdir /srv")?;
    print_progress(
        started,
        "with that line, the manager starts without /srv, and without the share",
    );

    provision::for_each_parallel(&managers(drill), |manager| {
        drill.shell(&manager.name(), &create).map(drop)
    })?;
    drill.ctl(&format!("cluster update --backup-to {SHARE_DIR}"))?;
    wait_for_state_backup(
        drill,
        &drill.retry("a leader", || super::power::current_leader(drill))?,
        SHARE_DIR,
    )?;
    print_progress(
        started,
        "the share has appeared, and the manager has stored its state without a restart",
    );
    Ok(())
}

fn managers(drill: &DrillContext<'_>) -> Vec<VirtualMachine> {
    provision::managers(drill.lab).cloned().collect()
}

/// Runs the script on each manager, and restarts the manager afterwards.
fn restart_managers(drill: &DrillContext<'_>, script: &str) -> Result<()> {
    let script = format!("{script}; systemctl daemon-reload; systemctl restart cluster-manager");
    for manager in managers(drill) {
        drill.shell(&manager.name(), &script)?;
        drill.wait_ready()?;
    }
    Ok(())
}

/// Waits until the cluster reports a backup of its state, and the target really has one.
fn wait_for_state_backup(drill: &DrillContext<'_>, machine: &str, directory: &str) -> Result<()> {
    drill.retry("a backup of the cluster's state", || {
        let data = drill.ctl_json("cluster info")?["data"].take();
        let stored = data["state_backup_at_ms"].as_u64().is_some_and(|at| at > 0);
        ensure!(stored && data["state_backup_error"] == "", "`cluster info` reports {data}");
        drill.shell(machine, &format!("ls {directory}/state/snapshots/*")).map(drop)
    })
}
