//! Inspects, creates and removes the service's data directory, which has the node's identity key and cached paths. The
//! operator may move it out of the service's home, `DATA_DIR`.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;

use attic_node_core::config::data_dir::DataDir;
use attic_node_core::sys::service_manager::is_launchd;
use rustix::fs::{Access, access};
use rustix::process::geteuid;

use crate::exit::{CliError, Result};
use crate::machine::changes::output_of;
use crate::machine::config_text;
use crate::machine::service::{self, CONFIG, DATA_DIR, account};
use crate::shell::quote;
use crate::ui::Ui;

#[derive(Clone, Debug)]
pub(super) struct DataDirState {
    /// The directory in which Nix's post-build-hook queues builds for a push.
    pub(super) queue: PathBuf,
    /// Where the data really is, if a setting or a link leads out of [`DATA_DIR`].
    pub(super) moved_to: Option<PathBuf>,
    /// A directory above `moved_to` that another user owns. The hook would act as that user, and could not queue.
    pub(super) foreign_parent: Option<PathBuf>,
    /// Whether the directory `moved_to` is missing or empty.
    pub(super) is_empty: bool,
    /// Whether [`DATA_DIR`] is a link.
    pub(super) is_link: bool,
    /// The files in [`DATA_DIR`] that the configuration names, such as a key for tokens.
    pub(super) named_files: Vec<PathBuf>,
    /// Another file that the configuration names, and that belongs to the service's user or group.
    pub(super) owned_file: Option<PathBuf>,
}

impl Default for DataDirState {
    fn default() -> Self {
        Self {
            queue: DataDir::new(DATA_DIR).queue(),
            moved_to: None,
            foreign_parent: None,
            is_empty: false,
            is_link: false,
            named_files: Vec::new(),
            owned_file: None,
        }
    }
}

impl DataDirState {
    pub(super) fn gather() -> Self {
        let moved_to = moved_to();
        let config = service::read_config().unwrap_or_default();
        let (named_files, other_files): (Vec<_>, Vec<_>) = config_text::strings(&config)
            .iter()
            .filter_map(|text| service::configured_path(text))
            .filter(|path| path.is_file())
            .partition(|path| path.starts_with(DATA_DIR));
        Self {
            queue: service::queue(),
            is_link: Path::new(DATA_DIR).is_symlink(),
            is_empty: moved_to.as_deref().is_some_and(is_empty),
            foreign_parent: moved_to.as_deref().and_then(foreign_parent),
            moved_to,
            named_files,
            owned_file: other_files.into_iter().find(|file| is_of_service(file)),
        }
    }
}

/// Fails with instructions if this process is the service, and cannot write a data directory that was moved.
pub(crate) fn check_access(dir: &Path) -> Result<()> {
    if !service::is_service_data_dir(dir) || moved_to().is_none() || service::is_from_module() {
        return Ok(());
    }
    let user = account_id("-u");
    let existing = dir.ancestors().find(|dir| dir.exists()).unwrap_or(dir);
    if user != Some(geteuid().as_raw()) || access(existing, Access::WRITE_OK).is_ok() {
        return Ok(());
    }
    let name = quote(&dir.display().to_string());
    let is_foreign = dir.metadata().is_ok_and(|dir| Some(dir.uid()) != user);
    let account = account();
    let hint = if is_foreign && !is_empty(dir) {
        format!("if all in it is the node's, run `sudo chown -R {account} {name}`, and then")
    } else {
        format!("let the user {account} enter the directories above it, and run")
    };
    Err(CliError::Incomplete(format!(
        "the service cannot write {name}: {hint} `sudo attic-node install`, which adds it to the unit's ReadWritePaths"
    )))
}

/// If `dir` is the service's data directory, returns its former ones that contain another node's identity key.
pub(crate) fn dirs_of_other_nodes(dir: &Path) -> Vec<PathBuf> {
    let identity = |dir: &Path| fs::read(DataDir::new(dir).identity()).ok();
    if dir != service::data_dir() {
        return Vec::new();
    }
    let mut others = service::former_data_dirs();
    others.retain(|other| identity(other) != identity(dir));
    others
}

/// Whether `install` has written a systemd drop-in for data in `dir`, and that data is gone.
pub(crate) fn has_vanished(dir: &Path) -> bool {
    service::dir_in_drop_in().as_deref() == Some(dir) && is_empty(dir)
}

pub(crate) fn warn_of_other_nodes(ui: &Ui, dir: &Path) {
    for other in dirs_of_other_nodes(dir) {
        ui.warn(format_args!(
            "the service is a new node in {}: its paths, keys and membership stay behind in {}",
            dir.display(),
            other.display()
        ));
        ui.hint(format_args!(
            "to go on with them, name that directory as `data-dir` in {CONFIG}"
        ));
    }
}

/// Makes a directory that only the service can enter.
pub(super) fn create(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    fs::set_permissions(dir, Permissions::from_mode(0o700))?;
    let user =
        account_id("-u").ok_or_else(|| io::Error::other(format!("no user {}", account())))?;
    chown(dir, Some(user), account_id("-g"))?;
    if is_launchd() {
        // Exclude it from Time Machine: a restored node would share its identity with one that went on. The node works
        // without the exclusion, so a failure is ignored.
        let _ = Command::new("tmutil").arg("addexclusion").arg(dir).output();
    }
    Ok(())
}

/// Removes `path` and its contents, except the `kept` files. Follows no link.
pub(super) fn remove_except(path: &Path, kept: &[PathBuf]) -> io::Result<()> {
    let stays = kept.iter().any(|file| file.starts_with(path));
    if !path.symlink_metadata()?.is_dir() {
        return if stays { Ok(()) } else { fs::remove_file(path) };
    }
    if stays {
        return fs::read_dir(path)?.try_for_each(|entry| remove_except(&entry?.path(), kept));
    }
    match fs::remove_dir_all(path) {
        // A disk is mounted here.
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy && is_empty(path) => Ok(()),
        removed => removed,
    }
}

/// The real location of the data, if that is outside the service's home, [`DATA_DIR`].
fn moved_to() -> Option<PathBuf> {
    let dir = service::data_dir();
    // Only the service's home itself may be a link. Links inside it are not followed: the service could have made them.
    if dir.starts_with(DATA_DIR) {
        let target = fs::read_link(DATA_DIR).ok()?;
        let real = fs::canonicalize(DATA_DIR);
        return Some(real.unwrap_or_else(|_| Path::new(DATA_DIR).with_file_name(target)));
    }
    Some(fs::canonicalize(&dir).unwrap_or(dir))
}

fn foreign_parent(dir: &Path) -> Option<PathBuf> {
    let trusted = [Some(0), account_id("-u")];
    let is_foreign = |dir: fs::Metadata| !trusted.contains(&Some(dir.uid()));
    let mut parents = dir.ancestors().skip(1);
    let foreign = parents.find(|parent| parent.metadata().is_ok_and(is_foreign));
    foreign.map(Path::to_owned)
}

fn is_of_service(file: &Path) -> bool {
    file.metadata().is_ok_and(|file| {
        Some(file.uid()) == account_id("-u") || Some(file.gid()) == account_id("-g")
    })
}

fn is_empty(dir: &Path) -> bool {
    match fs::read_dir(dir) {
        Ok(mut entries) => {
            entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found"))
        }
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

fn account_id(flag: &str) -> Option<u32> {
    output_of(&format!("id {flag} {}", account()))?.parse().ok()
}
