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

use crate::points::Points;

const HEADER_BYTES: u64 = 16;
const POINT_BYTES: u64 = 12;

/// The whisper directory of one carbon instance.
#[derive(Debug)]
pub struct Whisper {
    folder: PathBuf,
}

impl Whisper {
    /// The files under `folder`, which may not exist yet.
    pub fn at(folder: PathBuf) -> Self {
        Self { folder }
    }

    /// The value at `timestamp`, in the finest archive. `None`: not written (yet).
    pub fn value(&self, name: &str, timestamp: i64) -> Option<f64> {
        Archive::open(&self.file(name)).and_then(|archive| archive.value(timestamp)).ok().flatten()
    }

    /// The first timestamp and value written, or `None` if nothing has been written yet.
    pub fn first(&self, name: &str) -> Option<(i64, f64)> {
        let archive = Archive::open(&self.file(name)).ok()?;
        let timestamp = i64::from(read_u32(&archive.file, archive.offset).ok()?);
        (timestamp > 0).then_some(timestamp).zip(archive.value(timestamp).ok().flatten())
    }

    /// The indexes of the points that are missing or have an incorrect value.
    pub fn missing(&self, points: &Points, numbers: Range<usize>) -> Vec<usize> {
        let is_missing = |number: &usize| {
            let point = points.point(*number);
            let found = self.value(&point.name, point.timestamp);
            found.map(|value| value.to_string()) != Some(point.value)
        };
        numbers.filter(is_missing).collect()
    }

    /// The timestamps and values in each file's highest-resolution archive, keyed by relative path. Skips files that
    /// carbon is still creating.
    pub fn all(&self) -> BTreeMap<PathBuf, BTreeMap<u32, f64>> {
        let (mut all, mut open) = (BTreeMap::new(), vec![PathBuf::new()]);
        while let Some(path) = open.pop() {
            let whole = self.folder.join(&path);
            if let Ok(entries) = whole.read_dir() {
                open.extend(entries.flatten().map(|entry| path.join(entry.file_name())));
            } else if let Ok(points) = Archive::open(&whole).and_then(|archive| archive.all()) {
                all.insert(path, points);
            }
        }
        all
    }

    /// Copies all files to `folder`.
    ///
    /// # Panics
    /// If they cannot be copied.
    pub fn copy_to(&self, folder: &Path) {
        copy(&self.folder, folder);
    }

    /// Restores the backup that [`Whisper::copy_to`] wrote to `folder`. Carbon must be stopped.
    ///
    /// # Panics
    /// If they cannot be replaced.
    pub fn restore(&self, folder: &Path) {
        std::fs::remove_dir_all(&self.folder).expect("the files can be deleted");
        copy(folder, &self.folder);
    }

    /// The file of this metric.
    pub fn file(&self, name: &str) -> PathBuf {
        self.folder.join(format!("{}.wsp", name.replace('.', "/")))
    }
}

/// The first, finest archive of a file.
#[derive(Debug)]
struct Archive {
    file: File,
    offset: u64,
    seconds_per_point: i64,
    points: i64,
}

impl Archive {
    fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let [offset, seconds_per_point, points] =
            [0, 4, 8].map(|field| read_u32(&file, HEADER_BYTES + field));
        Ok(Self {
            offset: offset?.into(),
            seconds_per_point: seconds_per_point?.into(),
            points: points?.into(),
            file,
        })
    }

    fn all(&self) -> io::Result<BTreeMap<u32, f64>> {
        let size = usize::try_from(self.points.unsigned_abs() * POINT_BYTES).map_err(io::Error::other)?;
        let mut bytes = vec![0; size];
        self.file.read_exact_at(&mut bytes, self.offset)?;
        let point = |&[a, b, c, d, value @ ..]: &[u8; 12]| {
            (u32::from_be_bytes([a, b, c, d]), f64::from_be_bytes(value))
        };
        Ok(bytes.as_chunks().0.iter().map(point).filter(|&(time, _)| time > 0).collect())
    }

    fn value(&self, timestamp: i64) -> io::Result<Option<f64>> {
        let first = i64::from(read_u32(&self.file, self.offset)?);
        let step = timestamp.div_euclid(self.seconds_per_point);
        let slot = (step - first / self.seconds_per_point).rem_euclid(self.points);
        let at = self.offset + slot.unsigned_abs() * POINT_BYTES;
        let written = i64::from(read_u32(&self.file, at)?) == step * self.seconds_per_point;
        let mut value = [0; 8];
        self.file.read_exact_at(&mut value, at + 4)?;
        Ok(written.then(|| f64::from_be_bytes(value)))
    }
}

/// Copies a directory's contents, preserving sparse files.
fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a folder can be made");
    let copied = Command::new("cp").args(["-a", "--sparse=always"]).arg(from.join(".")).arg(to).status();
    assert!(copied.expect("cp can be run").success(), "cp failed");
}

fn read_u32(file: &File, at: u64) -> io::Result<u32> {
    let mut bytes = [0; 4];
    file.read_exact_at(&mut bytes, at)?;
    Ok(u32::from_be_bytes(bytes))
}
