//! Branches of the guest book, with a masked copy of its PostgreSQL data.

use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use cluster_lab::ExecTarget;
use cluster_tests::CommandOutput;
use cluster_tests::data::{SftpServer, client_address};

use super::fixture::{DataTestEnv, as_string, split_args};

const PRIVATE_NAME: &str = "Private-Name";
const HOST: &str = "pr-1-book.preview.internal";
/// The pause gives a visitor, and a fault, the time to meet unmasked data.
const MASK: &str = "sleep 4 && psql -U postgres -v ON_ERROR_STOP=1 -c \"UPDATE guests SET name = 'Guest ' || id\" \
                    -c \"ALTER ROLE postgres PASSWORD '$$POSTGRES_PASSWORD'\"";
/// `web` does not wait for the database, so that only the restore gate keeps it from unmasked rows.
const COMPOSE: &str = r#"
x-branches:
  domain: preview.internal
  route: public
  data:
    data:
      mask: |-
        MASK
    wal: {mask: none}
  share: [maps]
  outgoing: [mailer]
  memory: 2G
services:
  web: &app
    image: guestbook:1
    command: [python3, -m, gunicorn, --bind=0.0.0.0:8000, --threads=8, "book:app"]
    healthcheck: {disable: true}
    environment: {DATABASE_URL: "postgresql://postgres:${DB_PASSWORD}@db/postgres"}
    volumes: ["./book.py:/app/book.py:ro"]
    secrets: [maps]
    x-routes: ["book.internal,port=8000"]
  mailer: {<<: *app, x-routes: []}
  db:
    image: postgres:15
    environment: {POSTGRES_PASSWORD: "${DB_PASSWORD}"}
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck: {test: [CMD, pg_isready, --host=127.0.0.1], interval: 1s, start_period: 2m}
volumes:
  data: {driver_opts: DATA_OPTIONS}
  wal: {driver_opts: {size: 400M, snapshots: "1"}}
secrets:
  maps: {environment: MAPS_KEY}
  payments: {environment: MAPS_KEY}
"#;
const SECOND_COPY: &str = "{size: 400M, copies: '2'}";

struct Shop {
    env: DataTestEnv,
    dir: PathBuf,
    _backups: SftpServer,
}

impl Shop {
    /// Deploys the stack `book` with one private row, backs it up, and creates the user `previews`.
    fn up(name: &str, edits: &[(&str, &str)]) -> Self {
        let env = DataTestEnv::up(name, 2, &["postgres", "guestbook"]);
        let (backups, dir) = (SftpServer::start(env.lab()), env.lab().dir().to_owned());
        env.configure_backups(&backups.target, &backups.credentials);
        let shop = Self { env, dir, _backups: backups };
        shop.write("book.py", include_str!("../../../examples/guestbook/guestbook.py"));
        shop.write("production.env", "DB_PASSWORD=production-password\nMAPS_KEY=maps-key");
        shop.write("branch.env", "DB_PASSWORD=preview-password");
        shop.deploy_production(edits);
        let statements = format!(
            "CREATE TABLE guests (id serial, name text); INSERT INTO guests (name) VALUES ('{PRIVATE_NAME}')"
        );
        shop.env.shell("book_db", &format!("psql -U postgres -c \"{statements}\""));
        if edits.iter().any(|(_, text)| text.contains("wal:")) {
            // A volume joins the backup set with its first backup.
            shop.env.ctl_ok("volume backup book_wal");
        }
        shop.env.ctl_ok("volume backup book_data");
        let rights =
            "--role deployer --branches-of book --allow copy=book_data --allow copy=book_wal";
        shop.env
            .ctl_ok(&format!("user create previews {}/previews.json {rights}", shop.dir.display()));
        shop
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.dir.join(name), text).expect("a file");
    }

    fn write_compose(&self, edits: &[(&str, &str)]) {
        let defaults = [("MASK", MASK), ("DATA_OPTIONS", SECOND_COPY)];
        let text = edits
            .iter()
            .chain(&defaults)
            .fold(COMPOSE.to_owned(), |text, (old, new)| text.replace(old, new));
        self.write("compose.yaml", &text);
    }

    fn deploy_production(&self, edits: &[(&str, &str)]) {
        self.write_compose(edits);
        self.env.ctl_ok(&format!(
            "stack deploy book -c {0}/compose.yaml --env-file {0}/production.env",
            self.dir.display()
        ));
    }

    fn as_previews(&self, line: &str) -> CommandOutput {
        self.env.log(line);
        self.env.cluster.ctl_with(
            ExecTarget::Client,
            &self.dir.join("previews.json"),
            &split_args(line),
        )
    }

    fn deploy_branch(&self, flags: &str) -> CommandOutput {
        let files = format!("-c {0}/compose.yaml --env-file {0}/branch.env", self.dir.display());
        self.as_previews(&format!("stack deploy book --branch PR/1 {files} {flags}"))
    }

    /// Runs `action` while a visitor polls the branch, and waits until the branch shows its masked row.
    fn assert_only_masked_rows(&self, action: impl FnOnce()) {
        struct StopOnDrop<'a>(&'a AtomicBool);
        impl Drop for StopOnDrop<'_> {
            fn drop(&mut self) {
                self.0.store(true, Ordering::Relaxed);
            }
        }
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let _stop = StopOnDrop(&is_done);
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    assert!(
                        !visit(&self.env, HOST).contains(PRIVATE_NAME),
                        "a visitor has seen an unmasked row"
                    );
                }
            });
            action();
            self.env.wait("the branch shows masked rows", || match visit(&self.env, HOST) {
                page if page.contains("Guest 1") && page.contains("x-robots-tag: noindex") => {
                    Ok(())
                }
                page => Err(page),
            });
        });
        self.env.amcheck("book-pr-1_db");
        self.env.wait("production is unchanged", || match visit(&self.env, "book.internal") {
            page if page.contains(PRIVATE_NAME) => Ok(()),
            page => Err(page),
        });
    }

    /// Returns the names in all lists of the cluster.
    fn lists(&self) -> String {
        let lists = ["stack", "service", "volume", "network", "secret", "config"];
        lists.map(|noun| self.env.cluster.ctl_ok(&[noun, "ls", "--quiet"])).concat()
    }
}

/// Returns the headers and the body of the response.
pub fn visit(env: &DataTestEnv, host: &str) -> String {
    let pages = env.cluster.workers().into_iter().map(|(_, worker)| {
        let line =
            format!("curl -ski --max-time 3 --noproxy * --connect-to ::{worker}: https://{host}/");
        let output = env.lab().exec_output(ExecTarget::Client, &split_args(&line)).expect("curl");
        String::from_utf8_lossy(&output.stdout).into_owned()
    });
    pages.collect()
}

#[track_caller]
fn assert_ok(output: &CommandOutput) {
    assert_eq!(output.code, 0, "{output:?}");
}

#[track_caller]
fn assert_refused(output: &CommandOutput, reason: &str) {
    assert!(output.code != 0 && output.stderr.contains(reason), "{reason}: {output:?}");
}

#[test]
fn branch_has_masked_data_cannot_harm_production_and_expires() {
    let shop = Shop::up("branch-life", &[]);
    let (env, before) = (&shop.env, shop.lists());
    let (home, _) = env.wait_protected("book_data");
    shop.assert_only_masked_rows(|| {
        let output = shop.deploy_branch("--output json");
        assert!(output.stdout.contains(&format!("\"https://{HOST}\"")), "{output:?}");
    });
    assert_ne!(as_string(&env.part("book-pr-1_data")["node"]), home);
    let diff = shop.as_previews(&format!(
        "stack diff book --branch pr-1 -o json -c {0}/compose.yaml --env-file {0}/branch.env",
        shop.dir.display()
    ));
    assert!(diff.stdout.contains("\"changes\": []"), "{diff:?}");
    assert_eq!(shop.as_previews("exec book-pr-1_web cat /run/secrets/maps").stdout, "maps-key");
    assert_ok(&shop.as_previews("stack logs book --branch pr-1 --tail 1"));
    assert_ok(&shop.as_previews("run --rm --like book-pr-1_web guestbook:1 true"));

    // Only a service in `outgoing` reaches a mail server.
    let server = env
        .lab()
        .in_netns(ExecTarget::Client, || TcpListener::bind("0.0.0.0:2525"))
        .unwrap()
        .unwrap();
    let address = client_address(env.lab());
    let connect =
        format!("python3 -c __import__('socket').create_connection(('{address}',2525),3)");
    assert_ok(&shop.as_previews(&format!("exec book-pr-1_mailer -- {connect}")));
    assert_refused(&shop.as_previews(&format!("exec book-pr-1_web -- {connect}")), "Error");
    drop(server);

    assert_cannot_reach_production(&shop);

    let filling = shop.as_previews(
        "exec book-pr-1_db -- dd if=/dev/zero of=/var/lib/postgresql/data/full bs=1M count=1000",
    );
    assert_refused(&filling, "No space left");
    drop(shop.as_previews("exec book-pr-1_mailer -- fallocate --length 1100M /tmp/full"));
    env.wait("the task with the large file is stopped", || {
        match shop.as_previews("service ps book-pr-1_mailer -o json") {
            tasks if tasks.stdout.contains("outside of volumes") => Ok(()),
            tasks => Err(tasks.stdout),
        }
    });
    env.wait_protected("book_data");
    assert!(!env.ctl_ok("cluster info").contains("pr-1"));

    assert_ok(&shop.as_previews("stack extend book --branch pr-1 --expires 1s"));
    env.wait("the branch has expired", || match shop.lists() {
        lists if lists == before => Ok(()),
        lists => Err(lists),
    });
    env.wait("the workers have deleted its data", || {
        let find = |(node, _): (String, _)| {
            env.lab().exec_output(
                node.as_str(),
                &["find", "/var/lib/cluster-worker/", "-maxdepth", "3", "-name", "*pr-1*"],
            )
        };
        let found = Vec::from_iter(
            env.cluster.workers().into_iter().flat_map(find).flat_map(|output| output.stdout),
        );
        if found.is_empty() { Ok(()) } else { Err(String::from_utf8_lossy(&found).into_owned()) }
    });
    assert_ok(&shop.as_previews("stack rm book --branch pr-1"));
}

fn assert_cannot_reach_production(shop: &Shop) {
    let dir = shop.dir.display();
    let label = "--label com.docker.stack.namespace=book-pr-1 --label cluster.branch-of=book";
    for (line, reason) in [
        ("service scale book_web=0", "no service"),
        ("exec book_db id", "book_db"),
        ("stack source book", "no deploy"),
        ("stack rm book", "no stack"),
        (
            &format!("stack deploy book -c {dir}/compose.yaml --env-file {dir}/production.env"),
            "not a stack of yours",
        ),
        (
            &format!(
                "stack deploy book --branch pr-1 -c {dir}/compose.yaml --env-file {dir}/production.env"
            ),
            "password of book",
        ),
        (
            "service update book-pr-1_web --mount-add source=book_data,target=/data",
            "volume=book_data",
        ),
        ("service update book-pr-1_web --secret-add backup-keys", "not in `share`"),
        (
            "service update book-pr-1_web --network-add book-pr-1_branch-outgoing",
            "not in `outgoing`",
        ),
        ("service update book-pr-1_web --network-add book_default", "network=book_default"),
        ("service update book-pr-1_web --route-add book.internal/admin", "a host of the form"),
        (
            &format!(
                "stack deploy book --branch pr-1 --reset-data -c {dir}/compose.yaml --env-file {dir}/production.env"
            ),
            "password of book",
        ),
        ("service update book-pr-1_db --replicas 2", "more than one replica"),
        (&format!("network create book-pr-1_open {label}"), "must be internal"),
        ("volume backups book-pr-1_data", "has no backups"),
    ] {
        assert_refused(&shop.as_previews(line), reason);
    }
    shop.write_compose(&[
        ("share: [maps]", "share: [maps, payments]"),
        ("secrets: [maps]", "secrets: [payments]"),
        ("payments: {environment: MAPS_KEY}", "payments: {external: true, name: backup-keys}"),
    ]);
    assert_refused(&shop.deploy_branch(""), "not in `share`");
    shop.write_compose(&[]);

    // A program that was left in a branch without data does not get any later.
    shop.write("empty.yaml", "services: {idle: {image: 'guestbook:1', deploy: {replicas: 0}}}");
    let deploy = format!("stack deploy book --branch empty --env-file {dir}/branch.env -c {dir}");
    assert_ok(&shop.as_previews(&format!("{deploy}/empty.yaml")));
    assert_refused(&shop.as_previews(&format!("{deploy}/compose.yaml")), "only a new branch");
    assert_ok(&shop.as_previews("stack rm book --branch empty"));

    // Another user of the branches may not copy the data, and so cannot read it in this branch either.
    shop.env.ctl_ok("user update previews --allow-rm copy=book_data");
    assert_refused(&shop.as_previews("exec book-pr-1_db id"), "copy=book_data");
    shop.env.ctl_ok("user update previews --allow-add copy=book_data");
}

#[test]
fn dump_stays_closed_until_a_failing_mask_is_corrected() {
    let dumps = "{size: 400M, backup-command: 'pg_dump -U postgres -Fc', restore-command: 'pg_restore -U postgres -d postgres --clean --if-exists'}";
    let shop = Shop::up(
        "branch-dump",
        &[("DATA_OPTIONS", dumps), ("MASK", "echo no such table >&2; false")],
    );
    shop.assert_only_masked_rows(|| {
        assert_refused(&shop.deploy_branch(""), "no such table");
        shop.env.cluster.ctl_fails(
            1,
            &["belongs to a branch"],
            &split_args("volume restore --cancel book-pr-1_data"),
        );
        assert!(!visit(&shop.env, HOST).contains("Guest book"));
        shop.deploy_production(&[("DATA_OPTIONS", dumps)]);
        assert_ok(&shop.deploy_branch(""));
    });
    shop.deploy_production(&[
        ("DATA_OPTIONS", dumps),
        ("MASK", "psql -U postgres -c 'DELETE FROM guests'"),
    ]);
    assert_ok(&shop.deploy_branch(""));
    assert_eq!(shop.env.shell("book-pr-1_db", "psql -U postgres -Atc 'TABLE guests'").trim(), "");
    shop.deploy_production(&[("DATA_OPTIONS", dumps)]);
    shop.assert_only_masked_rows(|| assert_ok(&shop.deploy_branch("--reset-data")));
}

#[test]
fn tables_and_wal_are_masked_although_the_leader_and_the_worker_die() {
    let shop = Shop::up(
        "branch-faults",
        &[
            ("DATA_OPTIONS", "{size: 400M, snapshots: '1'}"),
            // The test must see the mask run, also on a slow machine.
            ("MASK", &MASK.replace("sleep 4", "sleep 12")),
            (
                "\"data:/var/lib/postgresql/data\"",
                "\"data:/var/lib/postgresql/data\", \"wal:/wal\"",
            ),
            (
                "POSTGRES_PASSWORD: \"${DB_PASSWORD}\"",
                "POSTGRES_PASSWORD: \"${DB_PASSWORD}\", POSTGRES_INITDB_WALDIR: /wal/log",
            ),
        ],
    );
    let env = &shop.env;
    shop.assert_only_masked_rows(|| {
        assert_ok(&shop.deploy_branch("--detach"));
        let node = as_string(&env.part("book-pr-1_data")["node"]);
        let restart_both = || {
            for daemon in ["manager-1", &node] {
                env.lab().kill_agent(daemon).unwrap();
                env.lab().start_agent(daemon).unwrap();
            }
        };
        restart_both();
        env.wait("the mask runs", || {
            let output = env.cluster.ctl(&[
                "exec",
                "book-pr-1_db",
                "--",
                "sh",
                "-c",
                "grep -sx sleep /proc/[0-9]*/comm",
            ]);
            if output.stdout.is_empty() { Err(output.stderr) } else { Ok(()) }
        });
        restart_both();
    });

    let node = as_string(&env.part("book-pr-1_data")["node"]);
    env.lab().kill(&node).unwrap();
    env.ctl_ok(&format!("node rm --force {node}"));
    assert_refused(&shop.deploy_branch(""), "has lost its data");
}
