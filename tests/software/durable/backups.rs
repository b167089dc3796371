//! Backups to S3 and SFTP, and all ways to get them back.

use std::path::{Path, PathBuf};
use std::time::Instant;

use cluster_lab::Place;
use cluster_tests::Ran;
use cluster_tests::data::{Database, Kind, Row, S3, Sftp, Writer};

use super::site::{Site, s3, text, words};

pub const DUMP: [&str; 4] = [
    "--backup-command",
    "pg_dump -U postgres -Fc postgres",
    "--restore-command",
    "pg_restore --clean --if-exists --single-transaction -f - | \
     psql -U postgres -d postgres -v ON_ERROR_STOP=1 -c 'BEGIN; DROP SCHEMA public CASCADE; \
     CREATE SCHEMA public AUTHORIZATION pg_database_owner; GRANT USAGE ON SCHEMA public TO PUBLIC' -f -",
];

/// A backup that was made under load.
pub struct Backup {
    id: String,
    /// It must have these,
    before: Vec<Row>,
    /// and cannot have this one.
    after: Row,
}

impl Backup {
    pub fn make(site: &Site, writer: &Writer, method: &str) -> Self {
        let before = writer.rows();
        let made = site.json(&format!("volume backup {}", writer.database.name));
        assert_eq!(made["backup"]["method"], method, "{made}");
        Self { id: text(&made["backup"]["id"]), before, after: site.goes_on(writer) }
    }

    #[track_caller]
    pub fn assert_is_in(&self, site: &Site, database: &Database) {
        let name = &database.name;
        let there = site.wait(&format!("{name} is read"), || database.rows());
        let lost = self.before.iter().filter(|row| !there.contains(&row.number)).count();
        assert_eq!(lost, 0, "{name} lacks rows of the {} before its backup", self.before.len());
        assert!(!there.contains(&self.after.number), "{name} has a row from after its backup");
    }
}

/// Plain restic on the client machine, which has only the key and the credentials.
fn restic(site: &Site, volume: &str, line: &str) {
    let key = format!("RESTIC_PASSWORD={}", site.run("cluster backup-key").trim());
    let repository = text(&site.json(&format!("volume backups {volume}"))["repository"]);
    let program = ["restic", "--no-cache", "--no-lock", "--repo", &repository];
    let line = [&["env", &key][..], &words(S3::CREDENTIALS), &program, &words(line)].concat();
    // The leader adds the key to a new repository after its first backup.
    site.wait("plain restic succeeds", || {
        let ran: Ran = site.lab().exec_output(Place::Client, &line).expect("restic starts").into();
        if ran.code == 0 { Ok(()) } else { Err(format!("{ran:?}")) }
    });
}

fn files(folder: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder).expect("a folder").flatten().map(|entry| entry.path());
    entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

#[test]
fn a_dump_in_s3_brings_postgres_back() {
    let mut s3 = s3();
    let site = Site::up("data-dump", 1, &["postgres"]);
    site.back_up_to(&s3.open(site.lab()), S3::CREDENTIALS);
    let db = site.database(Kind::Postgres, "db", 5432, "");
    site.run_with("volume update db --yes", &DUMP);
    let mut writer = site.write(&db);
    let backup = Backup::make(&site, &writer, "dump");
    site.run("volume verify db");
    writer.stop();

    // A dump that fails halfway must not count as a backup.
    site.run_with(
        "volume update db --yes --backup-command",
        &["echo half; echo broken >&2; false"],
    );
    site.cluster.bad(1, &["broken"], &words("volume backup db"));
    assert_eq!(site.run("volume backups db --quiet").trim(), backup.id);
    site.run_with("volume update db --yes", &DUMP);

    db.ask("DELETE FROM ledger").expect("deleted");
    db.ask("CREATE TABLE newer (n bigint REFERENCES ledger)").expect("migrated");
    site.run(&format!("volume restore db --backup {} --yes", backup.id));
    backup.assert_is_in(&site, &db);
    let newer = db.ask("SELECT count(*) FROM pg_tables WHERE tablename = 'newer'");
    assert_eq!(newer.expect("answered"), ["0"]);

    // This restore never ends, so clients are kept away until it is cancelled.
    site.run_with("volume restore db --yes --detach --restore-command", &["tail -f /dev/null"]);
    site.wait("the port leads nowhere", || match db.ask("SELECT 1") {
        Ok(_) => Err("it answers".to_owned()),
        Err(_) => Ok(()),
    });
    assert!(site.run("service ps db").contains("not ready"));
    site.run("volume restore db --cancel");
    backup.assert_is_in(&site, &db);
    site.amcheck("db");
}

#[test]
fn open_connection_gets_no_write_acknowledged_while_a_dump_is_restored() {
    let mut s3 = s3();
    let site = Site::up("data-isolate", 1, &["postgres"]);
    site.back_up_to(&s3.open(site.lab()), S3::CREDENTIALS);
    let db = site.database(Kind::Postgres, "db", 5432, "");
    site.run_with("volume update db --yes", &DUMP);
    let writer = site.write(&db);
    let backup = Backup::make(&site, &writer, "dump");

    // The restore command waits for the test before it reads the dump. The writer's connection is still open.
    let command =
        format!("touch /tmp/begun; until [ -e /tmp/go ]; do sleep 0.1; done; {}", DUMP[3]);
    site.run_with("volume restore db --yes --detach --restore-command", &[command.as_str()]);
    site.wait("the restore command runs", || match site.shell("db", "ls /tmp") {
        files if files.contains("begun") => Ok(()),
        files => Err(files),
    });
    let begun = Instant::now();
    let sessions = "psql -U postgres -Atc 'SELECT count(client_addr) FROM pg_stat_activity'";
    site.wait("the writer is disconnected", || match site.shell("db", sessions) {
        count if count.trim() == "0" => Ok(()),
        count => Err(count),
    });
    site.shell("db", "touch /tmp/go");

    // The restore removes the rows from between the backup and its own start, and no later ones.
    backup.assert_is_in(&site, &db);
    let lost = site.missing(&writer).into_iter().filter(|row| row.sent > begun).count();
    assert_eq!(lost, 0, "the restore erased rows that were acknowledged after its start");
}

#[test]
fn member_of_the_same_database_reaches_a_task_that_reads_its_dump_and_a_client_does_not() {
    let mut s3 = s3();
    let site = Site::up("data-members", 1, &["postgres"]);
    site.back_up_to(&s3.open(site.lab()), S3::CREDENTIALS);
    site.run("network create backend");
    let create = |name: &str, port, mount: &str| {
        let options = ["--network", "backend", "--mount", mount];
        site.database_with(Kind::Postgres, name, port, &options)
    };
    let target = Kind::Postgres.folder();
    create("db", 5432, &format!("source=db,target={target}"));
    create("member", 5433, &format!("source=member,target={target}"));
    create("client", 5434, "type=tmpfs,target=/scratch");
    site.run_with("volume update db --yes", &DUMP);
    site.run("volume backup db");
    let wait_for = |service: &str, expected: &str| {
        let query = "PGPASSWORD=open psql -h db -U postgres -c '' 2>/dev/null && echo connects || echo fails";
        site.wait(&format!("{service} {expected}"), || match site.shell(service, query) {
            result if result.trim() == expected => Ok(()),
            result => Err(result),
        });
    };
    wait_for("client", "connects");

    site.run_with(
        "volume restore db --yes --detach --restore-command",
        &["touch /tmp/begun; tail -f /dev/null"],
    );
    site.wait("the restore command runs", || match site.shell("db", "ls /tmp") {
        files if files.contains("begun") => Ok(()),
        files => Err(files),
    });
    wait_for("client", "fails");
    wait_for("member", "connects");
    site.run("service update --force member");
    wait_for("member", "connects");
    site.run("volume restore db --cancel");
    wait_for("client", "connects");
}

#[test]
fn a_snapshot_in_s3_comes_back_in_place_beside_it_and_without_a_cluster() {
    let mut s3 = s3();
    let site = Site::up("data-s3", 2, &["sqlite"]);
    site.back_up_to(&s3.open(site.lab()), S3::CREDENTIALS);
    let lite = site.database(Kind::Sqlite, "lite", 7000, ",size=200M,copies=2");
    let (sum, mut writer) = (site.ballast(&lite, 10), site.write(&lite));
    site.protected("lite");
    site.goes_on(&writer);
    let backup = Backup::make(&site, &writer, "snapshot");
    site.run("volume verify lite");

    site.run("volume restore lite --as beside --yes");
    let beside = site.database(Kind::Sqlite, "beside", 7001, "");
    backup.assert_is_in(&site, &beside);
    assert_eq!(site.ballast_sum(&beside), sum);
    site.has_every_row(&writer);

    let plain = site.lab().folder().join("plain");
    restic(&site, "lite", &format!("restore {} --target {}", backup.id, plain.display()));
    let mount = format!("type=bind,source={}/data,target=/data", plain.display());
    let plain = site.database_with(Kind::Sqlite, "plain", 7002, &["--mount", &mount]);
    assert_eq!(plain.rows().expect("its rows"), beside.rows().expect("its rows"));
    assert_eq!(site.ballast_sum(&plain), sum);

    writer.stop();
    let aside = text(&site.json("volume restore lite --yes")["set_aside"]);
    backup.assert_is_in(&site, &lite);
    site.protected("lite");
    site.run(&format!("volume restore {aside} --yes"));
    let missing = site.wait("lite is read", || writer.missing());
    assert!(missing.is_empty(), "{} rows were not set aside", missing.len());
}

#[test]
fn backups_that_fail_are_told_of_and_catch_up() {
    let mut s3 = s3();
    let site = Site::up("data-overdue", 1, &["sqlite"]);
    site.back_up_to(&s3.open(site.lab()), S3::CREDENTIALS);
    let writer = site.write(&site.database(Kind::Sqlite, "lite", 7000, ",size=128M,snapshots=1"));
    site.run("volume update lite --backup-every 15s --backup-keep 1 --yes");
    site.wait_part("lite", "has a backup", |part| part["backup"]["last"].is_object());
    s3.close();
    site.wait("the cluster warns", || match site.warnings("lite") {
        warnings if warnings.contains("backup is overdue") => Ok(()),
        warnings => Err(warnings),
    });
    let last = site.part("lite")["backup"]["last"].take();
    site.has_every_row(&writer);

    s3.open(site.lab());
    site.wait_part("lite", "has a newer backup", |part| part["backup"]["last"] != last);
    site.wait("the warning is gone, and so is the old backup", || {
        let (warnings, kept) = (site.warnings("lite"), site.run("volume backups lite --quiet"));
        let is_well = warnings.is_empty() && !kept.contains(&text(&last["id"]));
        if is_well { Ok(()) } else { Err(format!("{warnings} {kept}")) }
    });
}

#[test]
fn backups_go_over_sftp_and_damage_to_them_is_found() {
    let site = Site::up("data-sftp", 1, &["redis"]);
    let sftp = Sftp::start(site.lab());
    site.back_up_to(&sftp.target, &sftp.credentials);
    let keys = site.database(Kind::Redis, "keys", 6379, ",size=200M,backup-stop");
    let (sum, mut writer) = (site.ballast(&keys, 5), site.write(&keys));
    let backup = Backup::make(&site, &writer, "stopped");
    site.has_every_row(&writer);
    site.run("volume verify keys");
    writer.stop();
    site.shell("keys", "rm ballast");
    site.run("volume restore keys --yes");
    backup.assert_is_in(&site, &keys);
    assert_eq!(site.ballast_sum(&keys), sum);

    // One bit in the middle of the ballast.
    let packs = files(&sftp.folder.join("volumes/keys/1/data")).into_iter();
    let pack = packs.max_by_key(|pack| pack.metadata().expect("a file").len()).expect("a pack");
    let mut bytes = std::fs::read(&pack).expect("read");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&pack, bytes).expect("damaged");
    site.cluster.bad(1, &["keys/1"], &words("volume verify keys"));
    assert!(site.warnings("keys").contains("check of its backups failed"));

    // A restore that fails leaves the data as it is.
    let writer = site.write(&keys);
    let had = keys.rows().expect("its rows");
    site.cluster.bad(1, &["keys/1"], &words("volume restore keys --yes"));
    site.has_every_row(&writer);
    assert!(keys.rows().expect("its rows").is_superset(&had));
    assert_eq!(site.ballast_sum(&keys), sum);

    // New backups do not count, until the user follows the advice of the warning.
    site.cluster.bad(1, &["may refer to damaged data"], &words("volume backup keys"));
    assert!(site.warnings("keys").contains("move the contents of"));
    let repository = sftp.folder.join("volumes/keys/1");
    std::fs::rename(&repository, repository.with_extension("damaged")).expect("renamed");
    site.run("volume backup keys");
    site.run("volume verify keys");
    assert_eq!(site.warnings("keys"), "");
}
