//! Bootstraps a cluster: creates its CA, its join tokens, the first manager's certificate and the first context file.
//!
//! The CA and the tokens are written to one file before anything else happens, so that the bootstrap resumes after a
//! crash at any point and never leaves a cluster without its key. The file is removed once the first log entry, which
//! carries the same data, is committed.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use cluster_daemon::{fs_util, unix_time_ms};
use cluster_identity::{
    ClusterCa, Context as ContextFile, DEFAULT_VALIDITY, Identity, JoinSecret, KeyAndCsr, Role,
    SecretPem, Subject, now_unix,
};
use cluster_model::cluster::Secret;
use cluster_model::{Cluster, ClusterId, ManagerMember, NodeId};
use serde::{Deserialize, Serialize};

use crate::cli::ManagerArgs;
use crate::credentials::ADMIN_CONTEXT_FILE;
use crate::ids::random_id;

const PENDING_FILE: &str = "founding.json";

/// Format version of the file that holds an unfinished bootstrap.
const FORMAT_VERSION: u32 = 1;

/// The data from which a new cluster is bootstrapped.
#[derive(Serialize, Deserialize)]
pub struct BootstrapRecord {
    version: u32,
    pub cluster: Cluster,
    pub node_id: NodeId,
}

/// Returns the unfinished bootstrap in the data directory, or creates a new one.
pub fn load_or_create(cli: &ManagerArgs, name: &str) -> anyhow::Result<BootstrapRecord> {
    let path = cli.data_dir.join(PENDING_FILE);
    if let Some(record) = load_pending(&cli.data_dir)? {
        return Ok(record);
    }
    let (cluster_id, node_id) = (ClusterId(random_id()), NodeId(random_id()));
    let ca = ClusterCa::create(&cluster_id.to_string(), now_unix())
        .context("cannot create the cluster's CA")?;
    let new_join_secret =
        || JoinSecret::generate().map(|new_join_secret| Secret::new(new_join_secret.expose()));
    let now_ms = unix_time_ms();
    let manager = ManagerMember {
        name: name.to_owned(),
        address: cli.advertised().to_string(),
        joined_at_ms: now_ms,
    };
    let milliseconds = |duration: std::time::Duration| u64::try_from(duration.as_millis());
    let cluster = Cluster {
        id: cluster_id,
        name: cli.cluster_name.clone(),
        version: 0,
        created_at_ms: now_ms,
        ca_certificate: ca.cert_pem().to_owned(),
        ca_key: Secret::new(ca.key_pem().expose().to_owned()),
        worker_token: new_join_secret()?,
        manager_token: new_join_secret()?,
        heartbeat_period_ms: milliseconds(cli.heartbeat_period)?,
        lease_ms: milliseconds(cli.lease)?,
        managers: [(node_id, manager)].into(),
        strategy: Default::default(),
        maintenance: Default::default(),
        pause_allowance_ms: None,
        rebalances: true,
    };
    let record = BootstrapRecord { version: FORMAT_VERSION, cluster, node_id };
    let bytes = serde_json::to_vec(&record)?;
    fs_util::write_atomic(&path, &bytes, 0o600)
        .with_context(|| format!("cannot write {}", path.display()))?;
    Ok(record)
}

/// Returns the bootstrap that a crash interrupted, if any.
pub fn load_pending(data_dir: &Path) -> anyhow::Result<Option<BootstrapRecord>> {
    let path = data_dir.join(PENDING_FILE);
    match std::fs::read(&path) {
        Ok(bytes) => {
            let damaged =
                || format!("{} is damaged; remove the directory to start over", path.display());
            let value: serde_json::Value = serde_json::from_slice(&bytes).with_context(damaged)?;
            match value["version"].as_u64() {
                Some(found) if found > u64::from(FORMAT_VERSION) => anyhow::bail!(
                    "{} has version {found}, and this program knows version {FORMAT_VERSION}: start the \
                     newer cluster-manager that wrote it",
                    path.display()
                ),
                _ => Ok(Some(serde_json::from_value(value).with_context(damaged)?)),
            }
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// Issues and stores the first manager's identity and the administrator's context file.
pub fn create_credentials(data_dir: &Path, record: &BootstrapRecord) -> anyhow::Result<Identity> {
    let cluster = &record.cluster;
    let ca_key = SecretPem::new(cluster.ca_key.expose());
    let ca = ClusterCa::from_pem(&cluster.ca_certificate, &ca_key)
        .context("cannot read the cluster's CA")?;
    let manager = issue_identity(&ca, cluster, Role::Manager, &record.node_id.to_string())?;
    let admin = issue_identity(&ca, cluster, Role::Admin, &NodeId(random_id()).to_string())?;
    let managers = cluster.managers.values().map(|manager| manager.address.clone()).collect();
    let path: PathBuf = data_dir.join(ADMIN_CONTEXT_FILE);
    ContextFile::new(&cluster.name, managers, &admin)
        .and_then(|context| context.save(&path))
        .with_context(|| format!("cannot write {}", path.display()))?;
    manager.store(data_dir).context("cannot store the manager's certificate")?;
    Ok(manager)
}

fn issue_identity(
    ca: &ClusterCa,
    cluster: &Cluster,
    role: Role,
    node_id: &str,
) -> anyhow::Result<Identity> {
    let key = KeyAndCsr::generate()?;
    let subject = Subject { role, node_id: node_id.to_owned(), cluster_id: cluster.id.to_string() };
    let chain = ca.sign(key.csr_pem.as_bytes(), &subject, now_unix(), DEFAULT_VALIDITY)?;
    Ok(Identity::new(chain, key.key_pem, cluster.ca_certificate.clone())?)
}

/// Removes the bootstrap file, which holds the CA's key, after the first entry is committed.
pub fn remove_pending(data_dir: &Path) -> anyhow::Result<()> {
    let path = data_dir.join(PENDING_FILE);
    match std::fs::remove_file(&path) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error).with_context(|| format!("cannot remove {}", path.display())),
    }
}
