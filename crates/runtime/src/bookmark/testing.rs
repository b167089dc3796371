//! Test helper that writes a log through the shim's own code, without a container.

use std::io::Write as _;
use std::path::Path;

use crate::shim::files::ContainerDir;
use crate::shim::output::OutputCollector;
use crate::spec::LogRotation;

pub struct TestLog {
    output: OutputCollector,
    pipes: [std::fs::File; 2],
}

impl TestLog {
    /// Opens the log in `dir`, and appends to it if it exists.
    pub fn open(dir: &Path, rotation: LogRotation) -> Self {
        std::fs::create_dir_all(dir).expect("create the log directory");
        let output =
            OutputCollector::open(&ContainerDir::new(dir), rotation).expect("open the log");
        Self { pipes: output.open_writers().expect("open the pipes"), output }
    }

    pub fn write_stdout(&mut self, bytes: impl AsRef<[u8]>) {
        self.write(0, bytes.as_ref());
    }

    pub fn write_stderr(&mut self, bytes: impl AsRef<[u8]>) {
        self.write(1, bytes.as_ref());
    }

    fn write(&mut self, pipe_index: usize, bytes: &[u8]) {
        // 4096 bytes is the minimum capacity of a pipe, so the write cannot block.
        for chunk in bytes.chunks(4096) {
            self.pipes[pipe_index].write_all(chunk).expect("writing to the pipe");
            self.output.copy_chunk(pipe_index).expect("reading from the pipe");
        }
    }
}
