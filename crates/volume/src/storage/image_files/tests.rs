//! With real file systems, loop devices and mounts, so as root.

use std::fs::OpenOptions;
use std::io::Read as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::process::{Child, Command, Stdio};

use nix::mount::{MntFlags, umount2};

use super::fixture::{BTRFS, Bench};
use super::*;

const MIB: u64 = 1 << 20;

impl Bench {
    /// As ext4, if it has to be made.
    fn open(&self, claim: &Claim, size_bytes: u64) -> io::Result<PathBuf> {
        open(&self.file_systems, claim, Form { size_bytes, btrfs: false })
    }
}

/// As the containers of a node do, it keeps what is mounted when it starts.
fn container() -> Child {
    let mut own = Command::new("unshare");
    own.args(["--mount", "--propagation", "private", "sh", "-c", "echo ready; exec sleep 60"]);
    let mut child = own.stdout(Stdio::piped()).spawn().expect("unshare starts");
    let mut said = [0; 6];
    child.stdout.as_mut().expect("piped").read_exact(&mut said).expect("it has its mounts");
    child
}

fn is_sound(image: &Path) -> bool {
    let checked = Command::new("e2fsck").args(["-f", "-n"]).arg(image).output().expect("e2fsck");
    checked.status.success()
}

#[test]
fn a_volume_gets_more_room_only_while_that_harms_nobody() {
    let bench = Bench::new();
    let (old, new) = (bench.claim(1), bench.claim(2));
    let data = bench.open(&old, 24 * MIB).expect("made");
    fs::create_dir_all(&data).expect("made");
    fs::write(data.join("rows"), vec![7; 3 << 20]).expect("written");
    let mut holder = container();
    // `volume update --size`, while it is in use; then `service restart`, which makes the next container meanwhile.
    keep(&*bench.file_systems, &bench.claim(0), 64 * MIB).expect("looked after");
    bench.open(&new, 64 * MIB).expect("opened");
    let kernel_grows_it = !bench.file_systems.waits_for_room(old.copy());
    let measure = || measure(new.copy(), 64 * MIB).expect("measured").expect("mounted");
    assert_eq!(measure().lacks.is_none(), kernel_grows_it);
    fs::write(data.join("more"), vec![8; 3 << 20]).expect("written");
    // Nobody knows of that container, and still nothing happens to it.
    drop(old);
    bench.open(&new, 64 * MIB).expect("opened");
    assert_eq!(bench.file_systems.waits_for_room(new.copy()), !kernel_grows_it);
    holder.kill().and_then(|()| holder.wait()).expect("it ends");
    let data = bench.open(&new, 64 * MIB).expect("opened");
    assert_eq!(measure().lacks, None);
    assert_eq!(measure().size_bytes, 64 * MIB);
    assert_eq!(fs::read(data.join("rows")).expect("there"), vec![7; 3 << 20]);
    assert_eq!(fs::read(data.join("more")).expect("there"), vec![8; 3 << 20]);
    // The machine is switched off, and on again.
    umount2(new.copy(), MntFlags::empty()).expect("free");
    assert!(is_sound(&bench.image()));
    assert!(bench.open(&new, 64 * MIB).expect("opened").join("rows").exists());
}

/// `mke2fs` and a weekly `fstrim` give back what is not used, and others would take it.
#[test]
fn a_volume_keeps_its_room_on_the_disk() {
    let bench = Bench::new();
    let claim = bench.claim(1);
    let owned = || bench.image().metadata().expect("there").blocks() * BLOCK;
    bench.open(&claim, 64 * MIB).expect("made");
    assert!(owned() >= 64 * MIB, "{}", owned());
    run("fstrim", &[claim.copy().as_ref()]).expect("trimmed");
    assert!(owned() < 32 * MIB, "{}", owned());
    keep(&*bench.file_systems, &claim, 64 * MIB).expect("looked after");
    assert!(owned() >= 64 * MIB, "{}", owned());
}

/// A power cut while `resize2fs` worked, or worse.
#[test]
fn a_file_system_is_mended_or_left_to_people_before_it_is_mounted() {
    let bench = Bench::new();
    let claim = bench.claim(1);
    bench.open(&claim, 24 * MIB).expect("made");
    let spoil = |how: &str| {
        umount2(claim.copy(), MntFlags::empty()).expect("free");
        // A mount namespace that a parallel test has just created may still hold the device, which skips the check.
        let device = super::device::Device::attach(&bench.image()).expect("attached");
        assert!((0..60).any(|_| device.gets_free().expect("checked")), "the device stays in use");
        drop(device);
        for line in [how, "ssv state 2"] {
            run("debugfs", &["-w".as_ref(), "-R".as_ref(), line.as_ref(), bench.image().as_ref()])
                .expect("spoiled");
        }
    };
    spoil("ssv state 2");
    bench.open(&claim, 24 * MIB).expect("mended");
    assert!(is_mounted(claim.copy()).expect("looked at"));
    // It has no root any more.
    spoil("clri <2>");
    let error = bench.open(&claim, 24 * MIB).expect_err("it is for people").to_string();
    assert!(error.contains("run `e2fsck -f $(losetup ") && error.contains("1-1.img)`"), "{error}");
    // Somebody does.
    let how = ["--find", "--show", "--nooverlap"].map(std::ffi::OsStr::new);
    let device = run("losetup", &[&how[..], &[bench.image().as_ref()]].concat()).expect("shown");
    let mut alone = OpenOptions::new();
    let _at_work = alone.write(true).custom_flags(libc::O_EXCL).open(device.trim()).expect("free");
    let error = bench.open(&claim, 24 * MIB).expect_err("it is not touched meanwhile").to_string();
    assert!(error.starts_with("mount: /") && error.contains("busy"), "{error}");
}

#[test]
fn btrfs_is_known_by_its_image_and_grows_in_use() {
    let bench = Bench::new();
    let claim = bench.claim(1);
    let data = open(&bench.file_systems, &claim, Form { size_bytes: 24 * MIB, ..BTRFS });
    let data = data.expect("made");
    assert!(!data.exists(), "its first task fills it");
    make_empty(&data).expect("made");
    assert_eq!(data.metadata().expect("there").ino(), 256, "the root of a subvolume");
    fs::write(data.join("rows"), vec![7; 3 << 20]).expect("written");
    let measure = |size| measure(claim.copy(), size).expect("measured").expect("mounted");
    assert_eq!((measure(24 * MIB).size_bytes, measure(24 * MIB).lacks), (128 * MIB, None));
    let mut holder = container();
    keep(&*bench.file_systems, &bench.claim(0), 160 * MIB).expect("looked after");
    holder.kill().and_then(|()| holder.wait()).expect("it ends");
    assert_eq!((measure(160 * MIB).size_bytes, measure(160 * MIB).lacks), (256 * MIB, None));
    assert!(bench.image().metadata().expect("there").blocks() * BLOCK >= 256 * MIB);
    bench.file_systems.unmount(claim.copy()).expect("free");
    let data = bench.open(&claim, 160 * MIB).expect("opened as what it is");
    assert_eq!(fs::read(data.join("rows")).expect("there"), vec![7; 3 << 20]);
}

#[test]
fn ext4_stays_ext4_whatever_is_asked_for_or_written_in_it() {
    let bench = Bench::new();
    let claim = bench.claim(1);
    bench.open(&claim, 24 * MIB).expect("made");
    assert_eq!(bench.file_systems.mount(&claim, BTRFS).expect("mounted"), Kind::Ext4);
    bench.file_systems.unmount(claim.copy()).expect("free");
    let image = OpenOptions::new().write(true).open(bench.image()).expect("there");
    image.write_all_at(b"_BHRfS_M", 65_600).expect("written");
    assert_eq!(bench.file_systems.kind(claim.copy()).expect("read"), Some(Kind::Ext4));
}

#[test]
fn damaged_btrfs_is_left_to_people() {
    let bench = Bench::new();
    bench.btrfs(1);
    bench.file_systems.unmount(&bench.copy(1)).expect("free");
    let image = OpenOptions::new().write(true).open(bench.image()).expect("there");
    image.write_all_at(&vec![0; 16 << 20], MIB).expect("spoiled");
    let error = open(&bench.file_systems, &bench.claim(1), BTRFS).expect_err("it is").to_string();
    assert!(error.contains("damaged: run `btrfs check $(losetup "), "{error}");
}

#[test]
fn btrfs_image_is_created_only_after_the_hook_succeeds() {
    let mut bench = Bench::new();
    let data = crate::node::testing::dirs(bench.folder.path());
    bench.file_systems = Arc::new(ImageFiles::new(data, || Err(io::Error::other("refused"))));
    bench.open(&bench.claim(1), 24 * MIB).expect("ext4 does not run the hook");
    let claim = bench.claims.claim(bench.copy(2), 1);
    let error = open(&bench.file_systems, &claim, BTRFS).expect_err("the hook fails");
    assert_eq!(error.to_string(), "refused");
    assert!(!image(claim.copy()).exists());
}

#[test]
fn loop_devices_use_direct_io_where_the_disk_allows_it_and_keep_their_sector_size() {
    let words = |program: &str, words: &[&str], path: &Path| {
        let args: Vec<_> = words.iter().map(AsRef::as_ref).chain([path.as_os_str()]).collect();
        run(program, &args).expect("it succeeds").split_whitespace().collect::<Vec<_>>().join(" ")
    };
    for (sector_size, expected) in [("512", "1 512"), ("4096", "0 512")] {
        // The disk is a loop device too, so that the test can choose its sector size.
        let directory = tempfile::tempdir().expect("a directory");
        let (disk, mounted) = (directory.path().join("disk"), directory.path().join("mounted"));
        File::create(&disk).and_then(|file| file.set_len(32 * MIB)).expect("created");
        fs::create_dir(&mounted).expect("created");
        words("mkfs.ext4", &["-q", "-b4096"], &disk);
        let disk = device::Device::attach(&disk).expect("attached");
        words("losetup", &["--sector-size", sector_size], disk.path());
        disk.mount(&mounted, "ext4", "nodiscard").expect("mounted");
        let image = mounted.join("image");
        let device = File::create(&image).and_then(|file| file.set_len(MIB));
        let device = device.and_then(|()| device::Device::attach(&image));
        let shown = device.map(|it| words("losetup", &["-n", "-O", "DIO,LOG-SEC"], it.path()));
        umount2(&mounted, MntFlags::MNT_DETACH).expect("unmounted");
        assert_eq!(shown.expect("attached"), expected, "sectors of {sector_size} bytes");
    }
}
