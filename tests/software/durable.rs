//! Data that outlives its disk: PostgreSQL, MariaDB, Redis and SQLite are written to without a pause while machines
//! fail and operators work. Afterwards every row that they acknowledged is looked for.
//!
//! A lab's nodes share a kernel, so a node that loses power loses its processes and mounts, but no written page.

mod backup_sets;
mod backups;
mod bucket;
mod changes;
mod conversions;
mod site;
mod takeovers;
