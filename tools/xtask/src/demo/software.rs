//! `cargo xtask demo --software`: runs third-party software from images that resemble the official ones. A guest book
//! in Python runs behind nginx and stores its data in PostgreSQL; then the database is killed.

use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, Result, bail};

use super::{WAIT_TIMEOUT, print_command, print_heading, print_result};
use crate::cluster::{LabCluster, kill_process};

pub const IMAGES: &[&str] = &["postgres", "guestbook", "nginx"];

const NGINX_CONFIG: &str = "server { listen 80; location / { proxy_pass http://book:8000; } }\n";

pub fn run_scenario(cluster: &LabCluster, archives: &[PathBuf]) -> Result<()> {
    print_heading(
        "Programs of others, which find each other by name: nginx, a guest book in Python, PostgreSQL:",
    );
    let step_started = Instant::now();
    for archive in archives {
        cluster.lab.load_image(archive).context("loading an image")?;
    }
    print_result(step_started.elapsed(), "their images are on the workers");

    let step_started = Instant::now();
    create_services(cluster)?;
    let workers = cluster.workers()?;
    let (_, address) = workers.first().context("no worker is running")?;
    let url = format!("http://{address}:8080/");
    print_command(&format!("lab exec client -- curl --data name=Ada {url}"));
    curl_until(cluster, &["--data", "name=Ada", &url], "thank you")?;
    print_result(step_started.elapsed(), "three services run, and a guest has signed");

    let database = workers.iter().find_map(|(worker, _)| {
        let processes = cluster.lab.processes(worker).ok()?.into_iter();
        processes.filter(|process| process.name == "postgres").map(|process| process.pid).min()
    });
    let pid = database.context("PostgreSQL is not running")?;
    print_heading(&format!("kill -9 to PostgreSQL (process {pid}):"));
    let step_started = Instant::now();
    kill_process(pid)?;
    print_command(&format!("lab exec client -- curl {url}"));
    curl_until(cluster, &[&url], "Ada")?;
    print_result(step_started.elapsed(), "a new task has the old data: the book still says Ada");
    Ok(())
}

fn create_services(cluster: &LabCluster) -> Result<()> {
    let config_path = cluster.lab.dir().join("front.conf");
    fs::write(&config_path, NGINX_CONFIG)
        .with_context(|| format!("writing {}", config_path.display()))?;
    let source = config_path.display();
    let database = "DATABASE_URL=postgresql://postgres:open@db/postgres";
    let config_mount = format!("type=bind,source={source},target=/etc/nginx/conf.d/default.conf");
    let volume = "type=volume,source=names,target=/var/lib/postgresql/data";
    let password = "POSTGRES_PASSWORD=open";
    let services: [&[&str]; 3] = [
        &["db", "--mount", volume, "--env", password, "postgres:15"],
        &["book", "--env", database, "guestbook:1"],
        &["front", "--publish", "8080:80", "--mount", &config_mount, "nginx:1"],
    ];
    for service in services {
        let args = [&["service", "create", "--name"], service].concat();
        print_command(&args.join(" "));
        cluster.ctl(&args)?;
    }
    Ok(())
}

/// Repeats a request with curl until the output contains `expected`.
fn curl_until(cluster: &LabCluster, args: &[&str], expected: &str) -> Result<()> {
    let started = Instant::now();
    let argv = [&["curl", "--silent", "--show-error", "--max-time", "5"], args].concat();
    loop {
        let output = cluster.lab.exec_output("client", &argv)?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        if text.contains(expected) {
            return Ok(());
        }
        if started.elapsed() > WAIT_TIMEOUT {
            bail!("the guest book did not return {expected:?} within {WAIT_TIMEOUT:?}: {text:?}");
        }
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
}
