//! Unpacks the same layer from every tar format and checks the result for each path.

use std::fs;
use std::os::unix::fs::{FileExt as _, MetadataExt};
use std::path::Path;

use cluster_image::{Digest, Platform};
use tar::{Builder, EntryType, Header};

use crate::fixture::{COMPRESSORS, TarBuilder, TestImage, TestStore, oci_archive, reference};

const MTIME: u64 = 1_500_000_000;
/// An ID above 2,097,151, the largest value that fits in an octal header field.
const LARGE_ID: u64 = 3_000_000;

fn short_hash(content: &[u8]) -> String {
    Digest::sha256(content).hex()[..8].to_owned()
}

/// Lists all files below `root` with their type, mode, owner, mtime, and content or link target.
fn list_tree(root: &Path) -> Vec<String> {
    let mut lines = Vec::new();
    let mut dirs = vec![root.to_path_buf()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).unwrap() {
            let path = entry.unwrap().path();
            let metadata = fs::symlink_metadata(&path).unwrap();
            let detail = if metadata.is_dir() {
                dirs.push(path.clone());
                "dir".to_owned()
            } else if metadata.is_symlink() {
                format!("-> {}", fs::read_link(&path).unwrap().display())
            } else {
                let content = fs::read(&path).unwrap();
                format!("{} bytes {}", content.len(), short_hash(&content))
            };
            lines.push(format!(
                "{} {:o} {}:{} {} x{} {detail}",
                path.strip_prefix(root).unwrap().display(),
                metadata.mode(),
                metadata.uid(),
                metadata.gid(),
                metadata.mtime(),
                if metadata.is_dir() { 0 } else { metadata.nlink() },
            ));
        }
    }
    lines.sort();
    lines
}

async fn unpack_and_list(layer: &[u8], compress: fn(&[u8]) -> Vec<u8>) -> Vec<String> {
    let image = TestImage::build(vec![layer.to_vec()], compress, &Platform::host());
    let fixture = TestStore::new();
    fixture.import(oci_archive(&[("t:1", &image)])).await.unwrap();
    let found = fixture.store.find_local(&reference("t:1")).await.unwrap().unwrap();
    list_tree(&found.layers[0])
}

struct SampleEntry {
    kind: EntryType,
    path: String,
    link: String,
    mode: u32,
    /// The owner's uid. The gid is one higher.
    id: u64,
    content: Vec<u8>,
}

fn sample_entries(id: u64) -> Vec<SampleEntry> {
    let deep = format!("d/{}", "l".repeat(60));
    let entry = |kind, path: &str, link: &str, mode, content: &[u8]| SampleEntry {
        kind,
        path: path.to_owned(),
        link: link.to_owned(),
        mode,
        id,
        content: content.to_vec(),
    };
    vec![
        entry(EntryType::Directory, "d/", "", 0o711, b""),
        entry(EntryType::Regular, "d/su", "", 0o4755, &[7; 700]),
        entry(EntryType::Directory, &format!("{deep}/"), "", 0o750, b""),
        entry(EntryType::Regular, &format!("{deep}/{}", "n".repeat(90)), "", 0o600, &[8; 10_000]),
        entry(EntryType::Regular, "empty", "", 0o644, b""),
        entry(EntryType::Symlink, "d/link", "../somewhere", 0o777, b""),
        entry(EntryType::Link, "d/again", "d/su", 0o4755, b""),
        entry(EntryType::Regular, "last", "", 0o644, b"end"),
    ]
}

fn fill_header(mut header: Header, sample: &SampleEntry) -> Header {
    header.set_entry_type(sample.kind);
    header.set_mode(sample.mode);
    header.set_uid(sample.id);
    header.set_gid(sample.id + 1);
    header.set_mtime(MTIME);
    header.set_size(sample.content.len() as u64);
    header
}

fn gnu_archive(id: u64) -> Vec<u8> {
    let mut tar = Builder::new(Vec::new());
    for sample in sample_entries(id) {
        let mut header = fill_header(Header::new_gnu(), &sample);
        match sample.link.as_str() {
            "" => tar.append_data(&mut header, &sample.path, &sample.content[..]),
            link => tar.append_link(&mut header, &sample.path, link),
        }
        .unwrap();
    }
    tar.into_inner().unwrap()
}

fn ustar_archive(id: u64) -> Vec<u8> {
    let mut tar = Builder::new(Vec::new());
    for sample in sample_entries(id) {
        let mut header = fill_header(Header::new_ustar(), &sample);
        header.set_path(&sample.path).unwrap();
        if !sample.link.is_empty() {
            header.set_link_name(&sample.link).unwrap();
        }
        header.set_cksum();
        tar.append(&header, &sample.content[..]).unwrap();
    }
    tar.into_inner().unwrap()
}

/// Builds a PAX archive whose records hold the real metadata, while the headers hold wrong values.
fn pax_archive(id: u64) -> Vec<u8> {
    let mut tar = Builder::new(Vec::new());
    tar.append_pax_extensions([("comment", &b"nothing"[..])]).unwrap();
    for sample in sample_entries(id) {
        let (uid, gid) = (sample.id.to_string(), (sample.id + 1).to_string());
        let (time, size) = (format!("{MTIME}.25"), sample.content.len().to_string());
        let mut records = vec![
            ("path", sample.path.as_str()),
            ("uid", &uid),
            ("gid", &gid),
            ("mtime", &time),
            ("size", &size),
        ];
        if !sample.link.is_empty() {
            records.push(("linkpath", &sample.link));
        }
        let records = records.iter().map(|(key, value)| (*key, value.as_bytes()));
        tar.append_pax_extensions(records).unwrap();
        let mut header = fill_header(Header::new_ustar(), &sample);
        header.set_path("lie").unwrap();
        header.set_uid(0);
        header.set_mtime(0);
        header.set_cksum();
        tar.append(&header, &sample.content[..]).unwrap();
    }
    tar.into_inner().unwrap()
}

#[tokio::test]
async fn every_tar_format_unpacks_to_the_same_files() {
    for id in [1000, LARGE_ID] {
        let mut expected: Vec<String> = {
            let (deep, name) = ("l".repeat(60), "n".repeat(90));
            let owner = format!("{id}:{}", id + 1);
            let (seven, eight) = (short_hash(&[7; 700]), short_hash(&[8; 10_000]));
            let (empty, end) = (short_hash(b""), short_hash(b"end"));
            vec![
                format!("d 40711 {owner} {MTIME} x0 dir"),
                format!("d/again 104755 {owner} {MTIME} x2 700 bytes {seven}"),
                format!("d/link 120777 {owner} {MTIME} x1 -> ../somewhere"),
                format!("d/su 104755 {owner} {MTIME} x2 700 bytes {seven}"),
                format!("d/{deep} 40750 {owner} {MTIME} x0 dir"),
                format!("d/{deep}/{name} 100600 {owner} {MTIME} x1 10000 bytes {eight}"),
                format!("empty 100644 {owner} {MTIME} x1 0 bytes {empty}"),
                format!("last 100644 {owner} {MTIME} x1 3 bytes {end}"),
            ]
        };
        expected.sort();
        let ustar = if id == LARGE_ID { None } else { Some(("ustar", ustar_archive(id))) };
        for (format, layer) in
            [("GNU", gnu_archive(id)), ("PAX", pax_archive(id))].into_iter().chain(ustar)
        {
            for (compression, compress) in COMPRESSORS {
                assert_eq!(
                    unpack_and_list(&layer, compress).await,
                    expected,
                    "{format}, {compression}"
                );
            }
        }
    }
}

/// Returns the content of a 1 MiB sparse file and its six data extents.
fn sparse_file() -> (Vec<u8>, Vec<(u64, Vec<u8>)>) {
    let extents: Vec<(u64, Vec<u8>)> =
        (0..6).map(|i| (u64::from(i) * 100_000, vec![i + 1; 600 + usize::from(i)])).collect();
    let mut content = vec![0; 1 << 20];
    for (offset, extent) in &extents {
        content[*offset as usize..][..extent.len()].copy_from_slice(extent);
    }
    (content, extents)
}

fn pax_sparse_archive(records: &[(&str, String)], inline_map: &[u8]) -> Vec<u8> {
    let data: Vec<u8> = sparse_file().1.into_iter().flat_map(|(_, extent)| extent).collect();
    let records: Vec<_> = records.iter().map(|(key, value)| (*key, value.as_bytes())).collect();
    TarBuilder::new()
        .pax(&records)
        .file("GNUSparseFile.1/db", &[inline_map, &data].concat())
        .bytes()
}

fn gnu_sparse_archive() -> Vec<u8> {
    let (content, extents) = sparse_file();
    let data: Vec<u8> = extents.iter().flat_map(|(_, extent)| extent.clone()).collect();
    let octal_field = |n: u64| format!("{n:011o}\0").into_bytes();
    let map: Vec<u8> = extents
        .iter()
        .flat_map(|(offset, extent)| {
            [octal_field(*offset), octal_field(extent.len() as u64)].concat()
        })
        .collect();
    let mut header = Header::new_gnu();
    header.set_entry_type(EntryType::GNUSparse);
    header.set_mode(0o644);
    header.set_size(data.len() as u64);
    header.set_path("db").unwrap();
    header.as_gnu_mut().unwrap().realsize.copy_from_slice(&octal_field(content.len() as u64));
    // Four extents fit in the header, and the rest follow in an extension block.
    let bytes = header.as_mut_bytes();
    bytes[386..482].copy_from_slice(&map[..96]);
    bytes[482] = 1;
    header.set_cksum();
    let mut extension = vec![0; 512];
    extension[..map.len() - 96].copy_from_slice(&map[96..]);
    let padding = vec![0; data.len().next_multiple_of(512) - data.len()];
    let after = TarBuilder::new().file("after", b"a").bytes();
    [header.as_bytes(), &extension[..], &data, &padding, &after].concat()
}

#[tokio::test]
async fn sparse_files_unpack_correctly_in_every_format() {
    let (content, extents) = sparse_file();
    let pairs: Vec<String> = extents
        .iter()
        .flat_map(|(offset, extent)| [offset.to_string(), extent.len().to_string()])
        .collect();
    let size = ("GNU.sparse.size", content.len().to_string());
    let name = ("GNU.sparse.name", "db".to_owned());
    let mut records_0_0 = vec![size.clone(), ("path", "db".to_owned())];
    for pair in pairs.chunks(2) {
        records_0_0.push(("GNU.sparse.offset", pair[0].clone()));
        records_0_0.push(("GNU.sparse.numbytes", pair[1].clone()));
    }
    let records_0_1 = [size, name.clone(), ("GNU.sparse.map", pairs.join(","))];
    let records_1_0 = [
        ("GNU.sparse.major", "1".to_owned()),
        ("GNU.sparse.minor", "0".to_owned()),
        ("GNU.sparse.realsize", content.len().to_string()),
        name,
    ];
    let mut map = format!("{}\n{}\n", extents.len(), pairs.join("\n")).into_bytes();
    map.resize(512, 0);
    for (format, layer) in [
        ("0.0", pax_sparse_archive(&records_0_0, b"")),
        ("0.1", pax_sparse_archive(&records_0_1, b"")),
        ("1.0", pax_sparse_archive(&records_1_0, &map)),
        ("GNU", gnu_sparse_archive()),
    ] {
        let image = TestImage::new(vec![layer]);
        let fixture = TestStore::new();
        fixture.import(oci_archive(&[("t:1", &image)])).await.expect(format);
        let found = fixture.store.find_local(&reference("t:1")).await.unwrap().unwrap();
        assert!(fs::read(found.layers[0].join("db")).unwrap() == content, "{format}");
        let file = fs::File::open(found.layers[0].join("db")).unwrap();
        let mut byte = [0];
        file.read_exact_at(&mut byte, 500_000).unwrap();
        assert_eq!(byte, [6], "{format}");
    }
}

#[tokio::test]
async fn trailing_slash_marks_directory_in_old_archives() {
    let mut header = Header::new_old();
    header.as_old_mut().name[..4].copy_from_slice(b"old/");
    header.as_old_mut().mode.copy_from_slice(b"000755 \0");
    header.set_cksum();
    let layer = [header.as_bytes(), &TarBuilder::new().file("old/x", b"").bytes()[..]].concat();
    let found = unpack_and_list(&layer, <[u8]>::to_vec).await;
    assert!(found[0].starts_with("old 40755 0:0 0 "), "{found:?}");
}
