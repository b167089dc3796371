//! Measures the web console on a cluster of one stack with 1,000 services and 10,000 tasks: its pages, its live updates,
//! and the cost of open tabs.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use cluster_model::spec::STACK_NAME_LABEL;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use super::{BenchRun, SETTLE_TIME};
use crate::api::service_spec;
use crate::process::ProcessUsage;

const REPETITIONS: usize = 5;
const TABS: usize = 50;
const IDLE_WINDOW: Duration = Duration::from_secs(20);

/// A running `clusterctl console`, and a session in it.
struct ConsoleSession {
    process: Child,
    authority: String,
    cookie: String,
    /// The path of the cluster's overview.
    base: String,
}

impl ConsoleSession {
    async fn start(clusterctl: &Path, context: &Path) -> Result<Self> {
        let mut command = Command::new(clusterctl);
        command.arg("--context-file").arg(context).args([
            "console",
            "--no-browser",
            "--address=127.0.0.1",
        ]);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true);
        let mut process = command.spawn().context("starting clusterctl")?;
        let mut link = String::new();
        BufReader::new(process.stdout.as_mut().context("reading the link")?)
            .read_line(&mut link)
            .await?;
        let (authority, key) = link
            .trim()
            .trim_start_matches("http://")
            .split_once("/#")
            .context("clusterctl printed no link")?;
        let mut session = Self {
            process,
            authority: authority.to_owned(),
            cookie: String::new(),
            base: String::new(),
        };
        let header = |response: &str, name: &str| {
            Some(response.split_once(name)?.1.split([';', '\r']).next()?.to_owned())
        };
        let form = format!("key={key}");
        let response = read_all(
            session
                .send(
                    "POST /sign-in",
                    &format!("Connection: close\r\nContent-Length: {}\r\n\r\n{form}", form.len()),
                )
                .await?,
        )
        .await?;
        session.cookie = header(&response, "set-cookie: ").context("the sign-in failed")?;
        session.base = header(&session.get("/").await?, "location: ")
            .context("the start page leads to no cluster")?;
        Ok(session)
    }

    async fn send(&self, request_line: &str, rest: &str) -> Result<TcpStream> {
        let Self { authority, cookie, .. } = self;
        let mut stream = TcpStream::connect(authority).await?;
        let request = format!(
            "{request_line} HTTP/1.1\r\nHost: {authority}\r\nOrigin: http://{authority}\r\nCookie: {cookie}\r\n{rest}"
        );
        stream.write_all(request.as_bytes()).await?;
        Ok(stream)
    }

    async fn get(&self, path: &str) -> Result<String> {
        read_all(self.send(&format!("GET {}{path}", self.base), "Connection: close\r\n\r\n").await?)
            .await
    }

    /// Opens a page's WebSocket. A server's frames are not masked, so their text can be searched without decoding.
    async fn open_tab(&self, path: &str) -> Result<TcpStream> {
        let upgrade = "Connection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                       Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";
        let mut tab = self.send(&format!("GET {}{path}", self.base), upgrade).await?;
        wait_for_text(&mut tab, "id=\"content\"").await?;
        Ok(tab)
    }
}

async fn read_all(mut stream: TcpStream) -> Result<String> {
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

async fn wait_for_text(tab: &mut TcpStream, text: &str) -> Result<()> {
    let mut received = Vec::new();
    while !String::from_utf8_lossy(&received).contains(text) {
        received.reserve(64 << 10);
        let count = tokio::time::timeout(IDLE_WINDOW, tab.read_buf(&mut received))
            .await
            .with_context(|| format!("waiting for `{text}`"))??;
        ensure!(count > 0, "the console closed the socket before it sent `{text}`");
    }
    Ok(())
}

fn median(mut samples: Vec<Duration>) -> f64 {
    samples.sort();
    samples[samples.len() / 2].as_secs_f64()
}

impl BenchRun {
    pub(super) async fn console(&mut self) -> Result<()> {
        let services = self.scaled(1_000);
        let specs = (0..services).map(|number| {
            let mut spec = service_spec(&format!("app-{number}"), 10);
            spec.labels.insert(STACK_NAME_LABEL.to_owned(), "app".to_owned());
            spec
        });
        self.create_all(specs).await?;
        self.wait_for_acknowledged(u64::from(services) * 10).await?;
        tokio::time::sleep(SETTLE_TIME).await;
        let session =
            ConsoleSession::start(&self.bin_dir.join("clusterctl"), &self.managers.context_file())
                .await?;
        let started = Instant::now();
        session.get("").await?;
        self.report.put("first_page_s", started.elapsed().as_secs_f64(), "s");
        self.measure_pages(&session).await?;

        let (mut tab, mut delays) = (session.open_tab("/services/app-0").await?, Vec::new());
        for replicas in (11..).take(REPETITIONS) {
            tokio::time::sleep(Duration::from_secs(2)).await;
            let started = Instant::now();
            self.managers.api.update("app-0", |spec| spec.replicas = replicas).await?;
            wait_for_text(&mut tab, &format!(" of {replicas} ready")).await?;
            delays.push(started.elapsed());
        }
        self.report.put("change_visible_s", median(delays), "s");
        drop(tab);
        self.measure_idle_tabs(&session).await?;
        if self.managers.addresses().len() > 2 {
            self.measure_failover(&session).await?;
        }
        Ok(())
    }

    /// Measures from the leader's death until a tab shows a change that was made afterwards.
    async fn measure_failover(&mut self, session: &ConsoleSession) -> Result<()> {
        let mut tab = session.open_tab("/services/app-1").await?;
        let leader = self.managers.leader_index().await?;
        let started = Instant::now();
        self.managers.kill(leader)?;
        self.managers.api.update("app-1", |spec| spec.replicas = 11).await?;
        wait_for_text(&mut tab, " of 11 ready").await?;
        self.report.put("live_after_failover_s", started.elapsed().as_secs_f64(), "s");
        Ok(())
    }

    async fn measure_pages(&mut self, session: &ConsoleSession) -> Result<()> {
        let nodes = session.get("/nodes").await?;
        let node = nodes
            .split_once("/nodes/")
            .and_then(|(_, rest)| rest.split('"').next())
            .context("the console lists no node")?;
        let pages = [
            "",
            "?period=day",
            "/services",
            "/services/app-0",
            "/services/app-0/revisions",
            "/services/app-0/settings",
            "/stacks/app",
            "/routes",
            "/volumes",
            "/nodes",
            &format!("/nodes/{node}"),
            "/events",
            "/resources",
            "/users",
            "/audit",
            "/find?q=app",
            "/action?do=set-variable&target=app-0&value=MODE&extra=new",
            "/action?do=scale&target=app-0&value=20",
        ];
        let (mut slowest, mut largest) = (0.0, 0);
        for path in pages {
            let (mut times, mut bytes) = (Vec::new(), 0);
            for _ in 0..REPETITIONS {
                let started = Instant::now();
                let response = session.get(path).await?;
                times.push(started.elapsed());
                ensure!(
                    response.starts_with("HTTP/1.1 200") && !response.contains("Failed to read"),
                    "the page `{path}` failed"
                );
                bytes = response.len();
            }
            let seconds = median(times);
            eprintln!(
                "scale: {:>4.0} ms {:>3} KB {}{path}",
                seconds * 1e3,
                bytes / 1000,
                session.base
            );
            (slowest, largest) = (seconds.max(slowest), bytes.max(largest));
        }
        self.report.put("slowest_page_s", slowest, "s");
        self.report.put("largest_page_kb", largest as f64 / 1e3, "KB");
        Ok(())
    }

    async fn measure_idle_tabs(&mut self, session: &ConsoleSession) -> Result<()> {
        for path in ["", "/services", "/nodes", "/events", "/volumes"].iter().cycle().take(TABS) {
            let mut tab = session.open_tab(path).await?;
            tokio::spawn(async move { tokio::io::copy(&mut tab, &mut tokio::io::sink()).await });
        }
        let pid = session.process.id().context("the console has exited")?;
        let before = ProcessUsage::from_pid(pid)?;
        tokio::time::sleep(IDLE_WINDOW).await;
        let after = ProcessUsage::from_pid(pid)?;
        self.report.put(
            "idle_tabs_cpu_percent",
            (after.cpu_s - before.cpu_s) / IDLE_WINDOW.as_secs_f64() * 100.0,
            "% of a core",
        );
        self.report.put("console_rss_mib", after.rss_bytes as f64 / f64::from(1 << 20), "MiB");
        Ok(())
    }
}
