//! Where things lie under the data folder, and nothing else:
//!
//! | path | what |
//! | --- | --- |
//! | `LOCK` | held by the one process that uses the folder |
//! | `worker.sock` | where `cluster-worker image …` reaches the running worker |
//! | `identity.json` | key, certificate, CA |
//! | `member.json` | name, count of starts, known managers |
//! | `wireguard.json` | private key for encrypted networks |
//! | `assignments` | what this node is to run |
//! | `panics.log` | one line for each panic of the worker, its companions and its shims |
//! | `contact` | the last contact with a manager |
//! | `endpoints` | what the balancers last followed |
//! | `ingress.json` | routes, and their certificates with keys |
//! | `scraping.json` | hashes of the tokens for metrics |
//! | `ingress/` | all that the ingress process sees: two sockets, and its access log |
//! | `images/` | the image store |
//! | `containers/` | what the runtime keeps of containers, their output included |
//! | `tasks/<id>/` | how far a task came, and its `/etc/hosts` and the like |
//! | `parts/<volume>/<part>-<epoch>/` | copies of volumes' parts, removed when the managers name them |
//! | `backups/` | restic's cache, trial restores, and how far restores came |
//! | `log-targets/<target>/` | how far each log was forwarded, and logs of removed containers that still wait |
//! | `mounts/<task>/<volume>/` | volumes that come from elsewhere, and folders of volumes that are mounted alone |
//! | `mounts/shared/<volume>/` | volumes in memory, for as long as a container has them |
//! | `volumes/<name>/` | volumes as earlier releases made them; never removed by the worker |

use std::path::{Path, PathBuf};

use cluster_model::TaskId;
use cluster_volume::dirs::VolumeDirs;

#[derive(Clone, Debug)]
pub struct DataDir {
    root: PathBuf,
    /// Where secrets of tasks are: not on a disk.
    memory: PathBuf,
}

impl DataDir {
    /// `root` must be absolute: mounts outlive the working folder.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        let root = root.into();
        Self { memory: root.join("memory"), root }
    }

    /// With a folder that is in memory and gone after a reboot.
    pub fn with_memory(self, memory: impl Into<PathBuf>) -> Self {
        Self { memory: memory.into(), ..self }
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn memory(&self) -> &Path {
        &self.memory
    }

    pub fn socket(&self) -> PathBuf {
        self.root.join("worker.sock")
    }

    pub fn member(&self) -> PathBuf {
        self.root.join("member.json")
    }

    /// The key that a join is asked for with, until it succeeds.
    pub fn joining(&self) -> PathBuf {
        self.root.join("joining.pem")
    }

    pub fn wireguard(&self) -> PathBuf {
        self.root.join("wireguard.json")
    }

    pub fn assignments(&self) -> PathBuf {
        self.root.join("assignments")
    }

    pub fn contact(&self) -> PathBuf {
        self.root.join("contact")
    }

    pub fn endpoints(&self) -> PathBuf {
        self.root.join("endpoints")
    }

    pub fn routes(&self) -> PathBuf {
        self.root.join("ingress.json")
    }

    pub fn scraping(&self) -> PathBuf {
        self.root.join("scraping.json")
    }

    pub fn ingress(&self) -> PathBuf {
        self.root.join("ingress")
    }

    pub fn images(&self) -> PathBuf {
        self.root.join("images")
    }

    pub fn containers(&self) -> PathBuf {
        self.root.join("containers")
    }

    pub fn tasks(&self) -> PathBuf {
        self.root.join("tasks")
    }

    pub fn task(&self, task: TaskId) -> PathBuf {
        self.tasks().join(task.to_string())
    }

    /// Secrets and configs of a task whose container has not ended.
    pub fn task_files(&self, task: TaskId) -> PathBuf {
        self.all_task_files().join(task.to_string())
    }

    pub fn all_task_files(&self) -> PathBuf {
        self.memory.join("files")
    }

    /// Holds the Docker socket of a task whose container has not ended.
    pub fn docker_sockets(&self, task: TaskId) -> PathBuf {
        self.memory.join("docker").join(task.to_string())
    }

    /// Is there when the task's container was stopped because the machine shut down.
    pub fn halted(&self, task: &str) -> PathBuf {
        self.tasks().join(task).join("halted")
    }

    pub fn volumes(&self) -> VolumeDirs {
        VolumeDirs::new(&self.root, &self.memory)
    }

    pub fn log_targets(&self) -> PathBuf {
        self.root.join("log-targets")
    }
}
