//! Determines a manager's identity at start-up: loads it from the data directory, or obtains it by bootstrapping or
//! joining a cluster.

use anyhow::{Context as _, bail};
use cluster_identity::{Identity, Role, TlsIdentity, now_unix};
use cluster_raft::RaftNode;

use super::bootstrap::{self, BootstrapRecord};
use super::host::HostEnvironment;
use super::{join, markers, raft_dir};
use crate::cli::ManagerArgs;
use crate::credentials::keys::KeyStore;

/// The error text for a data directory whose log is missing.
const MISSING_LOG_ERROR: &str = "holds a manager's certificate but no log: the directory is damaged. Do not restore it from a \
                    copy, which lacks what this manager promised since: remove the manager \
                    (`clusterctl manager rm`) and join again with an empty one (--join, --token)";

/// Returns the host name.
pub fn host_name() -> anyhow::Result<String> {
    let name = nix::unistd::gethostname().context("cannot read the host name; give --name")?;
    Ok(name.to_string_lossy().trim().to_owned())
}

pub fn manager_name(cli: &ManagerArgs) -> anyhow::Result<String> {
    let name = match &cli.name {
        Some(name) => name.clone(),
        None => host_name()?,
    };
    cluster_model::validate::name("name", &name)
        .map_err(|invalid| anyhow::anyhow!("--name: {invalid}"))?;
    Ok(name)
}

/// Loads the identity from the data directory, or obtains a new one by bootstrapping or with a join token.
pub async fn load_or_obtain(
    cli: &ManagerArgs,
    name: &str,
    host: &HostEnvironment,
    keys: &KeyStore,
) -> anyhow::Result<(Identity, Option<BootstrapRecord>)> {
    let has_log = || RaftNode::dir_has_log(&*host.disk, &raft_dir(&cli.data_dir));
    // A member that lost its log must not vote again as if it had never voted.
    let had_log = markers::LOG_CREATED
        .is_set(&cli.data_dir)
        .with_context(|| format!("cannot read {}", cli.data_dir.display()))?;
    if had_log && !has_log()? {
        bail!("{} {MISSING_LOG_ERROR}", cli.data_dir.display());
    }
    if let Some(record) = bootstrap::load_pending(&cli.data_dir)? {
        let identity = bootstrap::create_credentials(&cli.data_dir, &record)?;
        return Ok((identity, Some(record)));
    }
    if Identity::path(&cli.data_dir).exists() {
        // An expired certificate is not fatal: see `certificates::reissue_if_invalid`.
        let identity = keys.load_identity().with_context(|| {
            format!(
                "cannot use {}; restore this file alone, or join again with an empty data directory",
                Identity::path(&cli.data_dir).display()
            )
        })?;
        if identity.role != Role::Manager {
            bail!("{} belongs to a {}, not to a manager", cli.data_dir.display(), identity.role);
        }
        // A crash while joining leaves a certificate without a log, and the join resumes from there.
        if cli.join.is_empty() && !has_log()? {
            bail!("{} {MISSING_LOG_ERROR}", cli.data_dir.display());
        }
        return Ok((identity, None));
    }
    if has_log()? {
        bail!(
            "{} holds a manager's log but no certificate: the directory is damaged; restore identity.json \
             alone, or join again with an empty directory",
            cli.data_dir.display()
        );
    }
    if cli.bootstrap {
        let record = bootstrap::load_or_create(cli, name)?;
        let identity = bootstrap::create_credentials(&cli.data_dir, &record)?;
        return Ok((identity, Some(record)));
    }
    if cli.join.is_empty() {
        bail!(
            "{} holds no cluster yet: give --bootstrap to start a new one, or --join IP:PORT and \
             --token to join one",
            cli.data_dir.display()
        );
    }
    let identity = join::request_certificate(cli, name, &host.net).await?;
    keys.store_identity(&identity)?;
    Ok((identity, None))
}

/// Returns whether an unfinished join left a certificate that is not valid now, because the host's clock was corrected
/// after it was issued. No peer accepts that certificate. It cannot be renewed either, because no Raft group knows this
/// manager.
pub fn needs_rejoin(identity: &TlsIdentity, raft: &RaftNode) -> bool {
    !identity.leaf().is_valid_at(now_unix()) && raft.is_uninitialized()
}

/// Joins again under a new id. This is safe to interrupt at any point, because the certificate is replaced last.
///
/// Returns `None` and changes nothing if no manager issues a new certificate now. The old certificate is then kept,
/// because the clock may be wrong only temporarily.
pub async fn rejoin(
    cli: &ManagerArgs,
    name: &str,
    host: &HostEnvironment,
    keys: &KeyStore,
    raft: &RaftNode,
) -> anyhow::Result<Option<Identity>> {
    let identity = match join::request_certificate(cli, name, &host.net).await {
        Ok(identity) => identity,
        Err(error) => {
            let reason = format!("{error:#}");
            tracing::warn!(
                reason,
                "the certificate is not valid at this date, and there is no new one yet"
            );
            return Ok(None);
        }
    };
    tracing::warn!(
        "the certificate is not valid at this date, and no group knows this manager: it joins again"
    );
    markers::LOG_CREATED.clear(&cli.data_dir).context("cannot remove the log's marker file")?;
    raft.shutdown_and_erase().await?;
    keys.store_identity(&identity)?;
    Ok(Some(identity))
}
