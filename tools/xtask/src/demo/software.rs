//! `cargo xtask demo --software`: programs that others wrote, from images like the official ones. A guest book
//! in Python, behind nginx, in front of PostgreSQL; then the database dies.

use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, Result, bail};

use super::{PATIENCE, say, told, typed};
use crate::cluster::{Cluster, kill_process};

pub const IMAGES: &[&str] = &["postgres", "guestbook", "nginx"];

const FRONT: &str = "server { listen 80; location / { proxy_pass http://book:8000; } }\n";

pub fn story(cluster: &Cluster, archives: &[PathBuf]) -> Result<()> {
    say(
        "Programs of others, which find each other by name: nginx, a guest book in Python, PostgreSQL:",
    );
    let step = Instant::now();
    for archive in archives {
        cluster.lab.load_image(archive).context("loading an image")?;
    }
    told(step.elapsed(), "their images are on the workers");

    let step = Instant::now();
    create(cluster)?;
    let workers = cluster.workers()?;
    let (_, address) = workers.first().context("no worker is on")?;
    let page = format!("http://{address}:8080/");
    typed(&format!("lab exec client -- curl --data name=Ada {page}"));
    curl_until(cluster, &["--data", "name=Ada", &page], "thank you")?;
    told(step.elapsed(), "three services run, and a guest has signed");

    let database = workers.iter().find_map(|(worker, _)| {
        let processes = cluster.lab.processes(worker).ok()?.into_iter();
        processes.filter(|process| process.name == "postgres").map(|process| process.pid).min()
    });
    let pid = database.context("no PostgreSQL runs")?;
    say(&format!("kill -9 to PostgreSQL (process {pid}):"));
    let step = Instant::now();
    kill_process(pid)?;
    typed(&format!("lab exec client -- curl {page}"));
    curl_until(cluster, &[&page], "Ada")?;
    told(step.elapsed(), "a new task has the old data: the book still says Ada");
    Ok(())
}

fn create(cluster: &Cluster) -> Result<()> {
    let front = cluster.lab.folder().join("front.conf");
    fs::write(&front, FRONT).with_context(|| format!("writing {}", front.display()))?;
    let source = front.display();
    let database = "DATABASE_URL=postgresql://postgres:open@db/postgres";
    let settings = format!("type=bind,source={source},target=/etc/nginx/conf.d/default.conf");
    let volume = "type=volume,source=names,target=/var/lib/postgresql/data";
    let password = "POSTGRES_PASSWORD=open";
    let services: [&[&str]; 3] = [
        &["db", "--mount", volume, "--env", password, "postgres:15"],
        &["book", "--env", database, "guestbook:1"],
        &["front", "--publish", "8080:80", "--mount", &settings, "nginx:1"],
    ];
    for service in services {
        let line = [&["service", "create", "--name"], service].concat();
        typed(&line.join(" "));
        cluster.ctl(&line)?;
    }
    Ok(())
}

/// Asks until the answer has `part`.
fn curl_until(cluster: &Cluster, line: &[&str], part: &str) -> Result<()> {
    let begin = Instant::now();
    let argv = [&["curl", "--silent", "--show-error", "--max-time", "5"], line].concat();
    loop {
        let output = cluster.lab.exec_output("client", &argv)?;
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        if said.contains(part) {
            return Ok(());
        }
        if begin.elapsed() > PATIENCE {
            bail!("the guest book does not say {part:?} within {PATIENCE:?}, but {said:?}");
        }
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
}
