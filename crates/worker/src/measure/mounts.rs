//! Room on file systems, asked so that one that hangs, such as NFS without its server, holds up nothing.
//!
//! Nothing can interrupt `statvfs`, so each call has its own thread. A path whose call has not returned is not asked
//! again, which bounds the threads.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use cluster_daemon::lock;
use cluster_daemon::metrics::Exposition;

use super::{float, machine};
use crate::node::data_dir::DataDir;

cluster_daemon::metrics! {
    /// Size of the file system.
    SIZE: Gauge "node_filesystem_size_bytes" ["device", "fstype", "mountpoint"];
    /// Room for root.
    FREE: Gauge "node_filesystem_free_bytes" ["device", "fstype", "mountpoint"];
    /// Room for other users.
    AVAILABLE: Gauge "node_filesystem_avail_bytes" ["device", "fstype", "mountpoint"];
    /// Inodes of the file system.
    FILES: Gauge "node_filesystem_files" ["device", "fstype", "mountpoint"];
    /// Unused inodes.
    FILES_FREE: Gauge "node_filesystem_files_free" ["device", "fstype", "mountpoint"];
    /// 1 if it is mounted read-only.
    READ_ONLY: Gauge "node_filesystem_readonly" ["device", "fstype", "mountpoint"];
    /// 1 if it failed or did not answer.
    ERROR: Gauge "node_filesystem_device_error" ["device", "fstype", "mountpoint"];
}

const PATIENCE: Duration = Duration::from_secs(1);
/// Of one scrape, and of calls that hang.
const MOUNTS_MAX: usize = 512;
const STACK_BYTES: usize = 64 << 10;
/// They hold no files of users, or never change.
const IGNORED_TYPES: &str = "autofs binfmt_misc bpf cgroup cgroup2 configfs debugfs devpts devtmpfs erofs fusectl \
    hugetlbfs iso9660 mqueue nsfs overlay proc pstore rpc_pipefs securityfs selinuxfs squashfs sysfs tracefs";
const IGNORED_FOLDERS: [&str; 5] = ["/dev", "/proc", "/sys", "/run/credentials", "/run/user"];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    pub size_bytes: u64,
    pub free_bytes: u64,
    pub available_bytes: u64,
    pub files: u64,
    pub files_free: u64,
}

pub struct Mounts {
    ask: fn(&Path) -> Option<Space>,
    /// Those under way.
    calls: Arc<Mutex<BTreeMap<PathBuf, Arc<Call>>>>,
}

struct Call {
    deadline: Instant,
    /// Set when it has returned.
    answer: Mutex<Option<Option<Space>>>,
    returned: Condvar,
}

#[derive(Debug, PartialEq, Eq)]
struct Mount<'a> {
    device: String,
    kind: &'a str,
    is_read_only: bool,
}

impl Default for Mounts {
    fn default() -> Self {
        Self { ask: statvfs, calls: Arc::default() }
    }
}

impl Mounts {
    /// Blocks for a second at most.
    pub fn space(&self, path: &Path) -> Option<Space> {
        self.begin(path)?.wait()
    }

    /// Blocks for a second at most, however many mounts hang.
    pub fn write(&self, text: &mut Exposition, data: &DataDir) {
        let table = machine::read(Path::new("/proc/thread-self/mounts"));
        let mounts = mounts(&table, data).into_iter().take(MOUNTS_MAX);
        let begun = mounts.map(|(point, mount)| (self.begin(Path::new(&point)), point, mount));
        for (call, point, mount) in begun.collect::<Vec<_>>() {
            let (space, labels) =
                (call.and_then(|call| call.wait()), [&mount.device, mount.kind, &point]);
            text.add(ERROR, &labels, space.is_none().into());
            let Some(space) = space else { continue };
            text.add(READ_ONLY, &labels, mount.is_read_only.into());
            text.add(SIZE, &labels, float(space.size_bytes));
            text.add(FREE, &labels, float(space.free_bytes));
            text.add(AVAILABLE, &labels, float(space.available_bytes));
            text.add(FILES, &labels, float(space.files));
            text.add(FILES_FREE, &labels, float(space.files_free));
        }
    }

    fn begin(&self, path: &Path) -> Option<Arc<Call>> {
        let mut calls = lock(&self.calls);
        if calls.contains_key(path) || calls.len() >= 2 * MOUNTS_MAX {
            return calls.get(path).cloned();
        }
        let deadline = Instant::now() + PATIENCE;
        let call = Arc::new(Call { deadline, answer: Mutex::default(), returned: Condvar::new() });
        let work = {
            let (ask, all, call, path) =
                (self.ask, self.calls.clone(), call.clone(), path.to_owned());
            move || {
                let answer = ask(&path);
                lock(&all).remove(&path);
                *lock(&call.answer) = Some(answer);
                call.returned.notify_all();
            }
        };
        thread::Builder::new()
            .name("statvfs".to_owned())
            .stack_size(STACK_BYTES)
            .spawn(work)
            .ok()?;
        calls.insert(path.to_owned(), call.clone());
        Some(call)
    }
}

impl Call {
    fn wait(&self) -> Option<Space> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        let waited = self.returned.wait_timeout_while(lock(&self.answer), left, |it| it.is_none());
        let (answer, _) = waited.unwrap_or_else(PoisonError::into_inner);
        answer.flatten()
    }
}

fn statvfs(path: &Path) -> Option<Space> {
    let found = nix::sys::statvfs::statvfs(path).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(found.fragment_size());
    Some(Space {
        size_bytes: bytes(found.blocks()),
        free_bytes: bytes(found.blocks_free()),
        available_bytes: bytes(found.blocks_available()),
        files: found.files(),
        files_free: found.files_free(),
    })
}

/// The mounts that people care about, by mount point. Those of single tasks come and go with them, and are left out.
fn mounts<'a>(table: &'a str, data: &DataDir) -> BTreeMap<String, Mount<'a>> {
    let of_tasks =
        [data.memory().to_owned(), data.containers(), data.tasks(), data.volumes().all_mounts()];
    let is_ignored = |point: &Path| {
        IGNORED_FOLDERS.iter().any(|folder| point.starts_with(folder))
            || of_tasks.iter().any(|folder| point.starts_with(folder) && point != folder)
    };
    let mut found = BTreeMap::new();
    for line in table.lines() {
        let mut words = line.split(' ');
        let (Some(device), Some(point), Some(kind), Some(options)) =
            (words.next(), words.next(), words.next(), words.next())
        else {
            continue;
        };
        if IGNORED_TYPES.split(' ').any(|ignored| ignored == kind) {
            continue;
        }
        let point = unescape(point);
        if !is_ignored(Path::new(&point)) {
            let is_read_only = options.split(',').any(|option| option == "ro");
            // A later mount hides an earlier one.
            found.insert(point, Mount { device: unescape(device), kind, is_read_only });
        }
    }
    found
}

fn unescape(word: &str) -> String {
    word.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\")
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn a_mount_that_hangs_is_waited_for_once_and_asked_again_when_it_has_answered() {
        static SERVER: Mutex<()> = Mutex::new(());
        static ASKED: AtomicUsize = AtomicUsize::new(0);
        let ask = |path: &Path| {
            if path == Path::new("/nfs") {
                ASKED.fetch_add(1, Ordering::SeqCst);
                drop(lock(&SERVER));
            }
            Some(Space::default())
        };
        let (mounts, nfs) = (Mounts { ask, calls: Arc::default() }, Path::new("/nfs"));
        let away = lock(&SERVER);
        assert_eq!(mounts.space(nfs), None);
        // These calls would take an hour if each of them waited.
        let (began, hang_timeout) = (Instant::now(), Duration::from_secs(60));
        for _ in 0..3600 {
            assert_eq!(mounts.space(nfs), None);
            assert!(began.elapsed() < hang_timeout, "each call waits again");
        }
        assert!(mounts.space(Path::new("/")).is_some());
        assert_eq!(ASKED.load(Ordering::SeqCst), 1);
        drop(away);
        while !lock(&mounts.calls).is_empty() {
            thread::yield_now();
        }
        assert!(mounts.space(nfs).is_some());
    }

    #[test]
    fn mounts_of_the_kernel_and_of_tasks_are_left_out() {
        let table = "/dev/sda1 / ext4 rw,errors=remount-ro 0 0\nproc /proc proc rw 0 0\n\
            tmpfs /dev/shm tmpfs rw 0 0\ntmpfs /d/memory/files/t1 tmpfs rw 0 0\n\
            /dev/sda1 /d/mounts/t1/0 ext4 rw 0 0\n/dev/sdb /devices ext4 rw 0 0\n\
            /dev/sdc /my\\040disk xfs rw 0 0\nnas:/a /my\\040disk nfs4 ro,hard 0 0\n";
        let found = mounts(table, &DataDir::new("/d"));
        assert_eq!(Vec::from_iter(found.keys()), ["/", "/devices", "/my disk"]);
        assert!(!found["/"].is_read_only);
        let nas = Mount { device: "nas:/a".to_owned(), kind: "nfs4", is_read_only: true };
        assert_eq!(found["/my disk"], nas);
    }
}
