//! Signal numbers with their usual names.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::spec::InvalidSpec;

/// A Linux signal, 1 to 64. Written and read as `SIGTERM`, `TERM` or `15`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "u8", into = "u8")]
pub struct Signal(u8);

/// Generic Linux numbering, the same on x86-64 and arm64.
const NAMES: [(&str, u8); 31] = [
    ("HUP", 1),
    ("INT", 2),
    ("QUIT", 3),
    ("ILL", 4),
    ("TRAP", 5),
    ("ABRT", 6),
    ("BUS", 7),
    ("FPE", 8),
    ("KILL", 9),
    ("USR1", 10),
    ("SEGV", 11),
    ("USR2", 12),
    ("PIPE", 13),
    ("ALRM", 14),
    ("TERM", 15),
    ("STKFLT", 16),
    ("CHLD", 17),
    ("CONT", 18),
    ("STOP", 19),
    ("TSTP", 20),
    ("TTIN", 21),
    ("TTOU", 22),
    ("URG", 23),
    ("XCPU", 24),
    ("XFSZ", 25),
    ("VTALRM", 26),
    ("PROF", 27),
    ("WINCH", 28),
    ("IO", 29),
    ("PWR", 30),
    ("SYS", 31),
];

/// Alternative signal names that Docker accepts.
const ALIASES: [(&str, u8); 5] =
    [("CLD", 17), ("IOT", 6), ("POLL", 29), ("RTMIN", 34), ("RTMAX", 64)];

impl Signal {
    /// Hang-up.
    pub const HUP: Self = Self(1);
    /// Interrupt.
    pub const INT: Self = Self(2);
    /// Kills the container and cannot be caught.
    pub const KILL: Self = Self(9);
    /// The usual request to stop.
    pub const TERM: Self = Self(15);
    /// User-defined.
    pub const USR1: Self = Self(10);

    /// Wraps a number from 1 to 64.
    pub fn new(number: u8) -> Option<Self> {
        (1..=64).contains(&number).then_some(Self(number))
    }

    /// Returns the signal number.
    pub fn number(self) -> u8 {
        self.0
    }
}

impl TryFrom<u8> for Signal {
    type Error = InvalidSpec;

    fn try_from(number: u8) -> Result<Self, InvalidSpec> {
        Self::new(number)
            .ok_or_else(|| InvalidSpec::new("signal", format!("{number} is not between 1 and 64")))
    }
}

impl From<Signal> for u8 {
    fn from(signal: Signal) -> Self {
        signal.0
    }
}

impl FromStr for Signal {
    type Err = InvalidSpec;

    fn from_str(text: &str) -> Result<Self, InvalidSpec> {
        if let Ok(number) = text.parse::<u8>() {
            return Self::try_from(number);
        }
        let upper = text.to_ascii_uppercase();
        let name = upper.strip_prefix("SIG").unwrap_or(&upper);
        let offset_after = |prefix| {
            let offset = name.strip_prefix(prefix).and_then(|n: &str| n.parse::<u8>().ok());
            offset.filter(|n| *n <= 30)
        };
        let realtime =
            offset_after("RTMIN+").map(|n| 34 + n).or(offset_after("RTMAX-").map(|n| 64 - n));
        let mut names = NAMES.iter().chain(&ALIASES);
        names
            .find(|(known, _)| *known == name)
            .map(|(_, number)| Self(*number))
            .or(realtime.map(Self))
            .ok_or_else(|| {
                InvalidSpec::new("signal", format!("`{text}` is not a signal; try SIGTERM"))
            })
    }
}

impl fmt::Display for Signal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match NAMES.iter().find(|(_, number)| *number == self.0) {
            Some((name, _)) => write!(f, "SIG{name}"),
            None => write!(f, "{}", self.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected names and numbers come from moby/sys (`signal_linux.go`).
    #[test]
    fn signal_names_match_docker() {
        let number = |text: &str| text.parse::<Signal>().map(Signal::number).ok();
        for (text, expected) in [
            ("SIGTERM", 15),
            ("term", 15),
            ("CHLD", 17),
            ("SIGCLD", 17),
            ("IOT", 6),
            ("POLL", 29),
            ("RTMIN", 34),
            ("SIGRTMIN+3", 37),
            ("RTMAX-14", 50),
            ("SIGRTMAX", 64),
            ("64", 64),
        ] {
            assert_eq!(number(text), Some(expected), "{text}");
        }
        for text in ["", "SIG", "0", "65", "NOPE", "RTMIN+31"] {
            assert_eq!(number(text), None, "{text}");
        }
    }
}
