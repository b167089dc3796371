//! What fuzz targets call of this program: every parser of a single flag, and the whole command
//! line. The module exists under the feature `fuzzing` alone.

use cluster_values::{
    amount, constraint, container, duration, environment, label, moment, mount, placement, port,
    probe, protection, route, schedule, template, words,
};

use crate::cli::Cli;
use crate::{filter, local_time, output};

/// Longest complaint about one value. Users' text in it is cut.
const COMPLAINT_MAX: usize = 600;

type Parser = fn(&str) -> Result<(), String>;

macro_rules! parsers {
    ($($path:path),* $(,)?) => { &[$((stringify!($path), |text| $path(text).map(drop))),*] };
}

/// By name.
pub const PARSERS: &[(&str, Parser)] = parsers![
    amount::attempts,
    amount::bytes,
    amount::count,
    amount::cpus,
    amount::per_replica,
    amount::pids,
    amount::priority,
    amount::ratio,
    amount::replicas,
    amount::replicas_or_range,
    amount::share,
    amount::tail,
    constraint::constraint,
    constraint::existing,
    container::capability,
    container::host,
    container::log_option,
    container::sysctl,
    container::tmpfs,
    container::ulimit,
    duration::delay,
    duration::duration,
    duration::milliseconds,
    duration::span,
    duration::span_above_zero,
    duration::span_from_zero,
    filter::filter,
    label::label,
    local_time::time,
    moment::since,
    mount::mount,
    output::shape,
    placement::affinity,
    placement::anti_affinity,
    placement::disconnect,
    placement::generic,
    placement::preference,
    port::port,
    port::publish,
    probe::command,
    probe::http,
    probe::retries,
    probe::tcp,
    protection::backup_keep,
    protection::copies,
    protection::max_loss,
    protection::snapshots,
    route::host,
    route::range,
    route::route,
    schedule::schedule,
    template::hostname,
    words::words,
];

/// Gives `text` to every parser. Each error must be one line of bounded length.
pub fn values(text: &str) {
    for (name, parser) in PARSERS {
        if let Err(complaint) = parser(text) {
            judge(name, &complaint);
        }
    }
}

fn judge(name: &str, complaint: &str) {
    let length = complaint.chars().count();
    assert!((1..=COMPLAINT_MAX).contains(&length), "{name}: {length} characters");
    assert!(!complaint.contains(char::is_control), "{name}: {complaint:?}");
}

/// A file for `--env-file`, as its bytes.
pub fn env_file(bytes: &[u8]) {
    let text = match cluster_input::text::decode(bytes) {
        Ok(text) => text,
        Err(error) => return judge("a text file", &error.to_string()),
    };
    match environment::file::lines(&text) {
        Ok(lines) => {
            assert!(lines.iter().all(|line| !line.pair.contains('\n')), "a variable has one line");
            environment::file::doubts(&lines).iter().for_each(|doubt| judge("a doubt", doubt));
        }
        Err((_, problem)) => judge("an environment file", &problem),
    }
}

/// Parses a command line, without the program's name.
pub fn command_line(words: &[&str]) {
    let words = std::iter::once("clusterctl").chain(words.iter().copied());
    if let Err(error) = Cli::parse_words(words) {
        // Rendering is part of what a user meets.
        let _ = error.render().to_string();
    }
}
