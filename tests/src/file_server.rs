//! A web server on the loopback address that serves the files of a release.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::Path;

/// Writes `SHA256SUMS` for the files in `dir`, serves them until the test ends, and returns their base URL.
pub fn serve_release(dir: &Path) -> String {
    let checksum_line = |entry: std::io::Result<fs::DirEntry>| {
        let entry = entry.expect("a file");
        let digest = crate::image::digest(&fs::read(entry.path()).expect("its content"));
        format!("{}  {}\n", digest.trim_start_matches("sha256:"), entry.file_name().display())
    };
    let checksums: String = fs::read_dir(dir).expect("a directory").map(checksum_line).collect();
    fs::write(dir.join("SHA256SUMS"), checksums).expect("a file");
    let (listener, dir) = (TcpListener::bind("127.0.0.1:0").expect("a port"), dir.to_owned());
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let head: Vec<String> = BufReader::new(&stream)
                .lines()
                .map_while(Result::ok)
                .take_while(|line| !line.is_empty())
                .collect();
            let name = head
                .first()
                .and_then(|line| line.split(' ').nth(1))
                .unwrap_or_default()
                .trim_start_matches('/');
            let (status, body) = fs::read(dir.join(name))
                .map_or(("404 Not Found", Vec::new()), |body| ("200 OK", body));
            let head = format!("HTTP/1.0 {status}\r\nContent-Length: {}\r\n\r\n", body.len());
            let _ = stream.write_all(&[head.as_bytes(), &body].concat());
        }
    });
    url
}
