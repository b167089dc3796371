//! Second copies when machines, links, workers and managers fail.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use cluster_lab::{Direction, Link};
use cluster_tests::data::{Kind, Row, Writer, longest_stop};

use super::site::{Site, assert_one_gap, text, words};

const COPIED: &str = ",size=512M,copies=2";
const WORKERS: [&str; 3] = ["worker-1", "worker-2", "worker-3"];
/// The default, and a second for the snapshot itself.
const MAX_LOSS: Duration = Duration::from_secs(31);
const ANSWERS_WITHIN: Duration = Duration::from_secs(60);
/// From a home's last word until its second copy may take over.
const LEASE_OVER: Duration = Duration::from_secs(30);
/// Appends to one volume, then to the other. A start notes what it found in both.
pub const PAIR: &str = "touch /a/n /b/n; echo $(wc -l </a/n) $(wc -l </b/n) >/found; cp /a/n /b/n; \
                    mkfifo /idle; exec 3<>/idle; while :; do echo >>/a/n; echo >>/b/n; read -t 0.002 -u 3; done";

/// More than three leases, unless a long run is asked for.
fn time_without_managers() -> Duration {
    let asked = std::env::var("CLUSTER_DATA_PAUSE_SECONDS").ok();
    Duration::from_secs(asked.map_or(50, |seconds| seconds.parse().expect("a number of seconds")))
}

#[track_caller]
fn assert_only_the_newest_are_lost(site: &Site, writer: &Writer, fault: Instant) -> Vec<Row> {
    let (missing, name) = (site.missing(writer), &writer.database.name);
    let age = missing.first().map(|row| fault.saturating_duration_since(row.acknowledged));
    let stop = longest_stop(&writer.rows(), fault);
    site.note(&format!("{name}: away for {stop:?}, {} rows lost, back to {age:?}", missing.len()));
    assert!(age.is_none_or(|age| age < MAX_LOSS), "{name} lost a row that was {age:?} old");
    assert!(stop < ANSWERS_WITHIN, "{name} was away for {stop:?}");
    assert_one_gap(writer, &missing);
    missing
}

/// PostgreSQL with its table in a second volume, SQLite, and a program that shows whether two volumes fit together.
fn three_services(site: &Site) -> [Writer; 2] {
    let data = format!("source=db,target={}{COPIED}", Kind::Postgres.folder());
    let mounts = ["--mount", &data, "--mount", "source=tables,target=/tables,size=200M,copies=2"];
    let db = site.database_with(Kind::Postgres, "db", 5432, &mounts);
    site.shell("db", "install -d -o postgres -m 700 /tables/space");
    db.ask("CREATE TABLESPACE space LOCATION '/tables/space'").expect("made");
    db.ask("ALTER TABLE ledger SET TABLESPACE space").expect("moved");
    let lite = site.database(Kind::Sqlite, "lite", 7000, ",size=200M,copies=2");
    let pair = "service create --name pair --stop-grace-period 0s \
                --mount source=a,target=/a,size=128M,copies=2 --mount source=b,target=/b,size=128M,copies=2 \
                sqlite:3 bash -c";
    site.run_with(pair, &[PAIR]);
    [site.write(&db), site.write(&lite)]
}

#[test]
fn databases_outlive_their_managers_and_then_their_machine() {
    let site = Site::up("data-lost", 3, &["postgres", "sqlite"]);
    let writers = site.on_the_first_worker(|| three_services(&site));
    let volumes = ["db", "tables", "a", "b", "lite"];
    let places = volumes.map(|volume| site.protected(volume));
    assert!(places.iter().all(|(home, _)| home == "worker-1"), "{places:?}");
    assert!(places[0] == places[1] && places[2] == places[3], "apart from each other: {places:?}");

    let tasks = || ["db", "lite", "pair"].map(|service| site.cluster.running(service));
    let (before, paused) = (tasks(), Instant::now());
    site.lab().pause("manager-1").expect("frozen");
    sleep(time_without_managers());
    for writer in &writers {
        site.goes_on(writer);
    }
    site.lab().resume("manager-1").expect("thawed");
    for writer in &writers {
        site.has_every_row(writer);
        let stop = longest_stop(&writer.rows(), paused);
        assert!(stop < Duration::from_secs(10), "{} stood for {stop:?}", writer.database.name);
    }
    assert_eq!(volumes.map(|volume| site.protected(volume)), places);
    assert_eq!(tasks(), before, "a task was replaced");

    let killed = Instant::now();
    site.lab().kill("worker-1").expect("power-off");
    for writer in &writers {
        assert_only_the_newest_are_lost(&site, writer, killed);
    }
    site.amcheck("db");
    let found = site.wait("both volumes are in use again", || {
        let ran = site.cluster.ctl(&words("exec pair -- cat /found"));
        let counts: Vec<u64> = words(&ran.stdout).iter().filter_map(|n| n.parse().ok()).collect();
        <[u64; 2]>::try_from(counts).map_err(|_| format!("{ran:?}"))
    });
    assert!(found[1] > 0 && [found[1], found[1] + 1].contains(&found[0]), "{found:?}");
    for (volume, (_, second)) in volumes.iter().zip(&places) {
        assert_eq!(site.part(volume)["node"], *second, "{volume}");
    }
}

/// A lab has no systemd, so SIGUSR1 announces the shutdown.
#[test]
fn a_planned_shutdown_of_the_home_loses_no_row() {
    let site = Site::up("data-reboot", 2, &["postgres"]);
    let db = site.on_the_first_worker(|| site.database(Kind::Postgres, "db", 5432, COPIED));
    let writer = site.write(&db);
    let (home, second) = site.protected("db");
    site.goes_on(&writer);
    site.cluster.stop_agent_with("-USR1", &home, "cluster-worker");
    let was_stopped = !serves(&site, &home);
    site.lab().kill(&home).expect("power-off");
    site.has_every_row(&writer);
    assert!(was_stopped, "PostgreSQL outlived its worker");
    assert_eq!(site.part("db")["node"], second);
}

#[test]
fn a_short_stop_of_the_worker_keeps_tasks_with_a_second_copy_running() {
    let site = Site::up("data-stop", 2, &["postgres"]);
    let db = site.database(Kind::Postgres, "db", 5432, COPIED);
    let (home, _) = site.protected(&db.name);
    site.cluster.stop_agent_with("-INT", &home, "cluster-worker");
    assert!(serves(&site, &home), "PostgreSQL stopped with its worker");
}

/// Does `work` while the processes of all workers are listed every 20 ms: never are there servers on two.
fn with_one_server<T>(site: &Site, work: impl FnOnce() -> T) -> T {
    /// Also when `work` panics.
    struct Ending<'a>(&'a AtomicBool);
    impl Drop for Ending<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let watch = scope.spawn(|| {
            let mut seen = BTreeSet::new();
            while !is_over.load(Ordering::Relaxed) {
                let nodes: Vec<_> = WORKERS.into_iter().filter(|node| serves(site, node)).collect();
                assert!(nodes.len() < 2, "PostgreSQL runs on {nodes:?} at once");
                seen.extend(nodes);
                sleep(Duration::from_millis(20));
            }
            seen.len()
        });
        let ending = Ending(&is_over);
        let done = work();
        drop(ending);
        assert_eq!(watch.join().expect("one server at a time"), 2, "the old and the new one");
        done
    })
}

fn serves(site: &Site, node: &str) -> bool {
    let processes = site.lab().processes(node).expect("its processes");
    processes.iter().any(|process| process.name == "postgres")
}

/// Its client still reaches it, so it acknowledges rows that the second copy never gets.
#[test]
fn a_home_that_is_cut_off_stops_before_another_starts_and_keeps_what_it_took() {
    let site = Site::up("data-cut", 3, &["postgres"]);
    let db = site.on_the_first_worker(|| {
        let db = site.database(Kind::Postgres, "db", 5432, COPIED);
        site.ballast(&db, 100);
        db
    });
    let writer = site.write(&db);
    let (home, second) = site.protected("db");
    let missing = with_one_server(&site, || {
        let cut = Instant::now();
        for other in ["manager-1", "worker-2", "worker-3"] {
            site.lab().cut_link(&home, other).expect("cut");
            site.lab().cut_link(other, &home).expect("cut");
        }
        site.wait_part("db", "is taken over", |part| part["node"] == *second);
        let missing = assert_only_the_newest_are_lost(&site, &writer, cut);
        let received = || cluster_tests::data::received_bytes(site.lab(), &home).expect("counted");
        let before = received();
        site.lab().heal(&home).expect("joined again");
        assert_eq!(site.protected("db"), (second.clone(), home.clone()));
        let mebibytes = (received() - before) >> 20;
        site.note(&format!("the old home got {mebibytes} MiB"));
        assert!(mebibytes < 512 / 10, "the old home got {mebibytes} MiB");
        missing
    });
    site.amcheck("db");

    assert!(!missing.is_empty(), "the home took no row while it was cut off");
    let aside = site.part("db")["set_aside"][0].take();
    assert_eq!((text(&aside["cause"]), text(&aside["node"])), ("takeover".to_owned(), home));
    site.run(&format!("volume restore {} --as old --yes", text(&aside["name"])));
    let old = site.database(Kind::Postgres, "old", 5433, "").rows().expect("its rows");
    assert!(missing.iter().all(|row| old.contains(&row.number)), "rows are in neither");
}

#[test]
fn the_shim_ends_a_database_whose_worker_died() {
    let site = Site::up("data-shim", 3, &["postgres"]);
    let writer = site.write(&site.database(Kind::Postgres, "db", 5432, COPIED));
    let (home, second) = site.protected("db");

    // A worker that is back in time costs nothing.
    let task = site.cluster.running("db");
    site.lab().kill_agent(&home).expect("it dies");
    site.lab().start_agent(&home).expect("it starts");
    site.has_every_row(&writer);
    site.copied("db");
    assert_eq!(site.protected("db"), (home.clone(), second.clone()));
    assert_eq!(site.cluster.wait_running("db", 1, LEASE_OVER), task);

    with_one_server(&site, || {
        let died = Instant::now();
        site.lab().kill_agent(&home).expect("it dies");
        site.wait("the container ends", || match serves(&site, &home) {
            true => Err("it runs".to_owned()),
            false => Ok(()),
        });
        assert!(died.elapsed() < LEASE_OVER, "it ran on for {:?}", died.elapsed());
        site.wait_part("db", "is taken over", |part| part["node"] == *second);
        assert_only_the_newest_are_lost(&site, &writer, died);
        site.lab().start_agent(&home).expect("it starts");
        assert_eq!(site.protected("db"), (second.clone(), home.clone()));
    });
    site.amcheck("db");
}

#[test]
fn a_late_copy_takes_over_only_when_its_loss_is_accepted() {
    let site = Site::up("data-late", 3, &["redis"]);
    let keys = site.database(Kind::Redis, "keys", 6379, ",size=200M,copies=2,max-loss=6s");
    let writer = site.write(&keys);
    let ((home, second), early) = (site.protected("keys"), writer.rows());
    site.copied("keys");
    let slow = Link { rate_kbit: 1_000, ..Link::default() };
    site.lab().shape_one_way(&second, Direction::In, Some(&home), slow).expect("a slow link");
    site.ballast(&keys, 30);
    site.wait_part("keys", "is late", |part| part["second_copy"]["state"] == "late");
    assert!(site.warnings("keys").contains("is late"), "{}", site.warnings("keys"));
    site.goes_on(&writer);

    site.lab().kill(&home).expect("power-off");
    let killed = Instant::now();
    while killed.elapsed() < LEASE_OVER + Duration::from_secs(10) {
        assert_eq!(site.part("keys")["node"], *home, "a late copy took over");
        sleep(Duration::from_secs(1));
    }
    assert!(writer.wrote_since(killed, 1).is_err(), "somebody took a row");
    let age_ms = site.part("keys")["second_copy"]["age_ms"].as_u64().expect("its age");
    assert!(age_ms > 40_000, "{age_ms} ms");
    site.cluster.bad(1, &["--accept-loss", "late"], &words("volume takeover keys/1 --yes"));
    assert_eq!(site.json("volume takeover keys/1 --accept-loss --yes")["node"], *second);
    let missing = site.missing(&writer);
    assert!(!missing.is_empty(), "the copy was not late");
    assert_one_gap(&writer, &missing);
    assert!(early.iter().all(|row| row.number < missing[0].number), "rows that it had are lost");
}

#[test]
fn after_a_blackout_all_data_is_where_it_was() {
    let site = Site::up("data-blackout", 2, &["postgres", "mariadb", "redis", "sqlite"]);
    let all = [
        (Kind::Postgres, "db", 5432),
        (Kind::MariaDb, "maria", 3306),
        (Kind::Redis, "keys", 6379),
        (Kind::Sqlite, "lite", 7000),
    ];
    let writers =
        all.map(|(kind, name, port)| site.write(&site.database(kind, name, port, COPIED)));
    let places = all.map(|(_, name, _)| site.protected(name));
    for node in ["manager-1", "worker-1", "worker-2"] {
        site.lab().kill(node).expect("power-off");
    }
    site.lab().start_all().expect("power is back");
    for writer in &writers {
        site.has_every_row(writer);
    }
    site.amcheck("db");
    let checked = writers[1].database.ask("CHECK TABLE ledger").expect("checked");
    assert_eq!(checked, ["app.ledger\tcheck\tstatus\tOK"]);
    assert_eq!(writers[3].database.ask("PRAGMA integrity_check").expect("checked"), ["ok"]);
    for (_, name, _) in all {
        site.copied(name);
        assert_eq!(site.part(name)["set_aside"].as_array().map(Vec::len), Some(0), "{name}");
    }
    assert_eq!(all.map(|(_, name, _)| site.protected(name)), places);
}
