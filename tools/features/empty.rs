//! Cargo requires a target in every package. The manifest explains the purpose of this one.
