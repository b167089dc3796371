//! Runs the examples of the manual verbatim, each page on a lab of its own, and compares their output.
//!
//! docs/dev/testing.md explains how a page marks its examples. With `UPDATE` set, a page and its pictures are rewritten
//! if the output differs.

mod output;
mod pages;
mod picture;
mod runner;
mod shell;

use self::pages::ManualPage;

/// Defines a test for each page, and the list of these pages.
macro_rules! page_tests {
    ($($name:ident: $path:literal,)*) => {
        const TESTED_PAGES: &[&str] = &[$($path),*];

        mod pages_run {
            $(
                #[test]
                fn $name() {
                    super::runner::run_page($path, "");
                }
            )*
        }
    };
}

page_tests! {
    start_try: "docs/start/try.md",
    start_from_compose: "docs/start/from-compose.md",
    guides_approvals: "docs/guides/approvals.md",
    guides_backups: "docs/guides/backups.md",
    guides_ci: "docs/guides/ci.md",
    guides_databases: "docs/guides/databases.md",
    guides_deploy: "docs/guides/deploy.md",
    guides_domains: "docs/guides/domains.md",
    guides_images: "docs/guides/images.md",
    guides_jobs: "docs/guides/jobs.md",
    guides_logs: "docs/guides/logs.md",
    guides_monitoring: "docs/guides/monitoring.md",
    guides_postgres_standby: "docs/guides/postgres-standby.md",
    guides_recovery: "docs/guides/recovery.md",
    guides_scaling: "docs/guides/scaling.md",
    guides_second_copies: "docs/guides/second-copies.md",
    guides_secrets: "docs/guides/secrets.md",
    guides_servers: "docs/guides/servers.md",
    guides_team: "docs/guides/team.md",
    guides_troubleshooting: "docs/guides/troubleshooting.md",
    guides_update: "docs/guides/update.md",
    reference_certificates: "docs/reference/certificates.md",
    reference_containers: "docs/reference/containers.md",
    reference_events: "docs/reference/events.md",
    reference_exec: "docs/reference/exec.md",
    reference_health: "docs/reference/health.md",
    reference_images: "docs/reference/images.md",
    reference_jobs: "docs/reference/jobs.md",
    reference_lab: "docs/reference/lab.md",
    reference_logs: "docs/reference/logs.md",
    reference_monitoring: "docs/reference/monitoring.md",
    reference_networks: "docs/reference/networks.md",
    reference_placement: "docs/reference/placement.md",
    reference_routes: "docs/reference/routes.md",
    reference_second_copies: "docs/reference/second-copies.md",
    reference_runtimes: "docs/reference/runtimes.md",
    reference_secrets: "docs/reference/secrets.md",
    reference_security: "docs/reference/security.md",
    reference_services: "docs/reference/services.md",
    reference_stacks: "docs/reference/stacks.md",
    reference_updates: "docs/reference/updates.md",
    reference_volumes: "docs/reference/volumes.md",
}

#[test]
fn tour_works_with_secondary_addresses_and_clock_skew() {
    runner::run_page(runner::TOUR_PAGE, "--secondary-ip --clock-offset -2h");
}

#[test]
fn tour_works_with_ipv6_only() {
    runner::run_page(runner::TOUR_PAGE, "--ip-family ipv6");
}

#[test]
fn every_manual_block_is_run_or_marked() {
    for page in ManualPage::all() {
        let has_commands = page.steps().iter().any(pages::PageStep::is_command);
        let path = page.path.as_str();
        assert_eq!(has_commands, TESTED_PAGES.contains(&path), "{path} in the list of page tests");
    }
}
