//! Entry points for the fuzz targets: every flag value parser, and the complete command-line parser. The module is
//! compiled only with the `fuzzing` feature.

use cluster_values::{
    amount, constraint, container, duration, environment, label, mount, placement, port, probe,
    protection, route, schedule, shell_words, template, timestamp,
};

use crate::cli::Cli;
use crate::{filter, local_time, output};

/// Maximum length of the error message for one value. User input in the message is truncated.
const ERROR_CHARS_MAX: usize = 600;

type ValueParser = fn(&str) -> Result<(), String>;

macro_rules! parsers {
    ($($path:path),* $(,)?) => { &[$((stringify!($path), |text| $path(text).map(drop))),*] };
}

/// All value parsers, with their names.
pub const PARSERS: &[(&str, ValueParser)] = parsers![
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
    amount::count_or_percent,
    amount::tail,
    constraint::constraint,
    constraint::constraint_to_remove,
    container::capability,
    container::host,
    container::log_option,
    container::sysctl,
    container::tmpfs,
    container::ulimit,
    duration::delay,
    duration::duration,
    duration::milliseconds,
    duration::optional_millis,
    duration::optional_nonzero_millis,
    duration::optional_millis_with_zero,
    filter::parse_filter,
    label::label,
    local_time::parse_time,
    timestamp::since,
    mount::mount,
    output::parse_format,
    placement::affinity,
    placement::anti_affinity,
    placement::disconnect,
    placement::generic_resource,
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
    route::ip_range,
    route::route,
    schedule::schedule,
    template::hostname,
    shell_words::split_words,
];

/// Passes `text` to every parser. Each error must be one line of bounded length.
pub fn check_value_parsers(text: &str) {
    for (name, parser) in PARSERS {
        if let Err(message) = parser(text) {
            assert_valid_message(name, &message);
        }
    }
}

fn assert_valid_message(name: &str, message: &str) {
    let length = message.chars().count();
    assert!((1..=ERROR_CHARS_MAX).contains(&length), "{name}: {length} characters");
    assert!(!message.contains(char::is_control), "{name}: {message:?}");
}

/// Parses the raw bytes of an `--env-file`, and checks the resulting variables and messages.
pub fn check_env_file(bytes: &[u8]) {
    let text = match cluster_input::text::decode(bytes) {
        Ok(text) => text,
        Err(error) => return assert_valid_message("a text file", &error.to_string()),
    };
    match environment::file::parse_lines(&text) {
        Ok(lines) => {
            assert!(lines.iter().all(|line| !line.pair.contains('\n')), "a variable has one line");
            environment::file::summarize_warnings(&lines)
                .iter()
                .for_each(|warning| assert_valid_message("a doubt", warning));
        }
        Err((_, problem)) => assert_valid_message("an environment file", &problem),
    }
}

/// Parses a command line, given without the binary's name.
pub fn check_command_line(words: &[&str]) {
    let words = std::iter::once("clusterctl").chain(words.iter().copied());
    if let Err(error) = Cli::parse_args(words) {
        // Users see the rendered error, so rendering is fuzzed too.
        let _ = error.render().to_string();
    }
}
