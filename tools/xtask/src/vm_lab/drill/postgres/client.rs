//! A client on this computer that inserts numbered rows, and records those that PostgreSQL has
//! acknowledged.
//!
//! No number is sent twice. A row without an answer may be in the table or not, and is not recorded.
//! The connection stays open, because a new server process for each row would take much of an
//! emulated machine's processor.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Child;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use crate::setup::Tool;
use crate::vm_lab::drill::Drill;
use crate::vm_lab::visit;

pub(super) const PSQL: &[Tool] =
    &[Tool { program: "psql", package: "postgresql-client", purpose: "load on PostgreSQL" }];
pub(super) const PORT: u16 = 5432;
pub(super) const PASSWORD: &str = "drill";

const CONNECT_TIMEOUT_S: u32 = 10;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// Each start of psql takes processor time from the emulated machines.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// psql prints this after each answer. After an error it exits instead.
const END_OF_ANSWER: &str = "END-OF-ANSWER";

/// A row that PostgreSQL has acknowledged.
#[derive(Clone, Copy)]
pub(super) struct Row {
    pub(super) number: u64,
    pub(super) acknowledged_at: Instant,
}

pub(super) struct Client<'a> {
    drill: &'a Drill<'a>,
    session: Option<Session>,
    /// The number of connection attempts. Each one goes to the next worker.
    attempts: usize,
    last_number: u64,
    /// The rows that the table must have, the oldest first.
    rows: Vec<Row>,
}

impl<'a> Client<'a> {
    /// Waits until the server accepts connections. Nothing creates the table again later, so a
    /// database that has started empty cannot pass.
    pub(super) fn create_table(drill: &'a Drill<'a>) -> Result<Self> {
        let mut client =
            Self { drill, session: None, attempts: 0, last_number: 0, rows: Vec::new() };
        let create = "CREATE TABLE IF NOT EXISTS ledger (number bigint PRIMARY KEY)";
        drill.retry("the creation of the table", || client.query(create))?;
        Ok(client)
    }

    /// Inserts rows before, during and after `act`. Returns all acknowledged rows, including those
    /// of earlier calls, that the table then lacks, the oldest first.
    pub(super) fn missing_after(&mut self, act: impl FnOnce() -> Result<()>) -> Result<Vec<Row>> {
        let drill = self.drill;
        drill.retry("an acknowledged row", || self.insert())?;
        // Inserts fail while the task is down.
        visit::repeat_during(|| drop(self.insert()), act)?;
        drill.retry("an acknowledged row", || self.insert())?;
        let stored = drill.retry("the rows of the table", || self.stored_numbers())?;
        let missing: Vec<Row> =
            self.rows.iter().filter(|row| !stored.contains(&row.number)).copied().collect();
        let (all, absent) = (self.rows.len(), missing.len());
        println!("    {all} rows were acknowledged so far, and the table lacks {absent} of them");
        Ok(missing)
    }

    pub(super) fn loses_nothing_during(&mut self, act: impl FnOnce() -> Result<()>) -> Result<()> {
        let lost: Vec<u64> = self.missing_after(act)?.iter().map(|row| row.number).collect();
        ensure!(lost.is_empty(), "acknowledged rows were lost: {lost:?}");
        Ok(())
    }

    /// Stops expecting the rows with a higher number.
    pub(super) fn forget_rows_after(&mut self, number: u64) {
        self.rows.retain(|row| row.number <= number);
    }

    fn insert(&mut self) -> Result<()> {
        self.last_number += 1;
        let number = self.last_number;
        self.query(&format!("INSERT INTO ledger VALUES ({number})"))?;
        self.rows.push(Row { number, acknowledged_at: Instant::now() });
        Ok(())
    }

    fn stored_numbers(&mut self) -> Result<BTreeSet<u64>> {
        let lines = self.query("SELECT number FROM ledger")?;
        let parse =
            |line: &String| line.parse::<u64>().with_context(|| format!("reading {line:?}"));
        lines.iter().map(parse).collect()
    }

    /// Returns the lines of the answer. After an error, the next query opens a new connection.
    fn query(&mut self, statement: &str) -> Result<Vec<String>> {
        let mut session = match self.session.take() {
            Some(session) => session,
            None => self.connect()?,
        };
        let lines = session.query(statement)?;
        self.session = Some(session);
        Ok(lines)
    }

    fn connect(&mut self) -> Result<Session> {
        thread::sleep(RECONNECT_DELAY);
        self.attempts += 1;
        let workers = self.drill.powered_workers();
        ensure!(!workers.is_empty(), "no worker has power");
        let address = workers[self.attempts % workers.len()].address();
        let url = format!(
            "postgresql://postgres:{PASSWORD}@{address}:{PORT}/postgres\
             ?sslmode=disable&connect_timeout={CONNECT_TIMEOUT_S}"
        );
        let (ours, theirs) = UnixStream::pair().context("creating a socket pair")?;
        ours.set_read_timeout(Some(ANSWER_TIMEOUT)).context("setting a timeout")?;
        let stdio = || theirs.try_clone().map(OwnedFd::from).context("duplicating a socket");
        let mut command = self.drill.lab.command(Path::new("psql"));
        command.args(["--no-psqlrc", "--quiet", "--no-align", "--tuples-only", "--no-password"]);
        command.args(["--set=ON_ERROR_STOP=1", &url]);
        command.stdin(stdio()?).stdout(stdio()?).stderr(stdio()?);
        let psql = command.spawn().context("running psql")?;
        Ok(Session { psql, stream: BufReader::new(ours) })
    }
}

/// A psql process with one connection. It is killed when this is dropped.
struct Session {
    psql: Child,
    stream: BufReader<UnixStream>,
}

impl Session {
    fn query(&mut self, statement: &str) -> Result<Vec<String>> {
        let input = format!("{statement};\n\\echo {END_OF_ANSWER}\n");
        self.stream.get_mut().write_all(input.as_bytes()).context("writing to psql")?;
        let mut lines = Vec::new();
        for line in (&mut self.stream).lines() {
            let line = line.with_context(|| format!("reading from psql after {lines:?}"))?;
            if line == END_OF_ANSWER {
                return Ok(lines);
            }
            lines.push(line);
        }
        bail!("psql has exited: {}", lines.join(" "))
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // Both fail only if the process is already gone.
        let _ = self.psql.kill();
        let _ = self.psql.wait();
    }
}
