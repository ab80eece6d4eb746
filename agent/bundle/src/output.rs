//! The output directory. Its files are private from their creation, and are replaced atomically.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use files::durable_file::FileReplacement;
use rustix::process::geteuid;

/// The subdirectory that keeps the CA and all credentials between runs.
pub(super) const SECRETS_DIR: &str = "secrets";

const DIR_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;
const SCRIPT_MODE: u32 = 0o700;

/// The locked output directory. Its methods take names relative to it.
pub(super) struct OutputDir {
    root: PathBuf,
    _lock: File,
}

impl OutputDir {
    /// Creates the directory if necessary, and waits for any other run that is using it.
    pub(super) fn open(root: &Path) -> Result<Self> {
        let is_new = !root.exists();
        let create_and_lock = || -> io::Result<File> {
            DirBuilder::new().recursive(true).mode(DIR_MODE).create(root)?;
            let lock = File::open(root)?;
            lock.lock()?;
            Ok(lock)
        };
        let lock = create_and_lock()
            .with_context(|| format!("cannot use {} as the output directory (-o)", root.display()))?;
        let dir = Self { root: root.to_owned(), _lock: lock };

        // The topology beside the directory is usually in version control.
        if is_new {
            dir.write(".gitignore", b"*\n")?;
        }
        if dir.contains(SECRETS_DIR) {
            ensure_private_dir(&dir.path(SECRETS_DIR))?;
        }
        Ok(dir)
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// Returns the path of `name` for a message.
    pub(super) fn display(&self, name: &str) -> String {
        self.path(name).display().to_string()
    }

    /// Whether `name` exists. A dangling link or an inaccessible file does, so that no new secret takes its place.
    pub(super) fn contains(&self, name: &str) -> bool {
        match fs::symlink_metadata(self.path(name)) {
            Ok(_) => true,
            Err(error) => error.kind() != ErrorKind::NotFound,
        }
    }

    /// Whether [`SECRETS_DIR`] exists and is not empty.
    pub(super) fn has_secrets(&self) -> bool {
        fs::read_dir(self.path(SECRETS_DIR)).is_ok_and(|mut entries| entries.next().is_some())
    }

    /// Reads a file, or returns `None` if it does not exist.
    pub(super) fn read(&self, name: &str) -> Result<Option<Vec<u8>>> {
        if !self.contains(name) {
            return Ok(None);
        }

        let path = self.path(name);
        ensure!(path.is_file(), "{} is not a readable file; restore or remove it", path.display());
        let content = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        Ok(Some(content))
    }

    /// Creates or replaces a file. A symbolic link is replaced, and never followed.
    pub(super) fn write(&self, name: &str, content: &[u8]) -> Result<()> {
        self.write_with_mode(name, content, FILE_MODE)
    }

    /// Like [`Self::write`], for a file that its owner can run.
    pub(super) fn write_script(&self, name: &str, content: &str) -> Result<()> {
        self.write_with_mode(name, content.as_bytes(), SCRIPT_MODE)
    }

    fn write_with_mode(&self, name: &str, content: &[u8], mode: u32) -> Result<()> {
        self.create_parent(name)?;
        let path = self.path(name);

        let replace = || -> io::Result<()> {
            let mut replacement = FileReplacement::in_locked_directory(&path, mode)?;
            replacement.write(content)?;
            replacement.commit()
        };
        replace().with_context(|| format!("cannot write {}", path.display()))
    }

    /// Moves a file within the directory.
    pub(super) fn rename(&self, name: &str, new_name: &str) -> Result<()> {
        self.create_parent(new_name)?;
        fs::rename(self.path(name), self.path(new_name))
            .with_context(|| format!("cannot move {} to {}", self.display(name), self.display(new_name)))
    }

    /// Creates the directory that contains `name`.
    fn create_parent(&self, name: &str) -> Result<()> {
        let mut parent = self.root.clone();
        if let Some((directories, _)) = name.rsplit_once('/') {
            for directory in directories.split('/') {
                parent.push(directory);
                ensure_private_dir(&parent)?;
            }
        }
        Ok(())
    }

    /// Returns the names of all files in [`SECRETS_DIR`] and its subdirectories, except hidden ones, sorted.
    pub(super) fn secret_files(&self) -> Result<Vec<String>> {
        let mut names = Vec::new();
        let mut directories = vec![SECRETS_DIR.to_owned()];
        while let Some(directory) = directories.pop() {
            let entries = fs::read_dir(self.path(&directory))
                .with_context(|| format!("cannot list {}", self.display(&directory)))?;
            for entry in entries {
                let entry = entry?;
                let file_name = entry.file_name().to_string_lossy().into_owned();
                if file_name.starts_with('.') {
                    continue;
                }

                let list = if entry.file_type()?.is_dir() {
                    &mut directories
                } else {
                    &mut names
                };
                list.push(format!("{directory}/{file_name}"));
            }
        }
        names.sort();
        Ok(names)
    }

    /// Whether `name` is a regular file that only its owner can read.
    pub(super) fn is_private_file(&self, name: &str) -> bool {
        fs::symlink_metadata(self.path(name))
            .is_ok_and(|metadata| metadata.is_file() && metadata.mode() & 0o777 == FILE_MODE)
    }

    /// Returns the names of the tar files, sorted.
    pub(super) fn archives(&self) -> Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in
            fs::read_dir(&self.root).with_context(|| format!("cannot list {}", self.root.display()))?
        {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.ends_with(".tar") && entry.file_type()?.is_file() {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }
}

fn ensure_private_dir(path: &Path) -> Result<()> {
    let shown = path.display();
    if let Err(error) = DirBuilder::new().mode(DIR_MODE).create(path) {
        ensure!(error.kind() == ErrorKind::AlreadyExists, "cannot create {shown}: {error}");
    }

    let metadata = fs::symlink_metadata(path).with_context(|| format!("cannot read {shown}"))?;
    ensure!(metadata.is_dir(), "{shown} is a symbolic link or a file; replace it with a directory");
    ensure!(
        metadata.uid() == geteuid().as_raw(),
        "{shown} belongs to another user; run this command as that user"
    );
    fs::set_permissions(path, Permissions::from_mode(DIR_MODE))
        .with_context(|| format!("cannot make {shown} private"))
}
