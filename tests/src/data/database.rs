//! Runs one of four databases as a service, and queries it with its own command-line client from the lab's client host.
//!
//! Each database stores numbered rows, and is configured to sync a row to disk before it acknowledges the write.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use cluster_lab::{ExecTarget, Lab, NodeRole};
use sha2::{Digest as _, Sha512};

use super::ProcessGroupGuard;

const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
/// Timeout of a statement. It is long, because some statements fill or read whole tables.
const QUERY_TIMEOUT: Duration = Duration::from_secs(120);
/// The line that the client prints after each result. After an error, the client exits instead.
const END_MARKER: &str = "END-OF-ANSWER";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DatabaseKind {
    Postgres,
    MariaDb,
    Redis,
    Sqlite,
}

impl DatabaseKind {
    /// Returns the database's data directory inside the container.
    pub fn data_dir(self) -> &'static str {
        match self {
            Self::Postgres => "/var/lib/postgresql/data",
            Self::MariaDb => "/var/lib/mysql",
            Self::Redis | Self::Sqlite => "/data",
        }
    }

    /// Returns the database's container port, and the trailing arguments of `service create`.
    fn server_args(self) -> (u16, &'static str) {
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

    fn client_command(self, address: SocketAddr) -> String {
        let (host, port) = (address.ip(), address.port());
        match self {
            Self::Postgres => format!(
                "psql -XqAt --set=ON_ERROR_STOP=1 postgresql://postgres:open@{address}/postgres?sslmode=disable"
            ),
            Self::MariaDb => format!(
                "mariadb --no-defaults -BN --unbuffered --skip-reconnect -h{host} -P{port} -uroot -popen app"
            ),
            Self::Redis => format!("redis-cli -h {host} -p {port}"),
            Self::Sqlite => format!("socat -t0 - TCP:{address},nodelay"),
        }
    }

    /// Appends a command to the statement that makes the client print [`END_MARKER`].
    fn with_end_marker(self, statement: &str) -> String {
        match self {
            Self::Postgres => format!("{statement};\n\\echo {END_MARKER}\n"),
            Self::MariaDb => format!("{statement};\nSELECT '{END_MARKER}';\n"),
            Self::Redis => format!("{statement}\nECHO {END_MARKER}\n"),
            Self::Sqlite => format!(".timeout 10000\n{statement};\n.print {END_MARKER}\n"),
        }
    }
}

/// A database that runs as a service with a published port.
#[derive(Clone)]
pub struct TestDatabase {
    pub kind: DatabaseKind,
    pub name: String,
    port: u16,
    lab: Arc<Lab>,
}

impl TestDatabase {
    pub fn new(lab: &Lab, kind: DatabaseKind, name: &str, port: u16) -> Self {
        let base = lab.dir().parent().expect("the labs' directory");
        let lab = Arc::new(Lab::open_in(base, lab.name()).expect("the lab"));
        Self { kind, name: name.to_owned(), port, lab }
    }

    /// Returns the `clusterctl` arguments that create the service with these extra options.
    pub fn create_args(&self, options: &[&str]) -> Vec<String> {
        let (port, server) = self.kind.server_args();
        let start = format!("service create --name {} --publish {}:{port}", self.name, self.port);
        let args = start.split(' ').chain(options.iter().copied());
        args.chain(server.split_whitespace()).map(str::to_owned).collect()
    }

    /// Creates the table. Writers never do this, so that a database that lost its table does not appear healthy.
    pub fn create_table(&self) -> Result<(), String> {
        match self.kind {
            DatabaseKind::Redis => self.query("PING").map(drop),
            _ => self
                .query("CREATE TABLE IF NOT EXISTS ledger (n bigint PRIMARY KEY, body text)")
                .map(drop),
        }
    }

    /// Returns the numbers of all rows. Panics if the content of a row differs from the content that was written.
    pub fn rows(&self) -> Result<BTreeSet<u64>, String> {
        let lines = match self.kind {
            DatabaseKind::Redis => self.query("HVALS ledger")?,
            _ => self.query("SELECT body FROM ledger")?,
        };
        let number = |line: &String| {
            let number = line.split_once('-').and_then(|(number, _)| number.parse().ok());
            let number = number.ok_or_else(|| format!("{} returned {line:?}", self.name))?;
            assert_eq!(*line, row_body(number), "a row of {} is damaged", self.name);
            Ok(number)
        };
        lines.iter().filter(|line| !line.is_empty()).map(number).collect()
    }

    /// Runs one statement, and returns the lines of its output.
    pub fn query(&self, statement: &str) -> Result<Vec<String>, String> {
        let mut last_error = format!("no worker forwards to {}", self.name);
        for address in self.worker_addresses() {
            let connected =
                self.connect(address, Duration::from_secs(5)).and_then(|mut session| {
                    session.query(if self.kind == DatabaseKind::Redis {
                        "PING"
                    } else {
                        "SELECT 1"
                    })?;
                    Ok(session)
                });
            match connected {
                Ok(mut session) => {
                    session.set_read_timeout(QUERY_TIMEOUT)?;
                    return session.query(statement);
                }
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// Returns the addresses of all workers. Each of them forwards the published port to the service.
    pub(super) fn worker_addresses(&self) -> Vec<IpAddr> {
        let nodes = self.lab.status().unwrap_or_default().into_iter();
        nodes.filter(|node| node.role == NodeRole::Worker).map(|node| node.address).collect()
    }

    pub(super) fn connect(
        &self,
        address: IpAddr,
        timeout: Duration,
    ) -> Result<ClientSession, String> {
        let address = SocketAddr::new(address, self.port);
        let describe =
            |error: &dyn std::fmt::Display| format!("{} at {address}: {error}", self.name);
        // Probe the port first, which is much cheaper than starting a client that fails to connect.
        let probe = move || TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).map(drop);
        let probed =
            self.lab.in_netns(ExecTarget::Client, probe).map_err(|error| describe(&error))?;
        probed.map_err(|error| describe(&error))?;
        let (parent_end, child_end) = UnixStream::pair().map_err(|error| describe(&error))?;
        let child_fd =
            || child_end.try_clone().map(OwnedFd::from).map_err(|error| describe(&error));
        let client = self.kind.client_command(address);
        let client: Vec<&str> = client.split(' ').collect();
        let mut command =
            self.lab.command(ExecTarget::Client, &client).map_err(|error| describe(&error))?;
        let client = ProcessGroupGuard::spawn(
            command.stdin(child_fd()?).stdout(child_fd()?).stderr(child_fd()?),
        )?;
        let session =
            ClientSession { kind: self.kind, stream: BufReader::new(parent_end), _client: client };
        session.set_read_timeout(timeout)?;
        Ok(session)
    }
}

/// One connection to a database. It cannot be used after an error.
pub(super) struct ClientSession {
    kind: DatabaseKind,
    stream: BufReader<UnixStream>,
    _client: ProcessGroupGuard,
}

impl ClientSession {
    /// Succeeds only if the database acknowledged the row.
    pub fn insert(&mut self, number: u64) -> Result<(), String> {
        let body = row_body(number);
        // `redis-cli` does not exit after an error, so its output must be checked.
        let (statement, expected) = match self.kind {
            DatabaseKind::Redis => (format!("HSET ledger {number} {body}"), &["1"][..]),
            _ => (format!("INSERT INTO ledger VALUES ({number}, '{body}')"), &[][..]),
        };
        let response = self.query(&statement)?;
        if response == expected { Ok(()) } else { Err(response.join("\n")) }
    }

    fn query(&mut self, statement: &str) -> Result<Vec<String>, String> {
        let text = self.kind.with_end_marker(statement);
        self.stream.get_mut().write_all(text.as_bytes()).map_err(|error| error.to_string())?;
        let mut lines = Vec::new();
        for line in (&mut self.stream).lines() {
            match line {
                Ok(line) if line == END_MARKER => return Ok(lines),
                Ok(line) => lines.push(line),
                Err(error) => return Err(format!("{error} after {:?}", lines.last())),
            }
        }
        Err(format!("the client exited: {}", lines[lines.len().saturating_sub(4)..].join(" ")))
    }

    fn set_read_timeout(&self, timeout: Duration) -> Result<(), String> {
        self.stream.get_ref().set_read_timeout(Some(timeout)).map_err(|error| error.to_string())
    }
}

fn row_body(number: u64) -> String {
    format!("{number}-{}", hex::encode(Sha512::digest(number.to_be_bytes())))
}
