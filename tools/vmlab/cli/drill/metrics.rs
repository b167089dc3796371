//! Checks that `top` and `/metrics` report a known load correctly on cgroup v2.

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};

use super::super::{client, provision};
use super::cluster::HOST_TOOLS_OPTIONS;
use super::{DrillContext, print_progress};

const MIB: f64 = 1024.0 * 1024.0;
const PORT: u16 = 7104;

pub(super) fn run(drill: &DrillContext<'_>) -> Result<()> {
    let started = Instant::now();
    drill.create_with_script("busy", "--limit-cpu 0.1", "while :; do :; done")?;
    drill.create_service(
        "large",
        &format!("{HOST_TOOLS_OPTIONS} --mount source=sized,target=/data,size=128M"),
    )?;
    let load = "curl -fsS 'http://127.0.0.1/eat?mb=60'; \
        dd if=/dev/zero of=/data/file bs=1M count=40 conv=fsync status=none";
    drill.exec("large", load)?;

    let (cores, memory) = drill.retry("the values of `top`", || {
        let rows = drill.ctl_list("top")?;
        let field = |service: &str, field: &str| {
            let row = rows.iter().find(|row| row["name"] == service);
            row.and_then(|row| row[field].as_f64())
                .with_context(|| format!("no {field} of {service}"))
        };
        let cores = ensure_in_range("cores in use", field("busy", "cpu_cores")?, 0.08..0.12)?;
        Ok((
            cores,
            ensure_in_range("MiB in use", field("large", "memory_bytes")? / MIB, 60.0..70.0)?,
        ))
    })?;
    print_progress(
        started,
        &format!("top shows {:.1} % of a core and {memory:.1} MiB", cores * 100.0),
    );

    let directory = tempfile::tempdir().context("creating a directory")?;
    let out = directory.path().to_string_lossy();
    provision::ctl_output(drill.lab, &["metrics", "config", "--rotate", "--out", &out])?;
    let node = drill.task_field("large", "node")?;
    let page = drill.retry("the metrics", || scrape(drill, &node, directory.path()))?;
    let mebibytes = |metric: &str, range| {
        ensure_in_range(metric, sum_series(&page, metric, "large") / MIB, range)
    };
    let memory = mebibytes("container_memory_working_set_bytes", 60.0..70.0)?;
    // A volume with a size is on a loop device, and neither metric may include its backing file.
    let written = mebibytes("container_fs_writes_bytes_total", 38.0..50.0)?;
    let cache = mebibytes("container_memory_cache", 0.0..60.0)?;
    print_progress(
        started,
        &format!(
            "/metrics shows {memory:.1} MiB in use, {written:.1} written and {cache:.1} cached"
        ),
    );
    Ok(())
}

fn ensure_in_range(label: &str, value: f64, range: Range<f64>) -> Result<f64> {
    ensure!(range.contains(&value), "{label}: {value:.2} is not in {range:?}");
    Ok(value)
}

/// Reads a worker's metrics as Prometheus would with the files in `directory`.
fn scrape(drill: &DrillContext<'_>, worker: &str, directory: &Path) -> Result<String> {
    let read =
        |name: &str| fs::read_to_string(directory.join(name)).context("reading metrics files");
    let config = read("cluster.yml")?;
    // The job of the workers comes first.
    let name = config.split("server_name: ").nth(1).and_then(|rest| rest.split('}').next());
    let name = name.context("cluster.yml has no server name")?;
    let mut curl = client::curl_command(drill.lab);
    curl.arg("--cacert").arg(directory.join("ca.pem"));
    curl.args(["--oauth2-bearer", read("token")?.trim()]);
    curl.args(["--resolve", &format!("{name}:{PORT}:{}", drill.lab.machine(worker)?.address())]);
    client::run_curl(curl.arg(format!("https://{name}:{PORT}/metrics")))
}

/// Returns the sum of all series of a metric that belong to a service.
fn sum_series(page: &str, metric: &str, service: &str) -> f64 {
    let (start, label) = (format!("{metric}{{"), format!("container=\"{service}\""));
    let series = page.lines().filter(|line| line.starts_with(&start) && line.contains(&label));
    series.filter_map(|line| line.rsplit_once("} ")?.1.split(' ').next()?.parse::<f64>().ok()).sum()
}
