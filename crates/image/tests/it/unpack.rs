//! Tests for unpacking layer archives into overlayfs lower directories.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::PathBuf;

use cluster_image::{ImageError, ImageLimits, Platform};
use tar::EntryType;

use crate::fixture::{TarBuilder, TestImage, TestStore, gzip, oci_archive, reference};

/// Imports the layers as one image and returns their directories.
async fn unpack_layers(
    fixture: &TestStore,
    layers: Vec<Vec<u8>>,
) -> Result<Vec<PathBuf>, ImageError> {
    let image = TestImage::new(layers);
    fixture.import(oci_archive(&[("t:1", &image)])).await?;
    let image = fixture.store.find_local(&reference("t:1")).await?.unwrap();
    Ok(image.layers)
}

async fn unpack_error(layer: TarBuilder) -> ImageError {
    let fixture = TestStore::new();
    let error = unpack_layers(&fixture, vec![layer.bytes()]).await.unwrap_err();
    fixture.assert_untouched();
    error
}

#[tokio::test]
async fn file_attributes_are_preserved() {
    let capability =
        b"\x01\x00\x00\x02\x0a\x04\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00";
    let layer = TarBuilder::new()
        .dir("./", 0o750)
        .dir("bin/", 0o711)
        .raw_entry(EntryType::Regular, "bin/su", "", 0o4755, b"su")
        .hard_link("bin/again", "bin/su")
        .symlink("bin/far", "/etc/passwd")
        .raw_entry(EntryType::Fifo, "pipe", "", 0o620, b"")
        .pax(&[
            ("SCHILY.xattr.security.capability", capability),
            ("SCHILY.xattr.user.note", b"two\nlines"),
            ("SCHILY.xattr.trusted.overlay.redirect", b"/etc"),
        ])
        .file("bin/ping", b"ping");
    let fixture = TestStore::new();
    let dirs = unpack_layers(&fixture, vec![layer.bytes()]).await.unwrap();
    let root = &dirs[0];
    let su = fs::metadata(root.join("bin/su")).unwrap();
    assert_eq!((su.uid(), su.gid()), (1000, 1001));
    assert_eq!(su.permissions().mode() & 0o7777, 0o4755);
    assert_eq!(su.mtime(), 1_600_000_000);
    assert_eq!(su.ino(), fs::metadata(root.join("bin/again")).unwrap().ino());
    assert_eq!(fs::metadata(root).unwrap().permissions().mode() & 0o7777, 0o750);
    let bin = fs::metadata(root.join("bin")).unwrap();
    assert_eq!((bin.permissions().mode() & 0o7777, bin.mtime()), (0o711, 1_600_000_000));
    let symlink_meta = fs::symlink_metadata(root.join("bin/far")).unwrap();
    assert_eq!((symlink_meta.uid(), symlink_meta.is_symlink()), (1000, true));
    let pipe = fs::metadata(root.join("pipe")).unwrap();
    assert!(pipe.file_type().is_fifo());
    assert_eq!(pipe.permissions().mode() & 0o7777, 0o620);
    let ping = root.join("bin/ping");
    let get_xattr = |name: &str| xattr::get(&ping, name).unwrap();
    assert_eq!(get_xattr("security.capability").as_deref(), Some(&capability[..]));
    if let Some(note) = get_xattr("user.note") {
        assert_eq!(note, b"two\nlines"); // some file systems lack user xattrs
    }
    assert_eq!(get_xattr("trusted.overlay.redirect"), None);
}

/// The tar format pads each file to 512 bytes. The next entry must be found after a file of any size.
#[tokio::test]
async fn long_names_parse_after_any_file_size() {
    let long_name = |size: usize| format!("{}/{size}-Főtanúsítvány.crt", "d".repeat(120));
    let (mut pax, mut gnu) = (TarBuilder::new(), TarBuilder::new());
    for size in 0..=512 {
        let (preceding_file, name) = (vec![b'b'; size], long_name(size));
        pax = pax
            .file("before", &preceding_file)
            .pax(&[("path", name.as_bytes())])
            .file("short", b"pax");
        gnu = gnu.file("before", &preceding_file).gnu_long_file(&name, b"gnu");
    }
    let fixture = TestStore::new();
    let dirs = unpack_layers(&fixture, vec![pax.bytes(), gnu.bytes()]).await.unwrap();
    for (dir, content) in dirs.iter().zip(["pax", "gnu"]) {
        for size in 0..=512 {
            let found = fs::read(dir.join(long_name(size))).unwrap();
            assert_eq!(found, content.as_bytes(), "after {size} bytes");
        }
    }
}

#[tokio::test]
async fn whiteouts_are_converted_to_overlayfs_format() {
    let lower = TarBuilder::new().dir("d/", 0o755).file("d/old", b"").file("gone", b"");
    let upper = TarBuilder::new()
        .file(".wh.gone", b"")
        .dir("d/", 0o755)
        .file("d/.wh..wh..opq", b"")
        .file("d/new", b"")
        // A path that is deleted and recreated as a directory hides the lower layer's content.
        .file(".wh.e", b"")
        .file("e/inside", b"")
        .file(".wh..wh.plnk", b"")
        // A whiteout hides only lower layers, not the files of its own layer.
        .file("kept", b"k")
        .file(".wh.kept", b"");
    let fixture = TestStore::new();
    let dirs = unpack_layers(&fixture, vec![lower.bytes(), upper.bytes()]).await.unwrap();
    let gone = fs::symlink_metadata(dirs[1].join("gone")).unwrap();
    assert!(gone.file_type().is_char_device());
    assert_eq!(gone.rdev(), 0);
    let opaque = |path: &str| xattr::get(dirs[1].join(path), "trusted.overlay.opaque").unwrap();
    assert_eq!(opaque("d").as_deref(), Some(&b"y"[..]));
    assert_eq!(opaque("e").as_deref(), Some(&b"y"[..]));
    assert!(dirs[1].join("d/new").exists());
    assert_eq!(fs::read(dirs[1].join("kept")).unwrap(), b"k");
    assert!(!dirs[1].join(".wh..wh.plnk").exists());
}

#[tokio::test]
async fn implicit_directory_inherits_lower_layer_attributes() {
    let lower = TarBuilder::new().dir("tmp/", 0o1777);
    let upper = TarBuilder::new().file("tmp/x", b"").file("own/y", b"");
    let fixture = TestStore::new();
    let dirs = unpack_layers(&fixture, vec![lower.bytes(), upper.bytes()]).await.unwrap();
    let tmp = fs::metadata(dirs[1].join("tmp")).unwrap();
    assert_eq!(tmp.permissions().mode() & 0o7777, 0o1777);
    assert_eq!(tmp.uid(), 1000);
    let own = fs::metadata(dirs[1].join("own")).unwrap();
    assert_eq!(own.permissions().mode() & 0o7777, 0o755);
}

#[tokio::test]
async fn later_entries_replace_earlier_ones() {
    let layer = TarBuilder::new()
        .file("a", b"1")
        .file("a", b"22")
        .dir("b/", 0o755)
        .file("b/c", b"")
        .file("b", b"now a file")
        .symlink("l", "a")
        .file("l", b"not through the link");
    let fixture = TestStore::new();
    let dirs = unpack_layers(&fixture, vec![layer.bytes()]).await.unwrap();
    assert_eq!(fs::read(dirs[0].join("a")).unwrap(), b"22");
    assert_eq!(fs::read(dirs[0].join("b")).unwrap(), b"now a file");
    assert_eq!(fs::read(dirs[0].join("l")).unwrap(), b"not through the link");
}

#[tokio::test]
async fn links_cannot_escape_the_layer() {
    // As in a container, an absolute symlink points to the image's own /etc.
    let layer = TarBuilder::new()
        .dir("etc/", 0o755)
        .symlink("abs", "/etc")
        .symlink("up", "../../../../etc")
        .file("abs/one", b"1")
        .file("up/two", b"2");
    let fixture = TestStore::new();
    let dirs = unpack_layers(&fixture, vec![layer.bytes()]).await.unwrap();
    assert_eq!(fs::read(dirs[0].join("etc/one")).unwrap(), b"1");
    assert_eq!(fs::read(dirs[0].join("etc/two")).unwrap(), b"2");

    // If a symlink points to a directory that the layer lacks, that directory is created inside the layer, never on the
    // host.
    let outside = tempfile::tempdir().unwrap();
    let target = outside.path().to_str().unwrap();
    for target in [target.to_owned(), format!("../../../../../../../..{target}")] {
        let layer = TarBuilder::new().symlink("far", &target).file("far/deep/x", b"x");
        let fixture = TestStore::new();
        let dirs = unpack_layers(&fixture, vec![layer.bytes()]).await.unwrap();
        let inside = dirs[0].join(outside.path().strip_prefix("/").unwrap());
        assert_eq!(fs::read(inside.join("deep/x")).unwrap(), b"x");
    }
    let secret = outside.path().join("secret");
    fs::write(&secret, b"s").unwrap();
    let error = unpack_error(TarBuilder::new().hard_link("copy", secret.to_str().unwrap())).await;
    assert!(matches!(error, ImageError::MalformedArchive { .. }), "{error}");
    assert_eq!(crate::fixture::file_names(outside.path()), ["secret"]);
}

#[tokio::test]
async fn unsafe_and_malformed_entries_are_rejected() {
    for path in ["../x", "a/../../x", ".wh...", "a/.wh.."] {
        let error = unpack_error(TarBuilder::new().file(path, b"")).await;
        assert!(
            matches!(error, ImageError::UnsafePath { ref entry, .. } if entry == path),
            "{error}"
        );
    }
    for layer in [
        TarBuilder::new().hard_link("a", "missing"),
        TarBuilder::new().dir("d/", 0o755).hard_link("a", "d"),
        TarBuilder::new().symlink("a", ""),
        TarBuilder::new().file("a", b"").file("a/b", b""),
        TarBuilder::new().raw_entry(EntryType::new(b'%'), "odd", "", 0o600, b""),
    ] {
        let error = unpack_error(layer).await;
        assert!(matches!(error, ImageError::MalformedArchive { .. }), "{error}");
        assert!(error.is_permanent());
    }
    let error =
        unpack_error(TarBuilder::new().symlink("a", "b").symlink("b", "a").file("a/x", b"")).await;
    assert!(matches!(error, ImageError::UnsafePath { .. }), "{error}");
}

#[tokio::test]
async fn device_nodes_are_skipped() {
    let device = |tar: TarBuilder, path: &str| tar.raw_entry(EntryType::Char, path, "", 0o666, b"");
    let layer = device(device(TarBuilder::new().dir("dev/", 0o755), "dev/null"), "jail/dev/null");
    let fixture = TestStore::new();
    let dirs = unpack_layers(&fixture, vec![layer.file("after", b"").bytes()]).await.unwrap();
    assert!(dirs[0].join("dev").is_dir() && dirs[0].join("after").exists());
    assert!(!dirs[0].join("dev/null").exists() && !dirs[0].join("jail/dev/null").exists());
}

#[tokio::test]
async fn layer_limits_are_enforced() {
    let limits = ImageLimits {
        max_layer_entries: 3,
        max_layer_bytes: 1 << 20,
        max_compression_ratio: 10,
        ratio_exempt_bytes: 64 << 10,
        max_header_bytes: 16 << 10,
        max_path_bytes: 600,
        ..ImageLimits::default()
    };
    let too_many_entries = (0..4).fold(TarBuilder::new(), |tar, i| tar.file(&format!("f{i}"), b""));
    let too_large = TarBuilder::new().file("big", &vec![7; 2 << 20]);
    let long_value = "x".repeat(32 << 10);
    let huge_header = TarBuilder::new().pax(&[("comment", long_value.as_bytes())]).file("a", b"");
    let gzip_bomb = TarBuilder::new().file("sevens", &vec![7; 1023 << 10]);
    // A single tiny entry implies a directory for each parent component of its path.
    let deep_path = TarBuilder::new().file("a/b/c/f", b"");
    let component = "w".repeat(250);
    let long_path = TarBuilder::new().gnu_long_file(&format!("{component}/{component}/f"), b"");
    for (layer, compress) in [
        (too_many_entries, <[u8]>::to_vec as fn(&[u8]) -> Vec<u8>),
        (too_large, <[u8]>::to_vec),
        (huge_header, <[u8]>::to_vec),
        (gzip_bomb, gzip),
        (deep_path, <[u8]>::to_vec),
        (long_path, <[u8]>::to_vec),
    ] {
        let image = TestImage::build(vec![layer.bytes()], compress, &Platform::host());
        let fixture = TestStore::with_limits(limits);
        let error = fixture.import(oci_archive(&[("t:1", &image)])).await.unwrap_err();
        assert!(matches!(error, ImageError::TooLarge { .. }), "{error}");
        fixture.assert_untouched();
    }
}

/// `useradd` with a large uid leaves gigabytes of zeros in `lastlog`.
#[tokio::test]
async fn runs_of_zeros_become_holes() {
    let limits = ImageLimits {
        max_compression_ratio: 10,
        ratio_exempt_bytes: 64 << 10,
        ..ImageLimits::default()
    };
    let content = [&vec![0; 40 << 20][..], b"end"].concat();
    let layer = TarBuilder::new().file("lastlog", &content).file("after", b"").bytes();
    let image = TestImage::build(vec![layer], gzip, &Platform::host());
    let fixture = TestStore::with_limits(limits);
    fixture.import(oci_archive(&[("t:1", &image)])).await.unwrap();
    let image = fixture.store.find_local(&reference("t:1")).await.unwrap().unwrap();
    let path = image.layers[0].join("lastlog");
    assert_eq!(fs::read(&path).unwrap(), content);
    assert!(fs::metadata(&path).unwrap().blocks() * 512 < 2 << 20);
}

#[tokio::test]
async fn layer_with_wrong_diff_id_is_rejected() {
    let mut image = TestImage::new(vec![TarBuilder::new().file("a", b"1").bytes()]);
    let other = TestImage::new(vec![TarBuilder::new().file("a", b"2").bytes()]);
    let config = serde_json::from_slice(&other.config).unwrap();
    image = TestImage::with_config(config, image.layers, &Platform::host());
    let fixture = TestStore::new();
    let error = fixture.import(oci_archive(&[("t:1", &image)])).await.unwrap_err();
    assert!(matches!(error, ImageError::DigestMismatch { .. }), "{error}");
    fixture.assert_untouched();
}

#[tokio::test]
async fn overlay_mount_shows_the_merged_layers() {
    let lower = TarBuilder::new()
        .dir("d/", 0o755)
        .file("d/old", b"")
        .file("gone", b"")
        .file("both", b"lower");
    let upper = TarBuilder::new()
        .file(".wh.gone", b"")
        .file("d/.wh..wh..opq", b"")
        .file("d/new", b"")
        .file("both", b"upper");
    let fixture = TestStore::new();
    let dirs = unpack_layers(&fixture, vec![lower.bytes(), upper.bytes()]).await.unwrap();
    // Use a separate mount namespace, so that the mount disappears when the command exits.
    let script = format!(
        "mount -t overlay test -o ro,lowerdir={}:{} /mnt && cd /mnt && find . | sort && cat both",
        dirs[1].display(),
        dirs[0].display()
    );
    let output = std::process::Command::new("unshare")
        .args(["--mount", "--propagation", "private", "sh", "-c", &script])
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert_eq!(stdout, ".\n./both\n./d\n./d/new\nupper", "{output:?}");
}
