//! Reads the password and the users in a node's files and flags.

use larder_base::text::shown;
use larder_commands::server::acl::{change, user_lines};
use larder_config::{Settings, Values, read_lines, setting};
use larder_engine::acl::User;
use larder_engine::acl::user::digest;
use std::path::Path;
use std::sync::Arc;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Files {
    /// The digest of `requirepass`.
    pub password: Option<String>,
    /// Those of the ACL file, or of the `user` lines.
    pub users: Arc<Vec<User>>,
    /// The contents of the ACL file, if there is one and it is valid.
    pub acl_text: Option<String>,
    pub revision: u64,
    pub cluster_settings: Values,
    /// How messages name the sources of the settings, the password and the users.
    pub settings_source: String,
    pub password_source: String,
    pub users_source: String,
    pub error: Option<FileError>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct FileError {
    pub source: String,
    /// It may quote a password, so a running node does not log it.
    pub reason: String,
}

impl FileError {
    /// The number of the line that the reason names.
    pub fn line(&self) -> Option<u64> {
        self.reason.split_once("line ")?.1.split([':', ',']).next()?.parse().ok()
    }
}

impl Files {
    /// `channels`: whether users begin with access to all channels. An ACL file that is as in `earlier` is not parsed
    /// again.
    pub fn read(settings: &Settings, channels: bool, earlier: &Self) -> Self {
        let source = settings.file().map_or("the command line".to_owned(), shown);
        let source_of = |name| if settings.has_flag(name) { "the command line" } else { &source };
        let mut files = Self {
            password: settings.text(setting!("requirepass")).map(|password| digest(password.as_bytes())),
            revision: settings.number(setting!("config-revision")),
            cluster_settings: settings.configured(),
            password_source: match settings.text(setting!("requirepass-file")) {
                Some(path) => format!("requirepass-file {path}"),
                None => format!("requirepass in {}", source_of("requirepass")),
            },
            users_source: format!("the list of users in {}", source_of("user")),
            settings_source: source_of("config-revision").to_owned(),
            ..Self::default()
        };
        let users = match settings.text(setting!("aclfile")) {
            Some(path) => files.read_acl_file(&path, channels, earlier),
            None => user_lines::declared(settings, channels).map(Arc::new),
        };
        match users {
            Ok(users) => files.users = users,
            Err(reason) => files.error = Some(FileError { source: files.users_source.clone(), reason }),
        }
        files
    }

    fn read_acl_file(&mut self, path: &str, channels: bool, earlier: &Self) -> Result<Arc<Vec<User>>, String> {
        self.users_source = format!("aclfile {path}");
        let text = read_lines(Path::new(path)).map_err(|error| error.to_string())?;
        let users = match earlier.acl_text.as_ref() == Some(&text) {
            true => Arc::clone(&earlier.users),
            false => Arc::new(change::parse_file(&text, channels)?),
        };
        self.acl_text = Some(text);
        Ok(users)
    }

    /// What a start would find now.
    pub fn read_again(&self, settings: &Settings, channels: bool) -> Self {
        match settings.load_again() {
            Ok(settings) => Self::read(&settings, channels, self),
            Err(error) if settings.files_own_users() => {
                let source = format!("the configuration or {}", self.password_source);
                Self { error: Some(FileError { source, reason: error.to_string() }), ..self.clone() }
            }
            // A file with secrets may be deleted once the node has started.
            Err(_) => self.clone(),
        }
    }

    pub fn check(&self) -> Result<(), String> {
        self.error.as_ref().map_or(Ok(()), |error| Err(format!("{}: {}", error.source, error.reason)))
    }

    pub fn lists_users(&self) -> bool {
        self.acl_text.is_some() || !self.users.is_empty()
    }

    pub fn has_user_lines(&self) -> bool {
        self.acl_text.is_none() && self.lists_users()
    }

    pub fn lists(&self, name: &[u8]) -> bool {
        self.users.iter().any(|user| user.name == name)
    }

    /// It is the same on nodes whose files differ only in their paths, their comments and the order of their lines.
    pub fn digest(&self) -> String {
        let mut lines: Vec<_> = self.users.iter().map(|user| [&user.name[..], b" ", &user.rules()].concat()).collect();
        lines.sort_unstable();
        let password = self.password.as_deref().unwrap_or_default();
        lines.push(format!("{} {} {password}", self.revision, self.lists_users()).into_bytes());
        digest(&lines.join(&b'\n'))
    }
}

/// Whether there are files, and none is a pipe or a device, which can be read only once.
pub(super) fn can_be_read_again(settings: &Settings) -> bool {
    let named = [setting!("aclfile"), setting!("requirepass-file")].map(|name| settings.text(name));
    let paths: Vec<&Path> = named.iter().flatten().map(Path::new).chain(settings.file()).collect();
    (!paths.is_empty() || settings.has_flag("include")) && paths.iter().all(|path| path.is_file() || !path.exists())
}
