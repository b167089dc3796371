//! Brings up a lab (a whole cluster on one host): first the simulated hosts, then the cluster that runs on them. A
//! node's *agent* is its manager or worker daemon. The *client* is a network namespace that simulates a user's machine.
//!
//! *Flow.* The switch and the client namespace are created. The first manager bootstraps the cluster and writes an
//! admin context, which is used to fetch the join tokens. All other nodes then join concurrently, and `clusterctl` is
//! polled until every node is ready.
//!
//! *On failure* the lab is removed, and the error includes the relevant log.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::binaries::{check_binaries, check_helper_and_tools};
use crate::daemons::{
    bootstrap_args, daemon_env, manager_address, manager_argv, worker_argv, write_context,
};
use crate::error::{LabError, Result};
use crate::lab::{Lab, require_root};
use crate::netns::CLIENT;
use crate::node::NodeDriver;
use crate::options::{LabMachine, LabOptions};
use crate::port_forward;
use crate::process::wait_for;
use crate::readiness;
use crate::role::NodeRole;
use crate::state::{LabNode, LabPaths, LabState, host_boot_id};
use crate::teardown;

const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between queries to a starting cluster. Each query costs a process and a TLS handshake.
const POLL_INTERVAL: Duration = Duration::from_millis(40);
const LOG_TAIL_LINES: usize = 15;

pub(crate) fn up(options: &LabOptions) -> Result<Lab> {
    require_root()?;
    options.validate()?;
    check_binaries(options)?;
    create_lab(options, |lab| build_cluster(lab, options))
}

/// Creates a lab by calling `build`, and removes the lab if that fails.
fn create_lab(options: &LabOptions, build: impl FnOnce(&Lab) -> Result<()>) -> Result<Lab> {
    let lab = Lab::locate(&options.labs_dir, &options.name)?;
    if lab.paths().load()?.is_some_and(|state| state.complete) {
        return Err(LabError::AlreadyUp { name: options.name.clone() });
    }
    // Remove the leftovers of an interrupted `up` with the same name.
    teardown::remove(&lab)?;
    match build(&lab) {
        Ok(()) => Ok(lab),
        Err(error) => {
            // Report the build error rather than a teardown error. The user can still run `down`.
            let _ = teardown::remove(&lab);
            Err(error)
        }
    }
}

/// Brings up only the simulated hosts. `argv` returns the command that each host runs as its agent.
pub(crate) fn up_hosts_only(
    options: &LabOptions,
    argv: impl Fn(&LabMachine<'_>) -> Vec<String>,
) -> Result<Lab> {
    require_root()?;
    options.validate()?;
    check_helper_and_tools(options)?;
    create_lab(options, |lab| {
        let paths = lab.paths();
        let mut state = init_lab_dir(paths, options)?;
        for node in &mut state.nodes {
            let data_dir = paths.data_dir(&node.name);
            let machine = LabMachine {
                name: &node.name,
                role: node.role,
                address: node.address,
                data_dir: &data_dir,
            };
            node.argv = argv(&machine);
        }
        let names: Vec<_> = state.nodes.iter().map(|node| node.name.clone()).collect();
        let _lock = paths.lock()?;
        lab.with_driver(|driver| {
            driver.switch.create()?;
            driver.switch.attach(CLIENT, state.client, &state.client_interfaces())?;
            for name in &names {
                power_on(lab, driver, &mut state, name)?;
            }
            state.complete = true;
            paths.save(&state)
        })
    })
}

fn build_cluster(lab: &Lab, options: &LabOptions) -> Result<()> {
    let paths = lab.paths();
    let mut state = init_lab_dir(paths, options)?;
    let managers = state.nodes.iter_mut().filter(|node| node.role == NodeRole::Manager);
    managers.for_each(|node| node.confined = true);
    let _lock = paths.lock()?;
    lab.with_driver(|driver| {
        driver.switch.create()?;
        driver.switch.attach(CLIENT, state.client, &state.client_interfaces())?;
        bootstrap(lab, driver, options, &mut state)?;
        join_remaining_nodes(lab, driver, options, &mut state)?;
        for (listen, port) in &options.expose {
            port_forward::expose(driver, &mut state, *listen, *port)?;
        }
        wait_ready(lab, driver, options, &state)?;
        state.complete = true;
        paths.save(&state)
    })
}

/// Creates the lab's directory and saves the initial state, so that the lab can be removed from this point on.
fn init_lab_dir(paths: &LabPaths, options: &LabOptions) -> Result<LabState> {
    create_private_dir(&paths.root)?;
    let state = initial_state(options);
    paths.save(&state)?;
    write_hosts(paths, &state)?;
    Ok(state)
}

fn create_private_dir(path: &Path) -> Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(|source| LabError::file("creating", path, source))
}

/// Assigns node names and addresses. The command lines are filled in once the join tokens are known.
fn initial_state(options: &LabOptions) -> LabState {
    let addresses_for = |number| options.network.host_addresses(options.subnet, number);
    let nodes_of_role = |role: NodeRole, count: usize, base_number: u8| {
        let env = daemon_env(options);
        (1u8..).take(count).map(move |n| {
            let (address, interfaces) = addresses_for(base_number + n);
            let name = format!("{role}-{n}");
            LabNode {
                address,
                nics: Some(interfaces),
                initial_address: None,
                clock_offset_ms: options.clock_offset_ms(&name),
                confined: false,
                name,
                role,
                argv: Vec::new(),
                env: env.clone(),
                init: None,
            }
        })
    };
    let (client, client_interfaces) = addresses_for(2);
    let managers = nodes_of_role(NodeRole::Manager, options.managers, 10);
    let workers = nodes_of_role(NodeRole::Worker, options.workers, 20);
    LabState {
        version: LabState::VERSION,
        name: options.name.clone(),
        complete: false,
        helper_binary: options.helper_binary.clone(),
        bin_dir: options.bin_dir.clone(),
        client,
        client_nics: Some(client_interfaces),
        nodes: managers.chain(workers).collect(),
        partitions: Vec::new(),
        forwarders: Vec::new(),
        shaping_rules: Vec::new(),
        relays: BTreeMap::new(),
        disk: options.disk_bytes,
        worker_disk: options.worker_disk_bytes,
        exposed: Vec::new(),
        boot_id: Some(host_boot_id()),
    }
}

pub(crate) fn write_hosts(paths: &LabPaths, state: &LabState) -> Result<()> {
    let mut text = format!("127.0.0.1 localhost\n::1 localhost\n{} {CLIENT}\n", state.client);
    for node in &state.nodes {
        // Writing to a String cannot fail.
        let _ = writeln!(text, "{} {}", node.address, node.name);
    }
    let path = paths.hosts_file();
    // Managers run without privileges, and must be able to read the file regardless of the user's umask.
    fs::write(&path, text)
        .and_then(|()| fs::set_permissions(&path, fs::Permissions::from_mode(0o644)))
        .map_err(|source| LabError::file("writing", path, source))
}

fn managers(state: &LabState) -> impl Iterator<Item = &LabNode> {
    state.nodes.iter().filter(|node| node.role == NodeRole::Manager)
}

fn power_on(lab: &Lab, driver: &NodeDriver<'_>, state: &mut LabState, name: &str) -> Result<()> {
    let init = driver.power_on(state, name)?;
    state.node_mut(name)?.init = Some(init);
    lab.paths().save(state)
}

/// Starts the first manager, and derives both context files from the admin context that it writes.
fn bootstrap(
    lab: &Lab,
    driver: &NodeDriver<'_>,
    options: &LabOptions,
    state: &mut LabState,
) -> Result<()> {
    let paths = lab.paths();
    let first_manager = state.nodes[0].clone();
    let mut argv = manager_argv(options, paths, &first_manager);
    argv.extend(bootstrap_args(options));
    state.node_mut(&first_manager.name)?.argv = argv;
    power_on(lab, driver, state, &first_manager.name)?;

    let admin_file = paths.data_dir(&first_manager.name).join("admin.json");
    let written = wait_for(BOOTSTRAP_TIMEOUT, || {
        if driver.agent_exit_status(&first_manager.name).is_some() {
            return Some(Err(agent_exit_error(driver, paths, &first_manager.name)));
        }
        let text = fs::read(&admin_file).ok()?;
        serde_json::from_slice::<serde_json::Value>(&text).ok().map(Ok)
    });
    let context = written.unwrap_or_else(|| {
        let operation = format!("writing of {}", admin_file.display());
        Err(LabError::TimedOut {
            operation,
            timeout: BOOTSTRAP_TIMEOUT,
            detail: log_tail(paths, &first_manager.name),
        })
    })?;

    let addresses: Vec<_> = managers(state).map(manager_address).collect();
    write_context(&paths.client_context_file(), &context, &addresses)?;
    port_forward::forward_managers(driver, state, &context)?;
    paths.save(state)
}

fn join_remaining_nodes(
    lab: &Lab,
    driver: &NodeDriver<'_>,
    options: &LabOptions,
    state: &mut LabState,
) -> Result<()> {
    let paths = lab.paths();
    // Managers join through the first manager, which is the only one running at this point.
    let first_manager = manager_address(&state.nodes[0]).to_string();
    let mut all_managers: Vec<_> =
        managers(state).map(|node| manager_address(node).to_string()).collect();
    let remaining: Vec<LabNode> = state.nodes[1..].to_vec();
    let mut tokens: BTreeMap<String, String> = BTreeMap::new();
    for node in &remaining {
        let role = node.role.to_string();
        let token = match tokens.get(&role) {
            Some(token) => token.clone(),
            None => tokens
                .entry(role.clone())
                .or_insert(fetch_token(lab, driver, state, &role)?)
                .clone(),
        };
        let (mut argv, join_addresses) = match node.role {
            NodeRole::Manager => (manager_argv(options, paths, node), first_manager.clone()),
            NodeRole::Worker => {
                // Rotate the list, so that worker sessions are spread across the managers.
                all_managers.rotate_left(1);
                (worker_argv(options, paths, node), all_managers.join(","))
            }
        };
        argv.extend(["--join".to_owned(), join_addresses, "--token".to_owned(), token]);
        state.node_mut(&node.name)?.argv = argv;
    }
    for node in &remaining {
        power_on(lab, driver, state, &node.name)?;
    }
    Ok(())
}

/// Requests a join token from the first manager. Retries, because the manager may not have elected itself yet.
fn fetch_token(lab: &Lab, driver: &NodeDriver<'_>, state: &LabState, role: &str) -> Result<String> {
    let paths = lab.paths();
    let first_manager = &state.nodes[0].name;
    let program = state.helper_binary.display().to_string();
    let argv = [program.as_str(), "cluster", "token", "--role", role, "--quiet"];
    let mut last_error = String::new();
    let fetched = wait_for(BOOTSTRAP_TIMEOUT, || {
        if driver.agent_exit_status(first_manager).is_some() {
            return Some(Err(agent_exit_error(driver, paths, first_manager)));
        }
        match readiness::run_as_client(lab, &argv) {
            Ok(text) => Some(Ok(text.trim().to_owned())),
            Err(reason) => {
                last_error = reason;
                sleep(POLL_INTERVAL);
                None
            }
        }
    });
    fetched.unwrap_or_else(|| {
        let detail = format!("{last_error}\n{}", log_tail(paths, first_manager));
        Err(LabError::TimedOut {
            operation: format!("a {role} token from {first_manager}"),
            timeout: BOOTSTRAP_TIMEOUT,
            detail,
        })
    })
}

/// Polls until the cluster reports every node as ready.
fn wait_ready(
    lab: &Lab,
    driver: &NodeDriver<'_>,
    options: &LabOptions,
    state: &LabState,
) -> Result<()> {
    let paths = lab.paths();
    let started = Instant::now();
    let mut unready = Vec::new();
    let result = wait_for(options.ready_timeout, || {
        if let Some(exited) =
            state.nodes.iter().find(|node| driver.agent_exit_status(&node.name).is_some())
        {
            return Some(Err(agent_exit_error(driver, paths, &exited.name)));
        }
        unready = readiness::unready_nodes(lab, state);
        if unready.is_empty() {
            return Some(Ok(()));
        }
        sleep(POLL_INTERVAL);
        None
    });
    result.unwrap_or_else(|| {
        let mut detail = unready.join("; ");
        for node in
            state.nodes.iter().filter(|node| unready.iter().any(|line| line.contains(&node.name)))
        {
            let _ = write!(detail, "\n--- {} ---\n{}", node.name, log_tail(paths, &node.name));
        }
        Err(LabError::TimedOut {
            operation: "readiness of all nodes".to_owned(),
            timeout: started.elapsed(),
            detail,
        })
    })
}

fn agent_exit_error(driver: &NodeDriver<'_>, paths: &LabPaths, node: &str) -> LabError {
    let status = driver.agent_exit_status(node).unwrap_or_else(|| "ended".to_owned());
    LabError::StartFailed {
        node: node.to_owned(),
        reason: format!("its agent {status}; the end of its log:\n{}", log_tail(paths, node)),
    }
}

fn log_tail(paths: &LabPaths, node: &str) -> String {
    paths.log_tail(node, LOG_TAIL_LINES)
}
