//! Loads an image into a store, from an archive or a registry, and prints the peak memory usage:
//! `cargo run --release -p cluster-image --example load STORE ARCHIVE|IMAGE`.

use std::path::Path;

use cluster_image::{ImageStore, PullPolicy, RegistryOptions};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [store_dir, image] = arguments.as_slice() else {
        return Err("usage: load STORE ARCHIVE|IMAGE".into());
    };
    let store = ImageStore::open(Path::new(store_dir))?;
    if Path::new(image).exists() {
        store.import(Path::new(image)).await?;
    } else {
        let options = RegistryOptions::default();
        store.ensure_image(&image.parse()?, PullPolicy::Always, &options, None, None).await?;
    }
    let status = std::fs::read_to_string("/proc/self/status")?;
    let peak_memory =
        status.lines().find_map(|line| line.strip_prefix("VmHWM:")).ok_or("no VmHWM")?;
    println!("{}", peak_memory.trim());
    Ok(())
}
