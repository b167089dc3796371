//! Reports the host's public addresses, and whether it needs a reboot.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::run_blocking;
use cluster_model::node::is_public_address;
use cluster_pb::dispatcher::v1::HostReport;
use cluster_setup::address::source_ip_towards;

use super::Node;

const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Addresses that only a default route leads to. Looking up a route sends no packet.
const OUTSIDE_PEERS: [&str; 2] = ["192.0.2.1:9", "[2001:db8::1]:9"];

/// `listen` is the address on which ports 80 and 443 are opened.
pub async fn watch(node: Arc<Node>, listen: IpAddr) {
    loop {
        if let Ok(current) = run_blocking(move || inspect(listen)).await {
            node.advertised
                .host
                .send_if_modified(|last| last.replace(current.clone()) != Some(current));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn inspect(listen: IpAddr) -> HostReport {
    let outgoing = OUTSIDE_PEERS.iter().filter_map(|peer| source_ip_towards(&[(*peer).to_owned()]));
    let addresses = if listen.is_unspecified() { outgoing.collect() } else { vec![listen] };
    let running_kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    HostReport {
        public_addresses: addresses
            .into_iter()
            .filter(is_public_address)
            .map(|ip| ip.to_string())
            .collect(),
        needs_reboot: Path::new("/run/reboot-required").exists()
            || has_newer_kernel(Path::new("/boot"), running_kernel.trim()),
    }
}

/// Debian creates `/run/reboot-required` for a kernel only if `unattended-upgrades` is installed. A kernel that is not in
/// `boot` comes from the provider, and one of another flavour is not booted instead.
fn has_newer_kernel(boot: &Path, running: &str) -> bool {
    let (flavour, version) = split_release(running);
    let names = std::fs::read_dir(boot)
        .into_iter()
        .flatten()
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let mut installed = names.filter_map(|name| name.strip_prefix("vmlinuz-").map(split_release));
    boot.join(format!("vmlinuz-{running}")).exists()
        && installed.any(|other| other.0 == flavour && other.1 > version)
}

/// Splits a release such as `6.1.0-9-cloud-amd64` into its flavour and the numbers of its version.
fn split_release(release: &str) -> (String, Vec<u64>) {
    let (version, flavour): (Vec<_>, Vec<_>) =
        release.split('-').partition(|word| word.starts_with(|c: char| c.is_ascii_digit()));
    let numbers = version
        .iter()
        .flat_map(|word| word.split(['.', '+']))
        .filter_map(|number| number.parse().ok());
    (flavour.concat(), numbers.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_newer_kernel_of_the_same_flavour_needs_a_reboot() {
        let boot = tempfile::tempdir().unwrap();
        let install = |release: &str| {
            std::fs::write(boot.path().join(format!("vmlinuz-{release}")), "").unwrap();
            has_newer_kernel(boot.path(), "6.1.0-9-amd64")
        };
        assert!(
            !install("6.1.0-8-amd64")
                && !install("6.1.0-9-amd64")
                && !install("6.1.0-10-cloud-amd64")
        );
        assert!(install("6.1.0-10-amd64"));
        assert!(!has_newer_kernel(boot.path(), "5.0.0-amd64"), "the provider boots this kernel");
    }
}
