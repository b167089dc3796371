//! Renders the report of `import docker` as JSON and as text. An *application* is a Swarm stack, a Compose project, or
//! a standalone service or container; it has *moved* once `--go` has migrated it into the cluster.

use std::fmt::Write as _;

use cluster_import::migration::progress::{MigrationPhase, MigrationProgress, StateFile as _};
use cluster_import::{
    Application, ApplicationKind, DockerSnapshot, Finding, Severity, SwarmStatus, files,
};
use cluster_input::quote::truncate_with_ellipsis;
use serde::Serialize;

use super::ImportDockerArgs;

/// Maximum number of characters in the list of stopped applications.
const MAX_NAME_LIST_CHARS: usize = 100;

#[derive(Serialize)]
pub struct ReportView {
    applications: Vec<ApplicationView>,
    /// Applications that are skipped because none of their containers is running.
    stopped: Vec<String>,
    /// A note about services or containers that are not visible through this Docker socket.
    unseen: Option<String>,
}

#[derive(Serialize)]
struct ApplicationView {
    name: String,
    kind: ApplicationKind,
    has_moved: bool,
    /// Whether `--go` or `--back` was interrupted, so that the application may be running neither on Docker nor in the
    /// cluster.
    is_half_moved: bool,
    services: Vec<String>,
    /// Services with a finding that requires the user's action.
    services_that_need_you: Vec<String>,
    files: Vec<String>,
    findings: Vec<Finding>,
}

impl ReportView {
    pub fn new(
        reviewed: &[Application],
        all_apps: &[Application],
        docker: &DockerSnapshot,
        args: &ImportDockerArgs,
    ) -> Self {
        let covers_all = args.application.is_none();
        let stopped = all_apps
            .iter()
            .filter(|app| covers_all && reviewed.iter().all(|other| other.name != app.name));
        let visibility_note = match docker.swarm_status() {
            SwarmStatus::Worker(managers) => Some(format!(
                "This is a worker of a Swarm; for its services, run this on a manager: {}.",
                managers.join(", ")
            )),
            SwarmStatus::Manager if docker.nodes.len() > 1 => Some(
                "Other nodes may have containers outside the Swarm; run this there, too."
                    .to_owned(),
            ),
            _ => None,
        };
        Self {
            applications: reviewed.iter().map(ApplicationView::from_application).collect(),
            stopped: stopped.map(|app| app.name.clone()).collect(),
            unseen: visibility_note.filter(|_| covers_all),
        }
    }

    pub fn to_text(&self, args: &ImportDockerArgs) -> String {
        let rows: Vec<[String; 3]> = self.applications.iter().map(ApplicationView::row).collect();
        let [names, counts, verdicts] =
            [0, 1, 2].map(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0));
        let mut text = String::new();
        for (application, [name, count, verdict]) in self.applications.iter().zip(rows) {
            let files = application.files.join(", ");
            let _ =
                writeln!(text, "{name:names$}   {count:counts$}   {verdict:verdicts$}   {files}");
            for Finding { severity: weight, file, line, text: message, .. } in &application.findings
            {
                let label = match weight {
                    Severity::ActionRequired => "needs you",
                    Severity::Difference => "differs",
                    Severity::Note => "note",
                };
                let _ = writeln!(text, "  {label:9}  {file}:{line}: {message}");
            }
        }
        if !self.stopped.is_empty() {
            let names = truncate_with_ellipsis(&self.stopped.join(", "), MAX_NAME_LIST_CHARS);
            let _ = writeln!(text, "Stopped, and left out unless you name one: {names}.");
        }
        if let Some(unseen) = &self.unseen {
            let _ = writeln!(text, "{unseen}");
        }
        let _ = writeln!(text, "{} Nothing was changed.{}", self.summary(), self.next_step(args));
        text
    }

    fn unmoved_applications(&self) -> impl Iterator<Item = &ApplicationView> {
        self.applications.iter().filter(|app| !app.has_moved)
    }

    fn summary(&self) -> String {
        let total: usize = self.unmoved_applications().map(|app| app.services.len()).sum();
        match self.unmoved_applications().map(|app| app.services_that_need_you.len()).sum() {
            _ if total == 0 => "Nothing runs on Docker.".to_owned(),
            0 if total == 1 => "1 of 1 service runs.".to_owned(),
            0 => format!("{total} of {total} services run."),
            1 => format!("{} of {} run; 1 needs you.", total - 1, format_service_count(total)),
            count => format!("{} of {total} services run; {count} need you.", total - count),
        }
    }

    /// Suggests the command that moves the application with the fewest problems.
    fn next_step(&self, args: &ImportDockerArgs) -> String {
        let movable = self
            .unmoved_applications()
            .filter(|app| app.findings.iter().all(|finding| !finding.blocks));
        let Some(easiest) = movable.min_by_key(|app| {
            (app.count_findings(Severity::ActionRequired), app.count_findings(Severity::Difference))
        }) else {
            return String::new();
        };
        let dir = args.dir.display().to_string();
        let mut argv = vec!["clusterctl", "import", "docker", &easiest.name, "--go"];
        argv.extend(args.host.iter().flat_map(|host| ["--host", host]));
        if dir != "import" {
            argv.extend(["--dir", &dir]);
        }
        format!(" Next: {}", shlex::try_join(argv).unwrap_or_default())
    }
}

impl ApplicationView {
    fn from_application(application: &Application) -> Self {
        let services: Vec<String> =
            application.service_keys().into_iter().map(str::to_owned).collect();
        let needs_action = |key: &&String| {
            let mut findings = application
                .findings
                .iter()
                .filter(|finding| finding.severity == Severity::ActionRequired);
            findings.any(|finding| finding.service.as_ref().is_none_or(|service| service == *key))
        };
        let progress = MigrationProgress::read(&application.folder).ok().flatten();
        Self {
            name: application.name.clone(),
            kind: application.kind,
            has_moved: files::has_migration_started(application),
            is_half_moved: progress.is_some_and(|progress| progress.phase != MigrationPhase::Moved),
            services_that_need_you: services.iter().filter(needs_action).cloned().collect(),
            services,
            files: application.files.iter().map(|file| file.display().to_string()).collect(),
            findings: application.findings.clone(),
        }
    }

    fn count_findings(&self, severity: Severity) -> usize {
        self.findings.iter().filter(|finding| finding.severity == severity).count()
    }

    /// Returns the table cells: the name, the number of services, and a summary of the findings.
    fn row(&self) -> [String; 3] {
        let total = self.services.len();
        let (run, need) = if total == 1 { ("runs", "needs") } else { ("run", "need") };
        let verdict =
            match (self.services_that_need_you.len(), self.count_findings(Severity::Difference)) {
                _ if self.is_half_moved => "half moved; repeat --go or --back".to_owned(),
                _ if self.has_moved => "moved; --back returns it".to_owned(),
                (1, _) if total > 1 => "1 needs you".to_owned(),
                (count @ 2.., _) if count < total => format!("{count} need you"),
                _ if self.count_findings(Severity::ActionRequired) > 0 => format!("{need} you"),
                (_, 0) if total == 1 => "runs as it is".to_owned(),
                (_, 0) => "run as they are".to_owned(),
                (_, 1) => format!("{run}, 1 difference"),
                (_, count) => format!("{run}, {count} differences"),
            };
        [self.name.clone(), format_service_count(total), verdict]
    }
}

fn format_service_count(count: usize) -> String {
    format!("{count} service{}", if count == 1 { "" } else { "s" })
}
