//! The recorded lab directory of a release. It has one manager, one or two workers, containers that were running at a
//! power cut, and containers that had exited. A second, locked copy of the manager's data directory is recorded too.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};

use cluster_identity::{ClusterCa, Context, DEFAULT_VALIDITY, Identity, SecretPem, now_unix};
use cluster_tests::{Cluster, install, released};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The name of the lab. It is fixed, because the containers' recorded settings contain absolute paths.
pub const LAB: &str = "kept";
pub const MANAGER: &str = "manager-1";
pub const WORKER: &str = "worker-1";
/// The service that uses the features that were added after 0.1.0.
pub const NEWER_SERVICE: &str = "newer";
/// From 0.3.0 on: a service with a route, and its volume with a second copy and a backup.
pub const LEDGER: &str = "ledger";
/// From 0.3.0 on: the worker that holds the second copy and runs no task.
pub const SECOND_WORKER: &str = "worker-2";

/// Returns the directories of the volume `data` in a worker's data directory: a single one in 0.1.0, and one per slot
/// since volumes became objects.
pub fn volume_dirs(data: &Path) -> Vec<PathBuf> {
    let plain = data.join("volumes/data");
    if plain.is_dir() {
        return vec![plain];
    }
    let entries = |dir: &Path| {
        let listing = fs::read_dir(dir).expect("a directory of volumes");
        listing.map(|entry| entry.expect("an entry").path()).collect::<Vec<_>>()
    };
    let volumes = entries(&data.join("parts")).into_iter().filter(|volume| {
        volume.file_name().is_some_and(|name| name.to_string_lossy().starts_with("data-"))
    });
    volumes.flat_map(|volume| entries(&volume)).collect()
}

/// Returns the directory in which the lab's nodes look for their binaries.
pub fn lab_bin_dir() -> PathBuf {
    install::lab_base().join("programs")
}

/// The output that the release's own binaries printed for the recorded directories.
#[derive(Serialize, Deserialize)]
pub struct RecordedOutput {
    /// The output of `clusterctl … --output json`, by command.
    pub answers: BTreeMap<String, Value>,
    /// The log index and state hash of the unlocked data directory. See [`index_and_hash`].
    pub open: String,
    pub locked: String,
    pub unlock_key: String,
}

/// The directory with the fixtures of one release.
pub struct ReleaseFixtures(PathBuf);

impl ReleaseFixtures {
    pub fn named(version: &str) -> Self {
        Self(Path::new(env!("CARGO_MANIFEST_DIR")).join("promises").join(version))
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Returns the path of the file that `clusterctl cluster snapshot save` wrote.
    pub fn snapshot_path(&self) -> String {
        self.file("cluster.snapshot").display().to_string()
    }

    pub fn recorded_output(&self) -> RecordedOutput {
        let text = fs::read(self.file("said.json")).expect("the recorded output");
        serde_json::from_slice(&text).expect("JSON")
    }

    /// Unpacks the lab and links it to the current binaries. Its nodes are powered off.
    pub fn unpack(&self, locked: bool) -> Cluster {
        self.unpack_at(locked, 0)
    }

    /// Like [`ReleaseFixtures::unpack`], with the clocks of all nodes shifted.
    pub fn unpack_at(&self, locked: bool, offset_s: i64) -> Cluster {
        let base = install::lab_base();
        let cluster = Cluster::adopt(LAB, || {
            released::link_binaries(&lab_bin_dir(), &released::DAEMONS, &install::bin_dir());
            released::link_binaries(&lab_bin_dir(), &["clusterctl"], &install::bin_dir());
            released::unpack(&self.file("lab.tar.gz"), base);
            if locked {
                let manager = base.join(LAB).join(MANAGER);
                fs::remove_dir_all(manager.join("data"))
                    .expect("the unlocked directory is removed");
                released::unpack(&self.file("locked.tar.gz"), &manager);
            }
            shift_clocks(&base.join(LAB).join("lab.json"), offset_s);
        });
        self.renew_certificates(&cluster, locked, now_unix().saturating_add_signed(offset_s));
        cluster
    }

    /// Reissues the certificates. They last three months, but the fixtures must work for the CA's lifetime of 20 years.
    /// The manager always gets an expired certificate, so that it has to renew it itself.
    fn renew_certificates(&self, cluster: &Cluster, locked: bool, now: u64) {
        let ca = self.ca();
        let lab = cluster.lab();
        let expired_from = now - 2 * DEFAULT_VALIDITY.as_secs();
        let workers = [WORKER, SECOND_WORKER].map(|worker| lab.data_path(worker));
        for data in workers.iter().filter(|data| data.exists()) {
            reissue(
                &ca,
                &Identity::load_ignoring_expiry(data).expect("the worker's identity"),
                now,
            )
            .store(data)
            .expect("the worker's new identity");
        }
        if !locked {
            let data = lab.data_path(MANAGER);
            reissue(
                &ca,
                &Identity::load_ignoring_expiry(&data).expect("the manager's identity"),
                expired_from,
            )
            .store(&data)
            .expect("the manager's new identity");
            // From 0.3.0 on, the lab's manager is not root.
            let owner = fs::metadata(&data).expect("the manager's data directory");
            chown(Identity::path(&data), Some(owner.uid()), Some(owner.gid()))
                .expect("the owner is set");
        }
        for path in [lab.context_file(), lab.client_context_file()] {
            let context = Context::load(&path).expect("a context");
            let admin = reissue(&ca, &context.identity().expect("the context's identity"), now);
            Context::new(&context.name, context.managers, &admin)
                .and_then(|context| context.save(&path))
                .expect("the new context");
        }
    }

    fn ca(&self) -> ClusterCa {
        let file = fs::File::open(self.file("cluster.snapshot")).expect("the snapshot");
        let (_, state) = cluster_archive::read(file).expect("the snapshot is intact");
        let cluster = state.cluster().expect("a cluster");
        let key = SecretPem::new(cluster.ca_key.expose());
        ClusterCa::from_pem(&cluster.ca_certificate, &key).expect("the CA")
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

fn reissue(ca: &ClusterCa, identity: &Identity, valid_from: u64) -> Identity {
    ca.issue(&identity.subject(), valid_from, DEFAULT_VALIDITY).expect("a certificate")
}

/// Returns the log index and state hash that a dry run of `cluster-manager recover` reads from a data directory. The
/// dry run changes nothing and does not depend on the date.
pub fn index_and_hash(bin_dir: &Path, data: &Path, unlock_key: Option<&str>) -> String {
    let mut recover = std::process::Command::new(bin_dir.join("cluster-manager"));
    recover.args(["recover", "--from-data", "--data-dir"]).arg(data);
    let key = data.with_extension("unlock-key");
    if let Some(text) = unlock_key {
        fs::write(&key, text).expect("the file with the key");
        recover.arg("--unlock-key-file").arg(&key);
    }
    let output = recover.output().expect("cluster-manager runs");
    let text = String::from_utf8_lossy(&output.stdout);
    let word_after = |label: &str| {
        let rest = text.split_once(label).map(|(_, rest)| rest.trim_start());
        let word = rest.and_then(|rest| rest.split([',', ' ', '\n']).next());
        word.unwrap_or_else(|| panic!("`{label}` is not in the output: {output:?}")).to_owned()
    };
    format!("index {}, state {}", word_after("log index"), word_after("state hash"))
}
