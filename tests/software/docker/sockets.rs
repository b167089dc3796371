//! Docker sockets in tasks: what they allow, what they survive, and the programs that find services through them.

mod discovery;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_lab::Lab;
use cluster_tests::image::Image;
use cluster_tests::{Cluster, Ran, eventually, until};
use serde_json::Value;

use super::api::request;

const PATIENCE: Duration = Duration::from_secs(60);
const WORKER: &str = "worker-1";
/// Gives a container of [`load_links`] the programs of this machine.
const PROGRAMS: &str = "--mount type=bind,source=/usr,target=/usr,readonly";
/// The only program of the task under test.
const SLEEP: [&str; 2] = ["/usr/bin/sleep", "4242"];

#[test]
fn a_task_may_do_what_its_service_was_granted_through_restarts_and_failures() {
    let cluster = Cluster::up("docker-sockets", 3, 1);
    load_links(cluster.lab());
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&secret, "content").unwrap();
    good(&cluster, &format!("secret create hidden-name {}", secret.path().display()));
    good(
        &cluster,
        "service create --name web --on-disconnect wait --env KEY=hidden --secret hidden-name web:1",
    );
    good(
        &cluster,
        &format!(
            "service create --name tool --docker-api discover --read-only --user 65534 \
             --on-disconnect wait --stop-grace-period 0s {PROGRAMS} \
             --mount type=bind,source={},target=/docker,readonly --entrypoint {} links:1 {}",
            cluster_test_programs::require("docker"),
            SLEEP[0],
            SLEEP[1]
        ),
    );
    let (tasks, socket) = (cluster.running("tool"), socket_of_sleep(&cluster));
    assert_eq!(sockets_on_worker(&cluster), ["700", "666"]);

    discovers_only(&cluster, &socket);
    grants_hold_at_once(&cluster, &socket);
    streams_are_bounded(&socket);
    follows_many_logs(&cluster, &socket);

    for _ in 0..2 {
        cluster.lab().kill_agent(WORKER).unwrap();
        eventually("the socket is closed", PATIENCE, || UnixStream::connect(&socket).is_err());
        cluster.lab().start_agent(WORKER).unwrap();
        lists_again(&cluster);
    }
    let mounts = good(&cluster, "exec tool /usr/bin/cat /proc/self/mountinfo");
    let ours: Vec<&str> = mounts.lines().filter(|it| it.contains(" /run/docker.sock ")).collect();
    assert!(ours.len() == 1 && !ours[0].contains("shared:"), "{mounts}");
    assert_eq!(sockets_on_worker(&cluster), ["700", "666"]);

    survives_the_loss_of(&cluster, &cluster.leader());
    survives_the_loss_of(&cluster, &manager_of_session(&cluster));
    assert_eq!(cluster.running("tool"), tasks);

    good(&cluster, "service update --docker-api none tool");
    eventually("the socket is removed", PATIENCE, || sockets_on_worker(&cluster).is_empty());
    assert_ne!(cluster.ctl(&words("exec tool /usr/bin/ls /run/docker.sock")).code, 0);
}

fn discovers_only(cluster: &Cluster, socket: &Path) {
    assert!(good(cluster, "service inspect tool").contains("discover, at /var/run/docker.sock"));
    let (_, containers) = request(socket, "GET", "/containers/json", None);
    let ids = containers.as_array().unwrap().iter().map(|it| it["Id"].as_str().unwrap());
    let inspected = ids.map(|id| format!("/containers/{id}/json"));
    for path in ["/services", "/tasks"].map(String::from).into_iter().chain(inspected) {
        let (status, body) = request(socket, "GET", &path, None);
        assert!(status == 200 && !body.to_string().contains("hidden"), "{path}: {body}");
    }
    assert!(docker(cluster, "service inspect web").stdout.contains("KEY=***"));
    let events = docker(cluster, "events --since 1 --until 0s").stdout;
    assert!(events.contains("service create") && !events.contains("hidden"), "{events}");
    refused(cluster, "service logs web", "view");
    refused(cluster, "config ls", "view");
    refused(cluster, "service rm web", "manage");
    // As `nc` does it.
    let mut once = connect(socket);
    once.get_mut().write_all(b"GET /services HTTP/1.1\r\n\r\n").unwrap();
    once.get_mut().shutdown(Shutdown::Write).unwrap();
    assert!(rest(once).contains(r#""Name":"web""#));
}

fn grants_hold_at_once(cluster: &Cluster, socket: &Path) {
    let grant = |scope| good(cluster, &format!("service update -d --docker-api {scope} tool"));
    let mut kept = connect(socket);
    assert_eq!(ask(&mut kept, "/configs"), 403);
    grant("view");
    assert_eq!(ask(&mut kept, "/configs"), 200);
    assert!(docker(cluster, "service inspect web").stdout.contains("KEY=hidden"));
    refused(cluster, "service scale -d web=2", "manage");
    let mut logs = connect(socket);
    assert_eq!(ask(&mut logs, "/services/web/logs?stdout=1&stderr=1&follow=1"), 200);

    grant("manage");
    assert_eq!(docker(cluster, "service scale -d web=2").code, 0);
    assert!(good(cluster, "events").contains("the service tool"));
    let own = docker(cluster, "ps -q --filter name=tool").stdout;
    let mut counted = exec(socket, own.trim(), &["/usr/bin/wc", "-c"]);
    counted.get_mut().write_all(&vec![0; 1 << 20]).unwrap();
    counted.get_mut().shutdown(Shutdown::Write).unwrap();
    assert!(rest(counted).ends_with("1048576\n"));
    let lasting = ["/usr/bin/sleep", "4343"];
    let shell = exec(socket, own.trim(), &lasting);
    eventually("the program runs", PATIENCE, || process(cluster, &lasting).is_some());

    grant("discover");
    assert_eq!(ask(&mut kept, "/configs"), 403);
    rest(logs);
    rest(shell);
    eventually("the program has ended", PATIENCE, || process(cluster, &lasting).is_none());
}

fn streams_are_bounded(socket: &Path) {
    let mut streams: Vec<_> = (0..257).map(|_| connect(socket)).collect();
    let statuses: Vec<u16> = streams.iter_mut().map(|stream| ask(stream, "/events")).collect();
    assert_eq!(statuses, [[200; 256].as_slice(), &[429]].concat());
    assert_eq!(request(socket, "GET", "/services", None).0, 200);
    streams.remove(0);
    eventually("a hang-up makes room", PATIENCE, || ask(&mut streams[255], "/events") == 200);
}

/// A collector follows each container of its node, and users can still read logs from that node.
fn follows_many_logs(cluster: &Cluster, socket: &Path) {
    good(cluster, "service update -d --docker-api view tool");
    good(
        cluster,
        &format!(
            "service create -d --name talker --restart-condition none {PROGRAMS} \
             --entrypoint /usr/bin/tail --stop-grace-period 0s links:1 -f /etc/hosts"
        ),
    );
    let has_output = || cluster.ctl(&words("service logs talker")).stdout.contains("localhost");
    eventually("the task has written", PATIENCE, has_output);
    let mut streams: Vec<_> = (0..100).map(|_| connect(socket)).collect();
    for stream in &mut streams {
        stream
            .get_mut()
            .write_all(b"GET /services/talker/logs?stdout=1&follow=1 HTTP/1.1\r\n\r\n")
            .unwrap();
        let mut lines = stream.split(b'\n').map(Result::unwrap);
        assert!(lines.any(|line| String::from_utf8_lossy(&line).contains("localhost")));
    }
    assert!(has_output());
    good(cluster, "service rm talker");
    good(cluster, "service update -d --docker-api discover tool");
}

fn survives_the_loss_of(cluster: &Cluster, manager: &str) {
    cluster.lab().kill_agent(manager).unwrap();
    lists_again(cluster);
    cluster.lab().start_agent(manager).unwrap();
    eventually("all managers take part", PATIENCE, || {
        let managers = cluster.json(&["manager", "ls"]);
        managers.as_array().unwrap().iter().all(|manager| manager["heard"] == true)
    });
}

fn manager_of_session(cluster: &Cluster) -> String {
    let log = std::fs::read_to_string(cluster.lab().log_path(WORKER)).unwrap();
    let line = log.lines().rfind(|line| line.contains("session open")).unwrap();
    let mut nodes = cluster.lab().status().unwrap().into_iter();
    nodes.find(|node| line.contains(&format!("{}:", node.address))).unwrap().name
}

fn lists_again(cluster: &Cluster) {
    until("the task lists services", PATIENCE, || {
        let ran = docker(cluster, "service ls");
        if ran.stdout.contains("web") { Ok(()) } else { Err(format!("{ran:?}")) }
    });
}

/// Loads `links:1`, which has nothing but the links of a Debian, `/var/run` among them.
fn load_links(lab: &Lab) {
    let mut layer = tar::Builder::new(Vec::new());
    for (path, target) in [("lib", "usr/lib"), ("lib64", "usr/lib64"), ("var/run", "/run")] {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Symlink);
        header.set_size(0);
        layer.append_link(&mut header, path, target).unwrap();
    }
    Image::native(layer.into_inner().unwrap()).load(lab, "links:1");
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn good(cluster: &Cluster, line: &str) -> String {
    cluster.good(&words(line))
}

/// Debian's `docker` in the task of `tool`.
fn docker(cluster: &Cluster, line: &str) -> Ran {
    cluster.ctl(&words(&format!("exec tool /docker -H unix:///var/run/docker.sock {line}")))
}

#[track_caller]
fn refused(cluster: &Cluster, line: &str, needs: &str) {
    let ran = docker(cluster, line);
    let command = format!("clusterctl service update --docker-api {needs} tool");
    assert!(ran.code != 0 && ran.stderr.contains(&command), "docker {line}: {ran:?}");
}

fn process(cluster: &Cluster, argv: &[&str]) -> Option<String> {
    let mut processes = cluster.lab().processes(WORKER).unwrap().into_iter();
    processes.find(|process| process.argv == argv).map(|process| process.pid.to_string())
}

/// The socket as the container has it mounted.
fn socket_of_sleep(cluster: &Cluster) -> PathBuf {
    format!("/proc/{}/root/run/docker.sock", process(cluster, &SLEEP).unwrap()).into()
}

/// The modes of each task's folder, and of what is in it.
fn sockets_on_worker(cluster: &Cluster) -> Vec<String> {
    let line = words("find /run/cluster/docker -mindepth 1 -printf %m\\n");
    let found = Ran::from(cluster.lab().exec_output(WORKER, &line).unwrap());
    found.stdout.lines().map(str::to_owned).collect()
}

type Connection = BufReader<UnixStream>;

fn connect(socket: &Path) -> Connection {
    let stream = UnixStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.set_write_timeout(Some(PATIENCE)).unwrap();
    BufReader::new(stream)
}

fn ask(connection: &mut Connection, path: &str) -> u16 {
    write!(connection.get_mut(), "GET {path} HTTP/1.1\r\n\r\n").unwrap();
    status(connection)
}

/// Reads the head of an answer, and its body if that has a length.
fn status(connection: &mut Connection) -> u16 {
    let head = connection.lines().map(Result::unwrap).take_while(|line| !line.is_empty());
    let head: Vec<String> = head.collect();
    let length = head.iter().find_map(|line| line.strip_prefix("Content-Length: "));
    connection.read_exact(&mut vec![0; length.map_or(0, |it| it.parse().unwrap())]).unwrap();
    head[0].split(' ').nth(1).unwrap().parse().unwrap()
}

/// Until the other side closes.
fn rest(mut connection: Connection) -> String {
    let mut bytes = Vec::new();
    connection.read_to_end(&mut bytes).expect("the connection ends");
    String::from_utf8_lossy(&bytes).into_owned()
}

fn exec(socket: &Path, container: &str, argv: &[&str]) -> Connection {
    let wanted = serde_json::json!({ "Cmd": argv, "AttachStdin": true, "AttachStdout": true });
    let path = format!("/containers/{container}/exec");
    let (_, made): (_, Value) = request(socket, "POST", &path, Some(&wanted));
    let id = made["Id"].as_str().unwrap_or_else(|| panic!("{made}"));
    let mut connection = connect(socket);
    let headers = "Connection: Upgrade\r\nUpgrade: tcp\r\nContent-Length: 2";
    write!(connection.get_mut(), "POST /exec/{id}/start HTTP/1.1\r\n{headers}\r\n\r\n{{}}")
        .unwrap();
    assert_eq!(status(&mut connection), 101);
    connection
}
