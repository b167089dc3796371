//! Applications at work move from a real Docker into the cluster, and back.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cluster_lab::Place;
use cluster_tests::data::{Database, Kind, Writer, longest_stop};
use cluster_tests::{Cluster, http, install, until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::swarm::Dockerd;
use crate::machine::{DISK, PATIENCE, archive};

/// The database is on another machine than the command. The counter is in an anonymous volume, beside a program
/// without a shell.
const SHOP: &str = "\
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
const KEY: &[u8] = b"\0no-disk-has-this\0\xff\r\n\0";

const WIKI: &str = "\
version: '2.4'
services:
  web:
    image: web:1
    restart: always
    environment: {COUNT_FILE: /data/count, PORT: '80'}
    ports: ['8080:80']
    volumes: ['./data:/data']
";

/// What the command said.
fn import(docker: &Dockerd<'_>, code: i32, line: &[&str]) -> String {
    let ran = docker.ctl(&[&["import", "docker"], line].concat());
    eprintln!("$ {line:?}\n{}", ran.stderr);
    assert_eq!(ran.code, code, "{line:?}: {ran:?}");
    ran.stderr
}

/// Runs the command until it says these words, and kills it. `meanwhile` happens just before.
fn kill_at(
    cluster: &Cluster,
    docker: &Dockerd<'_>,
    line: &[&str],
    words: &str,
    meanwhile: impl FnOnce(),
) {
    let mut command = docker.ctl_command(&[&["import", "docker"], line].concat());
    let mut child = command.stdin(Stdio::null()).stderr(Stdio::piped()).spawn().expect("it starts");
    let mut lines = BufReader::new(child.stderr.take().expect("its messages")).lines();
    let mut said = String::new();
    while !said.contains(words) {
        let next =
            lines.next().unwrap_or_else(|| panic!("{line:?} ended before `{words}`: {said}"));
        said += &(next.expect("text") + "\n");
    }
    let processes = cluster.lab().processes(&docker.node).expect("the machine's processes");
    let is_it = |argv: &[String]| argv.starts_with(&["clusterctl".into(), "import".into()]);
    let process = processes.iter().find(|process| is_it(&process.argv));
    let pid = Pid::from_raw(process.unwrap_or_else(|| panic!("it has ended: {said}")).pid);
    kill(pid, Signal::SIGSTOP).expect("it holds still");
    meanwhile();
    kill(pid, Signal::SIGKILL).expect("it is killed");
    child.wait().expect("it ends");
    eprintln!("$ {line:?}, killed\n{said}");
}

/// Counts without a pause. The server has each number on its disk before it answers.
struct Counter {
    numbers: Arc<Mutex<Vec<(u64, Instant)>>>,
    is_over: Arc<AtomicBool>,
}

impl Counter {
    fn start(cluster: &Cluster) -> Self {
        Self::of(cluster, 8080, "/count")
    }

    /// For a page without a number, it counts the answers itself.
    fn of(cluster: &Cluster, port: u16, path: &'static str) -> Self {
        let address = cluster.address("worker-1");
        let counter = Self { numbers: Arc::default(), is_over: Arc::default() };
        let (numbers, is_over) = (counter.numbers.clone(), counter.is_over.clone());
        let count = move || {
            while !is_over.load(Ordering::Relaxed) {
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
        // A thread stays in the namespace in which it was started.
        cluster.lab().inside(Place::Client, || drop(std::thread::spawn(count))).expect("a client");
        counter.goes_on(Instant::now());
        counter
    }

    /// Waits for a new number. None may have come twice. Returns the longest pause that ended after `since`.
    fn goes_on(&self, since: Instant) -> Duration {
        let now = Instant::now();
        let (numbers, _) = until("the counter goes on", PATIENCE, || {
            let numbers = self.numbers.lock().expect("the numbers").clone();
            let last = numbers.last().copied();
            last.filter(|(_, at)| *at > now).map(|_| numbers).ok_or(format!("{last:?}"))
        });
        let repeated = numbers.windows(2).find(|pair| pair[1].0 <= pair[0].0);
        assert_eq!(repeated, None, "a number was lost");
        let later = numbers.windows(2).filter(|pair| pair[1].1 > since);
        later.map(|pair| pair[1].1 - pair[0].1).max().unwrap_or_default()
    }
}

impl Drop for Counter {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
    }
}

/// Waits for new rows. None may be lost. Returns the longest pause that ended after `since`.
fn has_all_rows(writer: &Writer, since: Instant) -> Duration {
    let now = Instant::now();
    until("rows are written", PATIENCE, || writer.wrote_since(now, 20));
    assert_eq!(writer.missing().expect("the rows").len(), 0, "rows were lost");
    longest_stop(&writer.rows(), since)
}

/// The shop on a Swarm with autolock, and its table.
fn open_shop(cluster: &Cluster) -> (Vec<Dockerd<'_>>, Database) {
    let swarm = Dockerd::swarm(cluster, &["worker-1", "worker-2"], &["--autolock"]);
    std::thread::scope(|scope| {
        for docker in &swarm {
            scope.spawn(|| docker.load(&archive("postgres")));
        }
    });
    let docker = &swarm[0];
    docker.load(&install::web_archive());
    docker.feed(&["secret", "create", "key", "-"], KEY);
    docker.feed(&["config", "create", "greeting", "-"], b"hello\0\n");
    docker
        .feed(&["stack", "deploy", "--resolve-image", "never", "-c", "-", "shop"], SHOP.as_bytes());
    let database = Database::new(cluster.lab(), Kind::Postgres, "shop_db", 5432);
    until("the database has its table", PATIENCE, || database.make_table());
    (swarm, database)
}

#[test]
fn a_stack_loses_no_row_although_each_step_of_its_move_and_its_return_is_killed() {
    let cluster = Cluster::bare("move-stack", 1, 2, |options| options.disk = Some(DISK));
    let (swarm, database) = open_shop(&cluster);
    let docker = &swarm[0];
    let writer = Writer::start(&database, Duration::from_millis(10));
    let counter = Counter::start(&cluster);
    let has_all = || (has_all_rows(&writer, Instant::now()), counter.goes_on(Instant::now()));
    let (go, back) = (["shop", "--go"], ["shop", "--back"]);
    let spec = || docker.inspect(&["service", "inspect", "shop_db"])["Spec"].take();
    let list = format!("{} images --quiet --all | sort", cluster_test_programs::require("docker"));
    let images = || docker.on_machine(&["sh", "-c", &list]);
    let (old_spec, old_images) = (spec(), images());

    let other = cluster.lab().folder().join("other");
    fs::write(&other, "another").expect("a file");
    cluster.good(&["secret", "create", "key", &other.display().to_string()]);
    assert!(import(docker, 1, &go).contains("--use-existing key"));
    cluster.good(&["secret", "rm", "key"]);

    kill_at(&cluster, docker, &go, "secret key is copied", || {
        assert!(import(docker, 1, &back).contains("another import works with"));
    });
    for words in ["step 2 of 5", "copying worker-2:"] {
        kill_at(&cluster, docker, &go, words, || {});
    }
    assert_eq!(spec(), old_spec, "it was touched before step 4");
    for words in ["step 4 of 5", "step 5 of 5", "service shop_db is created"] {
        kill_at(&cluster, docker, &go, words, || {});
    }
    assert!(import(docker, 0, &go).contains("go back:    clusterctl import docker shop --back"));
    has_all();
    assert_eq!(cluster.running("shop_db").len(), 1);
    assert_eq!(spec()["Mode"]["Replicated"]["Replicas"], 0);

    for (path, content) in [("/run/secrets/key", KEY), ("/greeting", b"hello\0\n")] {
        cluster.good(&["cp", &format!("shop_web:{path}"), &other.display().to_string()]);
        assert_eq!(fs::read(&other).expect("the copy"), content, "{path}");
        fs::remove_file(&other).expect("it goes");
    }
    assert_eq!(docker.good(&["service", "ls", "--format", "{{.Name}}"]), "shop_db\nshop_web");
    assert_eq!(images(), old_images);
    let search = "grep -rlsa no-disk-has-this import manager-1 worker-1/*.log docker-data/containers \
                  docker-data/swarm docker-data/volumes; true";
    assert_eq!(docker.on_machine(&["sh", "-c", search]), "");

    for words in ["service shop_db is removed", "is copied to"] {
        kill_at(&cluster, docker, &back, words, || {});
    }
    assert!(import(docker, 1, &go).contains("on its way back"));
    assert!(
        import(docker, 1, &["shop", "--back", "--keep-old-data"]).contains("partly overwritten")
    );
    kill_at(&cluster, docker, &back, "step 3 of 3", || {});
    import(docker, 0, &back);
    has_all();
    assert_eq!(spec(), old_spec);
    assert_eq!(cluster.good(&["service", "ls", "--quiet"]), "");
    assert_eq!(docker.good(&["ps", "--all", "--quiet", "--filter", "label=cluster.import"]), "");
}

/// It prints what docs/benchmarks.md says of moves.
#[test]
fn a_large_database_and_a_server_without_data_are_back_within_a_minute() {
    let cluster = Cluster::bare("move-large", 1, 2, |options| options.disk = Some(DISK));
    let (swarm, database) = open_shop(&cluster);
    let docker = &swarm[0];
    let ballast =
        "CREATE TABLE ballast AS SELECT repeat('x', 1000) FROM generate_series(1, 1000000)";
    database.ask(ballast).and_then(|_| database.ask("CHECKPOINT")).expect("it is filled");
    let writer = Writer::start(&database, Duration::from_millis(10));
    for flag in ["--go", "--back"] {
        let begun = Instant::now();
        import(docker, 0, &["shop", flag]);
        let took = begun.elapsed();
        let away = has_all_rows(&writer, begun);
        eprintln!("PostgreSQL: {flag} took {took:.2?}, and no row was written for {away:.2?}");
        assert!(flag == "--go" || took < Duration::from_secs(60));
    }
    drop(writer);
    // Docker's `stack rm` fails if it reaches the network before the tasks have ended.
    docker.good(&["service", "rm", "shop_db", "shop_web"]);
    docker.good(&["run", "--detach", "--name", "plain", "--publish", "8081:80", "web:1"]);
    let visitor = Counter::of(&cluster, 8081, "/");
    for flag in ["--go", "--back"].repeat(3) {
        let begun = Instant::now();
        import(docker, 0, &["plain", flag]);
        let took = begun.elapsed();
        eprintln!(
            "no data: {flag} took {took:.2?}, and the port was closed for {:.2?}",
            visitor.goes_on(begun)
        );
    }
}

#[test]
fn a_project_returns_by_itself_from_a_move_that_fails_and_later_with_its_changed_folder() {
    let cluster = Cluster::bare("move-project", 1, 1, |options| options.disk = Some(DISK));
    let docker = &Dockerd::start(&cluster, "worker-1");
    docker.load(&install::web_archive());
    let folder = cluster.lab().folder().join("wiki");
    let (file, data) = (folder.join("docker-compose.yml"), folder.join("data"));
    fs::create_dir_all(&data).expect("its folders");
    // More than a deploy sends along.
    fs::write(data.join("large"), vec![7; 3 << 20]).expect("its data");
    fs::write(&file, WIKI).expect("its file");
    docker.compose(&["--file", &file.display().to_string(), "up", "--detach"]);
    let counter = Counter::start(&cluster);
    let state = || {
        let format = "{{.State.Running}} {{.HostConfig.RestartPolicy.Name}}";
        docker.good(&["inspect", "--format", format, "wiki_web_1"])
    };
    let (go, back) = (["wiki", "--go"], ["wiki", "--back"]);

    // What would keep it from starting is found while it runs.
    let begun = Instant::now();
    fs::write(&file, format!("{WIKI}    user: nobody-has-this-name\n")).expect("its file");
    let said = import(docker, 1, &go);
    assert!(said.contains("service web cannot run here") && !said.contains("step 4"), "{said}");
    counter.goes_on(begun);

    fs::write(&file, WIKI.replace("'80'", "none")).expect("its file");
    let said = docker.ctl(&["import", "docker", "wiki", "--go", "--wait-timeout", "5s"]).stderr;
    eprintln!("{said}");
    for words in ["service wiki_web is created", "wiki did not move, and runs on Docker again"] {
        assert!(said.contains(words), "{said}");
    }
    counter.goes_on(begun);
    assert_eq!(state(), "true always");

    fs::write(&file, WIKI).expect("its file");
    let begun = Instant::now();
    import(docker, 0, &go);
    eprintln!("--go: the port was closed for {:.2?}", counter.goes_on(begun));
    assert_eq!(state(), "false no");
    assert!(import(docker, 0, &go).contains("has moved already"));

    let new = folder.join("new");
    fs::write(&new, "from the cluster").expect("a file");
    chown(&new, Some(1234), Some(99)).expect("its owner");
    fs::set_permissions(&new, fs::Permissions::from_mode(0o640)).expect("its mode");
    cluster.good(&["cp", "--archive", &new.display().to_string(), "wiki_web:/data/new"]);
    let processes = cluster.lab().processes("worker-1").expect("the machine's processes");
    let server = processes.iter().find(|process| process.argv == ["/web"]).expect("the server");
    fs::remove_file(format!("/proc/{}/root/data/large", server.pid)).expect("it was copied");

    // The user's later work in the folder is not overwritten without consent.
    let notes = data.join("notes.txt");
    fs::write(&notes, "written after the move").expect("a file");
    let said = import(docker, 1, &back);
    assert!(said.contains("data/notes.txt") && said.contains("--overwrite-changes"), "{said}");
    assert!(notes.exists() && !said.contains("step 1"), "{said}");
    assert_eq!(cluster.running("wiki_web").len(), 1);

    let begun = Instant::now();
    import(docker, 0, &["wiki", "--back", "--overwrite-changes"]);
    assert!(!notes.exists());
    let took = begun.elapsed();
    eprintln!("--back took {took:.2?}; the port was closed for {:.2?}", counter.goes_on(begun));
    assert_eq!(state(), "true always");
    let copy = fs::metadata(data.join("new")).expect("it was copied back");
    assert_eq!((copy.uid(), copy.gid(), copy.mode() & 0o777, copy.len()), (1234, 99, 0o640, 16));
    assert!(!data.join("large").exists());
    assert!(!cluster.good(&["image", "ls"]).contains("clusterctl-import"));
}

#[test]
fn going_back_saves_a_file_that_was_added_after_its_check() {
    let cluster = Cluster::bare("move-late-edit", 1, 1, |options| options.disk = Some(DISK));
    let docker = &Dockerd::start(&cluster, "worker-1");
    docker.load(&install::web_archive());
    let folder = cluster.lab().folder().join("wiki");
    let (file, data) = (folder.join("docker-compose.yml"), folder.join("data"));
    fs::create_dir_all(&data).expect("its folders");
    // The folder is larger than a deploy sends along.
    fs::write(data.join("large"), vec![7; 3 << 20]).expect("its data");
    fs::write(&file, WIKI).expect("its file");
    docker.compose(&["--file", &file.display().to_string(), "up", "--detach"]);
    import(docker, 0, &["wiki", "--go"]);

    // A run that continues the copy does not repeat the check.
    let back = ["wiki", "--back"];
    kill_at(&cluster, docker, &back, "is copied to", || {});
    fs::write(data.join("notes.txt"), "written after the check").expect("a file");
    let said = import(docker, 0, &back);
    assert!(said.contains("data/.clusterctl-saved-1"), "{said}");
    assert!(data.join(".clusterctl-saved-1/notes.txt").exists());
}

#[test]
fn failed_move_returns_to_docker_and_keeps_a_file_that_was_added_during_the_last_copy() {
    let cluster = Cluster::bare("move-edited", 1, 1, |options| options.disk = Some(DISK));
    let docker = &Dockerd::start(&cluster, "worker-1");
    docker.load(&install::web_archive());
    let folder = cluster.lab().folder().join("wiki");
    let (file, data) = (folder.join("docker-compose.yml"), folder.join("data"));
    fs::create_dir_all(&data).expect("its folders");
    // The folder is larger than a deploy sends along.
    fs::write(data.join("large"), vec![7; 3 << 20]).expect("its data");
    fs::write(&file, WIKI).expect("its file");
    docker.compose(&["--file", &file.display().to_string(), "up", "--detach"]);
    let counter = Counter::start(&cluster);

    // The server exits with this port, so the deploy fails.
    fs::write(&file, WIKI.replace("'80'", "none")).expect("its file");
    let go = ["wiki", "--go", "--wait-timeout", "5s"];
    kill_at(&cluster, docker, &go, "step 5 of 5", || {});
    // The check misses changes that are closer to the stop than the latency of one request.
    std::thread::sleep(Duration::from_secs(3));
    let notes = data.join("notes.txt");
    fs::write(&notes, "written during the move").expect("a file");
    let begun = Instant::now();
    let said = docker.ctl(&[&["import", "docker"][..], &go].concat()).stderr;
    for words in ["data/notes.txt", "volume wiki_.data keeps data", "runs on Docker again"] {
        assert!(said.contains(words), "{said}");
    }
    assert!(notes.exists());
    counter.goes_on(begun);
}
