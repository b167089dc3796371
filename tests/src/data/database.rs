//! Four databases as services, each asked through its own command-line client from the lab's client machine.
//!
//! Each holds numbered rows. All are set to have a row on their disk before they acknowledge it.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use cluster_lab::{Lab, Place, Role};
use sha2::{Digest as _, Sha512};

use super::Owned;

const CONNECT_WITHIN: Duration = Duration::from_millis(300);
/// For statements that fill or read whole tables.
const ANSWER_WITHIN: Duration = Duration::from_secs(120);
/// What the client prints after an answer. After an error it has ended instead.
const END: &str = "END-OF-ANSWER";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Postgres,
    MariaDb,
    Redis,
    Sqlite,
}

impl Kind {
    /// Where it keeps its data.
    pub fn folder(self) -> &'static str {
        match self {
            Self::Postgres => "/var/lib/postgresql/data",
            Self::MariaDb => "/var/lib/mysql",
            Self::Redis | Self::Sqlite => "/data",
        }
    }

    /// Its port, and the end of `service create`.
    fn server(self) -> (u16, &'static str) {
        match self {
            Self::Postgres => (
                5432,
                "--env POSTGRES_PASSWORD=open postgres:15 postgres -c wal_recycle=off -c wal_init_zero=off \
                 -c max_wal_size=128MB",
            ),
            Self::MariaDb => {
                (3306, "--env MARIADB_ROOT_PASSWORD=open --env MARIADB_DATABASE=app mariadb:10")
            }
            Self::Redis => (
                6379,
                "redis:7 redis-server --protected-mode no --appendonly yes --appendfsync always",
            ),
            Self::Sqlite => (7000, "sqlite:3"),
        }
    }

    fn client(self, door: SocketAddr) -> String {
        let (host, port) = (door.ip(), door.port());
        match self {
            Self::Postgres => format!(
                "psql -XqAt --set=ON_ERROR_STOP=1 postgresql://postgres:open@{door}/postgres?sslmode=disable"
            ),
            Self::MariaDb => format!(
                "mariadb --no-defaults -BN --unbuffered --skip-reconnect -h{host} -P{port} -uroot -popen app"
            ),
            Self::Redis => format!("redis-cli -h {host} -p {port}"),
            Self::Sqlite => format!("socat -t0 - TCP:{door},nodelay"),
        }
    }

    /// The statement, and what makes the client print [`END`].
    fn ended(self, statement: &str) -> String {
        match self {
            Self::Postgres => format!("{statement};\n\\echo {END}\n"),
            Self::MariaDb => format!("{statement};\nSELECT '{END}';\n"),
            Self::Redis => format!("{statement}\nECHO {END}\n"),
            Self::Sqlite => format!(".timeout 10000\n{statement};\n.print {END}\n"),
        }
    }
}

/// A service with a published port.
#[derive(Clone)]
pub struct Database {
    pub kind: Kind,
    pub name: String,
    port: u16,
    lab: Arc<Lab>,
}

impl Database {
    pub fn new(lab: &Lab, kind: Kind, name: &str, port: u16) -> Self {
        let base = lab.folder().parent().expect("the folder of labs");
        let lab = Arc::new(Lab::open_in(base, lab.name()).expect("the lab"));
        Self { kind, name: name.to_owned(), port, lab }
    }

    /// The arguments of `clusterctl` that create it with these options.
    pub fn creation(&self, options: &[&str]) -> Vec<String> {
        let (port, server) = self.kind.server();
        let start = format!("service create --name {} --publish {}:{port}", self.name, self.port);
        let words = start.split(' ').chain(options.iter().copied());
        words.chain(server.split_whitespace()).map(str::to_owned).collect()
    }

    /// Writers never do this: a database that lost its table must not look well.
    pub fn make_table(&self) -> Result<(), String> {
        match self.kind {
            Kind::Redis => self.ask("PING").map(drop),
            _ => self
                .ask("CREATE TABLE IF NOT EXISTS ledger (n bigint PRIMARY KEY, body text)")
                .map(drop),
        }
    }

    /// The numbers of all rows. Panics if one has another content than was written.
    pub fn rows(&self) -> Result<BTreeSet<u64>, String> {
        let lines = match self.kind {
            Kind::Redis => self.ask("HVALS ledger")?,
            _ => self.ask("SELECT body FROM ledger")?,
        };
        let number = |line: &String| {
            let number = line.split_once('-').and_then(|(number, _)| number.parse().ok());
            let number = number.ok_or_else(|| format!("{} answers {line:?}", self.name))?;
            assert_eq!(*line, body(number), "a row of {} is damaged", self.name);
            Ok(number)
        };
        lines.iter().filter(|line| !line.is_empty()).map(number).collect()
    }

    /// The lines that one statement prints.
    pub fn ask(&self, statement: &str) -> Result<Vec<String>, String> {
        let mut last = format!("no worker leads to {}", self.name);
        for door in self.doors() {
            let greeted = self.connect(door, Duration::from_secs(5)).and_then(|mut session| {
                session.ask(if self.kind == Kind::Redis { "PING" } else { "SELECT 1" })?;
                Ok(session)
            });
            match greeted {
                Ok(mut session) => {
                    session.wait_at_most(ANSWER_WITHIN)?;
                    return session.ask(statement);
                }
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// The workers' addresses: each leads to the service.
    pub(super) fn doors(&self) -> Vec<IpAddr> {
        let nodes = self.lab.status().unwrap_or_default().into_iter();
        nodes.filter(|node| node.role == Role::Worker).map(|node| node.address).collect()
    }

    pub(super) fn connect(&self, door: IpAddr, patience: Duration) -> Result<Session, String> {
        let door = SocketAddr::new(door, self.port);
        let failed = |error: &dyn std::fmt::Display| format!("{} at {door}: {error}", self.name);
        // Much cheaper than a client that finds nobody.
        let knock = move || TcpStream::connect_timeout(&door, CONNECT_WITHIN).map(drop);
        let knocked = self.lab.inside(Place::Client, knock).map_err(|error| failed(&error))?;
        knocked.map_err(|error| failed(&error))?;
        let (ours, theirs) = UnixStream::pair().map_err(|error| failed(&error))?;
        let end = || theirs.try_clone().map(OwnedFd::from).map_err(|error| failed(&error));
        let client = self.kind.client(door);
        let client: Vec<&str> = client.split(' ').collect();
        let mut command =
            self.lab.command(Place::Client, &client).map_err(|error| failed(&error))?;
        let client = Owned::spawn(command.stdin(end()?).stdout(end()?).stderr(end()?))?;
        let session = Session { kind: self.kind, stream: BufReader::new(ours), _client: client };
        session.wait_at_most(patience)?;
        Ok(session)
    }
}

/// One connection; useless after an error.
pub(super) struct Session {
    kind: Kind,
    stream: BufReader<UnixStream>,
    _client: Owned,
}

impl Session {
    /// Succeeds only if the database acknowledged the row.
    pub fn insert(&mut self, number: u64) -> Result<(), String> {
        let body = body(number);
        // Redis's client goes on after an error, so its answer has to tell.
        let (statement, expected) = match self.kind {
            Kind::Redis => (format!("HSET ledger {number} {body}"), &["1"][..]),
            _ => (format!("INSERT INTO ledger VALUES ({number}, '{body}')"), &[][..]),
        };
        let answer = self.ask(&statement)?;
        if answer == expected { Ok(()) } else { Err(answer.join("\n")) }
    }

    fn ask(&mut self, statement: &str) -> Result<Vec<String>, String> {
        let text = self.kind.ended(statement);
        self.stream.get_mut().write_all(text.as_bytes()).map_err(|error| error.to_string())?;
        let mut lines = Vec::new();
        for line in (&mut self.stream).lines() {
            match line {
                Ok(line) if line == END => return Ok(lines),
                Ok(line) => lines.push(line),
                Err(error) => return Err(format!("{error} after {:?}", lines.last())),
            }
        }
        Err(format!("the client ended: {}", lines[lines.len().saturating_sub(4)..].join(" ")))
    }

    fn wait_at_most(&self, patience: Duration) -> Result<(), String> {
        self.stream.get_ref().set_read_timeout(Some(patience)).map_err(|error| error.to_string())
    }
}

fn body(number: u64) -> String {
    format!("{number}-{}", hex::encode(Sha512::digest(number.to_be_bytes())))
}
