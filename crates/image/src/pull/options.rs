//! Pull policy and progress reporting.

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum PullPolicy {
    /// Pull only if the image is not on this node.
    #[default]
    Missing,
    /// Query the registry every time. Layers that are already present are not downloaded again.
    Always,
    /// Never pull; use only images that are on this node.
    Never,
}

/// Progress of a pull. Updates go through a watch channel, so receivers see only the latest one.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PullProgress {
    pub phase: PullPhase,
    /// The worker that the latest layer came from, or `None` for the registry.
    pub peer: Option<String>,
    pub layers_total: u32,
    /// Number of layers that are unpacked or were already present.
    pub layers_done: u32,
    pub bytes_total: u64,
    pub bytes_done: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum PullPhase {
    #[default]
    Resolving,
    Pulling,
    Done,
}
