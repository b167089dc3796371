//! The first day on servers with the defaults of Ubuntu, which the lab cannot install itself.

use std::fs;

use anyhow::{Context, Result, ensure};
use cluster_vmlab::GuestRelease;
use xtask::buildah::write_script;
use xtask::cargo;

use super::super::super::{apt, provision};
use super::super::cluster::ensure_same_tasks;
use super::super::{health, print_progress};
use super::{FirstDay, VOLUME, wait_for_current_copy};

const PACKAGES: &str = "needrestart netplan.io rust-coreutils sudo sudo-rs systemd-resolved ufw";
/// The commands of docs/reference/servers.md.
const OPEN_PORTS: &str = "ufw allow 80,443,7100,7101/tcp && ufw allow 7102:7103/udp && ufw allow in on cluster0 \
    && ufw allow in on cluster-out";
/// An update has replaced the C library, so needrestart finds that every service uses an outdated file.
const SYSTEM_UPDATE: &str = "libc=/usr/lib/x86_64-linux-gnu/libc.so.6; cp $libc $libc.new; mv $libc.new $libc; \
    needrestart; netplan apply; systemctl restart systemd-resolved";

impl FirstDay<'_> {
    pub(super) fn run_with_ubuntu_defaults(&mut self) -> Result<()> {
        let (lab, servers) = (self.drill.lab, self.drill.lab.machines());
        ensure!(
            lab.system().release == GuestRelease::Debian13,
            "this scenario needs the packages of Debian 13"
        );
        provision::for_each_parallel(servers, |server| {
            apt::run(lab, server, GuestRelease::Debian13, &format!("install {PACKAGES}"))?;
            let script = format!("sh -s {} {}", server.address(), lab.host_address());
            lab.script_with_input(&server.name(), &script, include_bytes!("ubuntu.sh"))?;
            self.drill.shell(&server.name(), OPEN_PORTS).map(drop)
        })?;
        print_progress(self.started, "the servers have Ubuntu's defaults");

        // Most users' configuration shares no connections, so each login counts against ufw's limit.
        let ssh = cluster_test_programs::require("ssh");
        let config = lab.ssh_config().with_extension("unshared");
        let shared = fs::read_to_string(lab.ssh_config())?;
        let lines = shared.split_inclusive('\n').filter(|line| !line.trim().starts_with("Control"));
        fs::write(&config, lines.collect::<String>())?;
        let script = format!("exec '{ssh}' -F '{}' \"$@\"", config.display());
        write_script(&provision::client_bin_dir(lab).join("ssh"), &script)?;
        let mut init = provision::ctl(lab);
        init.args(["cluster", "init", "--ssh"])
            .args(servers.iter().map(|server| format!("ubuntu@{}", server.name())));
        cargo::run(init.arg("--packages").arg(self.package_dir))?;
        self.deploy()?;
        servers.iter().try_for_each(|server| self.sign_and_read(server))?;
        print_progress(self.started, "the guest book answers over HTTPS");

        let home = self.drill.home(VOLUME)?;
        let profile =
            self.drill.shell(&home, "cat /proc/$(pgrep --oldest --exact postgres)/attr/current")?;
        ensure!(profile == "cluster-container (enforce)", "the database has the profile {profile}");
        wait_for_current_copy(&self.drill, VOLUME)?;
        let running = |day: &Self| {
            Ok::<_, anyhow::Error>(
                [
                    day.drill.running_task_ids("guestbook_web")?,
                    day.drill.running_task_ids("guestbook_db")?,
                ]
                .concat(),
            )
        };
        let tasks = running(self)?;
        for server in servers {
            self.drill.shell(&server.name(), SYSTEM_UPDATE).context("updating the system")?;
            self.wait_for_all_nodes()?;
        }
        servers.iter().try_for_each(|server| self.sign_and_read(server))?;
        ensure_same_tasks(&tasks, &running(self)?, "the system update")?;
        print_progress(self.started, "needrestart and netplan have replaced no task");

        // ufw drops all packets during a part of its reload. Under emulation that takes about 15 s, after which a task
        // with a second copy has to stop. Tasks may therefore be replaced here, but the site must work afterwards.
        for server in servers {
            self.drill.shell(&server.name(), "ufw reload").context("reloading the firewall")?;
            self.wait_for_all_nodes()?;
        }
        servers.iter().try_for_each(|server| self.sign_and_read(server))?;
        print_progress(self.started, "the guest book answers after a reload of ufw");
        health::doctor(&self.drill)?;
        health::check(&self.drill)
    }
}
