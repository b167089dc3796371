//! Tests of backups to S3 and SFTP, and of every way to restore them.

use std::path::{Path, PathBuf};
use std::time::Instant;

use cluster_lab::ExecTarget;
use cluster_tests::CommandOutput;
use cluster_tests::data::{AckedRow, DatabaseKind, RowWriter, S3Server, SftpServer, TestDatabase};

use super::fixture::{DataTestEnv, as_string, split_args, start_s3};

pub const DUMP_ARGS: [&str; 4] = [
    "--backup-command",
    "pg_dump -U postgres -Fc postgres",
    "--restore-command",
    "pg_restore --clean --if-exists --single-transaction -f - | \
     psql -U postgres -d postgres -v ON_ERROR_STOP=1 -c 'BEGIN; DROP SCHEMA public CASCADE; \
     CREATE SCHEMA public AUTHORIZATION pg_database_owner; GRANT USAGE ON SCHEMA public TO PUBLIC' -f -",
];

/// A backup that was taken while a client was writing rows.
pub struct BackupUnderLoad {
    id: String,
    /// Rows that were acknowledged before the backup started. The backup must contain them.
    before: Vec<AckedRow>,
    /// A row that was sent after the backup finished. The backup must not contain it.
    after: AckedRow,
}

impl BackupUnderLoad {
    pub fn create(env: &DataTestEnv, writer: &RowWriter, method: &str) -> Self {
        let before = writer.rows();
        let response = env.ctl_json(&format!("volume backup {}", writer.database.name));
        assert_eq!(response["backup"]["method"], method, "{response}");
        Self {
            id: as_string(&response["backup"]["id"]),
            before,
            after: env.wait_for_writes(writer),
        }
    }

    #[track_caller]
    pub fn assert_restored_in(&self, env: &DataTestEnv, database: &TestDatabase) {
        let name = &database.name;
        let stored = env.wait(&format!("{name} is read"), || database.rows());
        let lost = self.before.iter().filter(|row| !stored.contains(&row.number)).count();
        assert_eq!(lost, 0, "{name} lacks rows of the {} before its backup", self.before.len());
        assert!(!stored.contains(&self.after.number), "{name} has a row from after its backup");
    }
}

/// Runs restic directly on the client host, with nothing but the backup key and the credentials.
fn run_restic(env: &DataTestEnv, volume: &str, args: &str) {
    let key = format!("RESTIC_PASSWORD={}", env.ctl_ok("cluster backup-key").trim());
    let repository = as_string(&env.ctl_json(&format!("volume backups {volume}"))["repository"]);
    let program = ["restic", "--no-cache", "--no-lock", "--repo", &repository];
    let args =
        [&["env", &key][..], &split_args(S3Server::CREDENTIALS), &program, &split_args(args)]
            .concat();
    // The leader adds the key to a new repository after its first backup.
    env.wait("plain restic succeeds", || {
        let output: CommandOutput =
            env.lab().exec_output(ExecTarget::Client, &args).expect("restic starts").into();
        if output.code == 0 { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

fn list_files(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).expect("a folder").flatten().map(|entry| entry.path());
    entries.flat_map(|path| if path.is_dir() { list_files(&path) } else { vec![path] }).collect()
}

#[test]
fn postgres_is_restored_from_dump_in_s3() {
    let mut s3 = start_s3();
    let env = DataTestEnv::up("data-dump", 1, &["postgres"]);
    env.configure_backups(&s3.attach(env.lab()), S3Server::CREDENTIALS);
    let db = env.create_database(DatabaseKind::Postgres, "db", 5432, "");
    env.ctl_ok_with("volume update db --yes", &DUMP_ARGS);
    let mut writer = env.start_writer(&db);
    let backup = BackupUnderLoad::create(&env, &writer, "dump");
    env.ctl_ok("volume verify db");
    writer.stop();

    // A dump that fails halfway must not count as a backup.
    env.ctl_ok_with(
        "volume update db --yes --backup-command",
        &["echo half; echo broken >&2; false"],
    );
    env.cluster.ctl_fails(1, &["broken"], &split_args("volume backup db"));
    assert_eq!(env.ctl_ok("volume backups db --quiet").trim(), backup.id);
    env.ctl_ok_with("volume update db --yes", &DUMP_ARGS);

    db.query("DELETE FROM ledger").expect("deleted");
    db.query("CREATE TABLE newer (n bigint REFERENCES ledger)").expect("migrated");
    env.ctl_ok(&format!("volume restore db --backup {} --yes", backup.id));
    backup.assert_restored_in(&env, &db);
    let newer = db.query("SELECT count(*) FROM pg_tables WHERE tablename = 'newer'");
    assert_eq!(newer.expect("the query succeeds"), ["0"]);

    // This restore never finishes, so clients are blocked until it is cancelled.
    env.ctl_ok_with("volume restore db --yes --detach --restore-command", &["tail -f /dev/null"]);
    env.wait("the port is unreachable", || match db.query("SELECT 1") {
        Ok(_) => Err("the database responds".to_owned()),
        Err(_) => Ok(()),
    });
    assert!(env.ctl_ok("service ps db").contains("not ready"));
    env.ctl_ok("volume restore db --cancel");
    backup.assert_restored_in(&env, &db);
    env.amcheck("db");
}

#[test]
fn partly_loaded_dump_is_neither_served_nor_backed_up() {
    let mut s3 = start_s3();
    let env = DataTestEnv::up("data-half", 1, &["postgres"]);
    env.configure_backups(&s3.attach(env.lab()), S3Server::CREDENTIALS);
    let db = env.create_database(DatabaseKind::Postgres, "db", 5432, "");
    env.ctl_ok_with("volume update db --yes", &DUMP_ARGS);
    let mut writer = env.start_writer(&db);
    let backup = BackupUnderLoad::create(&env, &writer, "dump");
    writer.stop();
    let wait_for_warning = |text: &str| {
        env.wait(text, || match env.cluster.json(&["cluster", "info"])["warnings"].to_string() {
            warnings if warnings.contains(text) => Ok(()),
            warnings => Err(warnings),
        });
    };

    // Like a dump of MariaDB, this command commits before it has loaded everything.
    let erase = "psql -U postgres -c 'DELETE FROM ledger'";
    let command = format!(
        "{erase}; touch /tmp/begun; until [ -e /tmp/go ]; do sleep 0.1; done; {}",
        DUMP_ARGS[3]
    );
    env.ctl_ok_with("volume restore db --yes --detach --restore-command", &[command.as_str()]);
    env.wait("the restore command runs", || match env.shell("db", "ls /tmp") {
        files if files.contains("begun") => Ok(()),
        files => Err(files),
    });
    env.lab().kill_agent("worker-1").expect("the worker is killed");
    env.lab().start_agent("worker-1").expect("the worker starts");
    wait_for_warning("no connections and no backups until a retry succeeds");
    assert!(db.query("SELECT 1").is_err(), "a client has reached the partly loaded database");
    env.cluster.ctl_fails(1, &["restored"], &split_args("volume backup db"));
    env.shell("db", "touch /tmp/go");
    backup.assert_restored_in(&env, &db);

    let command = format!("{erase}; false");
    env.ctl_ok_with("volume restore db --yes --detach --restore-command", &[command.as_str()]);
    wait_for_warning("no connections and no backups until you act");
    assert!(db.query("SELECT 1").is_err(), "a client has reached the erased database");
    env.ctl_ok(&format!("volume restore db --backup {} --yes", backup.id));
    backup.assert_restored_in(&env, &db);
}

#[test]
fn sleeping_service_wakes_for_its_dumps_and_their_restore() {
    let mut s3 = start_s3();
    let env = DataTestEnv::up("data-sleep", 1, &["postgres"]);
    env.configure_backups(&s3.attach(env.lab()), S3Server::CREDENTIALS);
    let mount = format!("source=db,target={}", DatabaseKind::Postgres.data_dir());
    let options = ["--mount", &mount, "--health-cmd", "pg_isready -h 127.0.0.1"];
    let db = env.create_database_with(DatabaseKind::Postgres, "db", 5432, &options);
    db.query("INSERT INTO ledger VALUES (1, 'kept')").expect("inserted");
    env.ctl_ok_with("volume update db --yes", &DUMP_ARGS);
    env.ctl_ok(
        "service update --publish-rm 5432 --route-add db.test,port=5432 --replicas 0..1 --sleep-after 10s db",
    );
    let wait_for_sleep = || {
        env.wait("the service sleeps", || match env.cluster.json(&["service", "inspect", "db"]) {
            service if service["desired"] == 0 && env.cluster.running("db").is_empty() => Ok(()),
            service => Err(service.to_string()),
        });
    };
    let query = |statement: &str| {
        let wait = "until pg_isready -qh 127.0.0.1; do sleep 0.1; done";
        env.shell("db", &format!("{wait}; psql -U postgres -Atc '{statement}'"))
    };

    wait_for_sleep();
    let manual = env.ctl_json("volume backup db")["backup"].take();
    assert_eq!(manual["method"], "dump", "{manual}");
    query("DELETE FROM ledger");

    wait_for_sleep();
    env.ctl_ok(&format!("volume restore db --backup {} --yes", as_string(&manual["id"])));
    assert_eq!(query("SELECT body FROM ledger").trim(), "kept");

    wait_for_sleep();
    let before = env.ctl_ok("volume backups db --quiet");
    env.ctl_ok("volume update db --backup-every 15s --yes");
    env.wait("a scheduled backup exists", || match env.ctl_ok("volume backups db --quiet") {
        ids if ids != before => Ok(()),
        ids => Err(ids),
    });
}

#[test]
fn open_connection_cannot_write_during_dump_restore() {
    let mut s3 = start_s3();
    let env = DataTestEnv::up("data-isolate", 1, &["postgres"]);
    env.configure_backups(&s3.attach(env.lab()), S3Server::CREDENTIALS);
    let db = env.create_database(DatabaseKind::Postgres, "db", 5432, "");
    env.ctl_ok_with("volume update db --yes", &DUMP_ARGS);
    let writer = env.start_writer(&db);
    let backup = BackupUnderLoad::create(&env, &writer, "dump");

    // The restore command waits for the test before it reads the dump. The writer's connection is still open.
    let command =
        format!("touch /tmp/begun; until [ -e /tmp/go ]; do sleep 0.1; done; {}", DUMP_ARGS[3]);
    env.ctl_ok_with("volume restore db --yes --detach --restore-command", &[command.as_str()]);
    env.wait("the restore command runs", || match env.shell("db", "ls /tmp") {
        files if files.contains("begun") => Ok(()),
        files => Err(files),
    });
    let started = Instant::now();
    let sessions = "psql -U postgres -Atc 'SELECT count(client_addr) FROM pg_stat_activity'";
    env.wait("the writer is disconnected", || match env.shell("db", sessions) {
        count if count.trim() == "0" => Ok(()),
        count => Err(count),
    });
    env.shell("db", "touch /tmp/go");

    // The restore removes the rows that were written between the backup and the start of the restore, but no later
    // rows.
    backup.assert_restored_in(&env, &db);
    let lost = env.missing_rows(&writer).into_iter().filter(|row| row.sent > started).count();
    assert_eq!(lost, 0, "the restore erased rows that were acknowledged after its start");
}

#[test]
fn dump_restore_blocks_clients_but_not_database_members() {
    let mut s3 = start_s3();
    let env = DataTestEnv::up("data-members", 1, &["postgres"]);
    env.configure_backups(&s3.attach(env.lab()), S3Server::CREDENTIALS);
    env.ctl_ok("network create backend");
    let create = |name: &str, port, mount: &str| {
        let options = ["--network", "backend", "--mount", mount];
        env.create_database_with(DatabaseKind::Postgres, name, port, &options)
    };
    let target = DatabaseKind::Postgres.data_dir();
    create("db", 5432, &format!("source=db,target={target}"));
    create("member", 5433, &format!("source=member,target={target}"));
    create("client", 5434, "type=tmpfs,target=/scratch");
    env.ctl_ok_with("volume update db --yes", &DUMP_ARGS);
    env.ctl_ok("volume backup db");
    let wait_for = |service: &str, expected: &str| {
        let query = "PGPASSWORD=open psql -h db -U postgres -c '' 2>/dev/null && echo connects || echo fails";
        env.wait(&format!("{service} {expected}"), || match env.shell(service, query) {
            result if result.trim() == expected => Ok(()),
            result => Err(result),
        });
    };
    wait_for("client", "connects");

    env.ctl_ok_with(
        "volume restore db --yes --detach --restore-command",
        &["touch /tmp/begun; tail -f /dev/null"],
    );
    env.wait("the restore command runs", || match env.shell("db", "ls /tmp") {
        files if files.contains("begun") => Ok(()),
        files => Err(files),
    });
    wait_for("client", "fails");
    wait_for("member", "connects");
    env.ctl_ok("service update --force member");
    wait_for("member", "connects");
    env.ctl_ok("volume restore db --cancel");
    wait_for("client", "connects");
}

#[test]
fn s3_snapshot_restores_in_place_as_copy_and_with_restic() {
    let mut s3 = start_s3();
    let env = DataTestEnv::up("data-s3", 2, &["sqlite"]);
    env.configure_backups(&s3.attach(env.lab()), S3Server::CREDENTIALS);
    let lite = env.create_database(DatabaseKind::Sqlite, "lite", 7000, ",size=200M,copies=2");
    let (checksum, mut writer) = (env.write_filler(&lite, 10), env.start_writer(&lite));
    env.wait_protected("lite");
    env.wait_for_writes(&writer);
    let backup = BackupUnderLoad::create(&env, &writer, "snapshot");
    env.ctl_ok("volume verify lite");

    env.ctl_ok("volume restore lite --as beside --yes");
    let beside = env.create_database(DatabaseKind::Sqlite, "beside", 7001, "");
    backup.assert_restored_in(&env, &beside);
    assert_eq!(env.filler_checksum(&beside), checksum);
    env.assert_no_rows_lost(&writer);

    let plain = env.lab().dir().join("plain");
    run_restic(&env, "lite", &format!("restore {} --target {}", backup.id, plain.display()));
    let mount = format!("type=bind,source={}/data,target=/data", plain.display());
    let plain = env.create_database_with(DatabaseKind::Sqlite, "plain", 7002, &["--mount", &mount]);
    assert_eq!(plain.rows().expect("the rows are read"), beside.rows().expect("the rows are read"));
    assert_eq!(env.filler_checksum(&plain), checksum);

    writer.stop();
    let set_aside = as_string(&env.ctl_json("volume restore lite --yes")["set_aside"]);
    backup.assert_restored_in(&env, &lite);
    env.wait_protected("lite");
    env.ctl_ok(&format!("volume restore {set_aside} --yes"));
    let missing = env.wait("lite is read", || writer.missing_rows());
    assert!(missing.is_empty(), "{} rows were not set aside", missing.len());
}

#[test]
fn failing_backups_raise_warning_and_catch_up() {
    let mut s3 = start_s3();
    let env = DataTestEnv::up("data-overdue", 1, &["sqlite"]);
    env.configure_backups(&s3.attach(env.lab()), S3Server::CREDENTIALS);
    let writer = env.start_writer(&env.create_database(
        DatabaseKind::Sqlite,
        "lite",
        7000,
        ",size=128M,snapshots=1",
    ));
    env.ctl_ok("volume update lite --backup-every 15s --backup-keep 1 --yes");
    env.wait_part("lite", "has a backup", |part| part["backup"]["last"].is_object());
    s3.detach();
    env.wait("the cluster warns", || match env.warnings("lite") {
        warnings if warnings.contains("backup is overdue") => Ok(()),
        warnings => Err(warnings),
    });
    let last = env.part("lite")["backup"]["last"].take();
    env.assert_no_rows_lost(&writer);

    s3.attach(env.lab());
    env.wait_part("lite", "has a newer backup", |part| part["backup"]["last"] != last);
    env.wait("the warning is gone, and so is the old backup", || {
        let (warnings, backups) = (env.warnings("lite"), env.ctl_ok("volume backups lite --quiet"));
        let has_recovered = warnings.is_empty() && !backups.contains(&as_string(&last["id"]));
        if has_recovered { Ok(()) } else { Err(format!("{warnings} {backups}")) }
    });
}

#[test]
fn sftp_backup_restores_and_corruption_is_detected() {
    let env = DataTestEnv::up("data-sftp", 1, &["redis"]);
    let sftp = SftpServer::start(env.lab());
    env.configure_backups(&sftp.target, &sftp.credentials);
    let keys = env.create_database(DatabaseKind::Redis, "keys", 6379, ",size=200M,backup-stop");
    let (checksum, mut writer) = (env.write_filler(&keys, 5), env.start_writer(&keys));
    let backup = BackupUnderLoad::create(&env, &writer, "stopped");
    env.assert_no_rows_lost(&writer);
    env.ctl_ok("volume verify keys");
    writer.stop();
    env.shell("keys", "rm ballast");
    env.ctl_ok("volume restore keys --yes");
    backup.assert_restored_in(&env, &keys);
    assert_eq!(env.filler_checksum(&keys), checksum);

    // Flip one bit in the middle of the largest pack, which holds the filler file.
    let packs = list_files(&sftp.dir.join("volumes/keys/1/data")).into_iter();
    let pack = packs.max_by_key(|pack| pack.metadata().expect("a file").len()).expect("a pack");
    let mut bytes = std::fs::read(&pack).expect("read");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&pack, bytes).expect("damaged");
    env.cluster.ctl_fails(1, &["keys/1"], &split_args("volume verify keys"));
    assert!(env.warnings("keys").contains("check of its backups failed"));

    // A failed restore leaves the data unchanged.
    let writer = env.start_writer(&keys);
    let old_rows = keys.rows().expect("the rows are read");
    env.cluster.ctl_fails(1, &["keys/1"], &split_args("volume restore keys --yes"));
    env.assert_no_rows_lost(&writer);
    assert!(keys.rows().expect("the rows are read").is_superset(&old_rows));
    assert_eq!(env.filler_checksum(&keys), checksum);

    // New backups fail until the user follows the advice in the warning.
    env.cluster.ctl_fails(1, &["may refer to damaged data"], &split_args("volume backup keys"));
    assert!(env.warnings("keys").contains("move the contents of"));
    let repository = sftp.dir.join("volumes/keys/1");
    std::fs::rename(&repository, repository.with_extension("damaged")).expect("renamed");
    env.ctl_ok("volume backup keys");
    env.ctl_ok("volume verify keys");
    let warnings = env.warnings("keys");
    assert!(warnings.starts_with("volume keys/1: its restore failed"), "{warnings}");
    assert!(!warnings.contains("move the contents of"), "{warnings}");
}
