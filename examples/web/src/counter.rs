//! A persistent counter. Each number is synced to disk before it is returned to a client.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// Size of one record: 15 digits and a newline. The fixed size makes a partial record detectable.
const RECORD_BYTES: usize = 16;

pub struct PersistentCounter {
    file: File,
    last: u64,
}

impl PersistentCounter {
    /// Opens the file and resumes after its last complete record. Fails if a number is missing.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().create(true).read(true).append(true).open(path)?;
        let complete_records = file.metadata()?.len() / RECORD_BYTES as u64;
        file.set_len(complete_records * RECORD_BYTES as u64)?;
        let mut last = 0;
        for number in 0..complete_records {
            let mut record = [0; RECORD_BYTES];
            file.read_exact_at(&mut record, number * RECORD_BYTES as u64)?;
            last = number + 1;
            if record != self::encode_record(last) {
                let message = format!("number {last} of {} is not there", path.display());
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
        }
        Ok(Self { file, last })
    }

    pub fn next(&mut self) -> io::Result<u64> {
        let next = self.last + 1;
        let written =
            self.file.write_all(&encode_record(next)).and_then(|()| self.file.sync_data());
        if let Err(error) = written {
            // The disk may be full. Remove the partial record.
            self.file.set_len(self.last * RECORD_BYTES as u64)?;
            return Err(error);
        }
        self.last = next;
        Ok(next)
    }
}

fn encode_record(number: u64) -> [u8; RECORD_BYTES] {
    let mut record = [b'\n'; RECORD_BYTES];
    let digits = format!("{number:015}");
    record[..RECORD_BYTES - 1].copy_from_slice(&digits.as_bytes()[..RECORD_BYTES - 1]);
    record
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counter_resumes_and_detects_missing_records() {
        let path = std::env::temp_dir().join(format!("count-{}", std::process::id()));
        let mut counter = PersistentCounter::open(&path).unwrap();
        assert_eq!((counter.next().unwrap(), counter.next().unwrap()), (1, 2));
        counter.file.write_all(b"0000").unwrap();
        assert_eq!(PersistentCounter::open(&path).unwrap().next().unwrap(), 3);
        counter.file.write_all(&encode_record(9)).unwrap();
        assert!(PersistentCounter::open(&path).is_err());
        std::fs::remove_file(path).unwrap();
    }
}
