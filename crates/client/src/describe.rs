//! Descriptions of changes and of their effects, which both the commands and the console show.

pub mod diff;
pub mod empty_volumes;
pub mod protection;
pub mod recovery;
pub mod settings;
pub mod stack;

/// Formats a byte count with a binary unit, rounded down to one decimal. Whole multiples of the unit are exact.
pub fn format_bytes(count: u64) -> String {
    let units = [("GiB", 30), ("MiB", 20), ("KiB", 10)];
    for (unit, shift) in units {
        let unit_size = 1u64 << shift;
        if count >= unit_size {
            let (whole, tenth) = (count / unit_size, count % unit_size * 10 / unit_size);
            return if tenth == 0 {
                format!("{whole}{unit}")
            } else {
                format!("{whole}.{tenth}{unit}")
            };
        }
    }
    format!("{count}B")
}

/// Shortens the name of a built image to `STACK/SERVICE:ID`.
pub fn short_image_name(image: &str) -> &str {
    let path = image
        .strip_prefix(cluster_input::image_name::BUILT_REGISTRY)
        .and_then(|path| path.strip_prefix('/'));
    path.and_then(|path| path.split('@').next()).unwrap_or(image)
}
