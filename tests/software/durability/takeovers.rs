//! Tests of second copies while hosts, network links, workers and managers fail.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use cluster_lab::{LinkDirection, LinkShaping};
use cluster_tests::data::{AckedRow, DatabaseKind, RowWriter, longest_write_gap};

use super::fixture::{DataTestEnv, as_string, assert_one_gap, split_args};

const REPLICATED_VOLUME: &str = ",size=512M,copies=2";
const WORKERS: [&str; 3] = ["worker-1", "worker-2", "worker-3"];
/// The default `max-loss`, plus one second for taking the snapshot.
const MAX_LOSS: Duration = Duration::from_secs(31);
const MAX_DOWNTIME: Duration = Duration::from_secs(60);
/// Time from the last contact with a home until its second copy may take over.
const TAKEOVER_DELAY: Duration = Duration::from_secs(30);
/// A script that appends a line to one volume and then to the other, in a loop. On start, it writes the line counts of
/// both volumes to `/found`.
pub const PAIR_SCRIPT: &str = "touch /a/n /b/n; echo $(wc -l </a/n) $(wc -l </b/n) >/found; cp /a/n /b/n; \
                    mkfifo /idle; exec 3<>/idle; while :; do echo >>/a/n; echo >>/b/n; read -t 0.002 -u 3; done";

/// Returns how long the managers are paused: more than three leases, unless `CLUSTER_DATA_PAUSE_SECONDS` overrides it
/// for a long run.
fn manager_outage_duration() -> Duration {
    let configured = std::env::var("CLUSTER_DATA_PAUSE_SECONDS").ok();
    Duration::from_secs(
        configured.map_or(50, |seconds| seconds.parse().expect("a number of seconds")),
    )
}

#[track_caller]
fn assert_loss_is_bounded(env: &DataTestEnv, writer: &RowWriter, fault: Instant) -> Vec<AckedRow> {
    let (missing, name) = (env.missing_rows(writer), &writer.database.name);
    let age = missing.first().map(|row| fault.saturating_duration_since(row.acknowledged));
    let downtime = longest_write_gap(&writer.rows(), fault);
    env.log(&format!(
        "{name}: unavailable for {downtime:?}, {} rows lost, back to {age:?}",
        missing.len()
    ));
    assert!(age.is_none_or(|age| age < MAX_LOSS), "{name} lost a row that was {age:?} old");
    assert!(downtime < MAX_DOWNTIME, "{name} was unavailable for {downtime:?}");
    assert_one_gap(writer, &missing);
    missing
}

/// Creates PostgreSQL with its table in a second volume, SQLite, and a service that shows whether two volumes are
/// consistent with each other.
fn create_services(env: &DataTestEnv) -> [RowWriter; 2] {
    let data = format!("source=db,target={}{REPLICATED_VOLUME}", DatabaseKind::Postgres.data_dir());
    let mounts = ["--mount", &data, "--mount", "source=tables,target=/tables,size=200M,copies=2"];
    let db = env.create_database_with(DatabaseKind::Postgres, "db", 5432, &mounts);
    env.shell("db", "install -d -o postgres -m 700 /tables/space");
    db.query("CREATE TABLESPACE space LOCATION '/tables/space'")
        .expect("the tablespace is created");
    db.query("ALTER TABLE ledger SET TABLESPACE space").expect("moved");
    let lite = env.create_database(DatabaseKind::Sqlite, "lite", 7000, ",size=200M,copies=2");
    let pair = "service create --name pair --stop-grace-period 0s \
                --mount source=a,target=/a,size=128M,copies=2 --mount source=b,target=/b,size=128M,copies=2 \
                sqlite:3 bash -c";
    env.ctl_ok_with(pair, &[PAIR_SCRIPT]);
    [env.start_writer(&db), env.start_writer(&lite)]
}

#[test]
fn databases_survive_manager_outage_and_loss_of_home() {
    let env = DataTestEnv::up("data-lost", 3, &["postgres", "sqlite"]);
    let writers = env.on_first_worker(|| create_services(&env));
    let volumes = ["db", "tables", "a", "b", "lite"];
    let locations = volumes.map(|volume| env.wait_protected(volume));
    assert!(locations.iter().all(|(home, _)| home == "worker-1"), "{locations:?}");
    assert!(
        locations[0] == locations[1] && locations[2] == locations[3],
        "a task's copies are on different nodes: {locations:?}"
    );

    let tasks = || ["db", "lite", "pair"].map(|service| env.cluster.running(service));
    let (before, paused) = (tasks(), Instant::now());
    env.lab().pause("manager-1").expect("frozen");
    sleep(manager_outage_duration());
    for writer in &writers {
        env.wait_for_writes(writer);
    }
    env.lab().resume("manager-1").expect("thawed");
    for writer in &writers {
        env.assert_no_rows_lost(writer);
        let downtime = longest_write_gap(&writer.rows(), paused);
        assert!(
            downtime < Duration::from_secs(10),
            "{} was unavailable for {downtime:?}",
            writer.database.name
        );
    }
    assert_eq!(volumes.map(|volume| env.wait_protected(volume)), locations);
    assert_eq!(tasks(), before, "a task was replaced");

    let killed = Instant::now();
    env.lab().kill("worker-1").expect("power-off");
    for writer in &writers {
        assert_loss_is_bounded(&env, writer, killed);
    }
    env.amcheck("db");
    let found = env.wait("both volumes are in use again", || {
        let output = env.cluster.ctl(&split_args("exec pair -- cat /found"));
        let counts: Vec<u64> =
            split_args(&output.stdout).iter().filter_map(|n| n.parse().ok()).collect();
        <[u64; 2]>::try_from(counts).map_err(|_| format!("{output:?}"))
    });
    assert!(found[1] > 0 && [found[1], found[1] + 1].contains(&found[0]), "{found:?}");
    for (volume, (_, second)) in volumes.iter().zip(&locations) {
        assert_eq!(env.part(volume)["node"], *second, "{volume}");
    }
}

/// A lab has no systemd, so SIGUSR1 announces the shutdown.
#[test]
fn planned_shutdown_of_home_loses_no_rows() {
    let env = DataTestEnv::up("data-reboot", 2, &["postgres"]);
    let db = env.on_first_worker(|| {
        env.create_database(DatabaseKind::Postgres, "db", 5432, REPLICATED_VOLUME)
    });
    let writer = env.start_writer(&db);
    let (home, second) = env.wait_protected("db");
    env.wait_for_writes(&writer);
    env.cluster.stop_agent_with("-USR1", &home, "cluster-worker");
    let was_stopped = !runs_postgres(&env, &home);
    env.lab().kill(&home).expect("power-off");
    env.assert_no_rows_lost(&writer);
    assert!(was_stopped, "PostgreSQL outlived its worker");
    assert_eq!(env.part("db")["node"], second);
}

#[test]
fn short_worker_stop_keeps_replicated_tasks_running() {
    let env = DataTestEnv::up("data-stop", 2, &["postgres"]);
    let db = env.create_database(DatabaseKind::Postgres, "db", 5432, REPLICATED_VOLUME);
    let (home, _) = env.wait_protected(&db.name);
    env.cluster.stop_agent_with("-INT", &home, "cluster-worker");
    assert!(runs_postgres(&env, &home), "PostgreSQL stopped with its worker");
}

/// Runs `work` while polling the processes of all workers every 20 ms. Asserts that PostgreSQL never runs on two
/// workers at once, and that it runs on two in total.
fn assert_no_split_brain<T>(env: &DataTestEnv, work: impl FnOnce() -> T) -> T {
    /// Stops the monitor thread, even if `work` panics.
    struct StopOnDrop<'a>(&'a AtomicBool);
    impl Drop for StopOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let stop_flag = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let monitor = scope.spawn(|| {
            let mut seen = BTreeSet::new();
            while !stop_flag.load(Ordering::Relaxed) {
                let nodes: Vec<_> =
                    WORKERS.into_iter().filter(|node| runs_postgres(env, node)).collect();
                assert!(nodes.len() < 2, "PostgreSQL runs on {nodes:?} at once");
                seen.extend(nodes);
                sleep(Duration::from_millis(20));
            }
            seen.len()
        });
        let guard = StopOnDrop(&stop_flag);
        let result = work();
        drop(guard);
        assert_eq!(
            monitor.join().expect("one server at a time"),
            2,
            "both the old and the new server ran"
        );
        result
    })
}

fn runs_postgres(env: &DataTestEnv, node: &str) -> bool {
    let processes = env.lab().processes(node).expect("the processes are listed");
    processes.iter().any(|process| process.name == "postgres")
}

/// The client still reaches the partitioned home, which therefore acknowledges rows that the second copy never
/// receives.
#[test]
fn partitioned_home_stops_before_takeover_and_sets_writes_aside() {
    let env = DataTestEnv::up("data-cut", 3, &["postgres"]);
    let db = env.on_first_worker(|| {
        let db = env.create_database(DatabaseKind::Postgres, "db", 5432, REPLICATED_VOLUME);
        env.write_filler(&db, 100);
        db
    });
    let writer = env.start_writer(&db);
    let (home, second) = env.wait_protected("db");
    let missing = assert_no_split_brain(&env, || {
        let cut = Instant::now();
        for other in ["manager-1", "worker-2", "worker-3"] {
            env.lab().partition_link(&home, other).expect("cut");
            env.lab().partition_link(other, &home).expect("cut");
        }
        env.wait_part("db", "is taken over", |part| part["node"] == *second);
        let missing = assert_loss_is_bounded(&env, &writer, cut);
        let received = || cluster_tests::data::received_bytes(env.lab(), &home).expect("counted");
        let before = received();
        env.lab().heal(&home).expect("the partition heals");
        assert_eq!(env.wait_protected("db"), (second.clone(), home.clone()));
        let mebibytes = (received() - before) >> 20;
        env.log(&format!("the old home got {mebibytes} MiB"));
        assert!(mebibytes < 512 / 10, "the old home got {mebibytes} MiB");
        missing
    });
    env.amcheck("db");

    assert!(!missing.is_empty(), "the home accepted no row while it was partitioned");
    let set_aside = env.part("db")["set_aside"][0].take();
    assert_eq!(
        (as_string(&set_aside["cause"]), as_string(&set_aside["node"])),
        ("takeover".to_owned(), home)
    );
    env.ctl_ok(&format!("volume restore {} --as old --yes", as_string(&set_aside["name"])));
    let old = env
        .create_database(DatabaseKind::Postgres, "old", 5433, "")
        .rows()
        .expect("the rows are read");
    assert!(missing.iter().all(|row| old.contains(&row.number)), "rows are in neither");
}

#[test]
fn shim_stops_database_after_its_worker_dies() {
    let env = DataTestEnv::up("data-shim", 3, &["postgres"]);
    let writer = env.start_writer(&env.create_database(
        DatabaseKind::Postgres,
        "db",
        5432,
        REPLICATED_VOLUME,
    ));
    let (home, second) = env.wait_protected("db");

    // A worker that restarts before the lease expires causes no takeover and no loss.
    let task = env.cluster.running("db");
    env.lab().kill_agent(&home).expect("the worker is killed");
    env.lab().start_agent(&home).expect("the worker starts");
    env.assert_no_rows_lost(&writer);
    env.wait_replicated("db");
    assert_eq!(env.wait_protected("db"), (home.clone(), second.clone()));
    assert_eq!(env.cluster.wait_running("db", 1, TAKEOVER_DELAY), task);

    assert_no_split_brain(&env, || {
        let died = Instant::now();
        env.lab().kill_agent(&home).expect("the worker is killed");
        env.wait("the container stops", || {
            if runs_postgres(&env, &home) {
                Err("the container is running".to_owned())
            } else {
                Ok(())
            }
        });
        assert!(
            died.elapsed() < TAKEOVER_DELAY,
            "the container kept running for {:?}",
            died.elapsed()
        );
        env.wait_part("db", "is taken over", |part| part["node"] == *second);
        assert_loss_is_bounded(&env, &writer, died);
        env.lab().start_agent(&home).expect("the worker starts");
        assert_eq!(env.wait_protected("db"), (second.clone(), home.clone()));
    });
    env.amcheck("db");
}

#[test]
fn late_copy_takes_over_only_with_accept_loss() {
    let env = DataTestEnv::up("data-late", 3, &["redis"]);
    let keys =
        env.create_database(DatabaseKind::Redis, "keys", 6379, ",size=200M,copies=2,max-loss=6s");
    let writer = env.start_writer(&keys);
    let ((home, second), early_rows) = (env.wait_protected("keys"), writer.rows());
    env.wait_replicated("keys");
    let slow = LinkShaping { rate_kbit: 1_000, ..LinkShaping::default() };
    env.lab()
        .shape_traffic_one_way(&second, LinkDirection::In, Some(&home), slow)
        .expect("a slow link");
    env.write_filler(&keys, 30);
    env.wait_part("keys", "is late", |part| part["second_copy"]["state"] == "late");
    assert!(env.warnings("keys").contains("is late"), "{}", env.warnings("keys"));
    env.wait_for_writes(&writer);

    env.lab().kill(&home).expect("power-off");
    let killed = Instant::now();
    while killed.elapsed() < TAKEOVER_DELAY + Duration::from_secs(10) {
        assert_eq!(env.part("keys")["node"], *home, "a late copy took over");
        sleep(Duration::from_secs(1));
    }
    assert!(writer.first_row_since(killed, 1).is_err(), "a row was acknowledged");
    let age_ms =
        env.part("keys")["second_copy"]["age_ms"].as_u64().expect("the second copy has an age");
    assert!(age_ms > 40_000, "{age_ms} ms");
    env.cluster.ctl_fails(
        1,
        &["--accept-loss", "late"],
        &split_args("volume takeover keys/1 --yes"),
    );
    assert_eq!(env.ctl_json("volume takeover keys/1 --accept-loss --yes")["node"], *second);
    let missing = env.missing_rows(&writer);
    assert!(!missing.is_empty(), "the copy was not late");
    assert_one_gap(&writer, &missing);
    assert!(
        early_rows.iter().all(|row| row.number < missing[0].number),
        "replicated rows are lost"
    );
}

#[test]
fn cluster_wide_power_loss_keeps_data_in_place() {
    let env = DataTestEnv::up("data-blackout", 2, &["postgres", "mariadb", "redis", "sqlite"]);
    let databases = [
        (DatabaseKind::Postgres, "db", 5432),
        (DatabaseKind::MariaDb, "maria", 3306),
        (DatabaseKind::Redis, "keys", 6379),
        (DatabaseKind::Sqlite, "lite", 7000),
    ];
    let writers = databases.map(|(kind, name, port)| {
        env.start_writer(&env.create_database(kind, name, port, REPLICATED_VOLUME))
    });
    let locations = databases.map(|(_, name, _)| env.wait_protected(name));
    for node in ["manager-1", "worker-1", "worker-2"] {
        env.lab().kill(node).expect("power-off");
    }
    env.lab().start_all().expect("power is back");
    for writer in &writers {
        env.assert_no_rows_lost(writer);
    }
    env.amcheck("db");
    let checked = writers[1].database.query("CHECK TABLE ledger").expect("checked");
    assert_eq!(checked, ["app.ledger\tcheck\tstatus\tOK"]);
    assert_eq!(writers[3].database.query("PRAGMA integrity_check").expect("checked"), ["ok"]);
    for (_, name, _) in databases {
        env.wait_replicated(name);
        assert_eq!(env.part(name)["set_aside"].as_array().map(Vec::len), Some(0), "{name}");
    }
    assert_eq!(databases.map(|(_, name, _)| env.wait_protected(name)), locations);
}

#[test]
fn home_that_was_restored_from_a_backup_yields_to_its_newer_copy() {
    let env = DataTestEnv::up("data-older", 2, &["sqlite"]);
    let lite = env.on_first_worker(|| {
        env.create_database(DatabaseKind::Sqlite, "lite", 7000, ",size=200M,copies=2,max-loss=15s")
    });
    let mut writer = env.start_writer(&lite);
    env.wait_protected("lite");
    let (lab, backup) = (env.lab(), env.lab().dir().join("provider-backup"));
    let copy_while_off = |from: &Path, to: &Path| {
        lab.kill("worker-1").expect("the home is switched off");
        let _ = std::fs::remove_dir_all(to);
        let copied = Command::new("cp").args(["-a", "--sparse=never"]).args([from, to]).status();
        assert!(copied.expect("cp starts").success());
        lab.start("worker-1").expect("the home boots");
    };
    let parts = lab.data_path("worker-1").join("parts");
    copy_while_off(&parts, &backup);
    env.wait_for_writes(&writer);
    let newer_row = env.wait_for_writes(&writer);
    writer.stop();
    env.wait_replicated("lite");
    assert_eq!(env.wait_protected("lite").0, "worker-1");

    copy_while_off(&backup, &parts);
    let part = env.wait_part("lite", "is taken over", |part| part["node"] == "worker-2");
    assert_eq!(part["set_aside"][0]["node"], "worker-1", "{part}");
    assert!(env.wait("lite is read", || lite.rows()).contains(&newer_row.number));
}
