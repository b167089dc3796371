//! Replays every corpus input against its target, and checks that the targets, the replay tests and the corpus
//! directories match.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_fuzz::{BoundedAllocator, FuzzTarget, TARGETS};

#[global_allocator]
static ALLOCATOR: BoundedAllocator = BoundedAllocator;

/// An input fails if its target needs more CPU time than this. Inputs normally need a few milliseconds.
const CPU_TIME_MAX: Duration = Duration::from_secs(10);
/// Maximum size of a corpus input.
const MAX_INPUT_BYTES: u64 = 64 << 10;

fn crate_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).to_owned()
}

fn inputs(target: &FuzzTarget) -> Vec<PathBuf> {
    let dir = crate_dir().join("corpus").join(target.name);
    let entries = fs::read_dir(&dir).unwrap_or_else(|e| panic!("{}: {e}", dir.display()));
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.expect("an entry").path()).collect();
    paths.sort();
    paths
}

/// User and system time of this thread. Unlike wall time, it does not grow with the machine's load.
fn thread_cpu_time() -> Duration {
    let stat = fs::read_to_string("/proc/thread-self/stat").expect("the thread's status");
    let (_, fields) = stat.rsplit_once(") ").expect("the end of the thread's name");
    // These are `utime` and `stime`, in ticks of 10 ms.
    let times = fields.split(' ').skip(11).take(2);
    let ticks: u64 = times.map(|field| field.parse::<u64>().expect("a number")).sum();
    Duration::from_millis(ticks * 10)
}

fn replay(target: &FuzzTarget) {
    let inputs = inputs(target);
    assert!(!inputs.is_empty(), "{} has no inputs", target.name);
    for path in inputs {
        let bytes = fs::read(&path).expect("a corpus input");
        // The last line printed before a panic identifies the failing input.
        println!("{}", path.display());
        assert!(bytes.len() as u64 <= MAX_INPUT_BYTES, "{} is too large to keep", path.display());
        let before = thread_cpu_time();
        (target.run)(&bytes);
        let used = thread_cpu_time() - before;
        assert!(used < CPU_TIME_MAX, "{}: {used:?} of CPU time", path.display());
    }
}

macro_rules! replays {
    ($($name:ident),* $(,)?) => {
        $(
            #[test]
            fn $name() {
                replay(cluster_fuzz::find(stringify!($name)).expect("a target"));
            }
        )*

        const REPLAYED: &[&str] = &[$(stringify!($name)),*];
    };
}

replays![
    spec,
    session,
    raft_messages,
    commands,
    compose,
    log_records,
    snapshot,
    state_file,
    challenge,
    documents,
    layer,
    archive,
    copied_files,
    reference,
    constraint,
    cron,
    flags,
    command_line,
    token,
    certificate,
    identity,
    worker_files,
    container,
    mesh,
    request,
    names,
    route,
    router,
    traefik,
    docker,
    uploaded_chain,
    backup_target,
    log_target,
    mail_server,
];

/// Covers inputs that no corpus contains: empty input and long runs of one byte.
#[test]
fn targets_accept_empty_and_repetitive_input() {
    for target in TARGETS {
        (target.run)(&[]);
        for byte in [0, b'(', b'[', b'{', 0x80, 0xff] {
            (target.run)(&vec![byte; 4096]);
        }
    }
}

#[test]
fn every_target_is_replayed_and_has_inputs() {
    let targets: BTreeSet<&str> = TARGETS.iter().map(|target| target.name).collect();
    assert_eq!(targets.len(), TARGETS.len(), "duplicate target name");
    assert_eq!(REPLAYED.iter().copied().collect::<BTreeSet<_>>(), targets, "replays");
    let dirs = fs::read_dir(crate_dir().join("corpus")).unwrap();
    let dirs: BTreeSet<String> =
        dirs.map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned()).collect();
    assert_eq!(dirs, targets.into_iter().map(str::to_owned).collect(), "corpus");
}
