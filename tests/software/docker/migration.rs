//! Tests that migrate applications under load from a real Docker daemon to the cluster, and back.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cluster_lab::ExecTarget;
use cluster_tests::data::{DatabaseKind, RowWriter, TestDatabase, longest_write_gap};
use cluster_tests::{Cluster, http, install, until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::swarm::Dockerd;
use crate::machine::{DISK_BYTES, WAIT_TIMEOUT, image_archive};

/// The database runs on a different host than the import command. The web server keeps its counter in an anonymous
/// volume, and its image has no shell.
const SHOP_STACK: &str = "\
version: '3.8'
services:
  db:
    image: postgres:15
    environment: {POSTGRES_PASSWORD: open}
    ports: [{published: 5432, target: 5432, mode: host}]
    volumes: ['rows:/var/lib/postgresql/data']
    deploy: {endpoint_mode: dnsrr, placement: {constraints: [node.hostname==worker-2]}}
  web:
    image: web:1
    environment: {COUNT_FILE: /count/file}
    ports: [{published: 8080, target: 80, mode: host}]
    volumes: [/count]
    secrets: [key]
    configs: [greeting]
    deploy: {mode: global, endpoint_mode: dnsrr, placement: {constraints: [node.hostname==worker-1]}}
volumes: {rows: {}}
secrets: {key: {external: true}}
configs: {greeting: {external: true}}
";
const SECRET_VALUE: &[u8] = b"\0no-disk-has-this\0\xff\r\n\0";

const WIKI_COMPOSE: &str = "\
version: '2.4'
services:
  web:
    image: web:1
    restart: always
    environment: {COUNT_FILE: /data/count, PORT: '80'}
    ports: ['8080:80']
    volumes: ['./data:/data']
";

/// Runs `clusterctl import docker`, asserts its exit code, and returns its stderr.
fn run_import(docker: &Dockerd<'_>, code: i32, args: &[&str]) -> String {
    let output = docker.ctl(&[&["import", "docker"], args].concat());
    eprintln!("$ {args:?}\n{}", output.stderr);
    assert_eq!(output.code, code, "{args:?}: {output:?}");
    output.stderr
}

/// Runs `clusterctl import docker` until it prints `message`. Then pauses the process, calls `while_paused`, and kills
/// the process.
fn kill_import_at(
    cluster: &Cluster,
    docker: &Dockerd<'_>,
    args: &[&str],
    message: &str,
    while_paused: impl FnOnce(),
) {
    let mut command = docker.ctl_command(&[&["import", "docker"], args].concat());
    let mut child =
        command.stdin(Stdio::null()).stderr(Stdio::piped()).spawn().expect("the import starts");
    let mut lines = BufReader::new(child.stderr.take().expect("stderr is piped")).lines();
    let mut stderr = String::new();
    while !stderr.contains(message) {
        let next =
            lines.next().unwrap_or_else(|| panic!("{args:?} ended before `{message}`: {stderr}"));
        stderr += &(next.expect("text") + "\n");
    }
    let processes = cluster.lab().processes(&docker.node).expect("the machine's processes");
    let is_import = |argv: &[String]| argv.starts_with(&["clusterctl".into(), "import".into()]);
    let process = processes.iter().find(|process| is_import(&process.argv));
    let pid = Pid::from_raw(
        process.unwrap_or_else(|| panic!("the import has already exited: {stderr}")).pid,
    );
    kill(pid, Signal::SIGSTOP).expect("the import is paused");
    while_paused();
    kill(pid, Signal::SIGKILL).expect("the import is killed");
    child.wait().expect("the import exits");
    eprintln!("$ {args:?}, killed\n{stderr}");
}

/// A client that continuously requests the next number from the web server, which syncs each number to disk before it
/// responds.
struct CountingClient {
    numbers: Arc<Mutex<Vec<(u64, Instant)>>>,
    stop_flag: Arc<AtomicBool>,
}

impl CountingClient {
    fn start(cluster: &Cluster) -> Self {
        Self::start_on(cluster, 8080, "/count")
    }

    /// Starts polling `path` on `port`. For a path other than `/count`, the client numbers the responses itself.
    fn start_on(cluster: &Cluster, port: u16, path: &'static str) -> Self {
        let address = cluster.address("worker-1");
        let counter = Self { numbers: Arc::default(), stop_flag: Arc::default() };
        let (numbers, stop_flag) = (counter.numbers.clone(), counter.stop_flag.clone());
        let count = move || {
            while !stop_flag.load(Ordering::Relaxed) {
                if let Ok((200, body)) = http::get(address, port, path) {
                    let mut numbers = numbers.lock().expect("the numbers");
                    let number = match path {
                        "/count" => body.trim().parse().expect("a number"),
                        _ => numbers.len() as u64,
                    };
                    numbers.push((number, Instant::now()));
                }
                std::thread::sleep(Duration::from_millis(10));
            }
        };
        // A thread inherits the network namespace of the thread that spawns it.
        cluster
            .lab()
            .in_netns(ExecTarget::Client, || drop(std::thread::spawn(count)))
            .expect("a client");
        counter.wait_for_progress(Instant::now());
        counter
    }

    /// Waits for a new number, and asserts that no number was returned twice. Returns the longest gap between responses
    /// that ended after `since`.
    fn wait_for_progress(&self, since: Instant) -> Duration {
        let now = Instant::now();
        let (numbers, _) = until("the counter advances", WAIT_TIMEOUT, || {
            let numbers = self.numbers.lock().expect("the numbers").clone();
            let last = numbers.last().copied();
            last.filter(|(_, at)| *at > now).map(|_| numbers).ok_or(format!("{last:?}"))
        });
        let repeated = numbers.windows(2).find(|pair| pair[1].0 <= pair[0].0);
        assert_eq!(repeated, None, "a number was lost");
        let recent = numbers.windows(2).filter(|pair| pair[1].1 > since);
        recent.map(|pair| pair[1].1 - pair[0].1).max().unwrap_or_default()
    }
}

impl Drop for CountingClient {
    fn drop(&mut self) {
        self.stop_flag.store(true, Ordering::Relaxed);
    }
}

/// Waits for new rows, and asserts that no acknowledged row is lost. Returns the longest gap between writes that ended
/// after `since`.
fn assert_no_rows_lost(writer: &RowWriter, since: Instant) -> Duration {
    let now = Instant::now();
    until("rows are written", WAIT_TIMEOUT, || writer.first_row_since(now, 20));
    assert_eq!(writer.missing_rows().expect("the rows").len(), 0, "rows were lost");
    longest_write_gap(&writer.rows(), since)
}

/// Deploys [`SHOP_STACK`] on a new swarm with autolock, and creates the database's table.
fn deploy_shop(cluster: &Cluster) -> (Vec<Dockerd<'_>>, TestDatabase) {
    let swarm = Dockerd::start_swarm(cluster, &["worker-1", "worker-2"], &["--autolock"]);
    std::thread::scope(|scope| {
        for docker in &swarm {
            scope.spawn(|| docker.load_image(&image_archive("postgres")));
        }
    });
    let docker = &swarm[0];
    docker.load_image(&install::web_archive());
    docker.docker_with_stdin(&["secret", "create", "key", "-"], SECRET_VALUE);
    docker.docker_with_stdin(&["config", "create", "greeting", "-"], b"hello\0\n");
    docker.docker_with_stdin(
        &["stack", "deploy", "--resolve-image", "never", "-c", "-", "shop"],
        SHOP_STACK.as_bytes(),
    );
    let database = TestDatabase::new(cluster.lab(), DatabaseKind::Postgres, "shop_db", 5432);
    until("the database has its table", WAIT_TIMEOUT, || database.create_table());
    (swarm, database)
}

#[test]
fn stack_migration_and_return_survive_kills_without_loss() {
    let cluster = Cluster::without_images("move-stack", 1, 2, |options| {
        options.disk_bytes = Some(DISK_BYTES)
    });
    let (swarm, database) = deploy_shop(&cluster);
    let docker = &swarm[0];
    let writer = RowWriter::start(&database, Duration::from_millis(10));
    let counter = CountingClient::start(&cluster);
    let assert_no_loss = || {
        (assert_no_rows_lost(&writer, Instant::now()), counter.wait_for_progress(Instant::now()))
    };
    let (go, back) = (["shop", "--go"], ["shop", "--back"]);
    let spec = || docker.inspect(&["service", "inspect", "shop_db"])["Spec"].take();
    let list =
        format!("'{}' images --quiet --all | sort", cluster_test_programs::require("docker"));
    let images = || docker.run_on_host(&["sh", "-c", &list]);
    let (old_spec, old_images) = (spec(), images());

    let other = cluster.lab().dir().join("other");
    fs::write(&other, "another").expect("a file");
    cluster.ctl_ok(&["secret", "create", "key", &other.display().to_string()]);
    assert!(run_import(docker, 1, &go).contains("--use-existing key"));
    cluster.ctl_ok(&["secret", "rm", "key"]);

    kill_import_at(&cluster, docker, &go, "secret key is copied", || {
        assert!(run_import(docker, 1, &back).contains("another import works with"));
    });
    for message in ["step 2 of 5", "copying worker-2:"] {
        kill_import_at(&cluster, docker, &go, message, || {});
    }
    assert_eq!(spec(), old_spec, "the service was modified before step 4");
    for message in ["step 4 of 5", "step 5 of 5", "service shop_db is created"] {
        kill_import_at(&cluster, docker, &go, message, || {});
    }
    assert!(
        run_import(docker, 0, &go).contains("go back:    clusterctl import docker shop --back")
    );
    assert_no_loss();
    assert_eq!(cluster.running("shop_db").len(), 1);
    assert_eq!(spec()["Mode"]["Replicated"]["Replicas"], 0);

    for (path, content) in [("/run/secrets/key", SECRET_VALUE), ("/greeting", b"hello\0\n")] {
        cluster.ctl_ok(&["cp", &format!("shop_web:{path}"), &other.display().to_string()]);
        assert_eq!(fs::read(&other).expect("the copy"), content, "{path}");
        fs::remove_file(&other).expect("the copy is removed");
    }
    assert_eq!(docker.docker_ok(&["service", "ls", "--format", "{{.Name}}"]), "shop_db\nshop_web");
    assert_eq!(images(), old_images);
    let search = "grep -rlsa no-disk-has-this import manager-1 worker-1/*.log docker-data/containers \
                  docker-data/swarm docker-data/volumes; true";
    assert_eq!(docker.run_on_host(&["sh", "-c", search]), "");

    for message in ["service shop_db is removed", "is copied to"] {
        kill_import_at(&cluster, docker, &back, message, || {});
    }
    assert!(run_import(docker, 1, &go).contains("on its way back"));
    assert!(
        run_import(docker, 1, &["shop", "--back", "--keep-old-data"])
            .contains("partly overwritten")
    );
    kill_import_at(&cluster, docker, &back, "step 3 of 3", || {});
    run_import(docker, 0, &back);
    assert_no_loss();
    assert_eq!(spec(), old_spec);
    assert_eq!(cluster.ctl_ok(&["service", "ls", "--quiet"]), "");
    assert_eq!(
        docker.docker_ok(&["ps", "--all", "--quiet", "--filter", "label=cluster.import"]),
        ""
    );
}

/// Also prints the migration times, including the times for a server without data.
#[test]
fn large_database_migrates_back_within_a_minute() {
    let cluster = Cluster::without_images("move-large", 1, 2, |options| {
        options.disk_bytes = Some(DISK_BYTES)
    });
    let (swarm, database) = deploy_shop(&cluster);
    let docker = &swarm[0];
    let fill_table =
        "CREATE TABLE ballast AS SELECT repeat('x', 1000) FROM generate_series(1, 1000000)";
    database
        .query(fill_table)
        .and_then(|_| database.query("CHECKPOINT"))
        .expect("the table is filled");
    let writer = RowWriter::start(&database, Duration::from_millis(10));
    for flag in ["--go", "--back"] {
        let started = Instant::now();
        run_import(docker, 0, &["shop", flag]);
        let elapsed = started.elapsed();
        let downtime = assert_no_rows_lost(&writer, started);
        eprintln!(
            "PostgreSQL: {flag} took {elapsed:.2?}, and no row was written for {downtime:.2?}"
        );
        assert!(flag == "--go" || elapsed < Duration::from_secs(60));
    }
    drop(writer);
    // `docker stack rm` fails if it removes the network before the tasks have stopped.
    docker.docker_ok(&["service", "rm", "shop_db", "shop_web"]);
    docker.docker_ok(&["run", "--detach", "--name", "plain", "--publish", "8081:80", "web:1"]);
    let client = CountingClient::start_on(&cluster, 8081, "/");
    for flag in ["--go", "--back"].repeat(3) {
        let started = Instant::now();
        run_import(docker, 0, &["plain", flag]);
        let elapsed = started.elapsed();
        eprintln!(
            "no data: {flag} took {elapsed:.2?}, and the port was closed for {:.2?}",
            client.wait_for_progress(started)
        );
    }
}

#[test]
fn project_recovers_from_failed_migration_and_returns_changed_files() {
    let cluster = Cluster::without_images("move-project", 1, 1, |options| {
        options.disk_bytes = Some(DISK_BYTES)
    });
    let docker = &Dockerd::start(&cluster, "worker-1");
    docker.load_image(&install::web_archive());
    let dir = cluster.lab().dir().join("wiki");
    let (file, data) = (dir.join("docker-compose.yml"), dir.join("data"));
    fs::create_dir_all(&data).expect("the data directory is created");
    // This file makes the directory too large to be uploaded with a deployment.
    fs::write(data.join("large"), vec![7; 3 << 20]).expect("the data is written");
    fs::write(&file, WIKI_COMPOSE).expect("the Compose file is written");
    docker.compose(&["--file", &file.display().to_string(), "up", "--detach"]);
    let counter = CountingClient::start(&cluster);
    let state = || {
        let format = "{{.State.Running}} {{.HostConfig.RestartPolicy.Name}}";
        docker.docker_ok(&["inspect", "--format", format, "wiki_web_1"])
    };
    let (go, back) = (["wiki", "--go"], ["wiki", "--back"]);

    // A setting that would prevent the start is detected while the service still runs on Docker.
    let started = Instant::now();
    fs::write(&file, format!("{WIKI_COMPOSE}    user: nobody-has-this-name\n"))
        .expect("the Compose file is written");
    let stderr = run_import(docker, 1, &go);
    assert!(
        stderr.contains("service web cannot run here") && !stderr.contains("step 4"),
        "{stderr}"
    );
    counter.wait_for_progress(started);

    fs::write(&file, WIKI_COMPOSE.replace("'80'", "none")).expect("the Compose file is written");
    let stderr = docker.ctl(&["import", "docker", "wiki", "--go", "--wait-timeout", "5s"]).stderr;
    eprintln!("{stderr}");
    for message in ["service wiki_web is created", "wiki did not move, and runs on Docker again"] {
        assert!(stderr.contains(message), "{stderr}");
    }
    counter.wait_for_progress(started);
    assert_eq!(state(), "true always");

    fs::write(&file, WIKI_COMPOSE).expect("the Compose file is written");
    let started = Instant::now();
    run_import(docker, 0, &go);
    eprintln!("--go: the port was closed for {:.2?}", counter.wait_for_progress(started));
    assert_eq!(state(), "false no");
    assert!(run_import(docker, 0, &go).contains("has moved already"));

    let new = dir.join("new");
    fs::write(&new, "from the cluster").expect("a file");
    chown(&new, Some(1234), Some(99)).expect("the owner is set");
    fs::set_permissions(&new, fs::Permissions::from_mode(0o640)).expect("the mode is set");
    cluster.ctl_ok(&["cp", "--archive", &new.display().to_string(), "wiki_web:/data/new"]);
    let processes = cluster.lab().processes("worker-1").expect("the machine's processes");
    let server = processes.iter().find(|process| process.argv == ["/web"]).expect("the server");
    fs::remove_file(format!("/proc/{}/root/data/large", server.pid)).expect("the file was copied");

    // Files that the user changed after the migration are not overwritten without consent.
    let notes = data.join("notes.txt");
    fs::write(&notes, "written after the move").expect("a file");
    let stderr = run_import(docker, 1, &back);
    assert!(
        stderr.contains("data/notes.txt") && stderr.contains("--overwrite-changes"),
        "{stderr}"
    );
    assert!(notes.exists() && !stderr.contains("step 1"), "{stderr}");
    assert_eq!(cluster.running("wiki_web").len(), 1);

    let started = Instant::now();
    run_import(docker, 0, &["wiki", "--back", "--overwrite-changes"]);
    assert!(!notes.exists());
    let elapsed = started.elapsed();
    eprintln!(
        "--back took {elapsed:.2?}; the port was closed for {:.2?}",
        counter.wait_for_progress(started)
    );
    assert_eq!(state(), "true always");
    let copy = fs::metadata(data.join("new")).expect("the file was copied back");
    assert_eq!((copy.uid(), copy.gid(), copy.mode() & 0o777, copy.len()), (1234, 99, 0o640, 16));
    assert!(!data.join("large").exists());
    assert!(!cluster.ctl_ok(&["image", "ls"]).contains("clusterctl-import"));
}

#[test]
fn return_to_docker_saves_file_added_after_check() {
    let cluster = Cluster::without_images("move-late-edit", 1, 1, |options| {
        options.disk_bytes = Some(DISK_BYTES)
    });
    let docker = &Dockerd::start(&cluster, "worker-1");
    docker.load_image(&install::web_archive());
    let dir = cluster.lab().dir().join("wiki");
    let (file, data) = (dir.join("docker-compose.yml"), dir.join("data"));
    fs::create_dir_all(&data).expect("the data directory is created");
    // This file makes the directory too large to be uploaded with a deployment.
    fs::write(data.join("large"), vec![7; 3 << 20]).expect("the data is written");
    fs::write(&file, WIKI_COMPOSE).expect("the Compose file is written");
    docker.compose(&["--file", &file.display().to_string(), "up", "--detach"]);
    run_import(docker, 0, &["wiki", "--go"]);

    // A run that resumes the copy does not check for changed files again.
    let back = ["wiki", "--back"];
    kill_import_at(&cluster, docker, &back, "is copied to", || {});
    fs::write(data.join("notes.txt"), "written after the check").expect("a file");
    let stderr = run_import(docker, 0, &back);
    assert!(stderr.contains("data/.clusterctl-saved-1"), "{stderr}");
    assert!(data.join(".clusterctl-saved-1/notes.txt").exists());
}

#[test]
fn failed_migration_keeps_file_added_during_final_copy() {
    let cluster = Cluster::without_images("move-edited", 1, 1, |options| {
        options.disk_bytes = Some(DISK_BYTES)
    });
    let docker = &Dockerd::start(&cluster, "worker-1");
    docker.load_image(&install::web_archive());
    let dir = cluster.lab().dir().join("wiki");
    let (file, data) = (dir.join("docker-compose.yml"), dir.join("data"));
    fs::create_dir_all(&data).expect("the data directory is created");
    // This file makes the directory too large to be uploaded with a deployment.
    fs::write(data.join("large"), vec![7; 3 << 20]).expect("the data is written");
    fs::write(&file, WIKI_COMPOSE).expect("the Compose file is written");
    docker.compose(&["--file", &file.display().to_string(), "up", "--detach"]);
    let counter = CountingClient::start(&cluster);

    // The server exits on this invalid port, so the deployment fails.
    fs::write(&file, WIKI_COMPOSE.replace("'80'", "none")).expect("the Compose file is written");
    let go = ["wiki", "--go", "--wait-timeout", "5s"];
    kill_import_at(&cluster, docker, &go, "step 5 of 5", || {});
    // The check misses changes that are made within one request's latency after the container's stop.
    std::thread::sleep(Duration::from_secs(3));
    let notes = data.join("notes.txt");
    fs::write(&notes, "written during the move").expect("a file");
    let started = Instant::now();
    let stderr = docker.ctl(&[&["import", "docker"][..], &go].concat()).stderr;
    for message in ["data/notes.txt", "volume wiki_.data keeps data", "runs on Docker again"] {
        assert!(stderr.contains(message), "{stderr}");
    }
    assert!(notes.exists());
    counter.wait_for_progress(started);
}
