//! The table of test suites: the tests of each suite, and their set-up.

use anyhow::Result;

use super::programs;
use super::runner::Job;
use crate::images;
use crate::setup::{self, Tool, conda, docker_clients, python};

pub struct Suite {
    pub name: &'static str,
    pub description: &'static str,
    /// Prefixes of test names. If several suites have a prefix of a test's name, the longest one decides.
    pub tests: &'static [&'static str],
    /// The Debian packages that the suite needs in addition to the packages of [`DEFAULT`].
    pub tools: &'static [&'static [Tool]],
    /// The rest of the set-up. It may change the programs that the jobs run.
    pub prepare: fn(&mut [Job]) -> Result<()>,
    /// Commands of xtask that count as tests. They do their own set-up.
    pub commands: &'static [Check],
}

/// A command of xtask that counts as a test.
pub struct Check {
    /// The filter that selects it.
    pub name: &'static str,
    pub arguments: &'static str,
}

impl Suite {
    pub fn is_default(&self) -> bool {
        self.name == DEFAULT.name
    }
}

pub const SUITES: &[&Suite] = &[
    &DEFAULT,
    &CLUSTER,
    &SERVICES,
    &NETWORK,
    &DATA,
    &DOCKER,
    &MONITORING,
    &SOFTWARE,
    &RELEASE,
    &SIM,
    &VM,
];

/// The default suite also has all tests of crates that no other suite lists. A test that needs a third-party server, or that asserts an
/// upper bound on elapsed time, belongs to another suite.
pub const DEFAULT: Suite = Suite {
    name: "default",
    description: "The tests of all crates, and smoke tests on real containers",
    tests: &[
        "cluster-tests::it failures::a_killed_container_is_replaced",
        "cluster-tests::it failures::a_lost_leader_costs_no_write",
        "cluster-tests::it failures::a_lost_worker_is_replaced",
        "cluster-tests::it failures::logs_follow_all_replicas",
        "cluster-tests::it files::",
        "cluster-tests::it manual::every_block_of_the_manual",
        "cluster-tests::it rollouts::a_bad_image_pauses_the_update",
        "cluster-tests::it routes::requests::requests_reach_the_service",
        "cluster-tests::it services::a_service_is_created",
        "cluster-tests::it stacks::a_compose_file_runs",
        "cluster-tests::it volumes::slots_find_their_own_data",
        "cluster-tests::promises answers::",
        "cluster-tests::promises commands::",
        "cluster-tests::promises folders::of_0_3_0::a_cluster_goes_on",
        "cluster-tests::promises lists::",
    ],
    tools: &[setup::LAB, setup::BASIC],
    prepare: |_| Ok(()),
    commands: &[],
};

const CLUSTER: Suite = Suite {
    name: "cluster",
    description: "Joining, consensus, failures of machines, recovery and chaos",
    tests: &[
        "cluster-identity::cluster_identity tls::tests::strangers::silent_clients_delay_nobody",
        "cluster-tests::chaos ",
        "cluster-tests::it bad_input::",
        "cluster-tests::it certificates::",
        "cluster-tests::it consensus::",
        "cluster-tests::it contacts::",
        "cluster-tests::it failures::",
        "cluster-tests::it folders::",
        "cluster-tests::it joining::",
        "cluster-tests::it machines::",
        "cluster-tests::it managers::",
        "cluster-tests::it panics::",
        "cluster-tests::it partitions::",
        "cluster-tests::it recovery::",
        "cluster-tests::it strangers::",
        "cluster-tests::it upgrades::",
        "cluster-worker::it containers::a_task_ends_by_itself_when_nobody_hears_its_node",
        "cluster-worker::it containers::without_any_manager_a_task_ends_by_itself",
    ],
    tools: &[setup::REGISTRY, setup::WIREGUARD],
    prepare: |_| Ok(()),
    commands: &[],
};

const SERVICES: Suite = Suite {
    name: "services",
    description: "Rollouts, stacks, jobs, logs, exec, images, the backend runc and the manual",
    tests: &[
        "cluster-image::it registry::",
        "cluster-runtime::contract embedded_runc::",
        "cluster-runtime::contract killed::",
        "cluster-tests::it events::",
        "cluster-tests::it exec::",
        "cluster-tests::it following::",
        "cluster-tests::it health::",
        "cluster-tests::it images::",
        "cluster-tests::it logs::",
        "cluster-tests::it manual::",
        "cluster-tests::it modes::",
        "cluster-tests::it placement::",
        "cluster-tests::it readme::",
        "cluster-tests::it rollouts::",
        "cluster-tests::it services::",
        "cluster-tests::it stacks::",
    ],
    tools: &[setup::REGISTRY, setup::RUNC],
    prepare: |_| images::build(&["postgres"]).map(drop),
    commands: &[],
};

const NETWORK: Suite = Suite {
    name: "network",
    description: "Routes, ACME, names, firewalls and encryption",
    tests: &[
        "cluster-ingress::cluster_ingress tests::software::",
        "cluster-manager::it route_certificates::orders::",
        "cluster-network::cluster_network router::trial::tests::an_attempt",
        "cluster-network::it firewall::",
        "cluster-network::it router::encryption::",
        "cluster-network::it router::filters::",
        "cluster-network::it router::size::a_change_costs_little_in_a_large_cluster",
        "cluster-tests::it names::",
        "cluster-tests::it routes::",
        "cluster-tests::it traffic::",
        "cluster-tests::it visitors::",
        "cluster-tests::it ways::",
        "cluster-worker::it ingress::a_route_without_a_port_finds_that_of_the_image",
        "cluster-worker::it wellbeing::a_published_port_on_which_nothing_listens",
    ],
    tools: &[
        setup::NETWORK,
        setup::WIREGUARD,
        setup::HTTP,
        setup::HTTP_PEERS,
        setup::VISITORS,
        setup::XZ,
    ],
    prepare: |_| setup::ensure(&[setup::firewalls()]),
    commands: &[],
};

const DATA: Suite = Suite {
    name: "data",
    description: "Volumes, second copies and backups, with real databases",
    tests: &[
        "cluster-restic::it servers::",
        "cluster-tests::it snapshots::",
        "cluster-tests::it volumes::",
        "cluster-tests::software durable::",
        "cluster-tests::software moves::",
        "cluster-worker::it backups::locks::",
    ],
    tools: &[setup::DATA, python::TOOLS],
    prepare: |_| {
        python::moto()?;
        images::build(&["postgres", "guestbook", "mariadb", "redis", "sqlite"]).map(drop)
    },
    commands: &[],
};

const DOCKER: Suite = Suite {
    name: "docker",
    description: "Docker's API with its real clients, and moving in from dockerd",
    tests: &["cluster-tests::software docker::"],
    tools: &[setup::DOCKER, setup::DATA, setup::PROMETHEUS, python::TOOLS],
    prepare: |_| {
        docker_clients::ensure()?;
        conda::traefik()?;
        images::build(&["postgres"]).map(drop)
    },
    commands: &[],
};

const MONITORING: Suite = Suite {
    name: "monitoring",
    description: "Metrics, alerts and log forwarding, with real receivers",
    tests: &[
        "cluster-manager::cluster_manager usage::tests::promtool",
        "cluster-tests::it alerts::",
        "cluster-tests::it forwarding::",
        "cluster-tests::it scraping::",
        "cluster-tests::it top::",
        "cluster-worker::cluster_worker forwarding::tests::real::",
        "cluster-worker::it measure::",
    ],
    tools: &[setup::PROMETHEUS, setup::RECEIVERS, setup::DATA, python::TOOLS],
    prepare: |_| python::moto().and_then(|_| python::otlp()).map(drop),
    commands: &[],
};

const SOFTWARE: Suite = Suite {
    name: "software",
    description: "Third-party images: web servers, databases and applications",
    tests: &["cluster-tests::software "],
    tools: &[],
    prepare: |_| images::build(&[]).map(drop),
    commands: &[],
};

const RELEASE: Suite = Suite {
    name: "release",
    description: "Data and upgrades of earlier releases, packages, scripts and dependencies",
    tests: &["cluster-tests::it releases::", "cluster-tests::promises "],
    tools: &[setup::XZ, python::TOOLS],
    prepare: |_| Ok(()),
    commands: &[
        Check { name: "scripts", arguments: "lint" },
        Check { name: "dependencies", arguments: "dependencies" },
        Check { name: "packages", arguments: "deb --programs" },
    ],
};

const SIM: Suite = Suite {
    name: "sim",
    description: "The deterministic simulation, and the instruction counts",
    tests: &["cluster-sim::simulation "],
    tools: &[],
    prepare: |jobs| {
        let optimised = programs::build_simulation()?;
        jobs.iter_mut().for_each(|job| job.program.clone_from(&optimised.path));
        Ok(())
    },
    commands: &[Check { name: "instructions", arguments: "bench check" }],
};

pub const VM: Suite = Suite {
    name: "vm",
    description: "The drill on virtual machines with Debian 12's kernel",
    tests: &[],
    tools: &[],
    prepare: |_| Ok(()),
    commands: &[Check { name: "drill", arguments: "vm-lab run" }],
};

/// Prefixes of the default tests that need root, or programs that only root can install.
pub const NEED_ROOT: &[&str] = &[
    "cluster-identity::cluster_identity routes::",
    "cluster-image::it ",
    "cluster-lab::cluster_lab loops::",
    "cluster-lab::it ",
    "cluster-network::cluster_network bridge::survey::tests::an_attempt",
    "cluster-network::cluster_network kernel::abort::tests::a_server_goes_on",
    "cluster-network::cluster_network kernel::netfilter::elements::",
    "cluster-network::it ",
    "cluster-restic::it ",
    "cluster-runtime::cluster_runtime cgroup::counters::tests::a_real_cgroup",
    "cluster-runtime::cluster_runtime cgroup::freezer::",
    "cluster-runtime::cluster_runtime shim::device::filter::tests::the_kernel_takes_it",
    "cluster-runtime::cluster_runtime shim::executor::tests::a_working_folder",
    "cluster-runtime::cluster_runtime shim::oci::tests::only_root_holds_capabilities",
    "cluster-runtime::cluster_runtime within::tests::folders_are_made",
    "cluster-runtime::contract embedded_",
    "cluster-runtime::contract privileged::",
    "cluster-setup::cluster_setup preflight::gather::images::",
    "cluster-setup::cluster_setup preflight::gather::storage::tests::layers_are_tried",
    "cluster-tests::",
    "cluster-volume::cluster_volume backup::ownership::",
    "cluster-volume::cluster_volume backup::revert::",
    "cluster-volume::cluster_volume backup::snapshots::",
    "cluster-volume::cluster_volume backup::source::",
    "cluster-volume::cluster_volume replication::protocol::btrfs::",
    "cluster-volume::cluster_volume replication::tests::real::",
    "cluster-volume::cluster_volume storage::btrfs::",
    "cluster-volume::cluster_volume storage::image_files::",
    "cluster-volume::cluster_volume storage::seed_files::",
    "cluster-volume::cluster_volume storage::subvolumes::",
    "cluster-volume::cluster_volume transfer::sender::",
    "cluster-worker::it ",
];

pub fn needs_root(test: &str) -> bool {
    NEED_ROOT.iter().any(|prefix| test.starts_with(prefix))
}
