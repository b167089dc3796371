//! What people write: names of images, text files as editors save them, and how messages quote them.
//!
//! Lives here: what several of our crates must read in the same way. Never here: files, clocks,
//! or anything that knows our other crates.

pub mod duration;
pub mod image_name;
pub mod quote;
pub mod text;
