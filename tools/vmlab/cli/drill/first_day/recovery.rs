//! The worst day: all servers are destroyed, and one command brings the site back from its backups.

use std::fs;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use cluster_tests::data::{ProcessGroupGuard, SftpServer};
use serde_json::Value;
use xtask::cargo;

use super::{FirstDay, VOLUME, health, print_progress, provision, wait_for_current_copy};

impl FirstDay<'_> {
    pub(super) fn recover_from_backup(&mut self) -> Result<()> {
        let (lab, files) = (self.drill.lab, tempfile::tempdir().context("creating a directory")?);
        let path = |name: &str| files.path().join(name).display().to_string();
        let (drill, sftp) = (&self.drill, self.start_backup_target(files.path())?);
        fs::write(path("key"), drill.ctl("cluster backup-key")?)?;
        drill.ctl(&format!("user create anna {} --role viewer", path("anna.json")))?;
        drill.ctl(&format!("volume backup --quiet {VOLUME}"))?;
        let volume_ms = drill.ctl_json(&format!("volume inspect {VOLUME}"))?["parts"][0]["backup"]
            ["last"]["at_ms"]
            .as_u64();
        drill.retry("the backups of the state and of both images", || {
            let state_ms = drill.ctl_json("cluster info")?["data"]["state_backup_at_ms"].as_u64();
            let images = fs::read_dir(sftp.dir.join("images/snapshots"))?.count();
            ensure!(state_ms > volume_ms && images == 2, "{state_ms:?}, {images} images");
            Ok(())
        })?;
        print_progress(self.started, "everything is backed up");

        provision::for_each_parallel(lab.machines(), |server| Ok(lab.replace(&server.name())?))?;
        let lost_at = Instant::now();
        let (key, credentials) = (path("key"), path("credentials"));
        let init = ["cluster", "init", "--from-backup", &sftp.target, "--key", &key];
        let init = [&init[..], &["--credentials", &credentials, "--ssh"]].concat();
        self.run_with_servers(&init, lab.machines())?;
        lab.machines().iter().try_for_each(|server| self.sign_and_read(server))?;
        print_progress(lost_at, "the site is back with its entries, through every server");

        // A repeated command must keep the new entries.
        self.run_with_servers(&init, lab.machines())?;
        self.sign_and_read(&lab.machines()[0])?;
        let drill = &self.drill;
        wait_for_current_copy(drill, VOLUME)?;
        self.check_placement_waited()?;
        self.check_viewer(&path("anna.json"))?;
        health::check(drill)
    }

    /// Checks that the recovered cluster created its tasks only after all workers had joined, so that each worker was a
    /// candidate. The two tasks may still share a node, because a task that waits for a restore has none yet.
    fn check_placement_waited(&self) -> Result<()> {
        let created_at_ms = |row: &Value| {
            row["created_at_ms"].as_u64().with_context(|| format!("{row} has no creation time"))
        };
        let nodes = self.drill.ctl_list("node ls")?;
        for service in ["guestbook_web", "guestbook_db"] {
            let tasks = self.drill.running_task_rows(service)?;
            let task = tasks.first().with_context(|| format!("{service} has no running task"))?;
            for node in &nodes {
                ensure!(
                    created_at_ms(node)? <= created_at_ms(task)?,
                    "{task} was created before {node} joined"
                );
            }
        }
        Ok(())
    }

    /// Makes an SFTP server on this computer the cluster's backup target, and writes the file `credentials` into `dir`.
    pub(super) fn start_backup_target(&self, dir: &Path) -> Result<SftpServer> {
        let (drill, lab, credentials) = (&self.drill, self.drill.lab, dir.join("credentials"));
        let sftp = SftpServer::start_with(&dir.join("sftp"), |args| {
            let server = ProcessGroupGuard::spawn(
                lab.command(Path::new("unshare")).arg("--mount").args(args),
            );
            (server.expect("the SFTP server starts"), lab.host_address().into())
        });
        fs::write(&credentials, &sftp.credentials)?;
        drill.ctl(&format!("secret create backup-keys {}", credentials.display()))?;
        drill.ctl(&format!(
            "cluster update --backup-to {} --backup-credentials backup-keys",
            sftp.target
        ))?;
        Ok(sftp)
    }

    /// Checks that the limited user still has access, and is still limited.
    fn check_viewer(&self, context_file: &str) -> Result<()> {
        let host = format!("root@{}", self.drill.lab.machines()[0].name());
        let import = ["context", "import", "--name", "anna", "--ssh", &host, context_file];
        cargo::run(provision::ctl(self.drill.lab).args(import))?;
        self.drill.ctl("context use cluster")?;
        self.drill.ctl("--context anna service ls")?;
        let removed = self.drill.ctl("--context anna service rm guestbook_web");
        ensure!(removed.is_err(), "a viewer has removed a service");
        Ok(())
    }
}
