//! Counts the instructions of `clusterctl` commands against a real manager on the loopback interface.

use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::{InstructionCounts, cachegrind, count_instructions};
use crate::lists::{DEPLOY_COMMAND, LIST_COMMANDS, write_stack};

struct ManagerProcess(Child);

impl Drop for ManagerProcess {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub fn count(bin_dir: &Path, services: u64) -> Result<InstructionCounts> {
    eprintln!("counting clusterctl with {services} services");
    let directory = tempfile::tempdir()?;
    let (data, ctl) = (directory.path().join("manager"), bin_dir.join("clusterctl"));
    write_stack(directory.path(), 0..services)?;
    let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
    let mut manager = Command::new(bin_dir.join("cluster-manager"));
    manager
        .args(["--bootstrap", "--listen", &address, "--data-dir"])
        .arg(&data)
        .stderr(Stdio::null());
    let _manager = ManagerProcess(manager.spawn().context("starting a manager")?);
    let with_args = |mut command: Command, args: &str| {
        command.args(args.split(' ')).arg("--context-file").arg(data.join("admin.json"));
        command.arg("--timeout=5m").current_dir(directory.path());
        command
    };
    let is_ready = (0..600).any(|_| {
        std::thread::sleep(Duration::from_millis(100));
        with_args(Command::new(&ctl), "network inspect default")
            .output()
            .is_ok_and(|output| output.status.success())
    });
    ensure!(is_ready, "the manager did not start");
    let cases = [
        ("stack deploy", DEPLOY_COMMAND),
        ("stack deploy again", DEPLOY_COMMAND),
        ("stack diff", "stack diff"),
    ];
    let cases = cases
        .into_iter()
        .chain(LIST_COMMANDS.map(|list| (list, list)))
        .chain([("stack rm", "stack rm many")]);
    cases
        .map(|(case, args)| {
            Ok((case.to_owned(), count_instructions(&mut with_args(cachegrind(&ctl), args), case)?))
        })
        .collect()
}
