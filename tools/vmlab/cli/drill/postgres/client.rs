//! A client on the host that inserts numbered rows, and records the rows that PostgreSQL has acknowledged.
//!
//! No number is sent twice. An unacknowledged row may or may not be in the table, and is not recorded. The connection
//! stays open, because a new server process for each row would use much of an emulated VM's CPU.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Child;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use xtask::setup::RequiredTool;

use crate::drill::DrillContext;
use crate::probe;

pub(super) const PSQL: &[RequiredTool] = &[RequiredTool {
    program: "psql",
    package: "postgresql-client",
    purpose: "load on PostgreSQL",
}];
pub(super) const PORT: u16 = 5432;
pub(super) const PASSWORD: &str = "drill";

const CONNECT_TIMEOUT_SECS: u32 = 10;
const QUERY_TIMEOUT: Duration = Duration::from_secs(20);
/// Reconnects are delayed, because each start of psql takes CPU time from the emulated VMs.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// A marker that psql prints after each result. After an error, psql exits instead.
const END_OF_RESULT: &str = "END-OF-ANSWER";

/// A row that PostgreSQL has acknowledged.
#[derive(Clone, Copy)]
pub(super) struct AcknowledgedRow {
    pub(super) number: u64,
    pub(super) acknowledged_at: Instant,
}

pub(super) struct PostgresClient<'a> {
    drill: &'a DrillContext<'a>,
    session: Option<PsqlSession>,
    /// The number of connection attempts. Each one goes to the next worker.
    attempts: usize,
    last_number: u64,
    /// The rows that the table must have, the oldest first.
    rows: Vec<AcknowledgedRow>,
}

impl<'a> PostgresClient<'a> {
    /// Waits until the server accepts connections, and creates the table. The table is never recreated, so a database
    /// that later restarts empty fails the test.
    pub(super) fn create_table(drill: &'a DrillContext<'a>) -> Result<Self> {
        let mut client =
            Self { drill, session: None, attempts: 0, last_number: 0, rows: Vec::new() };
        let create = "CREATE TABLE IF NOT EXISTS ledger (number bigint PRIMARY KEY)";
        drill.retry("the creation of the table", || client.query(create))?;
        Ok(client)
    }

    /// Inserts rows before, during and after `action`. Returns the acknowledged rows that are then missing from the
    /// table, oldest first, including rows from earlier calls.
    pub(super) fn missing_rows_after(
        &mut self,
        action: impl FnOnce() -> Result<()>,
    ) -> Result<Vec<AcknowledgedRow>> {
        let drill = self.drill;
        drill.retry("an acknowledged row", || self.insert())?;
        // Inserts fail while the task is down.
        probe::repeat_during(|| drop(self.insert()), action)?;
        drill.retry("an acknowledged row", || self.insert())?;
        let stored = drill.retry("the rows of the table", || self.stored_numbers())?;
        let missing: Vec<AcknowledgedRow> =
            self.rows.iter().filter(|row| !stored.contains(&row.number)).copied().collect();
        let (total, missing_count) = (self.rows.len(), missing.len());
        println!(
            "    {total} rows were acknowledged so far, and the table lacks {missing_count} of them"
        );
        Ok(missing)
    }

    pub(super) fn ensure_no_loss_during(
        &mut self,
        action: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let lost: Vec<u64> =
            self.missing_rows_after(action)?.iter().map(|row| row.number).collect();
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
        self.rows.push(AcknowledgedRow { number, acknowledged_at: Instant::now() });
        Ok(())
    }

    fn stored_numbers(&mut self) -> Result<BTreeSet<u64>> {
        let lines = self.query("SELECT number FROM ledger")?;
        let parse =
            |line: &String| line.parse::<u64>().with_context(|| format!("reading {line:?}"));
        lines.iter().map(parse).collect()
    }

    /// Runs a statement and returns the lines of its result. After an error, the next query opens a new connection.
    fn query(&mut self, statement: &str) -> Result<Vec<String>> {
        let mut session = match self.session.take() {
            Some(session) => session,
            None => self.connect()?,
        };
        let lines = session.query(statement)?;
        self.session = Some(session);
        Ok(lines)
    }

    fn connect(&mut self) -> Result<PsqlSession> {
        thread::sleep(RECONNECT_DELAY);
        self.attempts += 1;
        let workers = self.drill.powered_workers();
        ensure!(!workers.is_empty(), "no worker has power");
        let address = workers[self.attempts % workers.len()].address();
        let url = format!(
            "postgresql://postgres:{PASSWORD}@{address}:{PORT}/postgres\
             ?sslmode=disable&connect_timeout={CONNECT_TIMEOUT_SECS}"
        );
        let (parent_end, child_end) = UnixStream::pair().context("creating a socket pair")?;
        parent_end.set_read_timeout(Some(QUERY_TIMEOUT)).context("setting a timeout")?;
        let stdio = || child_end.try_clone().map(OwnedFd::from).context("duplicating a socket");
        let mut command = self.drill.lab.command(Path::new("psql"));
        command.args(["--no-psqlrc", "--quiet", "--no-align", "--tuples-only", "--no-password"]);
        command.args(["--set=ON_ERROR_STOP=1", &url]);
        command.stdin(stdio()?).stdout(stdio()?).stderr(stdio()?);
        let psql = command.spawn().context("running psql")?;
        Ok(PsqlSession { psql, stream: BufReader::new(parent_end) })
    }
}

/// A psql process with one connection. The process is killed on drop.
struct PsqlSession {
    psql: Child,
    stream: BufReader<UnixStream>,
}

impl PsqlSession {
    fn query(&mut self, statement: &str) -> Result<Vec<String>> {
        let input = format!("{statement};\n\\echo {END_OF_RESULT}\n");
        self.stream.get_mut().write_all(input.as_bytes()).context("writing to psql")?;
        let mut lines = Vec::new();
        for line in (&mut self.stream).lines() {
            let line = line.with_context(|| format!("reading from psql after {lines:?}"))?;
            if line == END_OF_RESULT {
                return Ok(lines);
            }
            lines.push(line);
        }
        bail!("psql has exited: {}", lines.join(" "))
    }
}

impl Drop for PsqlSession {
    fn drop(&mut self) {
        // Both calls fail only if the process has already exited.
        let _ = self.psql.kill();
        let _ = self.psql.wait();
    }
}
