//! Finds the third-party programs that tests start.
//!
//! `cargo xtask test` unpacks Debian packages of servers below the target directory, because installing them would start
//! system services. An unpacked program takes precedence over one that is installed on the machine.

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// The root of the unpacked packages, relative to the target directory.
pub const UNPACKED_ROOT: &str = "tools/debian";

/// Returns the directories of unpacked programs, followed by the host's own program directories.
fn directories() -> Vec<PathBuf> {
    let executable = env::current_exe().unwrap_or_default();
    let mut roots = executable.ancestors().map(|parent| parent.join(UNPACKED_ROOT));
    let root = roots.find(|root| root.is_dir());
    let unpacked =
        root.iter().flat_map(|root| ["usr/bin", "usr/sbin", "bin"].map(|d| root.join(d)));
    let path = env::var_os("PATH").unwrap_or_default();
    unpacked.chain(env::split_paths(&path)).chain(["/usr/sbin".into(), "/sbin".into()]).collect()
}

/// Returns the directory of the running test's build profile, such as `target/debug`.
pub fn profile_dir() -> PathBuf {
    let test = env::current_exe().expect("the path of this test");
    // Cargo puts a test into `build/PACKAGE/HASH/out` below that directory.
    test.ancestors().nth(5).expect("the profile's directory").to_owned()
}

/// Returns a value of `PATH` for a program that starts other unpacked programs.
pub fn search_path() -> OsString {
    env::join_paths(directories()).expect("the path of the target directory has no colon")
}

/// Returns the absolute path of a program, if it is unpacked or installed.
pub fn find(name: &str) -> Option<String> {
    let mut candidates = directories().into_iter().map(|directory| directory.join(name));
    candidates.find(|path| Path::is_file(path)).map(|path| path.display().to_string())
}

/// Like [`find`], but prints the test runner's `SKIPPED` line if the program is missing.
pub fn find_or_skip(name: &str) -> Option<String> {
    let path = find(name);
    if path.is_none() {
        eprintln!("SKIPPED: {}", missing_message(name));
    }
    path
}

/// Like [`find`], but fails the test if the program is missing.
pub fn require(name: &str) -> String {
    find(name).unwrap_or_else(|| panic!("{}", missing_message(name)))
}

fn missing_message(name: &str) -> String {
    format!("{name} is missing; `cargo xtask test TEST` sets up what a test needs")
}

/// Returns a shell script that starts `sshd` with the script's arguments. It must run in its own mount namespace, where
/// it provides the directory and the user that installing the package would create. It covers all of `/etc`, because
/// a mount on `/etc/passwd` disappears when another program replaces that file.
pub fn sshd_script() -> String {
    format!(
        "mount -t tmpfs -o mode=755 run /run && mkdir /run/sshd && cp -a /etc /run/etc && \
         echo sshd:x:65534:65534::/run/sshd:/bin/false >>/run/etc/passwd && \
         mount --bind /run/etc /etc && exec '{}' \"$@\"",
        require("sshd")
    )
}
