//! Classifies a shim's error messages by matching phrases, because the shim protocol carries errors only as text.
//!
//! Shims of earlier releases keep running across upgrades, and libcontainer and external runtimes also report errors as text. The
//! phrases below must therefore not change.

pub(crate) const NOT_IN_IMAGE: &str = "is not in the image, or not in its PATH";
pub(crate) const NOT_EXECUTABLE: &str = "may not be executed by the container's user";
pub(crate) const WINDOWS_LINES: &str = "has Windows line endings";
pub(crate) const INTERPRETER_MISSING: &str = "which is not in the image";
pub(crate) const CAPABILITY_MISSING: &str = "needs the capability";
const RUNC_NOT_FOUND: &str = "executable file not found";
const CRUN_NOT_FOUND: &str = "` not found";
const RUNSC_NOT_FOUND: &str = "error finding executable";
const RUNC_NOT_EXECUTABLE: &str = ": permission denied";

pub(crate) struct ShimErrorClass {
    /// The command, or a file that it needs, does not exist.
    pub is_not_found: bool,
    /// The command cannot run in this container on any node.
    pub is_command_error: bool,
    pub is_disk_full: bool,
}

impl ShimErrorClass {
    pub fn from_reason(reason: &str) -> Self {
        let mentions_any = |phrases: &[&str]| phrases.iter().any(|phrase| reason.contains(phrase));
        let is_not_in_path =
            mentions_any(&[NOT_IN_IMAGE, RUNC_NOT_FOUND, CRUN_NOT_FOUND, RUNSC_NOT_FOUND]);
        Self {
            is_not_found: is_not_in_path || mentions_any(&["no such file or directory"]),
            is_command_error: is_not_in_path
                || mentions_any(&[NOT_EXECUTABLE, RUNC_NOT_EXECUTABLE])
                || mentions_any(&[WINDOWS_LINES, INTERPRETER_MISSING, CAPABILITY_MISSING]),
            is_disk_full: mentions_any(&["No space left on device"]),
        }
    }
}
