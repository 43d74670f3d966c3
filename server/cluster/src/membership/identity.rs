//! A node's data directory, and the identity in it.
//!
//! One process at a time holds the lock on the data directory. The file `identity` stores the node's name, chosen at
//! random once; its incarnation, incremented and fsynced at each start before anything is served; and its cluster.
//! Files are replaced atomically: write a temporary file, fsync it, rename it, fsync the data directory.

use larder_base::disk::replace_file;
use larder_base::ids::{Incarnation, NodeName, NodeNo};
use larder_base::random::secure_bytes;
use larder_metadata::DataDirError;
use larder_persist::wal::release_earlier;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Chosen at random when the data directory is created.
    pub name: NodeName,
    /// The number of this start, or a later one that was allocated for a replica since.
    pub incarnation: Incarnation,
    /// The cluster that the node belongs to, if any.
    pub membership: Option<ClusterMembership>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMembership {
    pub cluster: [u8; 20],
    pub no: NodeNo,
}

/// The part that all formats of the file have in common. It is read first, to learn the format.
#[derive(Deserialize)]
struct Format {
    format: u32,
}

#[derive(Serialize, Deserialize)]
struct IdentityFile {
    format: u32,
    #[serde(flatten)]
    identity: Identity,
}

const FORMAT: u32 = 1;

/// A data directory, locked until this is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    identity: Identity,
    _lock: File,
}

/// Creates the data directory if it is missing. Only the owner may access it, since it holds data and secrets.
fn create(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}

impl DataDir {
    /// Opens or creates the data directory, locks it, and starts a new incarnation, which is durable when this returns.
    pub fn open(path: &Path) -> Result<Self, DataDirError> {
        if path.is_file() {
            return Err(DataDirError::IsFile { path: path.to_owned() });
        }
        create(path).map_err(|error| DataDirError::from_io(path, error))?;
        let lock = lock(path)?;
        // On a full disk, this frees the only space available for the writes at startup.
        release_earlier(path);
        let mut identity = match read(&path.join("identity"))? {
            Some(identity) => identity,
            None if path.join("directory.redb").exists() => {
                return Err(DataDirError::IdentityMissing { path: path.to_owned() });
            }
            None => Identity { name: random_name(path)?, incarnation: Incarnation(0), membership: None },
        };
        identity.incarnation = next(identity.incarnation, path)?;
        let dir = Self { path: path.to_owned(), identity, _lock: lock };
        dir.write(&dir.identity)?;
        Ok(dir)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Records which cluster the node belongs to, if any. On disk when this returns.
    pub fn set_membership(&mut self, membership: Option<ClusterMembership>) -> Result<(), DataDirError> {
        let identity = Identity { membership, ..self.identity.clone() };
        self.write(&identity)?;
        self.identity = identity;
        Ok(())
    }

    /// Allocates the next number of the node's incarnation sequence. It is durable when this returns, so that no later
    /// start reuses it.
    pub fn take_number(&mut self) -> Result<Incarnation, DataDirError> {
        let incarnation = next(self.identity.incarnation, &self.path)?;
        let identity = Identity { incarnation, ..self.identity.clone() };
        self.write(&identity)?;
        self.identity = identity;
        Ok(incarnation)
    }

    fn write(&self, identity: &Identity) -> Result<(), DataDirError> {
        let stored = IdentityFile { format: FORMAT, identity: identity.clone() };
        let json = serde_json::to_vec_pretty(&stored).expect("an identity is numbers, which JSON can write");
        replace_file(&self.path.join("identity"), &json).map_err(|error| DataDirError::from_io(&self.path, error))
    }
}

fn next(last: Incarnation, dir: &Path) -> Result<Incarnation, DataDirError> {
    last.0.checked_add(1).map(Incarnation).ok_or_else(|| DataDirError::Damaged {
        path: dir.join("identity"),
        reason: "no incarnation is left".to_owned(),
    })
}

fn lock(dir: &Path) -> Result<File, DataDirError> {
    let path = dir.join("lock");
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(|error| DataDirError::from_io(&path, error))?;
    flock(&file, FlockOperation::NonBlockingLockExclusive).map_err(|error| {
        let error = io::Error::from(error);
        if error.kind() == io::ErrorKind::WouldBlock {
            DataDirError::InUse { path: dir.to_owned() }
        } else {
            DataDirError::from_io(&path, error)
        }
    })?;
    Ok(file)
}

fn read(path: &Path) -> Result<Option<Identity>, DataDirError> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(DataDirError::from_io(path, error)),
    };
    let damaged = |error: serde_json::Error| DataDirError::Damaged { path: path.to_owned(), reason: error.to_string() };
    let Format { format } = serde_json::from_slice(&bytes).map_err(damaged)?;
    if format != FORMAT {
        return Err(DataDirError::OtherVersion { path: path.to_owned(), found: format!("identity format {format}") });
    }
    let stored: IdentityFile = serde_json::from_slice(&bytes).map_err(damaged)?;
    Ok(Some(stored.identity))
}

fn random_name(dir: &Path) -> Result<NodeName, DataDirError> {
    secure_bytes().map(NodeName).map_err(|error| DataDirError::from_io(dir, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_start_is_a_new_incarnation_of_the_same_node() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        let mut first = DataDir::open(&path).unwrap();
        let name = first.identity().name;
        assert_eq!(first.identity().incarnation, Incarnation(1));
        let membership = ClusterMembership { cluster: [7; 20], no: NodeNo(3) };
        first.set_membership(Some(membership)).unwrap();
        drop(first);
        let second = DataDir::open(&path).unwrap();
        assert_eq!(second.identity(), &Identity { name, incarnation: Incarnation(2), membership: Some(membership) });
    }

    #[test]
    fn nodes_have_different_names() {
        let dir = tempfile::tempdir().unwrap();
        let open = |name| DataDir::open(&dir.path().join(name)).unwrap();
        assert_ne!(open("a").identity().name, open("b").identity().name);
    }

    #[test]
    fn one_process_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let held = DataDir::open(dir.path()).unwrap();
        let error = DataDir::open(dir.path()).unwrap_err();
        assert!(matches!(error, DataDirError::InUse { .. }), "{error}");
        drop(held);
        assert_eq!(DataDir::open(dir.path()).unwrap().identity().incarnation, Incarnation(2));
    }

    #[test]
    fn another_format_is_distinguished_from_damage() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("identity"), br#"{"format": 2, "who": "knows"}"#).unwrap();
        let error = DataDir::open(dir.path()).unwrap_err();
        assert!(matches!(error, DataDirError::OtherVersion { .. }), "{error}");
        fs::write(dir.path().join("identity"), b"{").unwrap();
        let error = DataDir::open(dir.path()).unwrap_err();
        assert!(matches!(error, DataDirError::Damaged { .. }), "{error}");
    }

    #[test]
    fn a_file_as_the_data_dir_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        fs::write(&path, b"").unwrap();
        assert!(matches!(DataDir::open(&path), Err(DataDirError::IsFile { .. })));
    }

    #[test]
    fn a_missing_identity_file_gives_advice() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("directory.redb"), b"").unwrap();
        let error = DataDir::open(dir.path()).unwrap_err().to_string();
        assert!(
            error.contains(&dir.path().display().to_string()) && error.contains("empty the data directory"),
            "{error}"
        );
    }

    #[test]
    fn full_and_read_only_disks_are_named() {
        let error = |kind| DataDirError::from_io(Path::new("data"), io::Error::from(kind)).to_string();
        assert_eq!(error(io::ErrorKind::StorageFull), "no space left for data: no storage space");
        assert!(error(io::ErrorKind::ReadOnlyFilesystem).starts_with("data cannot be written: "));
    }
}
