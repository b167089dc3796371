//! Sockets in tasks.
