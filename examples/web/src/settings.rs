//! Configuration from environment variables, which are read once at startup.

use std::env;
use std::fmt::Display;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

/// The server's configuration, and the task identity that the orchestrator provides.
pub struct WebSettings {
    pub port: u16,
    pub version: String,
    pub service: String,
    pub task: String,
    pub slot: String,
    pub node: String,
    pub crash_after: Option<Duration>,
    pub exit_after: Option<Duration>,
    pub exit_code: i32,
    pub start_delay: Duration,
    pub unhealthy: bool,
    pub unready: bool,
    pub ignore_term: bool,
    /// The file in which `/count` stores its numbers.
    pub count_file: Option<PathBuf>,
}

impl WebSettings {
    /// Reads the environment. An error names the invalid variable, its value and the reason.
    pub fn from_env() -> Result<Self, String> {
        Ok(Self {
            port: env_parse("PORT")?.unwrap_or(80),
            version: env_string("WEB_VERSION", "dev"),
            service: env_string("CLUSTER_SERVICE_NAME", "-"),
            task: env_string("CLUSTER_TASK_ID", "-"),
            slot: env_string("CLUSTER_TASK_SLOT", "-"),
            node: env::var("CLUSTER_NODE_NAME")
                .unwrap_or_else(|_| env_string("CLUSTER_NODE_ID", "-")),
            crash_after: env_millis("CRASH_AFTER_MS")?,
            exit_after: env_millis("EXIT_AFTER_MS")?,
            exit_code: env_parse("EXIT_CODE")?.unwrap_or(0),
            start_delay: env_millis("START_DELAY_MS")?.unwrap_or_default(),
            unhealthy: env_flag("UNHEALTHY"),
            unready: env_flag("UNREADY"),
            ignore_term: env_flag("IGNORE_TERM"),
            count_file: env::var_os("COUNT_FILE").map(PathBuf::from),
        })
    }
}

fn env_string(name: &str, default: &str) -> String {
    env::var(name).unwrap_or_else(|_| default.to_owned())
}

fn env_flag(name: &str) -> bool {
    env::var(name).is_ok_and(|value| value == "1")
}

fn env_millis(name: &str) -> Result<Option<Duration>, String> {
    Ok(env_parse(name)?.map(Duration::from_millis))
}

fn env_parse<T>(name: &str) -> Result<Option<T>, String>
where
    T: FromStr,
    T::Err: Display,
{
    match env::var(name) {
        Err(_) => Ok(None),
        Ok(value) if value.is_empty() => Ok(None),
        Ok(value) => match value.parse() {
            Ok(value) => Ok(Some(value)),
            Err(error) => Err(format!("{name}={value}: {error}")),
        },
    }
}
