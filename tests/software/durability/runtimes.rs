//! The guest book with its application in gVisor and PostgreSQL in a user namespace.

use cluster_tests::{Cluster, install};

use super::fixture::DataTestEnv;
use crate::machine::{DISK_BYTES, TestMachine, ensure_contains, image_archive};

const COMPOSE: &str = r#"
services:
  book:
    image: guestbook:1
    runtime: runsc
    ports: ["80:8000"]
    environment: {DATABASE_URL: "postgresql://postgres:open@db/postgres", RELEASE: "${RELEASE}"}
    depends_on: {db: {condition: service_healthy}}
    healthcheck: {test: [CMD, bash, -c, "exec 3<>/dev/tcp/127.0.0.1/8000"], interval: 2s, start_period: 2m}
    deploy: {replicas: 2}
  db:
    image: postgres:15
    userns_mode: auto
    environment: {POSTGRES_PASSWORD: open, RELEASE: "${RELEASE}"}
    healthcheck: {test: [CMD, pg_isready, --host, localhost], interval: 1s, start_period: 2m}
    volumes: ["names:/var/lib/postgresql/data"]
volumes:
  names: {driver_opts: {size: 512M, copies: "2"}}
"#;

#[test]
fn isolated_guest_book_survives_an_update_and_a_failover() {
    let cluster = Cluster::without_images("isolated", 1, 2, |options| {
        options.disk_bytes = Some(DISK_BYTES);
        // Debian's runsc refuses to start its own network stack on recent kernels.
        options.worker_args.push(format!(
            "--oci-runtime=runsc={} --network=host",
            install::oci_runtime_link("runsc")
        ));
    });
    for image in ["postgres", "guestbook"] {
        cluster.lab().load_image(&image_archive(image)).expect("the image loads");
    }
    let machine = TestMachine { address: cluster.address("worker-1"), cluster };
    let compose = machine.write_file("compose.yaml", COMPOSE).display().to_string();
    for (release, guest) in [("1", "Ada"), ("2", "Grace")] {
        machine.write_file(".env", &format!("RELEASE={release}\n"));
        machine.cluster.ctl_ok(&["stack", "deploy", "-c", &compose, "shop"]);
        machine.wait_until("an entry is added", || {
            machine.curl(80, &["--data", &format!("name={guest}")], "/").map(drop)
        });
    }
    let env = DataTestEnv::from_cluster(machine.cluster);
    let (home, second) = env.wait_protected("shop_names");
    env.wait_replicated("shop_names");
    env.lab().kill(&home).expect("the home loses power");
    let machine = TestMachine { address: env.cluster.address(&second), cluster: env.cluster };
    cluster_tests::until(
        "the entries after the failover",
        cluster_tests::cluster::HANG_TIMEOUT * 2,
        || ensure_contains(&machine.curl(80, &[], "/")?, "Ada\nGrace"),
    );
    machine.curl(80, &["--data", "name=Edsger"], "/").expect("a new entry");
    let read = |service: &str, file: &str| machine.cluster.ctl_ok(&["exec", service, "cat", file]);
    assert!(read("shop_db", "/proc/self/uid_map").trim_end().ends_with(" 65536"));
    assert!(
        read("shop_book", "/proc/version").starts_with("Linux version 4.4.0"),
        "gVisor reports this version"
    );
}
