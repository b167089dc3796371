//! One worker with some images, and what a user does there.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use cluster_lab::Place;
use cluster_tests::{Cluster, Ran, Task, install, until};

/// Java and databases take their time on a machine that is busy.
pub const PATIENCE: Duration = Duration::from_secs(60);
/// In memory, since the images have more files than some disks remove in a minute.
pub const DISK: u64 = 6 << 30;
/// Where a container reaches every published port: its own gateway.
pub const GATEWAY: &str = "10.88.0.1";

pub struct Machine {
    pub cluster: Cluster,
    pub address: IpAddr,
}

impl Machine {
    /// Starts a manager and a worker, and loads the images.
    pub fn with(name: &str, images: &[&str]) -> Self {
        Self::several(name, 1, images)
    }

    /// The same with further workers beside the first.
    pub fn several(name: &str, workers: usize, images: &[&str]) -> Self {
        let cluster = Cluster::bare(name, 1, workers, |options| options.disk = Some(DISK));
        for image in images {
            cluster.lab().load_image(&archive(image)).expect("the image loads");
        }
        let address = cluster.address("worker-1");
        Self { cluster, address }
    }

    /// `service create --name NAME …`; returns when the service has converged.
    pub fn create(&self, name: &str, line: &[&str]) {
        self.cluster.good(&[&["service", "create", "--name", name], line].concat());
    }

    /// A file of the machine, for a mount.
    pub fn file(&self, name: &str, text: &str) -> PathBuf {
        let path = self.cluster.lab().folder().join(name);
        std::fs::write(&path, text).expect("a file");
        path
    }

    /// What curl gets as the client; an HTTP error is an error.
    pub fn curl(&self, port: u16, line: &[&str], path: &str) -> Result<String, String> {
        let url = format!("http://{}:{port}{path}", self.address);
        let always = ["curl", "--silent", "--show-error", "--fail", "--max-time", "10"];
        self.client(&[&always, line, &[url.as_str()]].concat())
    }

    /// Runs a program of a task's image as the client, as people do who have only the image: a database
    /// comes with its own client.
    pub fn tool(&self, service: &str, line: &[&str]) -> Result<String, String> {
        let task = self.running(service)?;
        let root = format!("/proc/{}/root", self.pid(&task)?);
        self.client(&[&["chroot", root.as_str()], line].concat())
    }

    /// What a program of this machine prints as the client.
    pub fn client(&self, line: &[&str]) -> Result<String, String> {
        let output = self.cluster.lab().exec_output(Place::Client, line);
        let ran: Ran = output.map_err(|error| error.to_string())?.into();
        if ran.code == 0 { Ok(ran.stdout) } else { Err(format!("{line:?}: {ran:?}")) }
    }

    fn running(&self, service: &str) -> Result<Task, String> {
        let running = self.cluster.running(service);
        running.into_iter().next().ok_or_else(|| format!("no task of {service} runs"))
    }

    /// The task's process 1.
    fn pid(&self, task: &Task) -> Result<i32, String> {
        let processes =
            self.cluster.lab().processes(&task.node).map_err(|error| error.to_string())?;
        let mut own = processes.iter().filter(|process| process.cgroup.contains(&task.id));
        own.next().map(|process| process.pid).ok_or_else(|| format!("{} has no process", task.id))
    }

    /// Waits until `holds` says yes; its complaint is told otherwise.
    pub fn wait(&self, what: &str, holds: impl Fn() -> Result<(), String>) {
        until(what, PATIENCE, || {
            holds().map_err(|error| format!("{error}\n{}", self.cluster.story()))
        });
    }

    /// What all operators do to a service, one after the other; `holds` must hold each time again.
    /// `farewell` is what the program says when its stop signal arrives.
    pub fn operate(&self, service: &str, farewell: &str, holds: impl Fn() -> Result<(), String>) {
        let cluster = &self.cluster;
        self.wait(&format!("{service} serves"), &holds);
        self.restart(service, farewell);
        self.wait(&format!("{service} serves after a restart"), &holds);
        self.kill(service);
        self.wait(&format!("{service} serves after kill -9"), &holds);
        cluster.good(&["service", "update", "--env-add", "ROUND=2", service]);
        self.wait(&format!("{service} serves after an update"), &holds);
        cluster.good(&["service", "scale", &format!("{service}=0")]);
        self.wait(&format!("{service} stopped"), || match self.running(service) {
            Ok(task) => Err(format!("{task:?}")),
            Err(_) => Ok(()),
        });
        cluster.good(&["service", "scale", &format!("{service}=1")]);
        self.wait(&format!("{service} serves after a stop"), &holds);
    }

    /// Replaces the tasks: the program must hear its own signal and end by itself.
    pub fn restart(&self, service: &str, farewell: &str) {
        let old = self.running(service).expect("a task");
        self.cluster.good(&["service", "restart", service]);
        let find = || self.cluster.tasks(service).into_iter().find(|task| task.id == old.id);
        self.wait(&format!("the old task of {service} ended"), || match find() {
            Some(task) if task.observed != "running" => Ok(()),
            other => Err(format!("{other:?}")),
        });
        // What the kernel leaves when the grace period is over.
        let code = find().and_then(|task| task.exit_code);
        assert_ne!(code, Some(137), "{service} did not end by itself");
        self.wait(&format!("{service} says `{farewell}`"), || {
            // What a program says as errors comes as such.
            let said = self.cluster.ctl(&["service", "logs", &old.id]);
            has(&[said.stdout, said.stderr].concat(), farewell)
        });
    }

    /// Kills a task's process 1 and waits for its successor.
    pub fn kill(&self, service: &str) {
        let task = self.running(service).expect("a task");
        let pid = self.pid(&task).expect("a process").to_string();
        let killed = std::process::Command::new("kill").args(["-9", &pid]).status();
        assert!(killed.expect("kill starts").success());
        self.wait(&format!("a new task of {service}"), || match self.running(service)? {
            new if new.id == task.id => Err(format!("{} still runs", task.id)),
            _ => Ok(()),
        });
    }
}

/// Says so when what came is not what is there.
pub fn same(found: &str, expected: &str) -> Result<(), String> {
    if found.trim() == expected { Ok(()) } else { Err(format!("{found:?} is not {expected:?}")) }
}

/// Says so when a text lacks something.
pub fn has(found: &str, part: &str) -> Result<(), String> {
    if found.contains(part) { Ok(()) } else { Err(format!("{found:?} has no {part:?}")) }
}

pub fn archive(image: &str) -> PathBuf {
    let target = install::bin_dir();
    let path = target.parent().expect("the target folder").join(format!("images/{image}.tar"));
    let shown = path.display();
    assert!(path.exists(), "{shown} is missing; make it with `cargo xtask images {image}`");
    path
}
