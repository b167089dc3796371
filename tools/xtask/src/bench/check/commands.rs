//! Counts the instructions of `clusterctl`, which talks to a real manager on the loopback interface.

use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::{Counts, cachegrind, instructions};
use crate::bench::lists::{DEPLOY, LISTS, write_stack};

struct Manager(Child);

impl Drop for Manager {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub fn count(bin_dir: &Path, services: u64) -> Result<Counts> {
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
    let _manager = Manager(manager.spawn().context("starting a manager")?);
    let with_words = |mut command: Command, words: &str| {
        command.args(words.split(' ')).arg("--context-file").arg(data.join("admin.json"));
        command.arg("--timeout=5m").current_dir(directory.path());
        command
    };
    let is_ready = (0..600).any(|_| {
        std::thread::sleep(Duration::from_millis(100));
        with_words(Command::new(&ctl), "network inspect default")
            .output()
            .is_ok_and(|it| it.status.success())
    });
    ensure!(is_ready, "the manager did not start");
    let cases =
        [("stack deploy", DEPLOY), ("stack deploy again", DEPLOY), ("stack diff", "stack diff")];
    let cases = cases
        .into_iter()
        .chain(LISTS.map(|list| (list, list)))
        .chain([("stack rm", "stack rm many")]);
    cases
        .map(|(case, words)| {
            Ok((case.to_owned(), instructions(&mut with_words(cachegrind(&ctl), words), case)?))
        })
        .collect()
}
