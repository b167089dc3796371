//! The state that all connections of a process share.

use crate::containers::meters::Meters;
use crate::exec::records::Execs;
use crate::images::configs::ImageConfigs;
use crate::lists::Lists;
use crate::mirror::Mirror;

pub struct Shared {
    pub mirror: Mirror,
    pub lists: Lists,
    pub image_configs: ImageConfigs,
    pub execs: Execs,
    pub meters: Meters,
}
