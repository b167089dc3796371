//! Preflight checks: tests whether this host can run a router by building one in scratch namespaces.

use std::io;
use std::net::Ipv4Addr;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use super::desired_state::{DesiredRouterState, RouterNetwork, RouterNode};
use super::router_netns::RouterNetns;
use super::{
    EncryptionConfig, PrivateKey, Router, RouterConfig, RouterError, WireguardBackend, encryption,
};
use crate::Subnet;
use crate::kernel::netlink::Netlink;

const ENCRYPTION_ATTEMPTS: u32 = 3;

/// Runs [`Router::apply`] with a tunnel to a nonexistent peer. The inner error names the feature that this host lacks.
/// Nothing is left behind.
pub fn preflight_check() -> io::Result<Result<(), RouterError>> {
    in_scratch_namespaces(async || {
        let router = Router::ensure(RouterConfig::default()).await?;
        router.apply(sample_state()).await.map(drop)
    })
}

/// Returns the WireGuard implementation that works on this host, preferring the kernel's. Nothing is left behind.
pub fn detect_wireguard_backend() -> io::Result<Option<WireguardBackend>> {
    in_scratch_namespaces(async || {
        for encrypter in [WireguardBackend::Kernel, WireguardBackend::Userspace] {
            match retry_on_timeout(async || try_encryption(encrypter).await).await {
                Ok(()) => return Some(encrypter),
                Err(error) => {
                    let error = &error as &dyn std::error::Error;
                    tracing::debug!(?encrypter, error, "WireGuard implementation is unavailable");
                }
            }
        }
        None
    })
}

/// Retries a check that timed out. The worker keeps the result until it restarts, so a host that is briefly slow after
/// boot must not end up without encryption.
async fn retry_on_timeout(
    mut check: impl AsyncFnMut() -> Result<(), RouterError>,
) -> Result<(), RouterError> {
    // A socket with a receive timeout reports `WouldBlock`.
    let timeouts = [io::ErrorKind::TimedOut, io::ErrorKind::WouldBlock];
    for _ in 1..ENCRYPTION_ATTEMPTS {
        match check().await {
            Err(RouterError::Setup { step, source }) if timeouts.contains(&source.kind()) => {
                tracing::warn!(step, "the encryption check timed out; retrying");
            }
            result => return result,
        }
    }
    check().await
}

async fn try_encryption(backend: WireguardBackend) -> Result<(), RouterError> {
    let to_error = super::setup_error("trying encryption");
    let (key, host) = match (PrivateKey::generate(), Netlink::open()) {
        (Ok(key), Ok(host)) => (key, host),
        (Err(error), _) | (_, Err(error)) => return Err(to_error(error)),
    };
    let mut desired = sample_state();
    for node in desired.nodes.values_mut() {
        node.public_key = Some(key.public_key());
    }
    let config = RouterConfig {
        // The name must differ from the real router's, because `wireguard-go` may keep its sockets in a shared
        // directory.
        wireguard_go_name: "cluster-trial".to_owned(),
        encryption: Some(EncryptionConfig { backend, key }),
        ..RouterConfig::default()
    };
    let router = RouterNetns::open(&config.netns).await?;
    for network in desired.networks.values_mut() {
        network.encrypted = true;
    }
    let mut state = encryption::WireguardState::default();
    let result =
        encryption::ensure_tunnel(&router, &host, &config, &desired, 1500, false, &mut state).await;
    // Remove the device, because `wireguard-go` runs as long as it exists and would keep the namespaces alive.
    desired.networks.clear();
    encryption::ensure_tunnel(&router, &host, &config, &desired, 1500, false, &mut state).await?;
    result.map(drop)
}

/// Runs `work` in scratch namespaces.
fn in_scratch_namespaces<T: Send + 'static>(
    work: impl AsyncFnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let thread = std::thread::Builder::new().name("trial".to_owned()).spawn(|| {
        unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS)?;
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
        mount(none, "/run", Some("tmpfs"), MsFlags::empty(), none)?;
        // The runtime is single-threaded, because only this thread is in the scratch namespaces.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(runtime.block_on(work()))
    })?;
    thread.join().unwrap_or_else(|_| Err(io::Error::other("the thread panicked")))
}

fn sample_state() -> DesiredRouterState {
    let node = |last_octet, blocks| {
        let underlay_ip = Ipv4Addr::new(192, 0, 2, last_octet).into();
        (format!("n{last_octet}"), RouterNode { underlay_ip, mtu: 1500, blocks, public_key: None })
    };
    let subnet = Subnet::DEFAULT;
    DesiredRouterState {
        node: "n1".to_owned(),
        nodes: [node(1, Vec::new()), node(2, vec![subnet])].into(),
        networks: [(
            "1".to_owned(),
            RouterNetwork { subnets: vec![subnet], ..RouterNetwork::default() },
        )]
        .into(),
        services: [(subnet.address_at(1), [subnet.address_at(2), subnet.address_at(3)].into())]
            .into(),
        ..DesiredRouterState::default()
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind::{NotFound, TimedOut, WouldBlock};

    #[tokio::test]
    async fn encryption_check_retries_only_timeouts() {
        let cases = [
            (vec![TimedOut, WouldBlock], true, 3),
            (vec![NotFound], false, 1),
            (vec![TimedOut; 4], false, 3),
        ];
        for (failures, succeeds, expected_attempts) in cases {
            let mut attempts = 0;
            let result = super::retry_on_timeout(async || {
                attempts += 1;
                let failure = failures.get(attempts - 1);
                failure
                    .map_or(Ok(()), |&kind| Err(crate::router::setup_error("testing")(kind.into())))
            })
            .await;
            assert_eq!((result.is_ok(), attempts), (succeeds, expected_attempts), "{failures:?}");
        }
    }

    /// Needs root.
    #[test]
    fn preflight_check_leaves_nothing_behind() {
        // Other tests modify the host concurrently, so this test uses its own namespaces.
        let [before, after] = super::in_scratch_namespaces(async || {
            let snapshot = || {
                let read = |path| std::fs::read_to_string(path).unwrap();
                let devices = read("/proc/thread-self/net/dev").lines().count();
                let mounts = read("/proc/thread-self/mounts");
                (devices, mounts.lines().map(str::to_owned).collect::<Vec<_>>())
            };
            let before = snapshot();
            super::preflight_check().unwrap().unwrap();
            assert!(
                super::detect_wireguard_backend().unwrap().is_some(),
                "wireguard-go is missing"
            );
            [before, snapshot()]
        })
        .unwrap();
        assert_eq!(after.0, before.0);
        // Only added mounts count: a mount disappears from all namespaces when another test removes its mount point.
        let leaked: Vec<_> = after.1.iter().filter(|mount| !before.1.contains(mount)).collect();
        assert!(leaked.is_empty(), "{leaked:?}");
    }
}
