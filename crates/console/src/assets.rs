//! The style sheets, scripts and font, which are compiled into the program.

use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::{IntoResponse as _, Response};

const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Each entry is a name, a content type and the content.
const ASSETS: &[(&str, &str, &[u8])] = &[
    ("console.css", CSS, include_bytes!("../assets/console.css")),
    ("console.js", SCRIPT, include_bytes!("../assets/console.js")),
    ("shell.js", SCRIPT, include_bytes!("../assets/shell.js")),
    ("icon.svg", "image/svg+xml", include_bytes!("../assets/icon.svg")),
    ("idiomorph.js", SCRIPT, include_bytes!("../../../vendor/web/idiomorph/idiomorph.min.js")),
    ("xterm.js", SCRIPT, include_bytes!("../../../vendor/web/xterm/xterm.mjs")),
    ("xterm.css", CSS, include_bytes!("../../../vendor/web/xterm/xterm.css")),
    ("addon-fit.js", SCRIPT, include_bytes!("../../../vendor/web/xterm-addon-fit/addon-fit.mjs")),
    (
        "inter.woff2",
        "font/woff2",
        include_bytes!("../../../vendor/web/inter/inter-latin-wght-normal.woff2"),
    ),
];

/// Returns the asset's path. It contains our version, so that browsers do not use a cached file after an upgrade.
pub fn url(name: &str) -> String {
    format!("/assets/{}/{name}", env!("CARGO_PKG_VERSION"))
}

pub fn response(name: &str) -> Option<Response> {
    let &(_, content_type, content) = ASSETS.iter().find(|asset| asset.0 == name)?;
    Some(([(CONTENT_TYPE, content_type), (CACHE_CONTROL, "max-age=3600")], content).into_response())
}
