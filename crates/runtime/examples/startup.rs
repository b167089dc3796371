//! Prints the latency of container create, start and exit, and the memory usage of a shim.
//!
//! Run as root:
//! `cargo build -p cluster-runtime --bins && cargo run -p cluster-runtime --features testing --example startup
//! [runc|crun|runsc|userns]` The example looks for `cluster-shim` one directory above its own binary, as in `target/debug`.

use std::fs;
use std::time::{Duration, Instant};

use cluster_runtime::contract::{BenchIsolation, EmbeddedFixture, RuntimeFixture};
use cluster_runtime::{ContainerId, ContainerSpec};

const ROUNDS: usize = 20;

fn median_ms(mut times: Vec<Duration>) -> f64 {
    times.sort();
    times[times.len() / 2].as_secs_f64() * 1000.0
}

fn shell_spec(bench: &dyn RuntimeFixture, id: String, script: &str) -> ContainerSpec {
    let mut spec = ContainerSpec::new(ContainerId::new(id).expect("id"), bench.image());
    spec.args = Some(["sh", "-c", script].map(str::to_owned).to_vec());
    spec
}

#[tokio::main]
async fn main() {
    let isolation = match std::env::args().nth(1).as_deref() {
        None => BenchIsolation::default(),
        Some("userns") => BenchIsolation { maps_users: true, runtime: None },
        // Without its own network stack, Debian's runsc works on every kernel.
        Some("runsc") => BenchIsolation::external("runsc", &["--network=host"]),
        Some(name) => BenchIsolation::external(name, &[]),
    };
    let current_exe = std::env::current_exe().expect("the path of the current executable");
    let shim = current_exe
        .parent()
        .and_then(|dir| dir.parent())
        .expect("target directory")
        .join("cluster-shim");
    let bench = EmbeddedFixture::open(shim.to_str().expect("utf-8"), isolation);
    let runtime = bench.runtime();
    let (mut create_latencies, mut start_latencies, mut exit_latencies, mut remove_latencies) =
        (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for round in 0..ROUNDS {
        let spec = shell_spec(&*bench, format!("r{round}"), "exec sleep 1000");
        let start_time = Instant::now();
        runtime.create(&spec).await.expect("create");
        create_latencies.push(start_time.elapsed());
        let start_time = Instant::now();
        runtime.start(&spec.id).await.expect("start");
        start_latencies.push(start_time.elapsed());
        let start_time = Instant::now();
        runtime.signal(&spec.id, cluster_runtime::Signal::KILL).await.expect("kill");
        runtime.wait(&spec.id).await.expect("wait");
        exit_latencies.push(start_time.elapsed());
        let start_time = Instant::now();
        runtime.remove(&spec.id, false).await.expect("remove");
        remove_latencies.push(start_time.elapsed());
    }
    println!("median of {ROUNDS}:");
    for (name, times) in [
        ("create", create_latencies),
        ("start", start_latencies),
        ("kill to exit told", exit_latencies),
        ("remove", remove_latencies),
    ] {
        println!("  {name:<18} {:6.1} ms", median_ms(times));
    }
    let specs: Vec<_> = (0..40)
        .map(|number| shell_spec(&*bench, format!("m{number}"), "exec sleep 1000"))
        .collect();
    let start_time = Instant::now();
    futures::future::join_all(specs.iter().map(async |spec| {
        runtime.create(spec).await.expect("create");
        runtime.start(&spec.id).await.expect("start");
    }))
    .await;
    println!("  40 at once         {:6.0} ms", start_time.elapsed().as_secs_f64() * 1000.0);
    let shims = fs::read_dir("/proc").expect("proc").flatten().filter(|entry| {
        fs::read(entry.path().join("cmdline")).is_ok_and(|line| line.starts_with(b"cluster-shim\0"))
    });
    let pss: Vec<u64> = shims
        .filter_map(|entry| fs::read_to_string(entry.path().join("smaps_rollup")).ok())
        .filter_map(|text| {
            text.lines()
                .find_map(|line| line.strip_prefix("Pss:")?.trim().split(' ').next()?.parse().ok())
        })
        .collect();
    println!(
        "  shim PSS           {:6} KiB on average of {}",
        pss.iter().sum::<u64>() / pss.len().max(1) as u64,
        pss.len()
    );
    bench.clean_up().await;
}
