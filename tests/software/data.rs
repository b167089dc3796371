//! Servers whose data must outlive them.

use crate::machine::{Machine, has, same};

#[test]
fn redis_keeps_its_keys() {
    let machine = Machine::with("redis", &["redis"]);
    let mount = "type=volume,source=keys,target=/data";
    machine.create("keys", &["--publish", "6379:6379", "--mount", mount, "redis:7"]);
    let address = machine.address.to_string();
    let ask =
        |line: &[&str]| machine.tool("keys", &[&["redis-cli", "-h", &address], line].concat());
    machine.wait("a key is set", || same(&ask(&["SET", "name", "Ada"])?, "OK"));
    // What kill -9 must not take away.
    assert_eq!(ask(&["SAVE"]).as_deref().map(str::trim), Ok("OK"));
    machine.operate("keys", "ready to exit, bye bye", || same(&ask(&["GET", "name"])?, "Ada"));
}

/// Its members want to know each other's addresses, which `tasks.ring` has.
#[test]
fn redis_forms_a_cluster_and_outlives_a_member() {
    let machine = Machine::with("ring", &["redis"]);
    let server = ["redis:7", "redis-server", "--protected-mode", "no", "--cluster-enabled", "yes"];
    let patience = ["--cluster-node-timeout", "2000"];
    machine.create("ring", &[&["--replicas", "6"], &server[..], &patience].concat());
    let run = |line: &str| {
        let ran = machine.cluster.ctl(&["exec", "ring.6", "--", "sh", "-c", line]);
        if ran.code == 0 { Ok(ran.stdout) } else { Err(format!("{ran:?}")) }
    };
    let join = "redis-cli --cluster create --cluster-replicas 1 --cluster-yes \
                $(getent ahostsv4 tasks.ring | awk '{ print $1 \":6379\" }' | sort -u)";
    machine.wait("six members form a cluster", || has(&run(join)?, "All 16384 slots covered"));
    machine.wait("a key is set", || same(&run("redis-cli -c -h ring set name Ada")?, "OK"));
    machine.kill("ring");
    machine.wait("the others go on", || {
        has(&run("redis-cli cluster info")?, "cluster_state:ok")?;
        same(&run("redis-cli -c get name")?, "Ada")
    });
}

/// It wants its password in its environment, where no file of the node has it.
#[test]
fn postgres_takes_its_password_from_a_secret() {
    let machine = Machine::with("secret-postgres", &["postgres"]);
    let password = "p w$\"'x";
    let file = machine.file("password", password).display().to_string();
    machine.cluster.good(&["secret", "create", "db-password", &file]);
    machine.create("db", &["--env-secret", "POSTGRES_PASSWORD=db-password", "postgres:15"]);
    let ask = |password: &str| {
        let login = format!("PGPASSWORD={password}");
        let query = ["exec", "--env", &login, "db", "--", "psql", "-h", "db", "-U", "postgres"];
        let ran = machine.cluster.ctl(&[&query[..], &["-tAc", "SELECT 42"]].concat());
        if ran.code == 0 { Ok(ran.stdout) } else { Err(format!("{ran:?}")) }
    };
    machine.wait("the password opens it", || same(&ask(password)?, "42"));
    let refusal = ask("another").expect_err("it is not the password");
    assert!(refusal.contains("authentication failed"), "{refusal}");
}

#[test]
fn mariadb_keeps_its_tables() {
    let machine = Machine::with("mariadb", &["mariadb"]);
    let mount = "type=volume,source=tables,target=/var/lib/mysql";
    let password = ["--env", "MARIADB_ROOT_PASSWORD=open", "mariadb:10"];
    let line = ["--publish", "3306:3306", "--mount", mount];
    machine.create("db", &[&line[..], &password].concat());
    let address = machine.address.to_string();
    let ask = |query: &str| {
        let line = ["mariadb", "--host", &address, "--user=root", "--password=open", "-BNe", query];
        machine.tool("db", &line)
    };
    machine.wait("a table is made", || ask("CREATE DATABASE IF NOT EXISTS book").map(drop));
    ask("CREATE TABLE book.guests (name text)").expect("made");
    ask("INSERT INTO book.guests VALUES ('Ada')").expect("inserted");
    machine.operate("db", "Shutdown complete", || same(&ask("SELECT * FROM book.guests")?, "Ada"));
}

/// It runs as nobody and writes into its volume.
#[test]
fn prometheus_keeps_its_samples() {
    let machine = Machine::with("prom", &["prometheus"]);
    let mount = "type=volume,source=samples,target=/prometheus";
    machine.create("watch", &["--publish", "9090:9090", "--mount", mount, "prometheus:2"]);
    let first = || {
        let query = "/api/v1/query?query=min_over_time(timestamp(up)[1h:1s])";
        let answer = machine.curl(9090, &["--globoff"], query)?;
        let value = answer.split("\"value\":[").nth(1).and_then(|rest| rest.split('"').nth(1));
        value.map(str::to_owned).ok_or(answer)
    };
    machine.wait("a first sample", || first().map(drop));
    let oldest = first().expect("a sample");
    machine.operate("watch", "See you next time!", || same(&first()?, &oldest));
}

/// The broker, through its management API: a durable queue with a message.
#[test]
fn rabbitmq_keeps_its_messages() {
    let machine = Machine::with("rabbit", &["rabbitmq"]);
    let mount = "type=volume,source=queues,target=/var/lib/rabbitmq";
    let ports = ["--publish", "15672:15672", "--publish", "5672:5672"];
    let rest = ["--mount", mount, "--env", "RABBITMQ_DEFAULT_USER=ada", "rabbitmq:3-management"];
    machine.create("broker", &[&ports[..], &rest].concat());
    let ask = |method: &str, path: &str, body: &str| {
        let json = "Content-Type: application/json";
        let line = ["--user", "ada:guest", "--request", method, "--header", json, "--data", body];
        machine.curl(15672, &line, path)
    };
    machine
        .wait("a queue", || ask("PUT", "/api/queues/%2F/letters", r#"{"durable":true}"#).map(drop));
    let letter = r#"{"properties":{"delivery_mode":2},"routing_key":"letters","payload":"Dear Ada","payload_encoding":"string"}"#;
    let sent = ask("POST", "/api/exchanges/%2F/amq.default/publish", letter).expect("sent");
    assert!(sent.contains("true"), "{sent}");
    let look = r#"{"count":1,"ackmode":"ack_requeue_true","encoding":"auto"}"#;
    machine.operate("broker", "SIGTERM received - shutting down", || {
        has(&ask("POST", "/api/queues/%2F/letters/get", look)?, "Dear Ada")
    });
}
