//! Tests of stateful servers, whose data must survive the replacement of their tasks.

use crate::machine::{TestMachine, ensure_contains, ensure_eq};

#[test]
fn redis_keeps_keys_across_restarts() {
    let machine = TestMachine::with_images("redis", &["redis"]);
    let mount = "type=volume,source=keys,target=/data";
    machine.create_service("keys", &["--publish", "6379:6379", "--mount", mount, "redis:7"]);
    let address = machine.address.to_string();
    let redis_cli = |args: &[&str]| {
        machine.run_image_tool("keys", &[&["redis-cli", "-h", &address], args].concat())
    };
    machine.wait_until("a key is set", || ensure_eq(&redis_cli(&["SET", "name", "Ada"])?, "OK"));
    // Save the key to disk, so that it survives `kill -9`.
    assert_eq!(redis_cli(&["SAVE"]).as_deref().map(str::trim), Ok("OK"));
    machine.exercise_lifecycle("keys", "ready to exit, bye bye", || {
        ensure_eq(&redis_cli(&["GET", "name"])?, "Ada")
    });
}

/// The members of a Redis cluster need each other's addresses, which the DNS name `tasks.ring` resolves to.
#[test]
fn redis_cluster_survives_loss_of_a_member() {
    let machine = TestMachine::with_images("ring", &["redis"]);
    let server = ["redis:7", "redis-server", "--protected-mode", "no", "--cluster-enabled", "yes"];
    let timeout = ["--cluster-node-timeout", "2000"];
    machine.create_service("ring", &[&["--replicas", "6"], &server[..], &timeout].concat());
    let run = |script: &str| {
        let output = machine.cluster.ctl(&["exec", "ring.6", "--", "sh", "-c", script]);
        if output.code == 0 { Ok(output.stdout) } else { Err(format!("{output:?}")) }
    };
    let join = "redis-cli --cluster create --cluster-replicas 1 --cluster-yes \
                $(getent ahostsv4 tasks.ring | awk '{ print $1 \":6379\" }' | sort -u)";
    machine.wait_until("six members form a cluster", || {
        ensure_contains(&run(join)?, "All 16384 slots covered")
    });
    machine
        .wait_until("a key is set", || ensure_eq(&run("redis-cli -c -h ring set name Ada")?, "OK"));
    machine.kill_task("ring");
    machine.wait_until("the remaining members serve the key", || {
        ensure_contains(&run("redis-cli cluster info")?, "cluster_state:ok")?;
        ensure_eq(&run("redis-cli -c get name")?, "Ada")
    });
}

/// PostgreSQL reads its password from an environment variable, which the secret sets without a file on the node.
#[test]
fn postgres_reads_password_from_secret() {
    let machine = TestMachine::with_images("secret-postgres", &["postgres"]);
    let password = "p w$\"'x";
    let file = machine.write_file("password", password).display().to_string();
    machine.cluster.ctl_ok(&["secret", "create", "db-password", &file]);
    machine.create_service("db", &["--env-secret", "POSTGRES_PASSWORD=db-password", "postgres:15"]);
    let log_in = |password: &str| {
        let login = format!("PGPASSWORD={password}");
        let query = ["exec", "--env", &login, "db", "--", "psql", "-h", "db", "-U", "postgres"];
        let output = machine.cluster.ctl(&[&query[..], &["-tAc", "SELECT 42"]].concat());
        if output.code == 0 { Ok(output.stdout) } else { Err(format!("{output:?}")) }
    };
    machine.wait_until("the password is accepted", || ensure_eq(&log_in(password)?, "42"));
    let error = log_in("another").expect_err("a wrong password is rejected");
    assert!(error.contains("authentication failed"), "{error}");
}

#[test]
fn mariadb_keeps_tables_across_restarts() {
    let machine = TestMachine::with_images("mariadb", &["mariadb"]);
    let mount = "type=volume,source=tables,target=/var/lib/mysql";
    let password = ["--env", "MARIADB_ROOT_PASSWORD=open", "mariadb:10"];
    let args = ["--publish", "3306:3306", "--mount", mount];
    machine.create_service("db", &[&args[..], &password].concat());
    let address = machine.address.to_string();
    let run_sql = |query: &str| {
        let args = ["mariadb", "--host", &address, "--user=root", "--password=open", "-BNe", query];
        machine.run_image_tool("db", &args)
    };
    machine.wait_until("the database is created", || {
        run_sql("CREATE DATABASE IF NOT EXISTS book").map(drop)
    });
    run_sql("CREATE TABLE book.guests (name text)").expect("the table is created");
    run_sql("INSERT INTO book.guests VALUES ('Ada')").expect("inserted");
    machine.exercise_lifecycle("db", "Shutdown complete", || {
        ensure_eq(&run_sql("SELECT * FROM book.guests")?, "Ada")
    });
}

/// Prometheus runs as the user `nobody` and must be able to write to its volume.
#[test]
fn prometheus_keeps_samples_across_restarts() {
    let machine = TestMachine::with_images("prom", &["prometheus"]);
    let mount = "type=volume,source=samples,target=/prometheus";
    machine.create_service("watch", &["--publish", "9090:9090", "--mount", mount, "prometheus:2"]);
    let oldest_sample = || {
        let query = "/api/v1/query?query=min_over_time(timestamp(up)[1h:1s])";
        let response = machine.curl(9090, &["--globoff"], query)?;
        let value = response.split("\"value\":[").nth(1).and_then(|rest| rest.split('"').nth(1));
        value.map(str::to_owned).ok_or(response)
    };
    machine.wait_until("a first sample", || oldest_sample().map(drop));
    let oldest = oldest_sample().expect("a sample");
    machine.exercise_lifecycle("watch", "See you next time!", || {
        ensure_eq(&oldest_sample()?, &oldest)
    });
}

/// Publishes a message to a durable queue through RabbitMQ's management API.
#[test]
fn rabbitmq_keeps_messages_across_restarts() {
    let machine = TestMachine::with_images("rabbit", &["rabbitmq"]);
    let mount = "type=volume,source=queues,target=/var/lib/rabbitmq";
    let ports = ["--publish", "15672:15672", "--publish", "5672:5672"];
    let rest = ["--mount", mount, "--env", "RABBITMQ_DEFAULT_USER=ada", "rabbitmq:3-management"];
    machine.create_service("broker", &[&ports[..], &rest].concat());
    let call_api = |method: &str, path: &str, body: &str| {
        let json = "Content-Type: application/json";
        let args = ["--user", "ada:guest", "--request", method, "--header", json, "--data", body];
        machine.curl(15672, &args, path)
    };
    machine.wait_until("a queue", || {
        call_api("PUT", "/api/queues/%2F/letters", r#"{"durable":true}"#).map(drop)
    });
    let message = r#"{"properties":{"delivery_mode":2},"routing_key":"letters","payload":"Dear Ada","payload_encoding":"string"}"#;
    let sent = call_api("POST", "/api/exchanges/%2F/amq.default/publish", message).expect("sent");
    assert!(sent.contains("true"), "{sent}");
    let get_message = r#"{"count":1,"ackmode":"ack_requeue_true","encoding":"auto"}"#;
    machine.exercise_lifecycle("broker", "SIGTERM received - shutting down", || {
        ensure_contains(&call_api("POST", "/api/queues/%2F/letters/get", get_message)?, "Dear Ada")
    });
}
