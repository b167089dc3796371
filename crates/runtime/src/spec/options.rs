//! What a container may be given beyond image, command, environment and mounts, under Docker's names.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::lease::Lease;
use crate::spec::InvalidSpec;

/// Most containers use none of it. A release may add fields: what an older one wrote reads as before.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Options {
    /// Capabilities beyond the defaults, such as `NET_ADMIN`; `ALL`.
    #[serde(skip_serializing_if = "unset")]
    pub cap_add: Vec<String>,
    /// Capabilities that are taken away.
    #[serde(skip_serializing_if = "unset")]
    pub cap_drop: Vec<String>,
    /// Limits of each process.
    #[serde(skip_serializing_if = "unset")]
    pub ulimits: Vec<Ulimit>,
    /// Kernel settings of its own namespaces, such as `net.core.somaxconn`.
    #[serde(skip_serializing_if = "unset")]
    pub sysctls: BTreeMap<String, String>,
    /// Its first process reaps zombies and passes signals on to the command.
    #[serde(skip_serializing_if = "unset")]
    pub init: bool,
    /// `PATH[:PATH_INSIDE[:rwm]]`, or the qualified name of a device in the machine's CDI files.
    #[serde(skip_serializing_if = "unset")]
    pub devices: Vec<String>,
    /// Further groups of its user, by number or the image's names.
    #[serde(skip_serializing_if = "unset")]
    pub groups: Vec<String>,
    /// Its command has a terminal. Its log is what is written there.
    #[serde(skip_serializing_if = "unset")]
    pub tty: bool,
    /// Its command's input stays open, and nothing comes: a program that ends with its input goes on.
    #[serde(skip_serializing_if = "unset")]
    pub open_stdin: bool,
    /// -1000 to 1000; the higher, the sooner the kernel kills it when memory is short.
    #[serde(skip_serializing_if = "unset")]
    pub oom_score_adj: i32,
    /// Size of `/dev/shm`; 64 MiB when `None`.
    #[serde(skip_serializing_if = "unset")]
    pub shm_size_bytes: Option<u64>,
    /// Setuid programs and file capabilities give nothing.
    #[serde(skip_serializing_if = "unset")]
    pub no_new_privileges: bool,
    /// No system call is filtered.
    #[serde(skip_serializing_if = "unset")]
    pub seccomp_unconfined: bool,
    /// Nothing of `/proc` and `/sys` is masked or read-only.
    #[serde(skip_serializing_if = "unset")]
    pub system_paths_unconfined: bool,
    /// AppArmor profile, which must be loaded on this machine, or `unconfined`.
    #[serde(skip_serializing_if = "unset")]
    pub apparmor: Option<String>,
    /// All capabilities, all devices, no filter. Only runtimes that allow it serve this.
    #[serde(skip_serializing_if = "unset")]
    pub privileged: bool,
    /// Its command waits for an exec without arguments, and runs with the streams of that. The container
    /// ends as the command does; it ends by itself when nobody comes.
    #[serde(skip_serializing_if = "unset")]
    pub attended: bool,
    /// Files come into its volumes between its creation and its start, and its program may be one of them.
    #[serde(skip_serializing_if = "unset")]
    pub filled_later: bool,
    /// Variables whose values are in files of this machine: read at the start, and never written down.
    #[serde(skip_serializing_if = "unset")]
    pub secret_env: Vec<(String, PathBuf)>,
    /// Sources of binds that were checked: by now no part of their paths may be a link.
    #[serde(skip_serializing_if = "unset")]
    pub checked_binds: Vec<PathBuf>,
    /// It has the processes, the network and the IPC of this process of the machine, in place of its own.
    #[serde(skip_serializing_if = "unset")]
    pub beside: Option<u32>,
    /// It is killed when this has ended, with all that runs in it and beside it.
    #[serde(skip_serializing_if = "unset")]
    pub lease: Option<Lease>,
}

/// A limit as `setrlimit` knows it; `None` is no limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ulimit {
    /// Such as `nofile`.
    pub name: String,
    /// What a process begins with.
    pub soft: Option<u64>,
    /// How far it may raise that.
    pub hard: Option<u64>,
}

pub(super) fn unset<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Options {
    pub(super) fn validate(&self) -> Result<(), InvalidSpec> {
        if !(-1000..=1000).contains(&self.oom_score_adj) {
            return Err(InvalidSpec::new("options.oom_score_adj", "must be -1000 to 1000"));
        }
        if self.lease.iter().flat_map(|lease| &lease.files).any(|file| !file.is_absolute()) {
            return Err(InvalidSpec::new("options.lease.files", "must be absolute paths"));
        }
        for name in self.cap_add.iter().chain(&self.cap_drop) {
            if name != "ALL" && super::capabilities::named(name).is_none() {
                return Err(InvalidSpec::new(
                    "options.cap_add",
                    format!("`{name}` is not a capability; write for example NET_ADMIN"),
                ));
            }
        }
        Ok(())
    }
}
