//! Leases and freezes: what happens at their deadlines, whoever is dead by then.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::contract::bench::{Bench, running, shell, stubborn, words};
use crate::contract::exec::{output, script, started};
use crate::contract::recovery::{gone, kill, kill_shim, shim_pid};
use crate::contract::{PATIENCE, case_list, eventually, within};
use crate::error::Error;
use crate::lease::{self, Lease, now_ms};
use crate::observe::State;
use crate::spec::{ContainerId, ContainerSpec, Mount, Signal};

case_list! {
    |_| true => [a_lease_may_be_armed_later, a_freeze_ends_when_asked_or_by_itself],
    |caps| caps.real => [
        a_lease_ends_all_without_worker_and_shim, a_killed_guard_is_replaced, a_frozen_one_writes_nothing,
        a_freeze_ends_without_worker_and_shim, execs_and_signals_end_a_freeze,
    ],
    |caps| caps.kept_execs => [a_lease_ends_a_container_beside],
}

const LEASE_MS: u64 = 300;
const FREEZE: Duration = Duration::from_secs(1);

/// The lease of a container, not armed yet.
struct Leased {
    folder: tempfile::TempDir,
}

impl Leased {
    fn give(spec: &mut ContainerSpec) -> Self {
        let leased = Self { folder: tempfile::tempdir().expect("a temporary folder") };
        spec.options.lease = Some(Lease { files: vec![leased.file()], kill_after_ms: LEASE_MS });
        leased
    }

    fn file(&self) -> PathBuf {
        self.folder.path().join("lease")
    }

    fn arm(&self) {
        lease::write(&self.file(), now_ms()).expect("write the lease");
    }
}

async fn pid_of(bench: &dyn Bench, id: &ContainerId) -> u32 {
    bench.runtime().inspect(id).await.expect("inspect").and_then(|seen| seen.pid).expect("alive")
}

fn guards(bench: &dyn Bench, id: &ContainerId) -> Vec<u32> {
    let shim = shim_pid(bench, id).expect("a shim");
    let name = format!("(cluster-guard) S {shim} ");
    let all = fs::read_dir("/proc").expect("/proc").flatten();
    all.filter(|it| fs::read_to_string(it.path().join("stat")).is_ok_and(|s| s.contains(&name)))
        .filter_map(|it| it.file_name().to_str()?.parse().ok())
        .collect()
}

/// Starts a container that makes a file grow. Returns how to ask for its length.
async fn writer(bench: &dyn Bench) -> (ContainerId, impl Fn() -> u64 + use<>) {
    let source = bench.scratch();
    let file = source.join("lines");
    let mounts = vec![Mount::Bind { source, target: "/out".into(), ro: false }];
    let script = "trap 'exit 0' TERM; while :; do echo >> /out/lines; usleep 1000; done";
    let id = started(bench, ContainerSpec { mounts, ..shell(bench, "writer", script) }).await;
    let length = move || fs::metadata(&file).map_or(0, |file| file.len());
    eventually("it writes", || length() > 0).await;
    (id, length)
}

async fn a_lease_may_be_armed_later(bench: Arc<dyn Bench>) {
    let runtime = bench.runtime();
    let (mut armed, mut free) = (stubborn(&*bench, "armed"), stubborn(&*bench, "free"));
    let (lease, _never_armed) = (Leased::give(&mut armed), Leased::give(&mut free));
    let (free, armed) = (started(&*bench, free).await, started(&*bench, armed).await);
    let armed_ms = now_ms();
    lease.arm();
    let exit = within("the lease ends", runtime.wait(&armed)).await.expect("wait");
    assert_eq!(exit.signal, Some(9));
    assert!(now_ms() - armed_ms >= LEASE_MS, "it was killed early");
    let seen = runtime.inspect(&free).await.expect("inspect").expect("there");
    assert_eq!(seen.state, State::Running);
}

async fn a_lease_ends_all_without_worker_and_shim(bench: Arc<dyn Bench>) {
    let mut spec = stubborn(&*bench, "alone");
    let lease = Leased::give(&mut spec);
    let id = started(&*bench, spec.clone()).await;
    output(&*bench, &id, script("setsid sleep 600 </dev/null >/dev/null 2>&1 &")).await;
    let hierarchies = crate::cgroup::Hierarchies::detect().expect("cgroups");
    let cgroup = hierarchies.at(PathBuf::from("/").join(bench.cgroup(&id)));
    // For longer than any case waits.
    bench.runtime().freeze(&id, PATIENCE * 2).await.expect("freeze");
    assert!(cgroup.processes().len() >= 2);
    bench.abandon();
    kill_shim(&*bench, &id).await;
    lease.arm();
    eventually("all of its processes end", || cgroup.processes().is_empty()).await;
}

async fn a_lease_ends_a_container_beside(bench: Arc<dyn Bench>) {
    let mut spec = stubborn(&*bench, "leased");
    let lease = Leased::give(&mut spec);
    let id = started(&*bench, spec).await;
    let mut toolbox = words(&*bench, "toolbox", &["sleep", "600"]);
    toolbox.options.beside = Some(pid_of(&*bench, &id).await);
    let toolbox = started(&*bench, toolbox).await;
    lease.arm();
    let exit = within("it ends, too", bench.runtime().wait(&toolbox)).await.expect("wait");
    assert_eq!(exit.signal, Some(9));
}

async fn a_killed_guard_is_replaced(bench: Arc<dyn Bench>) {
    let mut spec = stubborn(&*bench, "guarded");
    let lease = Leased::give(&mut spec);
    let id = started(&*bench, spec).await;
    let mut found = Vec::new();
    eventually("a guard sleeps", || {
        found = guards(&*bench, &id);
        !found.is_empty()
    })
    .await;
    kill(found[0]);
    gone(found[0]).await;
    lease.arm();
    let exit = within("the lease ends", bench.runtime().wait(&id)).await.expect("wait");
    assert_eq!(exit.signal, Some(9));
}

async fn a_freeze_ends_when_asked_or_by_itself(bench: Arc<dyn Bench>) {
    let runtime = bench.runtime();
    let spec = running(&*bench, "cold");
    runtime.create(&spec).await.expect("create");
    let early = runtime.freeze(&spec.id, PATIENCE).await;
    assert!(matches!(early, Err(Error::WrongState { .. })), "{early:?}");
    runtime.start(&spec.id).await.expect("start");
    runtime.freeze(&spec.id, PATIENCE).await.expect("freeze");
    assert!(runtime.thaw(&spec.id).await.expect("thaw"));
    assert!(!runtime.thaw(&spec.id).await.expect("thaw"), "it was not frozen");
    runtime.freeze(&spec.id, FREEZE).await.expect("freeze");
    let over = Instant::now() + FREEZE;
    eventually("its time is over", || Instant::now() > over).await;
    assert!(!runtime.thaw(&spec.id).await.expect("thaw"), "it was thawed before");
    runtime.freeze(&spec.id, PATIENCE * 2).await.expect("freeze");
    within("a frozen one is removed", runtime.remove(&spec.id, true)).await.expect("remove");
}

async fn a_frozen_one_writes_nothing(bench: Arc<dyn Bench>) {
    let runtime = bench.runtime();
    let (id, length) = writer(&*bench).await;
    runtime.freeze(&id, PATIENCE).await.expect("freeze");
    let frozen = length();
    // Time passes in which others run.
    let other = started(&*bench, shell(&*bench, "other", "usleep 50000")).await;
    within("the other ends", runtime.wait(&other)).await.expect("wait");
    assert_eq!(length(), frozen);
    assert!(runtime.thaw(&id).await.expect("thaw"));
    eventually("it goes on", || length() > frozen).await;
}

async fn a_freeze_ends_without_worker_and_shim(bench: Arc<dyn Bench>) {
    let (id, length) = writer(&*bench).await;
    bench.runtime().freeze(&id, FREEZE).await.expect("freeze");
    let frozen = length();
    bench.abandon();
    kill_shim(&*bench, &id).await;
    eventually("it goes on", || length() > frozen).await;
}

async fn execs_and_signals_end_a_freeze(bench: Arc<dyn Bench>) {
    let runtime = bench.runtime();
    let (id, _) = writer(&*bench).await;
    runtime.freeze(&id, PATIENCE * 2).await.expect("freeze");
    assert_eq!(output(&*bench, &id, script("echo hi")).await.1, "hi\n");
    assert!(!runtime.thaw(&id).await.expect("thaw"));
    runtime.freeze(&id, PATIENCE * 2).await.expect("freeze");
    runtime.signal(&id, Signal::TERM).await.expect("signal");
    assert_eq!(within("it ends", runtime.wait(&id)).await.expect("wait").code, Some(0));
}
