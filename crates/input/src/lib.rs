//! Helpers for text that users write or read: image names, text files, durations, and quoting in messages.
//!
//! This crate holds the formats that several of our crates must handle in the same way. It does not access files or
//! clocks, and depends on none of our other crates.

pub mod duration;
pub mod image_name;
pub mod quote;
pub mod text;
