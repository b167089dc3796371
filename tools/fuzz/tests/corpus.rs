//! Gives every kept input to its target, as a fuzzer would, and holds the lists together: targets
//! in code, replays, folders of inputs.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_fuzz::{Bounded, TARGETS, Target};

#[global_allocator]
static ALLOCATOR: Bounded = Bounded;

/// An input for which a target needs more CPU time is refused like one that makes it panic. They
/// need some milliseconds.
const CPU_TIME_MAX: Duration = Duration::from_secs(10);
/// A kept input is small.
const BYTES_MAX: u64 = 64 << 10;

fn fuzz() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).to_owned()
}

fn inputs(target: &Target) -> Vec<PathBuf> {
    let folder = fuzz().join("corpus").join(target.name);
    let entries = fs::read_dir(&folder).unwrap_or_else(|e| panic!("{}: {e}", folder.display()));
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

fn replay(target: &Target) {
    let inputs = inputs(target);
    assert!(!inputs.is_empty(), "{} has no inputs", target.name);
    for path in inputs {
        let bytes = fs::read(&path).expect("a kept input");
        // The last line before a panic says which input it was.
        println!("{}", path.display());
        assert!(bytes.len() as u64 <= BYTES_MAX, "{} is too large to keep", path.display());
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

/// What no input of a corpus holds: nothing, and a lot of the same.
#[test]
fn nothing_and_monotony_are_survived() {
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
    assert_eq!(targets.len(), TARGETS.len(), "two targets have one name");
    assert_eq!(REPLAYED.iter().copied().collect::<BTreeSet<_>>(), targets, "replays");
    let folders = fs::read_dir(fuzz().join("corpus")).unwrap();
    let folders: BTreeSet<String> =
        folders.map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned()).collect();
    assert_eq!(folders, targets.into_iter().map(str::to_owned).collect(), "corpus");
}
