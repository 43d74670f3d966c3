//! Keeps the files of a node from other users: they have values, password hashes and the cluster's hash seed.

use rustix::fs::Mode;
use rustix::process::umask;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::OnceLock;

const OTHERS: u32 = 0o077;
/// The node's own files. Each name may be followed by a dot and more. The directory may have other files, too.
const NAMES: [&str; 16] = [
    "acl-file-users",
    "binds-all",
    "changes.bounds",
    "changes.log",
    "directory.redb",
    "identity",
    "items.adopted",
    "items.recovered",
    "items.saved",
    "items.untouched",
    "lock",
    "panics.json",
    "restart.json",
    "sync.rdb",
    "ttls-held",
    "user-lines",
];

static INHERITED_UMASK: OnceLock<Mode> = OnceLock::new();

/// Makes every file that the process creates from now on private.
pub(super) fn restrict_umask() {
    umask(inherited_umask() | Mode::RWXG | Mode::RWXO);
}

/// For a process that replaces this one.
pub(super) fn restore_umask() {
    umask(inherited_umask());
}

/// The umask that the process was started with.
pub(super) fn inherited_umask() -> Mode {
    *INHERITED_UMASK.get_or_init(|| {
        let inherited = umask(Mode::RWXG | Mode::RWXO);
        umask(inherited);
        inherited
    })
}

/// Makes the node's existing files private. A failure is only logged, since they may belong to another user.
pub(super) fn restrict_existing(data_dir: &Path) {
    for entry in fs::read_dir(data_dir).into_iter().flatten().flatten() {
        let (name, path) = (entry.file_name(), entry.path());
        let mut rests = NAMES.iter().filter_map(|own| name.to_str()?.strip_prefix(own));
        if rests.any(|rest| rest.is_empty() || rest.starts_with('.'))
            && let Some(file) =
                fs::metadata(&path).ok().filter(|it| it.is_file() && it.permissions().mode() & OTHERS != 0)
            && let Err(error) = fs::set_permissions(&path, Permissions::from_mode(file.permissions().mode() & !OTHERS))
        {
            tracing::warn!(%error, file = %path.display(), "other users may be able to read this file");
        }
    }
}
