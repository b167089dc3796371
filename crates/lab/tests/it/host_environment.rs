//! Checks that a lab works wherever its programs are, and whichever settings the user's shell has.

use std::path::Path;

use crate::LabFixture;

#[test]
fn manager_starts_from_hidden_and_private_directories() {
    // The sandbox always hides the first three. Below the last one, it hides only the private directory.
    for parent in ["/root", "/tmp", "/var/tmp", "/var/lib"] {
        let (options, dir) = LabFixture::options_in("lt-place", Path::new(parent));
        LabFixture::up_with(&options, dir).assert_manager_is_confined();
    }
}
