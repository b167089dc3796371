//! Tests of Docker sockets that are mounted into tasks: their permissions, their behavior under failures, and service
//! discovery through them.

mod discovery;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_lab::Lab;
use cluster_tests::image::TestImage;
use cluster_tests::{Cluster, CommandOutput, eventually, until};
use serde_json::Value;

use super::api::request;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const WORKER: &str = "worker-1";
/// Mounts the host's `/usr`, so that a container of [`load_links_image`] can run the host's binaries.
const HOST_USR_MOUNT: &str = "--mount type=bind,source=/usr,target=/usr,readonly";
/// The command line of the only process in the task under test.
const SLEEP: [&str; 2] = ["/usr/bin/sleep", "4242"];

#[test]
fn task_socket_enforces_grants_across_restarts_and_failures() {
    let cluster = Cluster::up("docker-sockets", 3, 1);
    load_links_image(cluster.lab());
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&secret, "content").unwrap();
    ctl_ok(&cluster, &format!("secret create hidden-name {}", secret.path().display()));
    ctl_ok(
        &cluster,
        "service create --name web --on-disconnect wait --env KEY=hidden --secret hidden-name web:1",
    );
    let create = format!(
        "service create --name tool --docker-api discover --read-only --user 65534 \
         --on-disconnect wait --stop-grace-period 0s {HOST_USR_MOUNT}"
    );
    let docker = cluster_test_programs::require("docker");
    let docker_mount = format!("--mount=type=bind,source={docker},target=/docker,readonly");
    cluster.ctl_ok(
        &[split_args(&create), vec![&docker_mount, "--entrypoint", SLEEP[0], "links:1", SLEEP[1]]]
            .concat(),
    );
    let (tasks, socket) = (cluster.running("tool"), task_socket_path(&cluster));
    assert_eq!(socket_modes(&cluster), ["700", "666"]);

    check_discover_grant(&cluster, &socket);
    check_grant_changes_apply_immediately(&cluster, &socket);
    check_stream_limit(&socket);
    check_many_log_streams(&cluster, &socket);

    for _ in 0..2 {
        cluster.lab().kill_agent(WORKER).unwrap();
        eventually("the socket is closed", WAIT_TIMEOUT, || UnixStream::connect(&socket).is_err());
        cluster.lab().start_agent(WORKER).unwrap();
        wait_until_socket_works(&cluster);
    }
    let mounts = ctl_ok(&cluster, "exec tool /usr/bin/cat /proc/self/mountinfo");
    let socket_mounts: Vec<&str> =
        mounts.lines().filter(|mount| mount.contains(" /run/docker.sock ")).collect();
    assert!(socket_mounts.len() == 1 && !socket_mounts[0].contains("shared:"), "{mounts}");
    assert_eq!(socket_modes(&cluster), ["700", "666"]);

    check_manager_failure(&cluster, &cluster.leader());
    check_manager_failure(&cluster, &session_manager(&cluster));
    assert_eq!(cluster.running("tool"), tasks);

    ctl_ok(&cluster, "service update --docker-api none tool");
    eventually("the socket is removed", WAIT_TIMEOUT, || socket_modes(&cluster).is_empty());
    assert_ne!(cluster.ctl(&split_args("exec tool /usr/bin/ls /run/docker.sock")).code, 0);
}

fn check_discover_grant(cluster: &Cluster, socket: &Path) {
    assert!(ctl_ok(cluster, "service inspect tool").contains("discover, at /var/run/docker.sock"));
    let (_, containers) = request(socket, "GET", "/containers/json", None);
    let ids =
        containers.as_array().unwrap().iter().map(|container| container["Id"].as_str().unwrap());
    let inspected = ids.map(|id| format!("/containers/{id}/json"));
    for path in ["/services", "/tasks"].map(String::from).into_iter().chain(inspected) {
        let (status, body) = request(socket, "GET", &path, None);
        assert!(status == 200 && !body.to_string().contains("hidden"), "{path}: {body}");
    }
    assert!(docker_in_task(cluster, "service inspect web").stdout.contains("KEY=***"));
    // `-1s` is one second from now. Docker's client rounds down to a whole second, so `0s` would omit the latest events.
    let events = docker_in_task(cluster, "events --since 1 --until=-1s").stdout;
    assert!(events.contains("service create") && !events.contains("hidden"), "{events}");
    assert_needs_grant(cluster, "service logs web", "view");
    assert_needs_grant(cluster, "config ls", "view");
    assert_needs_grant(cluster, "service rm web", "manage");
    // Half-close the connection after the request, as `nc` does.
    let mut connection = connect(socket);
    connection.get_mut().write_all(b"GET /services HTTP/1.1\r\n\r\n").unwrap();
    connection.get_mut().shutdown(Shutdown::Write).unwrap();
    assert!(read_to_close(connection).contains(r#""Name":"web""#));
}

fn check_grant_changes_apply_immediately(cluster: &Cluster, socket: &Path) {
    let grant = |scope| ctl_ok(cluster, &format!("service update -d --docker-api {scope} tool"));
    let mut keep_alive = connect(socket);
    assert_eq!(get_status(&mut keep_alive, "/configs"), 403);
    grant("view");
    assert_eq!(get_status(&mut keep_alive, "/configs"), 200);
    assert!(docker_in_task(cluster, "service inspect web").stdout.contains("KEY=hidden"));
    assert_needs_grant(cluster, "service scale -d web=2", "manage");
    let mut logs = connect(socket);
    assert_eq!(get_status(&mut logs, "/services/web/logs?stdout=1&stderr=1&follow=1"), 200);

    grant("manage");
    assert_eq!(docker_in_task(cluster, "service scale -d web=2").code, 0);
    assert!(ctl_ok(cluster, "events").contains("the service tool"));
    let container_id = docker_in_task(cluster, "ps -q --filter name=tool").stdout;
    let mut byte_counter = start_exec(socket, container_id.trim(), &["/usr/bin/wc", "-c"]);
    byte_counter.get_mut().write_all(&vec![0; 1 << 20]).unwrap();
    byte_counter.get_mut().shutdown(Shutdown::Write).unwrap();
    assert!(read_to_close(byte_counter).ends_with("1048576\n"));
    let sleep_argv = ["/usr/bin/sleep", "4343"];
    let shell = start_exec(socket, container_id.trim(), &sleep_argv);
    eventually("the exec process runs", WAIT_TIMEOUT, || find_pid(cluster, &sleep_argv).is_some());

    grant("discover");
    assert_eq!(get_status(&mut keep_alive, "/configs"), 403);
    read_to_close(logs);
    read_to_close(shell);
    eventually("the exec process has exited", WAIT_TIMEOUT, || {
        find_pid(cluster, &sleep_argv).is_none()
    });
}

fn check_stream_limit(socket: &Path) {
    let mut streams: Vec<_> = (0..257).map(|_| connect(socket)).collect();
    let statuses: Vec<u16> =
        streams.iter_mut().map(|stream| get_status(stream, "/events")).collect();
    assert_eq!(statuses, [[200; 256].as_slice(), &[429]].concat());
    assert_eq!(request(socket, "GET", "/services", None).0, 200);
    streams.remove(0);
    eventually("a disconnect frees a stream", WAIT_TIMEOUT, || {
        get_status(&mut streams[255], "/events") == 200
    });
}

/// Checks that users can still read a node's logs while a log collector keeps a stream open for each of many
/// containers.
fn check_many_log_streams(cluster: &Cluster, socket: &Path) {
    ctl_ok(cluster, "service update -d --docker-api view tool");
    ctl_ok(
        cluster,
        &format!(
            "service create -d --name talker --restart-condition none {HOST_USR_MOUNT} \
             --entrypoint /usr/bin/tail --stop-grace-period 0s links:1 -f /etc/hosts"
        ),
    );
    let has_output =
        || cluster.ctl(&split_args("service logs talker")).stdout.contains("localhost");
    eventually("the task has logged a line", WAIT_TIMEOUT, has_output);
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
    ctl_ok(cluster, "service rm talker");
    ctl_ok(cluster, "service update -d --docker-api discover tool");
}

fn check_manager_failure(cluster: &Cluster, manager: &str) {
    cluster.lab().kill_agent(manager).unwrap();
    wait_until_socket_works(cluster);
    cluster.lab().start_agent(manager).unwrap();
    eventually("all managers are reachable", WAIT_TIMEOUT, || {
        let managers = cluster.json(&["manager", "ls"]);
        managers.as_array().unwrap().iter().all(|manager| manager["heard"] == true)
    });
}

fn session_manager(cluster: &Cluster) -> String {
    let log = std::fs::read_to_string(cluster.lab().log_path(WORKER)).unwrap();
    let line = log.lines().rfind(|line| line.contains("session open")).unwrap();
    let mut nodes = cluster.lab().status().unwrap().into_iter();
    nodes.find(|node| line.contains(&format!("{}:", node.address))).unwrap().name
}

fn wait_until_socket_works(cluster: &Cluster) {
    until("the task lists services", WAIT_TIMEOUT, || {
        let output = docker_in_task(cluster, "service ls");
        if output.stdout.contains("web") { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

/// Loads the image `links:1`, which contains only the symbolic links of a Debian root file system, including
/// `/var/run`.
fn load_links_image(lab: &Lab) {
    let mut layer = tar::Builder::new(Vec::new());
    for (path, target) in [("lib", "usr/lib"), ("lib64", "usr/lib64"), ("var/run", "/run")] {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Symlink);
        header.set_size(0);
        layer.append_link(&mut header, path, target).unwrap();
    }
    TestImage::native(layer.into_inner().unwrap()).load(lab, "links:1");
}

fn split_args(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn ctl_ok(cluster: &Cluster, line: &str) -> String {
    cluster.ctl_ok(&split_args(line))
}

/// Runs Debian's `docker` inside the task of the service `tool`.
fn docker_in_task(cluster: &Cluster, line: &str) -> CommandOutput {
    cluster.ctl(&split_args(&format!("exec tool /docker -H unix:///var/run/docker.sock {line}")))
}

#[track_caller]
fn assert_needs_grant(cluster: &Cluster, line: &str, grant: &str) {
    let output = docker_in_task(cluster, line);
    let command = format!("clusterctl service update --docker-api {grant} tool");
    assert!(output.code != 0 && output.stderr.contains(&command), "docker {line}: {output:?}");
}

fn find_pid(cluster: &Cluster, argv: &[&str]) -> Option<String> {
    let mut processes = cluster.lab().processes(WORKER).unwrap().into_iter();
    processes.find(|process| process.argv == argv).map(|process| process.pid.to_string())
}

/// Returns the path through which the host reaches the socket that is mounted in the container.
fn task_socket_path(cluster: &Cluster) -> PathBuf {
    format!("/proc/{}/root/run/docker.sock", find_pid(cluster, &SLEEP).unwrap()).into()
}

/// Returns the file modes of each task's socket directory on the worker, and of its contents.
fn socket_modes(cluster: &Cluster) -> Vec<String> {
    let line = split_args("find /run/cluster/docker -mindepth 1 -printf %m\\n");
    let found = CommandOutput::from(cluster.lab().exec_output(WORKER, &line).unwrap());
    found.stdout.lines().map(str::to_owned).collect()
}

type Connection = BufReader<UnixStream>;

fn connect(socket: &Path) -> Connection {
    let stream = UnixStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream.set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
    BufReader::new(stream)
}

fn get_status(connection: &mut Connection, path: &str) -> u16 {
    write!(connection.get_mut(), "GET {path} HTTP/1.1\r\n\r\n").unwrap();
    read_status(connection)
}

/// Reads a response and returns its status. Skips the body if it has a `Content-Length`.
fn read_status(connection: &mut Connection) -> u16 {
    let head = connection.lines().map(Result::unwrap).take_while(|line| !line.is_empty());
    let head: Vec<String> = head.collect();
    let length = head.iter().find_map(|line| line.strip_prefix("Content-Length: "));
    connection.read_exact(&mut vec![0; length.map_or(0, |value| value.parse().unwrap())]).unwrap();
    head[0].split(' ').nth(1).unwrap().parse().unwrap()
}

/// Reads until the server closes the connection.
fn read_to_close(mut connection: Connection) -> String {
    let mut bytes = Vec::new();
    connection.read_to_end(&mut bytes).expect("the connection ends");
    String::from_utf8_lossy(&bytes).into_owned()
}

fn start_exec(socket: &Path, container: &str, argv: &[&str]) -> Connection {
    let exec_config = serde_json::json!({ "Cmd": argv, "AttachStdin": true, "AttachStdout": true });
    let path = format!("/containers/{container}/exec");
    let (_, created): (_, Value) = request(socket, "POST", &path, Some(&exec_config));
    let id = created["Id"].as_str().unwrap_or_else(|| panic!("{created}"));
    let mut connection = connect(socket);
    let headers = "Connection: Upgrade\r\nUpgrade: tcp\r\nContent-Length: 2";
    write!(connection.get_mut(), "POST /exec/{id}/start HTTP/1.1\r\n{headers}\r\n\r\n{{}}")
        .unwrap();
    assert_eq!(read_status(&mut connection), 101);
    connection
}
