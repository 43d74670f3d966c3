//! The file of the Unix socket: its place, its permissions, and its removal.

use super::private_files;
use larder_config::{Settings, setting};
use larder_frontend::net::{BACKLOG, Listener};
use larder_tools::{ExitError, failed, misconfigured};
use socket2::{Domain, SockAddr, Socket, Type};
use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

/// The size of `sun_path`, without its final zero.
const PATH_BYTES_MAX: usize = if cfg!(target_os = "linux") { 107 } else { 103 };
/// How long a node waits for another that creates a socket in the same directory.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// The file of a socket that this process has bound. It is removed when this is dropped.
pub(super) struct SocketFile {
    path: PathBuf,
    identity: (u64, Option<SystemTime>),
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        // A successor may have replaced the file while this node wrote its last checkpoint.
        if identity(&self.path).is_ok_and(|identity| identity == self.identity) {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Tells a file from a later one of the same name, which may get the same inode.
fn identity(path: &Path) -> io::Result<(u64, Option<SystemTime>)> {
    fs::symlink_metadata(path).map(|file| (file.ino(), file.modified().ok()))
}

/// Listens on `unixsocket`, if that is set. As in Redis, a relative path starts at `dir`, if that was given.
pub(super) fn listen(settings: &Settings) -> Result<Option<(Listener, SocketFile)>, ExitError> {
    let Some(path) = settings.text(setting!("unixsocket")) else { return Ok(None) };
    let base = if settings.has_data_dir() { settings.get(setting!("data-dir")) } else { String::new() };
    let path = Path::new(&base).join(path);
    let shown = path.to_string_lossy();
    check_path(&shown).map_err(|reason| misconfigured(format!("unixsocket {shown}: {reason}")))?;
    let mode = u32::from_str_radix(&settings.get(setting!("unixsocketperm")), 8).ok().filter(|mode| *mode != 0);
    let mode = mode.unwrap_or_else(|| 0o777 & !private_files::inherited_umask().bits());
    let group = settings.text(setting!("unixsocketgroup")).map(|name| {
        let unknown =
            format!("unixsocketgroup {name}: /etc/group has no such group. Give its name there, or its number");
        group_id(&fs::read_to_string("/etc/group").unwrap_or_default(), &name).ok_or_else(|| misconfigured(unknown))
    });
    let (socket, file) = bind(&path, mode, group.transpose()?)
        .map_err(|error| failed(format!("cannot listen on {shown} (unixsocket): {error}")))?;
    settings.record_actual(setting!("unixsocket"), &shown);
    Ok(Some((Listener::unix(OwnedFd::from(socket).into(), &shown), file)))
}

fn check_path(path: &str) -> Result<(), String> {
    match path.len() {
        // The path appears in the lines of CLIENT LIST, INFO and MONITOR.
        _ if path.contains(char::is_control) => Err("the path has a control character".into()),
        ..=PATH_BYTES_MAX => Ok(()),
        bytes => Err(format!("the path is too long: it has {bytes} bytes, and the system allows {PATH_BYTES_MAX}")),
    }
}

/// The id of the group with this name or number. `groups` is the text of `/etc/group`.
fn group_id(groups: &str, name: &str) -> Option<u32> {
    let id = groups.lines().find_map(|line| {
        let mut fields = line.split(':');
        fields.next().filter(|first| *first == name).and(fields.nth(1))
    });
    // To `chown`, the highest number means "unchanged".
    id.unwrap_or(name).parse().ok().filter(|id| *id != u32::MAX)
}

/// Creates the socket. It refuses connections until `listen`, so nobody connects before the group and mode are set.
fn bind(path: &Path, mode: u32, group: Option<u32>) -> io::Result<(Socket, SocketFile)> {
    let _lock = lock_directory(path);
    let address = SockAddr::unix(path)?;
    remove_stale(path, &address)?;
    let socket = new_socket()?;
    socket.bind(&address).map_err(|error| match error.kind() {
        ErrorKind::NotFound => io::Error::other("its directory does not exist"),
        _ => error,
    })?;
    let file = SocketFile { path: path.into(), identity: identity(path)? };
    if group.is_some() {
        lchown(path, None, group).map_err(|error| io::Error::other(format!("unixsocketgroup: {error}")))?;
    }
    fs::set_permissions(path, Permissions::from_mode(mode))
        .map_err(|error| io::Error::other(format!("unixsocketperm: {error}")))?;
    socket.listen(BACKLOG)?;
    Ok((socket, file))
}

fn new_socket() -> io::Result<Socket> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Makes nodes that start together take turns: a socket that is bound but does not listen yet looks stale. A node goes
/// on without the lock if it cannot get it, since anyone may lock a directory such as `/tmp`.
fn lock_directory(path: &Path) -> Option<File> {
    let directory = File::open(Path::new(".").join(path.parent()?)).ok()?;
    let begun = Instant::now();
    while matches!(directory.try_lock(), Err(TryLockError::WouldBlock)) && begun.elapsed() < LOCK_TIMEOUT {
        std::thread::sleep(LOCK_TIMEOUT / 100);
    }
    Some(directory)
}

/// Removes the socket that a crashed server has left. Anything else at the path is an error.
fn remove_stale(path: &Path, address: &SockAddr) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Ok(file) if !file.file_type().is_socket() => return Err(io::Error::other("it exists, and is not a socket")),
        Err(error) => return Err(error),
        Ok(_) => {}
    }
    match new_socket()?.connect(address) {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => fs::remove_file(path),
        // A full backlog gives `WouldBlock`.
        Err(error) if error.kind() != ErrorKind::WouldBlock => {
            Err(io::Error::other(format!("a socket exists there, and may be in use: {error}")))
        }
        _ => Err(io::Error::other("another process listens there")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stale_socket_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let [path, file, link] = ["socket", "file", "link"].map(|name| directory.path().join(name));
        let refusal = |path: &Path| bind(path, 0o600, None).err().unwrap().to_string();
        // Bound but not listening: like a closed socket, it refuses connections.
        new_socket().unwrap().bind(&SockAddr::unix(&path).unwrap()).unwrap();
        std::os::unix::fs::symlink(&path, &link).unwrap();
        assert_eq!(refusal(&link), "it exists, and is not a socket");
        let bound = bind(&path, 0o640, None).unwrap();
        assert_eq!(refusal(&path), "another process listens there");
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o640);
        drop(bound);
        assert!(!path.exists());
        fs::write(&file, "kept").unwrap();
        assert_eq!(refusal(&file), "it exists, and is not a socket");
        assert_eq!(fs::read_to_string(&file).unwrap(), "kept");
        assert_eq!(refusal(&directory.path().join("missing/socket")), "its directory does not exist");
    }

    #[test]
    fn the_socket_of_a_successor_stays() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("socket");
        let first = bind(&path, 0o600, None).unwrap();
        fs::remove_file(&path).unwrap();
        let _second = bind(&path, 0o600, None).unwrap();
        drop(first);
        assert!(path.exists());
    }

    #[test]
    fn the_longest_path_is_that_of_the_system() {
        for path in [PATH_BYTES_MAX, PATH_BYTES_MAX + 1].map(|bytes| "x".repeat(bytes)) {
            assert_eq!(check_path(&path).is_ok(), SockAddr::unix(&path).is_ok());
        }
        assert!(check_path("a\nb").is_err() && check_path("\0abstract").is_err());
    }

    #[test]
    fn a_group_is_a_name_or_a_number() {
        let id = |name| group_id("root:x:0:\nwww-data:x:33:larder\n", name);
        assert_eq!(["www-data", "1000", "www", "4294967295"].map(id), [Some(33), Some(1000), None, None]);
    }
}
