//! A server dies and is replaced, another gets its system updates, and a third is removed while it runs.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};

use super::{FirstDay, VOLUME, print_progress, wait_for_current_copy};

/// Makes a local repository the only source. It offers an update that asks for a reboot, and a newer `cluster-worker`.
const OFFER_UPDATES: &str = r#"
mkdir -p /srv/updates; cd /srv/updates
pack() {
    mkdir -p root/DEBIAN
    printf 'Package: %s\nVersion: %s\nArchitecture: all\nMaintainer: none\nDescription: none\n' $1 $2 >root/DEBIAN/control
    printf '#!/bin/sh\n%s\n' "$3" >root/DEBIAN/postinst; chmod 755 root/DEBIAN/postinst
    dpkg-deb --build root $1_$2.deb >/dev/null
    { cat root/DEBIAN/control; echo "Filename: ./$1_$2.deb"; echo "Size: $(stat -c %s $1_$2.deb)"
      echo "SHA256: $(sha256sum <$1_$2.deb | cut -c -64)"; echo; } >>Packages
}
pack sample 1 true; pack sample 2 'touch /run/reboot-required'; pack cluster-worker 99 true
dpkg --install sample_1.deb
rm -f /etc/apt/sources.list.d/*; echo 'deb [trusted=yes] file:/srv/updates ./' >/etc/apt/sources.list
"#;

impl FirstDay<'_> {
    pub(super) fn retire_servers(&mut self) -> Result<()> {
        let lab = self.drill.lab;
        let (new, initial) = lab.machines().split_last().context("the lab has no machines")?;
        wait_for_current_copy(&self.drill, VOLUME)?;
        let dead = self.drill.home(VOLUME)?;
        let files = tempfile::tempdir().context("creating a directory")?;
        let sftp = self.start_backup_target(files.path())?;
        self.create_uncopied_volumes(&dead)?;
        self.wait_for_spare_images(lab.machine(&dead)?, initial)?;
        lab.power_off(&dead)?;
        let survivors: Vec<_> = initial.iter().filter(|server| server.name() != dead).collect();
        self.sign_and_read(survivors[0])?;
        let packages = self.package_dir.display();
        let command = format!("node replace {dead} root@{} --packages {packages}", new.name());
        let refusal = self
            .drill
            .ctl(&format!("{command} --yes"))
            .err()
            .context("data was given up without --force")?;
        println!("    {refusal:#}");
        self.run_with_kills(&format!("{command} --force"))?;
        self.check_uncopied_volumes()?;
        self.drill.ctl("cluster update --backup-to off")?;
        drop(sftp);
        self.sign_and_read(new)?;
        self.check_members(&[survivors[0].name(), survivors[1].name(), new.name()])?;
        print_progress(self.started, &format!("the dead server {dead} is replaced"));

        self.install_system_updates(&new.name())?;
        print_progress(self.started, &format!("{} has its system updates", new.name()));

        let removed = self.drill.home(VOLUME)?;
        self.under_writes(|| self.run_with_kills(&format!("node rm --ssh root@{removed}")))?;
        lab.shut_down(&removed)?;
        let remaining: Vec<_> =
            survivors.into_iter().chain([new]).filter(|server| server.name() != removed).collect();
        remaining.iter().try_for_each(|server| self.sign_and_read(server))?;
        self.check_members(&[remaining[0].name(), remaining[1].name()])?;
        wait_for_current_copy(&self.drill, VOLUME)?;
        self.check_no_maintenance()
    }

    /// Creates two services on `server`, whose volumes have no second copy. Only `saved` has a backup.
    fn create_uncopied_volumes(&self, server: &str) -> Result<()> {
        let drill = &self.drill;
        self.load_web_image()?;
        drill.ctl(&format!("node update --label-add disk=ssd {server}"))?;
        for name in ["saved", "unsaved"] {
            let options =
                format!("--constraint node.labels.disk==ssd --mount source={name},target=/data");
            drill.create_with_script(name, &options, "true")?;
            drill.exec(name, "echo kept >/data/file")?;
        }
        drill.ctl("volume backup --quiet saved").map(drop)
    }

    fn check_uncopied_volumes(&self) -> Result<()> {
        let drill = &self.drill;
        let text = drill.retry("the restored service", || drill.exec("saved", "cat /data/file"))?;
        ensure!(text == "kept", "the restored volume has {text:?}");
        let tasks = drill.running_task_rows("unsaved")?;
        ensure!(tasks.is_empty(), "a task runs on an empty volume: {tasks:?}");
        drill.ctl("service rm saved unsaved").map(drop)
    }

    fn install_system_updates(&self, server: &str) -> Result<()> {
        let drill = &self.drill;
        let worker_version = || drill.shell(server, "dpkg-query --show cluster-worker");
        let before = worker_version()?;
        drill.shell(server, OFFER_UPDATES)?;
        let command = format!("node reboot {server} --system-updates --if-needed");
        self.run_with_kills(&command)?;
        // The second run finds nothing to install, and must not reboot.
        drill.ctl(&format!("{command} --yes"))?;
        let result = drill
            .shell(server, "dpkg-query --show sample; journalctl --quiet --list-boots | wc -l")?;
        ensure!(result == "sample\t2\n2", "the package and the number of boots are {result:?}");
        ensure!(worker_version()? == before, "the system updates have replaced cluster-worker");
        Ok(())
    }

    /// Checks that exactly these servers are workers and voting managers.
    fn check_members(&self, servers: &[String]) -> Result<()> {
        let (nodes, info) = (self.drill.ctl_list("node ls")?, self.drill.ctl_json("cluster info")?);
        let managers = info["managers"].as_array().into_iter().flatten();
        let voters = managers.filter(|manager| manager["voter"] == true).count();
        let names: BTreeSet<&str> = nodes.iter().filter_map(|node| node["name"].as_str()).collect();
        ensure!(
            names == servers.iter().map(String::as_str).collect()
                && (nodes.len(), voters) == (2 * servers.len(), servers.len()),
            "the cluster has {voters} voters and the nodes {nodes:?}"
        );
        Ok(())
    }
}
