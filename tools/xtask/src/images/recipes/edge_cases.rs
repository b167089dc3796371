//! Unusual images: a single binary without a distribution, and an obsolete 32-bit system.

use crate::images::recipe::{
    ArchiveFormat, BaseImage, BuildStep::*, DEFAULTS, DebianSystem, ImageRecipe,
};

/// A single static binary. It has no SIGTERM handler, so as PID 1 it ignores that signal.
pub const SCRATCH: ImageRecipe = ImageRecipe {
    name: "scratch",
    layers: &[
        &[Extract("busybox-static", "bin/busybox", "/busybox")],
        &[Copy("/www/index.html", 0o644, "from scratch\n")],
    ],
    env: &[],
    ports: &[80],
    entrypoint: &["/busybox", "httpd", "-f", "-h", "/www"],
    command: &["-p", "80"],
    stop_signal: "SIGKILL",
    archive_format: ArchiveFormat::OciZstd,
    ..DEFAULTS
};

/// 32-bit Debian 11 with Python 2.7, which reached its end of life in 2020.
pub const LEGACY: ImageRecipe = ImageRecipe {
    name: "old",
    tag: "2.7",
    from: BaseImage::Debian(DebianSystem { suite: "bullseye", architecture: "i386" }),
    layers: &[
        &[Apt(&["python2.7-minimal", "libpython2.7-stdlib"])],
        &[Copy("/srv/index.html", 0o644, "from long ago\n")],
    ],
    working_dir: "/srv",
    ports: &[8000],
    command: &["python2.7", "-m", "SimpleHTTPServer", "8000"],
    stop_signal: "SIGINT",
    ..DEFAULTS
};
