//! `deploy/install.sh` against a local web server.

use std::fs;
use std::process::Command;

use cluster_tests::CommandOutput;
use cluster_tests::file_server::serve_release;
use cluster_tests::image::native_architecture;

#[test]
fn only_a_verified_program_is_installed() {
    let (release, bin_dir) =
        (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
    let program = release.path().join(format!("clusterctl-linux-{}", native_architecture()));
    let content = "#!/bin/sh\necho clusterctl 9.9.9\n";
    fs::write(&program, content).expect("a file");
    let url = serve_release(release.path());
    let install = |url: &str| -> CommandOutput {
        let mut script = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/install.sh"));
        script
            .env("CLUSTERCTL_RELEASE_URL", url)
            .env("CLUSTERCTL_INSTALL_DIR", bin_dir.path())
            .env("no_proxy", "*");
        script.output().expect("the script starts").into()
    };
    let installed = install(&url);
    assert!(
        installed.code == 0 && installed.stdout.starts_with("clusterctl 9.9.9 is installed"),
        "{installed:?}"
    );

    fs::write(&program, "#!/bin/sh\necho damaged\n").expect("a file");
    let missing = format!("{url}/v0");
    for (url, expected) in
        [(&*url, "does not match"), (&missing, "cannot download"), ("", "belongs to no release")]
    {
        let failed = install(url);
        assert!(failed.code == 1 && failed.stderr.contains(expected), "{failed:?}");
        assert_eq!(
            fs::read_to_string(bin_dir.path().join("clusterctl")).expect("the earlier program"),
            content
        );
        assert_eq!(
            fs::read_dir(bin_dir.path()).expect("a directory").count(),
            1,
            "no download is left"
        );
    }
}
