//! Tasks as containers: lists, logs, exec and events.
