//! The folder of a lab that a release wrote: one manager, one or two workers, containers that ran when the power
//! went, others that had ended. The manager's folder is there a second time, locked.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};

use cluster_identity::{Ca, Context, DEFAULT_VALIDITY, Identity, SecretPem, now_unix};
use cluster_tests::{Cluster, install, released};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The name of the lab: containers' settings hold their folders' full paths.
pub const LAB: &str = "kept";
pub const MANAGER: &str = "manager-1";
pub const WORKER: &str = "worker-1";
/// A service with what 0.1.0 did not have.
pub const NEWER: &str = "newer";
/// From 0.3.0 on: a service with a route, and its volume with a second copy and a backup.
pub const LEDGER: &str = "ledger";
/// From 0.3.0 on: holds the second copy and runs no task.
pub const SECOND_WORKER: &str = "worker-2";

/// The folders of volume `data` in a worker's data folder: one, or since volumes are objects one for each slot.
pub fn volume_folders(data: &Path) -> Vec<PathBuf> {
    let plain = data.join("volumes/data");
    if plain.is_dir() {
        return vec![plain];
    }
    let entries = |folder: &Path| {
        let found = fs::read_dir(folder).expect("a folder of volumes");
        found.map(|entry| entry.expect("an entry").path()).collect::<Vec<_>>()
    };
    let volumes = entries(&data.join("parts")).into_iter().filter(|volume| {
        volume.file_name().is_some_and(|name| name.to_string_lossy().starts_with("data-"))
    });
    volumes.flat_map(|volume| entries(&volume)).collect()
}

/// Where the lab's nodes look for their programs.
pub fn programs() -> PathBuf {
    install::lab_base().join("programs")
}

/// What the release's own programs said of its folders.
#[derive(Serialize, Deserialize)]
pub struct Said {
    /// Answers of `clusterctl … --output json`, by command.
    pub answers: BTreeMap<String, Value>,
    /// What a recovery would keep of the manager's folder, see [`standing`].
    pub open: String,
    pub locked: String,
    pub unlock_key: String,
}

/// What is kept of one release.
pub struct Release(PathBuf);

impl Release {
    pub fn named(version: &str) -> Self {
        Self(Path::new(env!("CARGO_MANIFEST_DIR")).join("promises").join(version))
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// What `clusterctl cluster snapshot save` wrote.
    pub fn snapshot(&self) -> String {
        self.file("cluster.snapshot").display().to_string()
    }

    pub fn said(&self) -> Said {
        let text = fs::read(self.file("said.json")).expect("what the release said");
        serde_json::from_slice(&text).expect("JSON")
    }

    /// Lays the lab's folder out for today's programs; its nodes are off.
    pub fn unpack(&self, locked: bool) -> Cluster {
        self.unpack_at(locked, 0)
    }

    /// Like [`Release::unpack`], with the date of all nodes shifted.
    pub fn unpack_at(&self, locked: bool, offset_s: i64) -> Cluster {
        let base = install::lab_base();
        let cluster = Cluster::started(LAB, || {
            released::link(&programs(), &released::DAEMONS, &install::bin_dir());
            released::link(&programs(), &["clusterctl"], &install::bin_dir());
            released::unpack(&self.file("lab.tar.gz"), base);
            if locked {
                let manager = base.join(LAB).join(MANAGER);
                fs::remove_dir_all(manager.join("data")).expect("the open folder goes away");
                released::unpack(&self.file("locked.tar.gz"), &manager);
            }
            shift_clocks(&base.join(LAB).join("lab.json"), offset_s);
        });
        self.renew_certificates(&cluster, locked, now_unix().saturating_add_signed(offset_s));
        cluster
    }

    /// Certificates last for three months; what is kept shall open for as long as the CA does, 20 years. The
    /// manager's own one has always ended: it signs the next one itself.
    fn renew_certificates(&self, cluster: &Cluster, locked: bool, now: u64) {
        let ca = self.ca();
        let lab = cluster.lab();
        let ended = now - 2 * DEFAULT_VALIDITY.as_secs();
        let workers = [WORKER, SECOND_WORKER].map(|worker| lab.data_path(worker));
        for data in workers.iter().filter(|data| data.exists()) {
            renewed(&ca, &Identity::load_any_age(data).expect("the worker's identity"), now)
                .store(data)
                .expect("the worker's new identity");
        }
        if !locked {
            let data = lab.data_path(MANAGER);
            renewed(&ca, &Identity::load_any_age(&data).expect("the manager's identity"), ended)
                .store(&data)
                .expect("the manager's new identity");
            // From 0.3.0 on, the lab's manager is not root.
            let owner = fs::metadata(&data).expect("the manager's folder");
            chown(Identity::path(&data), Some(owner.uid()), Some(owner.gid())).expect("its owner");
        }
        for path in [lab.context_file(), lab.client_context_file()] {
            let context = Context::load(&path).expect("a context");
            let admin = renewed(&ca, &context.identity().expect("its identity"), now);
            Context::new(&context.name, context.managers, &admin)
                .and_then(|context| context.save(&path))
                .expect("the new context");
        }
    }

    fn ca(&self) -> Ca {
        let file = fs::File::open(self.file("cluster.snapshot")).expect("the snapshot");
        let (_, state) = cluster_archive::read(file).expect("the snapshot is whole");
        let cluster = state.cluster().expect("a cluster");
        let key = SecretPem::new(cluster.ca_key.expose());
        Ca::from_pem(&cluster.ca_certificate, &key).expect("the CA")
    }
}

fn shift_clocks(lab_json: &Path, offset_s: i64) {
    let text = fs::read(lab_json).expect("lab.json");
    let mut lab: Value = serde_json::from_slice(&text).expect("JSON");
    for node in lab["nodes"].as_array_mut().expect("the lab's nodes") {
        node["clock_offset_ms"] = (offset_s * 1000).into();
    }
    fs::write(lab_json, lab.to_string()).expect("lab.json is written");
}

fn renewed(ca: &Ca, identity: &Identity, from: u64) -> Identity {
    ca.issue(&identity.subject(), from, DEFAULT_VALIDITY).expect("a certificate")
}

/// Log index and hash of the whole state, as `cluster-manager recover` reads them from a folder; it changes
/// nothing and looks at no date.
pub fn standing(programs: &Path, data: &Path, unlock_key: Option<&str>) -> String {
    let mut recover = std::process::Command::new(programs.join("cluster-manager"));
    recover.args(["recover", "--from-data", "--data-dir"]).arg(data);
    let key = data.with_extension("unlock-key");
    if let Some(text) = unlock_key {
        fs::write(&key, text).expect("the file with the key");
        recover.arg("--unlock-key-file").arg(&key);
    }
    let output = recover.output().expect("cluster-manager runs");
    let text = String::from_utf8_lossy(&output.stdout);
    let word_after = |words: &str| {
        let rest = text.split_once(words).map(|(_, rest)| rest.trim_start());
        let word = rest.and_then(|rest| rest.split([',', ' ', '\n']).next());
        word.unwrap_or_else(|| panic!("`{words}` is not said: {output:?}")).to_owned()
    };
    format!("index {}, state {}", word_after("log index"), word_after("state hash"))
}
