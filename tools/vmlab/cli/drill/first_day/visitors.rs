//! Visitors who send requests at a fixed rate to the addresses that DNS returns, and never try a second one.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use cluster_vmlab::{VirtualMachine, VmLab};
use serde_json::Value;
use xtask::cargo;

pub const HOST: &str = "site.example.com";
const TTL: Duration = Duration::from_secs(60);
const VISITORS: u32 = 20;
/// An emulated machine is slow while it installs packages.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The addresses that were ever published, each with the time of its withdrawal.
type Records = BTreeMap<Ipv4Addr, Option<Instant>>;

/// A DNS hook, and a resolver that keeps each withdrawn address for the whole TTL.
pub struct DnsHook {
    pub url: String,
    records: Arc<Mutex<Records>>,
}

impl DnsHook {
    pub fn start(lab: &VmLab) -> Result<Self> {
        cargo::run(
            lab.command(Path::new("nft")).arg("insert rule inet client out tcp dport 80 accept"),
        )?;
        let listener = lab.in_namespace(|| TcpListener::bind((lab.host_address(), 0)))??;
        let records: Records = lab
            .machines()
            .iter()
            .map(VirtualMachine::address)
            .map(|address| (address, None))
            .collect();
        let hook = Self {
            url: format!("http://{}", listener.local_addr()?),
            records: Arc::new(records.into()),
        };
        let records = hook.records.clone();
        thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let Ok((_, body)) = read_message(&mut BufReader::new(&stream)) else { continue };
                let body: Value = serde_json::from_slice(&body).unwrap_or_default();
                let listed = |address: &Ipv4Addr| {
                    body["nodes"]
                        .as_array()
                        .into_iter()
                        .flatten()
                        .any(|node| node["addresses"][0] == address.to_string())
                };
                for (address, withdrawn_at) in
                    records.lock().unwrap_or_else(PoisonError::into_inner).iter_mut()
                {
                    *withdrawn_at =
                        (!listed(address)).then(|| withdrawn_at.unwrap_or_else(Instant::now));
                }
                let _ = stream.write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n");
            }
        });
        Ok(hook)
    }

    fn resolve(&self) -> Vec<Ipv4Addr> {
        let records = self.records.lock().unwrap_or_else(PoisonError::into_inner);
        records
            .iter()
            .filter(|(_, withdrawn_at)| withdrawn_at.is_none_or(|at| at.elapsed() < TTL))
            .map(|(address, _)| *address)
            .collect()
    }
}

/// Reads an HTTP message that has a `Content-Length`. Returns its first line and its body.
fn read_message(reader: &mut impl io::BufRead) -> io::Result<(String, Vec<u8>)> {
    let head = reader
        .by_ref()
        .lines()
        .take_while(|line| !line.as_ref().is_ok_and(String::is_empty))
        .collect::<io::Result<Vec<_>>>()?;
    let length = head
        .iter()
        .find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body)?;
    Ok((head.into_iter().next().ok_or(io::ErrorKind::UnexpectedEof)?, body))
}

fn get(connection: &mut BufReader<TcpStream>) -> io::Result<String> {
    connection.get_mut().write_all(format!("GET / HTTP/1.1\r\nhost: {HOST}\r\n\r\n").as_bytes())?;
    Ok(read_message(connection)?.0)
}

/// Returns the number of requests and the failures. Like a browser, a visitor reconnects if the server has closed an idle
/// connection.
fn visit(hook: &DnsHook, stop: &AtomicBool, visitor: u32, rate: u32) -> (u32, Vec<String>) {
    let (started, mut connections, mut failures) = (Instant::now(), BTreeMap::new(), Vec::new());
    for count in 0.. {
        thread::sleep(
            (Duration::from_secs(1) * (count * VISITORS + visitor) / rate)
                .saturating_sub(started.elapsed()),
        );
        if stop.load(Ordering::Relaxed) {
            return (count, failures);
        }
        let addresses = hook.resolve();
        connections.retain(|address, _| addresses.contains(address));
        let address = addresses[(count + visitor) as usize % addresses.len()];
        let status = match connections.get_mut(&address).map(get) {
            Some(Err(error)) if error.kind() == io::ErrorKind::WouldBlock => Err(error),
            Some(Ok(status)) => Ok(status),
            _ => TcpStream::connect_timeout(&(address, 80).into(), REQUEST_TIMEOUT).and_then(
                |stream| {
                    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
                    connections.insert(address, BufReader::new(stream));
                    connections.get_mut(&address).map_or(Ok(String::new()), get)
                },
            ),
        };
        if !status.as_ref().is_ok_and(|status| status.contains(" 200 ")) {
            connections.remove(&address);
            failures.push(format!("after {:.0?} at {address}: {status:?}", started.elapsed()));
        }
    }
    unreachable!("the loop ends only when it is stopped")
}

pub fn ensure_no_failure(
    lab: &VmLab,
    hook: &DnsHook,
    rate: u32,
    action: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let (stop, started) = (&AtomicBool::new(false), Instant::now());
    let (result, visits) = thread::scope(|scope| {
        let visitors: Vec<_> = (0..VISITORS)
            .map(|visitor| {
                scope.spawn(move || lab.in_namespace(|| visit(hook, stop, visitor, rate)))
            })
            .collect();
        let result = action();
        stop.store(true, Ordering::Relaxed);
        (
            result,
            visitors
                .into_iter()
                .map(|visitor| visitor.join().expect("a visitor has panicked"))
                .collect::<Result<Vec<_>, _>>(),
        )
    });
    let (counts, failures): (Vec<u32>, Vec<Vec<String>>) = visits?.into_iter().unzip();
    let (count, failures) = (counts.iter().sum::<u32>(), failures.concat());
    println!(
        "    {} of {count} requests failed, at {:.0} a second",
        failures.len(),
        f64::from(count) / started.elapsed().as_secs_f64()
    );
    result?;
    ensure!(failures.is_empty(), "{:#?}", &failures[..failures.len().min(30)]);
    Ok(())
}
