//! Generated protobuf types and gRPC stubs, and the descriptor set. The only code that is not generated sets the
//! codec's buffer sizes and looks up the field option `since`, which names the release that introduced a field.
#![allow(clippy::all, clippy::too_many_lines, clippy::unwrap_used)] // The code is generated.

mod codec;
mod versions;

pub use codec::{SmallCodec, buffer_settings};
pub use versions::{VersionRequirement, min_version};

/// The encoded `FileDescriptorSet` of all packages in this crate.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

macro_rules! package {
    ($name:ident) => {
        pub mod $name {
            pub mod v1 {
                include!(concat!(env!("OUT_DIR"), "/cluster.", stringify!($name), ".v1.rs"));
            }
        }
    };
}

package!(types);
package!(control);
package!(dispatcher);
package!(ca);
package!(peer);
package!(raft);
