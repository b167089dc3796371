//! The layout of the worker's data directory. This module only builds paths.
//!
//! | path | contents |
//! | --- | --- |
//! | `LOCK` | locked by the process that uses the directory |
//! | `worker.sock` | the socket through which `cluster-worker image …` reaches the running worker |
//! | `identity.json` | key, certificate, CA |
//! | `joining.pem` | the private key of a join that has not succeeded yet |
//! | `member.json` | node name, boot counter, known managers |
//! | `duplicate` | exists if another server runs as this node, and has that server's address |
//! | `copied-<number>/` | the earlier contents of such a directory, after its server has joined as a new node |
//! | `reserve` | empty space, which is deleted when the disk is full |
//! | `wireguard.json` | private key for encrypted networks |
//! | `assignments` | the tasks assigned to this node |
//! | `panics.log` | one line for each panic of the worker, its companion processes and its shims |
//! | `runtimes.json` | the results of the latest tests of the runtimes, for `clusterctl doctor` |
//! | `contact` | time of the last contact with a manager |
//! | `endpoints` | the endpoints last applied to the load balancers |
//! | `ingress.json` | routes, with their certificates and private keys |
//! | `scraping.json` | hashes of the metrics tokens |
//! | `ingress/` | root directory of the ingress process: two sockets and its access log |
//! | `images/` | the image store |
//! | `containers/` | the runtime's container state, including logs |
//! | `tasks/<id>/` | a task's progress, and generated files such as its `/etc/hosts` |
//! | `parts/<volume>/<part>-<epoch>/` | copies of volume parts, removed only when the managers request it |
//! | `backups/` | restic's cache, test restores, and the progress of restores |
//! | `log-targets/<target>/` | log forwarding positions, and unsent logs of removed containers |
//! | `mounts/<task>/<volume>/` | external volumes, and separately mounted subdirectories of volumes |
//! | `mounts/shared/<volume>/` | in-memory volumes, for as long as a container uses them |
//! | `volumes/<name>/` | volumes created by earlier releases; never removed by the worker |

use std::path::{Path, PathBuf};

use cluster_model::TaskId;
use cluster_volume::dirs::VolumeDirs;

#[derive(Clone, Debug)]
pub struct DataDir {
    root: PathBuf,
    /// The memory-backed runtime directory, which keeps task secrets off the disk.
    run_dir: PathBuf,
}

impl DataDir {
    /// `root` must be absolute, because mounts must not depend on the working directory.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        let root = root.into();
        Self { run_dir: root.join("memory"), root }
    }

    /// Sets the runtime directory, which is memory-backed and does not survive a reboot.
    pub fn with_run_dir(self, run_dir: impl Into<PathBuf>) -> Self {
        Self { run_dir: run_dir.into(), ..self }
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn run_dir(&self) -> &Path {
        &self.run_dir
    }

    pub fn socket(&self) -> PathBuf {
        self.root.join("worker.sock")
    }

    pub fn member_file(&self) -> PathBuf {
        self.root.join("member.json")
    }

    /// Path of the id of this boot of the host.
    pub fn instance_file(&self) -> PathBuf {
        self.run_dir.join("instance")
    }

    pub fn duplicate_marker(&self) -> PathBuf {
        self.root.join("duplicate")
    }

    /// Path of the private key for a pending join, which is kept until the join succeeds.
    pub fn join_key_file(&self) -> PathBuf {
        self.root.join("joining.pem")
    }

    pub fn wireguard_key_file(&self) -> PathBuf {
        self.root.join("wireguard.json")
    }

    pub fn assignments_file(&self) -> PathBuf {
        self.root.join("assignments")
    }

    pub fn last_contact_file(&self) -> PathBuf {
        self.root.join("contact")
    }

    pub fn endpoints_file(&self) -> PathBuf {
        self.root.join("endpoints")
    }

    pub fn routes_file(&self) -> PathBuf {
        self.root.join("ingress.json")
    }

    pub fn metrics_tokens_file(&self) -> PathBuf {
        self.root.join("scraping.json")
    }

    pub fn ingress_dir(&self) -> PathBuf {
        self.root.join("ingress")
    }

    pub fn images_dir(&self) -> PathBuf {
        self.root.join("images")
    }

    pub fn containers_dir(&self) -> PathBuf {
        self.root.join("containers")
    }

    /// Directory with the files that a task's container has written outside of volumes.
    pub fn writable_layer_dir(&self, task: TaskId) -> PathBuf {
        self.containers_dir().join(task.to_string()).join("up")
    }

    /// Directory with the volumes that the image of a task declares, and that its service does not mount.
    pub fn image_volumes_dir(&self, task: TaskId) -> PathBuf {
        self.containers_dir().join(task.to_string()).join("vol")
    }

    pub fn reserve_file(&self) -> PathBuf {
        self.root.join("reserve")
    }

    pub fn tasks_dir(&self) -> PathBuf {
        self.root.join("tasks")
    }

    pub fn task_dir(&self, task: TaskId) -> PathBuf {
        self.tasks_dir().join(task.to_string())
    }

    /// Directory with a task's secrets and configs, until its container exits.
    pub fn task_files_dir(&self, task: TaskId) -> PathBuf {
        self.task_files_root().join(task.to_string())
    }

    pub fn task_files_root(&self) -> PathBuf {
        self.run_dir.join("files")
    }

    /// Directory with a task's Docker socket, until its container exits.
    pub fn docker_socket_dir(&self, task: TaskId) -> PathBuf {
        self.run_dir.join("docker").join(task.to_string())
    }

    /// Path of the marker file that exists if the task's container was stopped by a host shutdown.
    pub fn halted_marker(&self, task: &str) -> PathBuf {
        self.tasks_dir().join(task).join("halted")
    }

    pub fn volumes(&self) -> VolumeDirs {
        VolumeDirs::new(&self.root, &self.run_dir)
    }

    pub fn log_targets_dir(&self) -> PathBuf {
        self.root.join("log-targets")
    }
}
