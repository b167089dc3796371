//! Applications move in, and back.
