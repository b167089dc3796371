//! Tests that planned operations lose no rows: moves, drains, imports and rollbacks.

use std::time::{Duration, Instant};

use cluster_lab::{LinkDirection, LinkShaping};
use cluster_tests::data::{DatabaseKind, longest_write_gap};

use super::fixture::{DataTestEnv, as_string, assert_one_gap};

/// Maximum downtime of an operation, including MariaDB's own shutdown and startup on a busy host.
const MAX_DOWNTIME: Duration = Duration::from_secs(20);

#[test]
fn drained_second_copy_stays_until_replacement_is_current() {
    let env = DataTestEnv::up("data-replace", 3, &["redis"]);
    let keys =
        env.create_database(DatabaseKind::Redis, "keys", 6379, ",size=200M,copies=2,max-loss=6s");
    let checksum = env.write_filler(&keys, 30);
    let (home, old) = env.wait_protected("keys");
    let mut nodes = ["worker-1", "worker-2", "worker-3"].into_iter();
    let new = nodes.find(|node| *node != home && *node != old).expect("a third node");
    let shape_link =
        |link| env.lab().shape_traffic_one_way(new, LinkDirection::In, Some(&home), link);
    shape_link(LinkShaping { rate_kbit: 1_000, ..LinkShaping::default() }).expect("a slow link");

    env.ctl_ok(&format!("node drain --detach {old}"));
    let waits = env.ctl_json(&format!("node inspect {old}"))["drain_waits"].to_string();
    assert!(waits.contains(&format!("keys/1 is being filled on {new}")), "{waits}");
    let writer = env.start_writer(&keys);
    env.wait_replicated("keys");
    assert_eq!(env.wait_protected("keys").1, old);

    shape_link(LinkShaping::default()).expect("a fast link");
    env.ctl_ok(&format!("node drain {old}"));
    assert_eq!(env.wait_protected("keys").1, new);
    env.cluster.stop_agent_with("-USR1", &home, "cluster-worker");
    env.lab().kill(&home).expect("power-off");
    env.assert_no_rows_lost(&writer);
    assert_eq!(
        (as_string(&env.part("keys")["node"]), env.filler_checksum(&keys)),
        (new.into(), checksum)
    );
}

#[test]
fn drains_and_moves_under_load_lose_no_rows() {
    let env = DataTestEnv::up("data-moves", 3, &["mariadb", "redis"]);
    let writers = env.on_first_worker(|| {
        let maria =
            env.create_database(DatabaseKind::MariaDb, "maria", 3306, ",size=512M,copies=2");
        let keys = env.create_database(DatabaseKind::Redis, "keys", 6379, "");
        [env.start_writer(&maria), env.start_writer(&keys)]
    });
    let run_without_loss = |command: &str| {
        let started = Instant::now();
        env.ctl_ok(command);
        for writer in &writers {
            env.assert_no_rows_lost(writer);
            let (name, downtime) =
                (&writer.database.name, longest_write_gap(&writer.rows(), started));
            env.log(&format!("{name} was unavailable for {downtime:?}"));
            assert!(downtime < MAX_DOWNTIME, "{command}: {name} was unavailable for {downtime:?}");
        }
    };
    let (_, second) = env.wait_protected("maria");
    run_without_loss("node drain worker-1");
    assert_ne!(env.part("keys")["node"], "worker-1");
    let third = if second == "worker-2" { "worker-3" } else { "worker-2" };
    env.wait_part("maria", "has left the drained node", |part| {
        part["node"] == *second && part["second_copy"]["node"] == third
    });
    env.ctl_ok("node undrain worker-1");

    // Move to the node of the second copy, then to a node without any copy, and finally move a plain volume with rsync.
    env.wait_protected("maria");
    run_without_loss(&format!("volume move maria/1 {third}"));
    let (home, second) = env.wait_protected("maria");
    assert_eq!(home, third);
    let mut nodes = ["worker-1", "worker-2", "worker-3"].into_iter();
    let unused_node = nodes.find(|node| *node != home && *node != second).expect("a third node");
    run_without_loss(&format!("volume move maria/1 {unused_node}"));
    assert_eq!(env.wait_protected("maria").0, unused_node);
    run_without_loss("volume move keys/1 worker-1");
    assert_eq!(env.part("keys")["node"], "worker-1");
}

#[test]
fn live_directory_import_loses_no_rows() {
    let env = DataTestEnv::up("data-import", 1, &["sqlite"]);
    let dir = env.lab().dir().join("outside");
    std::fs::create_dir(&dir).expect("the directory is created");
    let mount = format!("type=bind,source={},target=/data", dir.display());
    let old = env.create_database_with(DatabaseKind::Sqlite, "old", 7000, &["--mount", &mount]);
    let (checksum, writer) = (env.write_filler(&old, 20), env.start_writer(&old));

    env.ctl_ok(&format!("volume create --from worker-1:{} --live lite", dir.display()));
    assert_eq!(env.part("lite")["awaits_finish"], true);
    env.wait_for_writes(&writer);
    env.ctl_ok("service rm old");
    env.wait("the database has exited", || {
        let processes = env.lab().processes("worker-1").expect("the processes are listed");
        let remaining =
            processes.iter().find(|process| process.name == "socat" || process.name == "sqlite3");
        remaining.map_or(Ok(()), |remaining| Err(format!("{remaining:?}")))
    });
    env.ctl_ok("volume finish lite");
    std::fs::remove_dir_all(&dir).expect("the original is removed");
    let lite = env.create_database(DatabaseKind::Sqlite, "lite", 7000, "");
    env.assert_no_rows_lost(&writer);
    assert_eq!(env.filler_checksum(&lite), checksum);
}

#[test]
fn rollback_with_data_reverts_damage_of_update() {
    let env = DataTestEnv::up("data-rollback", 1, &["postgres"]);
    let db = env.create_database(DatabaseKind::Postgres, "db", 5432, ",size=512M,snapshots=3");
    let writer = env.start_writer(&db);
    env.ctl_ok("service update --env-add VERSION=2 db");
    env.assert_no_rows_lost(&writer);
    // The old server wrote the last checkpoint at shutdown, so the checkpoint identifies the first row that the new
    // server inserted.
    let first_new = "SELECT min(n) FROM ledger WHERE xmin::text::bigint >= \
                     (SELECT split_part(next_xid, ':', 2)::bigint FROM pg_control_checkpoint())";
    let first_new: u64 =
        db.query(first_new).expect("the query succeeds")[0].parse().expect("a number");
    db.query("DELETE FROM ledger WHERE n % 2 = 0; CREATE TABLE migrated ()").expect("damaged");
    let late_row = env.wait_for_writes(&writer);
    assert!(!env.missing_rows(&writer).is_empty());

    env.ctl_ok("service rollback --with-data --yes db");
    let missing = env.missing_rows(&writer);
    assert_eq!(env.shell("db", "echo ${VERSION:-1}").trim(), "1");
    assert!(
        missing.iter().any(|row| row.number == late_row.number),
        "the data was not rolled back"
    );
    assert!(missing[0].number >= first_new, "{:?} is from before the update", missing[0]);
    assert_one_gap(&writer, &missing);
    assert!(db.query("TABLE migrated").is_err_and(|error| error.contains("does not exist")));
    env.amcheck("db");

    // The data that was written after the update is set aside, and can be restored.
    let set_aside = env.part("db")["set_aside"][0].take();
    assert_eq!(set_aside["cause"], "rollback");
    env.ctl_ok(&format!("volume restore {} --yes", as_string(&set_aside["name"])));
    env.wait_for_writes(&writer);
    db.query("TABLE migrated").expect("the table of the update");
    let stored = db.rows().expect("the rows are read");
    let mut later = missing.iter().filter(|row| row.number >= late_row.number);
    assert!(later.all(|row| stored.contains(&row.number)), "rows after the update are lost");
}
