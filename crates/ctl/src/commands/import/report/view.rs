//! The report, as JSON and as text.

use std::fmt::Write as _;

use cluster_import::moving::progress::{Phase, Progress, Stored as _};
use cluster_import::{Application, Finding, Kind, Snapshot, Swarm, Weight, files};
use cluster_input::quote::shortened;
use serde::Serialize;

use super::Args;

const NAMES_SHOWN_MAX: usize = 100;

#[derive(Serialize)]
pub struct ReportView {
    applications: Vec<ApplicationView>,
    /// Applications that are left out, because none of their containers runs.
    stopped: Vec<String>,
    /// What this socket cannot see.
    unseen: Option<String>,
}

#[derive(Serialize)]
struct ApplicationView {
    name: String,
    kind: Kind,
    has_moved: bool,
    /// `--go` or `--back` broke off, so it may run nowhere.
    is_half_moved: bool,
    services: Vec<String>,
    services_that_need_you: Vec<String>,
    files: Vec<String>,
    findings: Vec<Finding>,
}

impl ReportView {
    pub fn of(
        reviewed: &[Application],
        all: &[Application],
        docker: &Snapshot,
        args: &Args,
    ) -> Self {
        let is_whole = args.application.is_none();
        let stopped =
            all.iter().filter(|it| is_whole && reviewed.iter().all(|known| known.name != it.name));
        let unseen = match docker.swarm() {
            Swarm::Worker(managers) => Some(format!(
                "This is a worker of a Swarm; for its services, run this on a manager: {}.",
                managers.join(", ")
            )),
            Swarm::Manager if docker.nodes.len() > 1 => Some(
                "Other nodes may have containers outside the Swarm; run this there, too."
                    .to_owned(),
            ),
            _ => None,
        };
        Self {
            applications: reviewed.iter().map(ApplicationView::of).collect(),
            stopped: stopped.map(|it| it.name.clone()).collect(),
            unseen: unseen.filter(|_| is_whole),
        }
    }

    pub fn text(&self, args: &Args) -> String {
        let rows: Vec<[String; 3]> = self.applications.iter().map(ApplicationView::row).collect();
        let [names, counts, verdicts] =
            [0, 1, 2].map(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0));
        let mut text = String::new();
        for (application, [name, count, verdict]) in self.applications.iter().zip(rows) {
            let files = application.files.join(", ");
            let _ =
                writeln!(text, "{name:names$}   {count:counts$}   {verdict:verdicts$}   {files}");
            for Finding { weight, file, line, text: said, .. } in &application.findings {
                let word = match weight {
                    Weight::NeedsYou => "needs you",
                    Weight::Difference => "differs",
                    Weight::Note => "note",
                };
                let _ = writeln!(text, "  {word:9}  {file}:{line}: {said}");
            }
        }
        if !self.stopped.is_empty() {
            let names = shortened(&self.stopped.join(", "), NAMES_SHOWN_MAX);
            let _ = writeln!(text, "Stopped, and left out unless you name one: {names}.");
        }
        if let Some(unseen) = &self.unseen {
            let _ = writeln!(text, "{unseen}");
        }
        let _ = writeln!(text, "{} Nothing was changed.{}", self.sum(), self.next(args));
        text
    }

    fn waiting(&self) -> impl Iterator<Item = &ApplicationView> {
        self.applications.iter().filter(|it| !it.has_moved)
    }

    fn sum(&self) -> String {
        let all: usize = self.waiting().map(|it| it.services.len()).sum();
        match self.waiting().map(|it| it.services_that_need_you.len()).sum() {
            _ if all == 0 => "Nothing runs on Docker.".to_owned(),
            0 if all == 1 => "1 of 1 service runs.".to_owned(),
            0 => format!("{all} of {all} services run."),
            1 => format!("{} of {} run; 1 needs you.", all - 1, services(all)),
            some => format!("{} of {all} services run; {some} need you.", all - some),
        }
    }

    /// The move that is least likely to surprise.
    fn next(&self, args: &Args) -> String {
        let free = self.waiting().filter(|it| it.findings.iter().all(|finding| !finding.blocks));
        let Some(first) =
            free.min_by_key(|it| (it.count(Weight::NeedsYou), it.count(Weight::Difference)))
        else {
            return String::new();
        };
        let dir = args.dir.display().to_string();
        let mut words = vec!["clusterctl", "import", "docker", &first.name, "--go"];
        words.extend(args.host.iter().flat_map(|host| ["--host", host]));
        if dir != "import" {
            words.extend(["--dir", &dir]);
        }
        format!(" Next: {}", shlex::try_join(words).unwrap_or_default())
    }
}

impl ApplicationView {
    fn of(application: &Application) -> Self {
        let services: Vec<String> = application.keys().into_iter().map(str::to_owned).collect();
        let needs_you = |key: &&String| {
            let mut findings =
                application.findings.iter().filter(|it| it.weight == Weight::NeedsYou);
            findings.any(|it| it.service.as_ref().is_none_or(|own| own == *key))
        };
        let progress = Progress::read(&application.folder).ok().flatten();
        Self {
            name: application.name.clone(),
            kind: application.kind,
            has_moved: files::has_moved(application),
            is_half_moved: progress.is_some_and(|progress| progress.phase != Phase::Moved),
            services_that_need_you: services.iter().filter(needs_you).cloned().collect(),
            services,
            files: application.files.iter().map(|file| file.display().to_string()).collect(),
            findings: application.findings.clone(),
        }
    }

    fn count(&self, weight: Weight) -> usize {
        self.findings.iter().filter(|it| it.weight == weight).count()
    }

    fn row(&self) -> [String; 3] {
        let all = self.services.len();
        let (run, need) = if all == 1 { ("runs", "needs") } else { ("run", "need") };
        let verdict = match (self.services_that_need_you.len(), self.count(Weight::Difference)) {
            _ if self.is_half_moved => "half moved; repeat --go or --back".to_owned(),
            _ if self.has_moved => "moved; --back returns it".to_owned(),
            (1, _) if all > 1 => "1 needs you".to_owned(),
            (some @ 2.., _) if some < all => format!("{some} need you"),
            _ if self.count(Weight::NeedsYou) > 0 => format!("{need} you"),
            (_, 0) if all == 1 => "runs as it is".to_owned(),
            (_, 0) => "run as they are".to_owned(),
            (_, 1) => format!("{run}, 1 difference"),
            (_, some) => format!("{run}, {some} differences"),
        };
        [self.name.clone(), services(all), verdict]
    }
}

fn services(count: usize) -> String {
    format!("{count} service{}", if count == 1 { "" } else { "s" })
}
