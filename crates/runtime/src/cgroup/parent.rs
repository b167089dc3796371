//! The parent cgroup of all containers, whose memory limit keeps them from exhausting the host.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::{
    Cgroup, CgroupHierarchies, missing_controller, read_keyed_value, read_number, write_file,
};

/// Handle to the parent cgroup. All methods block.
#[derive(Clone, Debug)]
pub struct ParentCgroup(Cgroup);

/// The files and values of the memory controller, which differ between cgroup v1 and v2.
struct MemoryFiles {
    dir: PathBuf,
    limit_file: &'static str,
    unlimited: &'static str,
    /// The keys of `memory.stat` for memory that the kernel cannot drop without swap.
    unreclaimable_keys: [&'static str; 2],
}

impl ParentCgroup {
    pub fn new(path: &Path) -> io::Result<Self> {
        Ok(Self(CgroupHierarchies::detect()?.cgroup(path)))
    }

    /// Sets or removes the limit. Swap is not limited.
    pub fn set_memory_limit(&self, bytes: Option<u64>) -> io::Result<()> {
        let files = self.memory_files()?;
        let value = bytes.map_or(files.unlimited.to_owned(), |bytes| bytes.to_string());
        write_file(&files.dir.join(files.limit_file), &value)
    }

    /// Sets the limit, unless a lower one is set or the kernel would have to kill a running container for it.
    pub fn lower_memory_limit(&self, bytes: u64) -> io::Result<()> {
        let files = self.memory_files()?;
        let stat = files.dir.join("memory.stat");
        let in_use: u64 =
            files.unreclaimable_keys.iter().filter_map(|key| read_keyed_value(&stat, key)).sum();
        let is_lower =
            read_number(&files.dir.join(files.limit_file)).is_some_and(|limit| limit <= bytes);
        if is_lower || in_use > bytes / 10 * 9 {
            Ok(())
        } else {
            self.set_memory_limit(Some(bytes))
        }
    }

    fn memory_files(&self) -> io::Result<MemoryFiles> {
        let files = match (self.0.v1_dir("memory"), self.0.v2_dir()) {
            (Some(dir), _) => MemoryFiles {
                dir,
                limit_file: "memory.limit_in_bytes",
                unlimited: "-1",
                unreclaimable_keys: ["total_rss", "total_shmem"],
            },
            (None, Some(dir)) => MemoryFiles {
                dir,
                limit_file: "memory.max",
                unlimited: "max",
                unreclaimable_keys: ["anon", "shmem"],
            },
            (None, None) => return Err(missing_controller("memory")),
        };
        fs::create_dir_all(&files.dir)?;
        if self.0.hierarchies.is_unified() {
            self.0.delegate_controllers();
        }
        Ok(files)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_limit_neither_raises_a_limit_nor_kills_a_container() {
        let mount = tempfile::tempdir().unwrap();
        let unified =
            CgroupHierarchies { v2: Some(mount.path().to_owned()), ..CgroupHierarchies::default() };
        let (cgroup, dir) = (ParentCgroup(unified.cgroup("/all")), mount.path().join("all"));
        fs::create_dir(&dir).unwrap();
        for (before, anon, after) in
            [("max", 10, "800"), ("900", 10, "800"), ("500", 10, "500"), ("max", 790, "max")]
        {
            fs::write(dir.join("memory.max"), before).unwrap();
            fs::write(dir.join("memory.stat"), format!("anon {anon}\nfile 700\nshmem 0\n"))
                .unwrap();
            cgroup.lower_memory_limit(800).unwrap();
            assert_eq!(
                fs::read_to_string(dir.join("memory.max")).unwrap(),
                after,
                "{before}, {anon}"
            );
        }
    }
}
