//! Looking at the machine, and trying things where nobody sees it. What is changed here is gone when
//! this returns, also when it fails.

mod cgroup;
mod images;
mod managers;
mod network;
mod port;
mod selinux;
mod storage;

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit};

use crate::preflight::facts::{Facts, Files, Restic, WorkerFacts};
use crate::preflight::{Options, Role};

/// Bound on programs that are asked.
const PROGRAM_MAX: Duration = Duration::from_secs(5);
const ROUTE_PORTS: [u16; 2] = [80, 443];

/// All facts about this machine for the role.
pub async fn gather(options: &Options) -> Facts {
    let mut facts = gather_common(options).await;
    if options.role == Role::Worker {
        facts.worker = Some(worker(options, &facts.state.existing).await);
    }
    facts
}

/// The facts that both roles need.
pub async fn gather_common(options: &Options) -> Facts {
    let metrics_port = match options.role {
        Role::Manager => cluster_model::scraping::MANAGER_PORT,
        Role::Worker => cluster_model::scraping::WORKER_PORT,
    };
    let (managers, clocks) = managers::ask(options).await;
    let state = storage::state_folder(&options.data_dir);
    let obstacles = network::obstacles(options).await;
    let name = options.name.clone().or_else(|| text("/proc/sys/kernel/hostname"));
    Facts {
        role: options.role,
        kernel: text("/proc/sys/kernel/osrelease").unwrap_or_default(),
        capabilities: capabilities().unwrap_or(0),
        name: name.unwrap_or_default(),
        state,
        port: port::look(options.listen, options.port),
        metrics_port: port::look(options.listen, metrics_port),
        obstacles,
        selinux: selinux::look(options.role),
        files: Files {
            nr_open: number("/proc/sys/fs/nr_open"),
            file_max: number("/proc/sys/fs/file-max"),
            own: getrlimit(Resource::RLIMIT_NOFILE).ok().map(|(_, most)| most),
        },
        managers,
        clocks,
        clock_is_kept: clock_is_kept().await,
        restic: restic().await,
        worker: None,
    }
}

async fn worker(options: &Options, existing: &Path) -> WorkerFacts {
    let network = network::look(options).await;
    let (overlay, xattr) = storage::try_layers(existing);
    let smaller = |a: Option<u64>, b: Option<u64>| a.into_iter().chain(b).min();
    WorkerFacts {
        trial: network.trial,
        router: network.router,
        nft_version: network.nft_version,
        bridge: options.bridge.clone(),
        legacy_tables: network.legacy_tables,
        bridge_is_filtered: network.bridge_is_filtered,
        forwarding: network.forwarding,
        reverse_path: network.reverse_path,
        subnet: options.subnet,
        routes: network.routes,
        cgroup: cgroup::look(&options.cgroup_parent),
        overlay,
        xattr,
        local_ports: network.local_ports,
        reserved_ports: text("/proc/sys/net/ipv4/ip_local_reserved_ports").unwrap_or_default(),
        pids_max: smaller(
            number("/proc/sys/kernel/pid_max"),
            number("/proc/sys/kernel/threads-max"),
        ),
        inotify_instances: number("/proc/sys/fs/inotify/max_user_instances"),
        map_count: number("/proc/sys/vm/max_map_count"),
        multi_gen_lru: multi_gen_lru().unwrap_or(false),
        route_ports: ROUTE_PORTS.map(|number| port::look(options.listen, number)).into(),
        route_obstacles: network::closed_to_visitors(options, &ROUTE_PORTS).await,
        rsync: runs("rsync", "--version").await,
        ext4: images::try_image(existing, "ext4").await,
        btrfs: images::try_image(existing, "btrfs").await,
        name_servers: network::name_servers(
            &text("/etc/resolv.conf").unwrap_or_default(),
            &text("/run/systemd/resolve/resolv.conf").unwrap_or_default(),
        ),
    }
}

/// What a small file of the kernel says, without the line's end.
fn text(path: impl AsRef<Path>) -> Option<String> {
    fs::read_to_string(path).ok().map(|text| text.trim().to_owned())
}

fn number(path: &str) -> Option<u64> {
    text(path)?.parse().ok()
}

/// The file holds a hexadecimal mask, whose lowest bit is the main switch.
fn multi_gen_lru() -> Option<bool> {
    let mask = text("/sys/kernel/mm/lru_gen/enabled")?;
    Some(u32::from_str_radix(mask.strip_prefix("0x")?, 16).ok()? & 1 == 1)
}

fn capabilities() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("CapEff:"))?;
    u64::from_str_radix(line.trim(), 16).ok()
}

async fn restic() -> Restic {
    match cluster_restic::check_version(Path::new("restic")).await {
        Ok(version) => Restic::Usable(version),
        Err(cluster_restic::Error::NotInstalled { .. }) => Restic::NotInstalled,
        Err(cluster_restic::Error::TooOld { version }) => Restic::TooOld(version),
        Err(error) => Restic::Fails(cluster_daemon::chain(&error)),
    }
}

async fn runs(program: &str, question: &str) -> bool {
    let asked = tokio::process::Command::new(program)
        .arg(question)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .status();
    matches!(tokio::time::timeout(PROGRAM_MAX, asked).await, Ok(Ok(status)) if status.success())
}

/// What systemd knows of it; other machines are not judged.
async fn clock_is_kept() -> Option<bool> {
    let asked = tokio::process::Command::new("timedatectl")
        .args(["show", "--property=NTPSynchronized", "--value"])
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(PROGRAM_MAX, asked).await.ok()?.ok()?;
    match String::from_utf8_lossy(&output.stdout).trim() {
        "yes" => Some(true),
        "no" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn this_machine_is_looked_at_and_left_as_it_was() {
        let folder = tempfile::tempdir().unwrap();
        let options = Options {
            data_dir: folder.path().join("not/there"),
            managers: vec!["127.0.0.1:1".into(), "no address".into()],
            ..Options::new(Role::Worker)
        };
        let facts = gather(&options).await;
        assert!(facts.kernel.contains('.'), "{facts:?}");
        assert_eq!(facts.state.existing, folder.path());
        assert_eq!(facts.state.writable, Ok(()));
        assert!(facts.managers.iter().all(|manager| manager.outcome.is_err()), "{facts:?}");
        assert!(facts.worker.is_some());
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0, "a scratch folder is left");
    }
}
