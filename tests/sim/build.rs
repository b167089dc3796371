//! Exports the simulation's `getrandom`, so that code that looks up the symbol at run time finds it.

fn main() {
    println!("cargo:rustc-link-arg=-Wl,--export-dynamic-symbol=getrandom");
    println!("cargo:rerun-if-changed=build.rs");
}
