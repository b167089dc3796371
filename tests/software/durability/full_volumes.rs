//! Tests that a task can use the whole size of its volume, whatever replication and takeovers keep besides.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_tests::data::{DatabaseKind, TestDatabase};

use super::fixture::DataTestEnv;

const VOLUME_BYTES: u64 = 512 << 20;
/// The table is rewritten in this many statements, each followed by a vacuum, so that it does not grow.
const BATCHES: u64 = 40;
/// Eight rows fill a page of 8 KiB, so the table has 350 MiB.
const ROWS_PER_BATCH: u64 = 8_960;

#[derive(Default)]
struct Progress {
    batches: AtomicU64,
    errors: Mutex<Vec<String>>,
    is_stopped: AtomicBool,
}

impl Progress {
    fn rewrite(&self, db: &TestDatabase) {
        while !self.is_stopped.load(Ordering::Relaxed) {
            let batch = self.batches.load(Ordering::Relaxed) % BATCHES;
            let updated = db.query(&format!("UPDATE bulk SET n = n + 1 WHERE batch = {batch}"));
            match updated.and_then(|_| db.query("VACUUM bulk")) {
                Ok(_) => drop(self.batches.fetch_add(1, Ordering::Relaxed)),
                Err(error) => {
                    self.errors.lock().expect("not poisoned").push(error);
                    std::thread::sleep(Duration::from_millis(200));
                }
            }
        }
    }

    fn wait_for_whole_rewrite(&self, env: &DataTestEnv) {
        let start = self.batches.load(Ordering::Relaxed);
        // Each wait has its own timeout, which a whole rewrite may exceed on a busy host.
        for quarter in 1..=4 {
            env.wait(&format!("{quarter} of 4 quarters are rewritten"), || {
                let errors = self.errors.lock().expect("not poisoned").clone();
                assert!(!errors.iter().any(|error| error.contains("No space")), "{errors:?}");
                let done = self.batches.load(Ordering::Relaxed) - start;
                (done >= BATCHES / 4 * quarter).then_some(()).ok_or(format!("{:?}", errors.last()))
            });
        }
    }
}

/// A client that rewrites the table until it is dropped. Its thread is not joined, because a query to a machine without
/// power takes minutes to time out.
struct Rewriter(Arc<Progress>);

impl Rewriter {
    fn start(db: &TestDatabase) -> Self {
        let (progress, db) = (Arc::<Progress>::default(), db.clone());
        let rewriter = Self(progress.clone());
        std::thread::spawn(move || progress.rewrite(&db));
        rewriter
    }
}

impl Drop for Rewriter {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Ordering::Relaxed);
    }
}

#[test]
fn postgres_rewrites_a_nearly_full_volume_through_two_failovers() {
    let env = DataTestEnv::up("data-rewrite", 2, &["postgres"]);
    let db = env.create_database(DatabaseKind::Postgres, "db", 5432, ",size=512M,copies=2");
    // By default, the write-ahead log alone grows to twice the size of this volume.
    let set_up = [
        "ALTER SYSTEM SET max_wal_size = '80MB'",
        "SELECT pg_reload_conf()",
        "CREATE TABLE bulk (batch int, n int, body text)",
        "CREATE INDEX ON bulk (batch)",
    ];
    let batches = (0..BATCHES).map(|batch| {
        format!(
            "INSERT INTO bulk SELECT {batch}, 0, repeat(md5(g::text), 30) \
             FROM generate_series(1, {ROWS_PER_BATCH}) g"
        )
    });
    for statement in set_up.map(String::from).into_iter().chain(batches) {
        db.query(&statement).expect(&statement);
    }
    // A failover loses the last writes, which must be updates and not these rows.
    let inserted_at = std::time::Instant::now();
    env.wait_part("db", "has copied its rows", |part| {
        let age = part["second_copy"]["age_ms"].as_u64().map(Duration::from_millis);
        age.is_some_and(|age| age + Duration::from_secs(2) < inserted_at.elapsed())
    });

    for _ in 0..2 {
        let rewriter = Rewriter::start(&db);
        rewriter.0.wait_for_whole_rewrite(&env);
        let (home, second) = env.wait_protected("db");
        env.lab().kill(&home).expect("power-off");
        env.wait_part("db", "has failed over", |part| part["node"] == second);
        env.lab().start(&home).expect("power-on");
    }
    let rewriter = Rewriter::start(&db);
    for _ in 0..2 {
        rewriter.0.wait_for_whole_rewrite(&env);
    }
    drop(rewriter);

    let part = env.part("db");
    env.log(&part.to_string());
    assert_eq!(part["size_bytes"], VOLUME_BYTES);
    assert!(part["set_aside"].as_array().is_some_and(|aside| !aside.is_empty()), "{part}");
    let logs = env.ctl_ok("service logs db");
    assert!(logs.contains("ready to accept") && !logs.contains("No space left"), "{logs}");
    let count = db.query("SELECT count(*) FROM bulk").expect("counted");
    assert_eq!(count, [(BATCHES * ROWS_PER_BATCH).to_string()]);
    env.amcheck("db");
    // `max_wal_size` is a soft limit, so the size of the files differs between runs.
    env.wait("the used space is that of the files, without old blocks", || {
        let du = env.shell("db", &format!("du -sk {} | cut -f1", db.kind.data_dir()));
        let files = du.trim().parse::<u64>().expect("a size in KiB") << 10;
        let used = env.part("db")["used_bytes"].as_u64().expect("measured");
        assert!(files > VOLUME_BYTES / 4 * 3, "the files have only {files} bytes");
        let is_close = used.abs_diff(files) < VOLUME_BYTES / 100;
        is_close.then_some(()).ok_or(format!("{used} bytes are used, and the files have {files}"))
    });
}
