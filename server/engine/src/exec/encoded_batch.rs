//! Encoded batches: the binary form of commands in Raft entries and forwarded requests.
//!
//! An encoded batch is a sequence of commands. Each consists of `id: u16`, `flags: u8`, `database: varint`, `databases:
//! varint` and `user: varint` if the flags announce them, `argc: varint`, and `argc` times `length: varint, bytes`.
//! Integers are little endian, varints are LEB128. The name (argument 0) is left out, since the id implies it; an
//! encoded subcommand includes the argument that names the subcommand. One of the two upper bits of a script's id may
//! be set, for its [`Confinement`]. Both stand for a final script that [is pipelined](CommandOptions::is_pipelined).

use crate::spec::{CommandSpec, table};
use bytes::{BufMut, Bytes, BytesMut};
use larder_base::ids::{DatabaseNo, UserNo};
use larder_base::limits::DATABASES_DEFAULT;
use larder_base::varint;
use larder_keyspace::Scope;
use larder_protocol::{Args, ProtocolVersion};
use smallvec::SmallVec;

/// The reply is encoded in RESP3.
const RESP3: u8 = 1;
/// The command does not renew recency (CLIENT NO-TOUCH).
const NO_TOUCH: u8 = 2;
/// The command works on another database than 0; its number follows.
const DATABASE: u8 = 4;
/// The command may need keys of other partitions than its own ([`Scope::All`]).
const ALL_KEYS: u8 = 16;
/// The command is for exactly the partition's own keys ([`Scope::OwnOnly`]). With both, it needs none
/// ([`Scope::Nothing`]).
const OWN_KEYS_ONLY: u8 = 32;
/// The memory limit is reached ([`CommandOptions::full`]).
const FULL: u8 = 64;
/// The same bit for commands other than scripts: see [`BatchCommand::continues`].
const CONTINUES: u8 = FULL;
/// The command runs a script or a search for a user with restricted permissions; the user's number follows.
const USER: u8 = 128;
/// The number of databases is not 16, and follows. Set only for commands that name databases in their arguments.
const DATABASES: u8 = 8;

/// The upper bits of the id of a pipelined script. Internal commands have them, too.
const PIPELINED: u16 = 0xC000;

/// What happens if a script leaves the slot of its keys in sharded mode. The values are bits of its id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[repr(u16)]
pub enum Confinement {
    /// The call fails, as in Redis Cluster. Commands that read a whole database see the partition's keys.
    #[default]
    ClusterPort = 0,
    /// The script is rolled back, and the rest of its sub-batch is skipped. All of them get an empty reply.
    Tentative = 0x4000,
    /// The call fails, also if it reads a whole database.
    Final = 0x8000,
}

impl Confinement {
    /// Splits an encoded id into the command's id, its confinement, and whether it is a pipelined script.
    #[inline]
    fn split(id: u16) -> (u16, Self, bool) {
        match id >> 14 {
            1 => (id ^ Self::Tentative as u16, Self::Tentative, false),
            2 => (id ^ Self::Final as u16, Self::Final, false),
            3 if id < table::FIRST_INTERNAL_ID => (id ^ PIPELINED, Self::Final, true),
            _ => (id, Self::ClusterPort, false),
        }
    }
}

/// Returns a copy of the batch in which all commands have `scope`, and no script is tentative.
///
/// # Errors
/// If the batch does not decode.
pub fn with_scope(batch: &[u8], scope: Scope) -> Result<Bytes, BatchError> {
    let mut bytes = BytesMut::from(batch);
    let (mut reader, mut start) = (BatchReader::new(batch), 0);
    while let Some(command) = reader.next_command()? {
        let flags = CommandOptions { scope, ..CommandOptions::default() }.flags();
        bytes[start + 2] = bytes[start + 2] & !(ALL_KEYS | OWN_KEYS_ONLY) | flags & (ALL_KEYS | OWN_KEYS_ONLY);
        if command.options.confinement == Confinement::Tentative {
            bytes[start..start + 2].copy_from_slice(&(command.spec.id | Confinement::Final as u16).to_le_bytes());
        }
        start += command.bytes;
    }
    Ok(bytes.freeze())
}

/// The options that are encoded with a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandOptions {
    /// Protocol version of the reply.
    pub version: ProtocolVersion,
    pub no_touch: bool,
    pub database: DatabaseNo,
    /// Number of databases on the node that received the command, so that its arguments are checked alike everywhere.
    /// Encoded only for commands that name databases.
    pub databases: u16,
    /// The keys that the executing partition must hold. The same for all commands of a batch.
    pub scope: Scope,
    /// Whether the memory limit was reached when the command arrived. Only scripts use this.
    pub full: bool,
    /// The user whose permissions apply to scripts and searches. The default number means unrestricted.
    pub user: UserNo,
    /// Only scripts use this.
    pub confinement: Confinement,
    /// Whether a script is known to be outside of a transaction. Encoded only for a final one.
    pub is_pipelined: bool,
}

impl Default for CommandOptions {
    fn default() -> Self {
        Self {
            version: ProtocolVersion::default(),
            no_touch: false,
            database: DatabaseNo::FIRST,
            databases: DATABASES_DEFAULT,
            scope: Scope::Own,
            full: false,
            user: UserNo::default(),
            confinement: Confinement::default(),
            is_pipelined: false,
        }
    }
}

impl CommandOptions {
    fn flags(&self) -> u8 {
        let resp3 = if self.version == ProtocolVersion::Resp3 { RESP3 } else { 0 };
        let no_touch = if self.no_touch { NO_TOUCH } else { 0 };
        let scope = match self.scope {
            Scope::Own => 0,
            Scope::All => ALL_KEYS,
            Scope::OwnOnly => OWN_KEYS_ONLY,
            Scope::Nothing => ALL_KEYS | OWN_KEYS_ONLY,
        };
        resp3 | no_touch | scope | if self.full { FULL } else { 0 }
    }
}

fn scope_of_flags(flags: u8) -> Scope {
    match flags & (ALL_KEYS | OWN_KEYS_ONLY) {
        0 => Scope::Own,
        ALL_KEYS => Scope::All,
        OWN_KEYS_ONLY => Scope::OwnOnly,
        _ => Scope::Nothing,
    }
}

/// The scope of the commands in an encoded batch.
#[inline]
pub fn scope(batch: &[u8]) -> Scope {
    batch.get(2).map_or(Scope::Own, |flags| scope_of_flags(*flags))
}

/// Appends one command to an encoded batch.
pub fn encode(out: &mut BytesMut, spec: &CommandSpec, options: CommandOptions, args: Args<'_>) {
    debug_assert_ne!(spec.id, 0, "{} does not travel", spec.name);
    let user = if spec.needs_user() { options.user } else { UserNo::default() };
    let options = CommandOptions { full: options.full && spec.runs_scripts, user, ..options };
    out.reserve(16 + args.iter().map(|arg| arg.len() + 5).sum::<usize>());
    let id = match options.confinement {
        _ if !spec.runs_scripts => spec.id,
        Confinement::Final if options.is_pipelined => spec.id | PIPELINED,
        confinement => spec.id | confinement as u16,
    };
    let id = id.to_le_bytes();
    if options.database == DatabaseNo::FIRST
        && options.databases == DATABASES_DEFAULT
        && options.user == UserNo::default()
    {
        out.extend_from_slice(&[id[0], id[1], options.flags()]);
    } else {
        out.extend_from_slice(&id);
        put_optional(out, spec, options);
    }
    put_varint(out, args.len().saturating_sub(1));
    for arg in args.iter().skip(1) {
        put_varint(out, arg.len());
        out.extend_from_slice(arg);
    }
}

/// [`encode`] for arguments, without the name, that are not in one buffer.
pub fn encode_words<'a>(
    out: &mut BytesMut,
    spec: &CommandSpec,
    options: CommandOptions,
    words: impl IntoIterator<Item = &'a [u8], IntoIter: Clone>,
) {
    let words = words.into_iter();
    out.reserve(16 + words.clone().map(|word| word.len() + 5).sum::<usize>());
    encode(out, spec, options, Args::new(&[], &[]));
    // The last byte is the number of arguments.
    out.truncate(out.len() - 1);
    put_varint(out, words.clone().count());
    for word in words {
        put_varint(out, word.len());
        out.put_slice(word);
    }
}

/// [`encode`] for a command that belongs to the transaction of the command before it.
pub fn encode_continued(out: &mut BytesMut, spec: &CommandSpec, options: CommandOptions, args: Args<'_>) {
    let start = out.len();
    encode(out, spec, options, args);
    if !spec.runs_scripts {
        mark_continued(&mut out[start..]);
    }
}

/// Marks the first of these commands, which runs no script, as [`encode_continued`] does.
pub fn mark_continued(commands: &mut [u8]) {
    commands[2] |= CONTINUES;
}

/// Writes the flags and the optional fields that they announce.
fn put_optional(out: &mut BytesMut, spec: &CommandSpec, options: CommandOptions) {
    let database = options.database != DatabaseNo::FIRST;
    let databases = options.databases != DATABASES_DEFAULT && spec.names_databases();
    let user = options.user != UserNo::default();
    let announced = [(database, DATABASE), (databases, DATABASES), (user, USER)];
    out.put_u8(announced.iter().filter(|(is_set, _)| *is_set).fold(options.flags(), |flags, (_, flag)| flags | flag));
    if database {
        put_varint(out, usize::from(options.database.0));
    }
    if databases {
        put_varint(out, usize::from(options.databases));
    }
    if user {
        put_varint(out, options.user.0 as usize);
    }
}

/// A command decoded from a batch.
pub struct BatchCommand<'a> {
    /// Its row in the command table.
    pub spec: &'static CommandSpec,
    pub options: CommandOptions,
    /// The arguments; argument 0, the name, is empty.
    pub args: Args<'a>,
    /// Whether it belongs to the transaction of the command before it. Always false for scripts.
    pub continues: bool,
    /// Encoded length of the command.
    pub bytes: usize,
}

/// Why an encoded batch cannot be decoded or applied.
#[derive(Debug, thiserror::Error, PartialEq, Eq, Clone, Copy)]
pub enum BatchError {
    /// It ends in the middle of a command, or a length does not fit.
    #[error("malformed encoded batch")]
    Malformed,
    /// A command that this version does not know: the sender is newer.
    #[error("unknown command id {0}")]
    UnknownCommand(u16),
    /// The batch is valid, but this replica's items differ from those of the other replicas.
    #[error("this replica lacks the items that the log entry refers to")]
    OtherItems,
}

/// Decodes the commands of a batch in order.
pub struct BatchReader<'a> {
    batch: &'a [u8],
    at: usize,
    ranges: SmallVec<(u32, u32), 8>,
}

impl<'a> BatchReader<'a> {
    /// Reads `batch` from its start.
    pub fn new(batch: &'a [u8]) -> Self {
        Self { batch, at: 0, ranges: SmallVec::new() }
    }

    /// Reads `batch` from byte `at` on, where a command must begin.
    pub fn starting_at(batch: &'a [u8], at: usize) -> Self {
        Self { at, ..Self::new(batch) }
    }

    /// Whether there is nothing left to read.
    pub fn is_at_end(&self) -> bool {
        self.at == self.batch.len()
    }

    /// An independent reader that starts at the current position.
    pub fn ahead(&self) -> Self {
        Self { batch: self.batch, at: self.at, ranges: SmallVec::new() }
    }

    /// The next command, or `None` at the end.
    ///
    /// # Errors
    /// If the bytes are malformed or the command is unknown. No input makes this panic.
    pub fn next_command(&mut self) -> Result<Option<BatchCommand<'_>>, BatchError> {
        self.next_command_inlined()
    }

    /// For the loops that every forwarded command passes.
    ///
    /// # Errors
    /// Those of [`BatchReader::next_command`].
    #[inline(always)]
    pub fn next_command_inlined(&mut self) -> Result<Option<BatchCommand<'_>>, BatchError> {
        if self.at == self.batch.len() {
            return Ok(None);
        }
        let start = self.at;
        let header = self.batch.get(self.at..self.at + 3).ok_or(BatchError::Malformed)?;
        let (id, confinement, is_pipelined) = Confinement::split(u16::from_le_bytes([header[0], header[1]]));
        let flags = header[2];
        self.at += 3;
        let mut options = CommandOptions {
            version: if flags & RESP3 != 0 { ProtocolVersion::Resp3 } else { ProtocolVersion::Resp2 },
            no_touch: flags & NO_TOUCH != 0,
            scope: scope_of_flags(flags),
            confinement,
            is_pipelined,
            ..CommandOptions::default()
        };
        if flags & DATABASE != 0 {
            options.database = DatabaseNo(u16::try_from(self.varint()?).map_err(|_| BatchError::Malformed)?);
        }
        if flags & DATABASES != 0 {
            options.databases = u16::try_from(self.varint()?).map_err(|_| BatchError::Malformed)?;
        }
        if flags & USER != 0 {
            options.user = UserNo(u32::try_from(self.varint()?).map_err(|_| BatchError::Malformed)?);
        }
        let argc = self.varint()?;
        self.ranges.clear();
        self.ranges.push((0, 0));
        for _ in 0..argc {
            let length = self.varint()?;
            let end =
                self.at.checked_add(length).filter(|end| *end <= self.batch.len()).ok_or(BatchError::Malformed)?;
            self.ranges.push((self.at as u32, end as u32));
            self.at = end;
        }
        let spec = table::by_id(id).filter(|spec| spec.runs_scripts || confinement == Confinement::ClusterPort);
        let spec = spec.ok_or(BatchError::UnknownCommand(id | confinement as u16))?;
        if !spec.arity.allows(argc + 1) {
            return Err(BatchError::Malformed);
        }
        options.full = flags & FULL != 0 && spec.runs_scripts;
        let continues = flags & CONTINUES != 0 && !spec.runs_scripts;
        Ok(Some(BatchCommand {
            spec,
            options,
            args: Args::new(self.batch, &self.ranges),
            continues,
            bytes: self.at - start,
        }))
    }

    #[inline]
    fn varint(&mut self) -> Result<usize, BatchError> {
        match self.batch.get(self.at) {
            Some(&short @ ..0x80) => {
                self.at += 1;
                Ok(short.into())
            }
            _ => self.long_varint(),
        }
    }

    #[inline(never)]
    fn long_varint(&mut self) -> Result<usize, BatchError> {
        // Five bytes hold any 32-bit number.
        let number = varint::read(5, || {
            let byte = *self.batch.get(self.at)?;
            self.at += 1;
            Some(byte)
        });
        number.map(|number| number as usize).ok_or(BatchError::Malformed)
    }
}

#[inline]
fn put_varint(out: &mut BytesMut, number: usize) {
    varint::write(number as u64, |byte| out.extend_from_slice(&[byte]));
}
