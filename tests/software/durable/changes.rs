//! What operators do on purpose: moves, drains, imports and rollbacks. None of it may cost a row.

use std::time::{Duration, Instant};

use cluster_lab::{Direction, Link};
use cluster_tests::data::{Kind, longest_stop};

use super::site::{Site, assert_one_gap, text};

/// MariaDB's own stop and start on a busy machine are part of it.
const STOP_MAX: Duration = Duration::from_secs(20);

#[test]
fn a_drained_copy_protects_the_volume_until_its_replacement_is_current() {
    let site = Site::up("data-replace", 3, &["redis"]);
    let keys = site.database(Kind::Redis, "keys", 6379, ",size=200M,copies=2,max-loss=6s");
    let ballast = site.ballast(&keys, 30);
    let (home, old) = site.protected("keys");
    let mut nodes = ["worker-1", "worker-2", "worker-3"].into_iter();
    let new = nodes.find(|node| *node != home && *node != old).expect("a third node");
    let shape = |link| site.lab().shape_one_way(new, Direction::In, Some(&home), link);
    shape(Link { rate_kbit: 1_000, ..Link::default() }).expect("a slow link");

    site.run(&format!("node drain --detach {old}"));
    let waits = site.json(&format!("node inspect {old}"))["drain_waits"].to_string();
    assert!(waits.contains(&format!("keys/1 is being filled on {new}")), "{waits}");
    let writer = site.write(&keys);
    site.copied("keys");
    assert_eq!(site.protected("keys").1, old);

    shape(Link::default()).expect("a fast link");
    site.run(&format!("node drain {old}"));
    assert_eq!(site.protected("keys").1, new);
    site.cluster.stop_agent_with("-USR1", &home, "cluster-worker");
    site.lab().kill(&home).expect("power-off");
    site.has_every_row(&writer);
    assert_eq!((text(&site.part("keys")["node"]), site.ballast_sum(&keys)), (new.into(), ballast));
}

#[test]
fn drains_and_moves_under_load_lose_no_row() {
    let site = Site::up("data-moves", 3, &["mariadb", "redis"]);
    let writers = site.on_the_first_worker(|| {
        let maria = site.database(Kind::MariaDb, "maria", 3306, ",size=512M,copies=2");
        let keys = site.database(Kind::Redis, "keys", 6379, "");
        [site.write(&maria), site.write(&keys)]
    });
    let step = |line: &str| {
        let begun = Instant::now();
        site.run(line);
        for writer in &writers {
            site.has_every_row(writer);
            let (name, stop) = (&writer.database.name, longest_stop(&writer.rows(), begun));
            site.note(&format!("{name} stood for {stop:?}"));
            assert!(stop < STOP_MAX, "{line}: {name} stood for {stop:?}");
        }
    };
    let (_, second) = site.protected("maria");
    step("node drain worker-1");
    assert_ne!(site.part("keys")["node"], "worker-1");
    let third = if second == "worker-2" { "worker-3" } else { "worker-2" };
    site.wait_part("maria", "has left the drained node", |part| {
        part["node"] == *second && part["second_copy"]["node"] == third
    });
    site.run("node undrain worker-1");

    // To the node of its second copy, to one that has nothing of it, and by rsync.
    site.protected("maria");
    step(&format!("volume move maria/1 {third}"));
    let (home, second) = site.protected("maria");
    assert_eq!(home, third);
    let mut nodes = ["worker-1", "worker-2", "worker-3"].into_iter();
    let empty = nodes.find(|node| *node != home && *node != second).expect("a third node");
    step(&format!("volume move maria/1 {empty}"));
    assert_eq!(site.protected("maria").0, empty);
    step("volume move keys/1 worker-1");
    assert_eq!(site.part("keys")["node"], "worker-1");
}

#[test]
fn a_folder_is_imported_while_its_program_writes() {
    let site = Site::up("data-import", 1, &["sqlite"]);
    let folder = site.lab().folder().join("outside");
    std::fs::create_dir(&folder).expect("a folder");
    let mount = format!("type=bind,source={},target=/data", folder.display());
    let old = site.database_with(Kind::Sqlite, "old", 7000, &["--mount", &mount]);
    let (sum, writer) = (site.ballast(&old, 20), site.write(&old));

    site.run(&format!("volume create --from worker-1:{} --live lite", folder.display()));
    assert_eq!(site.part("lite")["awaits_finish"], true);
    site.goes_on(&writer);
    site.run("service rm old");
    site.wait("the program has ended", || {
        let processes = site.lab().processes("worker-1").expect("its processes");
        let left = processes.iter().find(|it| it.name == "socat" || it.name == "sqlite3");
        left.map_or(Ok(()), |left| Err(format!("{left:?}")))
    });
    site.run("volume finish lite");
    std::fs::remove_dir_all(&folder).expect("the original goes");
    let lite = site.database(Kind::Sqlite, "lite", 7000, "");
    site.has_every_row(&writer);
    assert_eq!(site.ballast_sum(&lite), sum);
}

#[test]
fn a_rollback_with_data_undoes_what_an_update_damaged() {
    let site = Site::up("data-rollback", 1, &["postgres"]);
    let db = site.database(Kind::Postgres, "db", 5432, ",size=512M,snapshots=3");
    let writer = site.write(&db);
    site.run("service update --env-add VERSION=2 db");
    site.has_every_row(&writer);
    // The last checkpoint is the old server's end, so it tells which row the new one took first.
    let first_new = "SELECT min(n) FROM ledger WHERE xmin::text::bigint >= \
                     (SELECT split_part(next_xid, ':', 2)::bigint FROM pg_control_checkpoint())";
    let first_new: u64 = db.ask(first_new).expect("asked")[0].parse().expect("a number");
    db.ask("DELETE FROM ledger WHERE n % 2 = 0; CREATE TABLE migrated ()").expect("damaged");
    let late = site.goes_on(&writer);
    assert!(!site.missing(&writer).is_empty());

    site.run("service rollback --with-data --yes db");
    let missing = site.missing(&writer);
    assert_eq!(site.shell("db", "echo ${VERSION:-1}").trim(), "1");
    assert!(missing.iter().any(|row| row.number == late.number), "it did not go back");
    assert!(missing[0].number >= first_new, "{:?} is from before the update", missing[0]);
    assert_one_gap(&writer, &missing);
    assert!(db.ask("TABLE migrated").is_err_and(|error| error.contains("does not exist")));
    site.amcheck("db");

    // What was written meanwhile is kept, and can be had back.
    let aside = site.part("db")["set_aside"][0].take();
    assert_eq!(aside["cause"], "rollback");
    site.run(&format!("volume restore {} --yes", text(&aside["name"])));
    site.goes_on(&writer);
    db.ask("TABLE migrated").expect("the table of the update");
    let there = db.rows().expect("its rows");
    let mut later = missing.iter().filter(|row| row.number >= late.number);
    assert!(later.all(|row| there.contains(&row.number)), "rows after the update are lost");
}
