//! Reads back the values that carbon has written into whisper files.
//!
//! The format is three kinds of big-endian records: a header (aggregation, longest retention,
//! xFilesFactor, number of archives), one description per archive (offset, seconds per point, points),
//! then the points (timestamp, value). An archive is a ring whose slot 0 holds its first timestamp.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::points::TestPoints;
use crate::wait::{ok_if, poll_until};

const HEADER_BYTES: u64 = 16;
const POINT_BYTES: u64 = 12;
/// A point starts with its timestamp, which is followed by its value.
const TIMESTAMP_BYTES: u64 = 4;

/// The whisper directory of one carbon instance.
#[derive(Debug)]
pub struct WhisperDir {
    dir: PathBuf,
}

impl WhisperDir {
    /// The files under `dir`, which may not exist yet.
    pub fn new(dir: PathBuf) -> Self {
        Self { dir }
    }

    /// The value at `timestamp`, in the finest archive. `None`: not written (yet).
    pub fn value(&self, name: &str, timestamp: i64) -> Option<f64> {
        let archive = WhisperArchive::open(&self.metric_path(name)).ok()?;
        archive.read_value(timestamp).ok().flatten()
    }

    /// The first timestamp and value written, or `None` if nothing has been written yet.
    pub fn first_point(&self, name: &str) -> Option<(i64, f64)> {
        let archive = WhisperArchive::open(&self.metric_path(name)).ok()?;
        let timestamp = i64::from(read_u32(&archive.file, archive.offset).ok()?);
        let value = archive.read_value(timestamp).ok().flatten()?;

        // An unwritten slot has the timestamp 0.
        if timestamp > 0 { Some((timestamp, value)) } else { None }
    }

    /// The indexes of the points that are missing or have an incorrect value.
    pub fn missing_points(&self, points: &TestPoints, numbers: Range<usize>) -> Vec<usize> {
        let is_missing = |number: &usize| {
            let point = points.point(*number);
            let stored_value = self.value(&point.name, point.timestamp);
            stored_value.is_none_or(|value| value.to_string() != point.value)
        };
        numbers.filter(is_missing).collect()
    }

    /// Waits up to `timeout` until all these points are stored with their correct values.
    #[track_caller]
    pub fn wait_for_points(&self, points: &TestPoints, numbers: Range<usize>, timeout: Duration) {
        poll_until(timeout, "every value in whisper", || {
            let missing = self.missing_points(points, numbers.clone());
            ok_if(missing.is_empty(), format!("{} missing", missing.len()))
        });
    }

    /// The timestamps and values in each file's highest-resolution archive, keyed by relative path. Skips files that
    /// carbon is still creating.
    pub fn read_all(&self) -> BTreeMap<PathBuf, BTreeMap<u32, f64>> {
        self.relative_paths()
            .into_iter()
            .filter_map(|path| Some((path.clone(), self.read_file(&path).ok()?)))
            .collect()
    }

    /// Removes the files whose creation was interrupted. Carbon must be stopped.
    ///
    /// # Panics
    /// If they cannot be removed.
    pub fn remove_unfinished_files(&self) {
        for path in self.relative_paths() {
            let is_truncated = self
                .read_file(&path)
                .is_err_and(|error| error.kind() == io::ErrorKind::UnexpectedEof);
            if is_truncated {
                std::fs::remove_file(self.dir.join(path)).expect("the file can be removed");
            }
        }
    }

    fn read_file(&self, relative_path: &Path) -> io::Result<BTreeMap<u32, f64>> {
        WhisperArchive::open(&self.dir.join(relative_path))?.read_all()
    }

    fn relative_paths(&self) -> Vec<PathBuf> {
        let mut files = Vec::new();
        let mut pending_paths = vec![PathBuf::new()];

        while let Some(path) = pending_paths.pop() {
            match self.dir.join(&path).read_dir() {
                Ok(entries) => {
                    pending_paths.extend(entries.flatten().map(|entry| path.join(entry.file_name())))
                }
                Err(_) => files.push(path),
            }
        }
        files
    }

    /// Copies all files to `dir`.
    ///
    /// # Panics
    /// If they cannot be copied.
    pub fn copy_to(&self, dir: &Path) {
        copy_dir(&self.dir, dir);
    }

    /// Restores the backup that [`WhisperDir::copy_to`] wrote to `dir`. Carbon must be stopped.
    ///
    /// # Panics
    /// If they cannot be replaced.
    pub fn restore(&self, dir: &Path) {
        std::fs::remove_dir_all(&self.dir).expect("the files can be deleted");
        copy_dir(dir, &self.dir);
    }

    /// The file of this metric.
    pub fn metric_path(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{}.wsp", name.replace('.', "/")))
    }
}

/// The first, finest archive of a file.
#[derive(Debug)]
struct WhisperArchive {
    file: File,
    offset: u64,
    seconds_per_point: i64,
    slot_count: i64,
}

impl WhisperArchive {
    fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let offset = read_u32(&file, HEADER_BYTES)?.into();
        let seconds_per_point = read_u32(&file, HEADER_BYTES + 4)?.into();
        let slot_count = read_u32(&file, HEADER_BYTES + 8)?.into();
        Ok(Self { file, offset, seconds_per_point, slot_count })
    }

    fn read_all(&self) -> io::Result<BTreeMap<u32, f64>> {
        let size = usize::try_from(self.slot_count.unsigned_abs() * POINT_BYTES).map_err(io::Error::other)?;
        let mut bytes = vec![0; size];
        self.file.read_exact_at(&mut bytes, self.offset)?;

        let mut points = BTreeMap::new();
        let (slots, _): (&[[u8; 12]], _) = bytes.as_chunks();
        for &[a, b, c, d, value @ ..] in slots {
            let timestamp = u32::from_be_bytes([a, b, c, d]);
            if timestamp > 0 {
                points.insert(timestamp, f64::from_be_bytes(value));
            }
        }
        Ok(points)
    }

    fn read_value(&self, timestamp: i64) -> io::Result<Option<f64>> {
        let first_timestamp = i64::from(read_u32(&self.file, self.offset)?);
        let step = timestamp.div_euclid(self.seconds_per_point);
        let slot = (step - first_timestamp / self.seconds_per_point).rem_euclid(self.slot_count);
        let slot_offset = self.offset + slot.unsigned_abs() * POINT_BYTES;

        let stored_timestamp = i64::from(read_u32(&self.file, slot_offset)?);
        let mut value = [0; 8];
        self.file.read_exact_at(&mut value, slot_offset + TIMESTAMP_BYTES)?;

        // The slot may be unwritten, or belong to another pass through the ring.
        if stored_timestamp != step * self.seconds_per_point {
            return Ok(None);
        }
        Ok(Some(f64::from_be_bytes(value)))
    }
}

/// Copies a directory's contents, preserving sparse files.
fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a folder can be made");
    let status = Command::new("cp")
        .args(["-a", "--sparse=always"])
        .arg(from.join("."))
        .arg(to)
        .status();
    assert!(status.expect("cp can be run").success(), "cp failed");
}

fn read_u32(file: &File, offset: u64) -> io::Result<u32> {
    let mut bytes = [0; 4];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(u32::from_be_bytes(bytes))
}
