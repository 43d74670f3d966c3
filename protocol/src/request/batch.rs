//! Decoded commands, stored as ranges of the buffer that they arrived in.

/// The arguments of one command, beginning with its name: slices of the buffer that they arrived in.
#[derive(Clone, Copy)]
pub struct Args<'a> {
    buffer: &'a [u8],
    ranges: &'a [(u32, u32)],
}

impl<'a> Args<'a> {
    /// Arguments as `(start, end)` ranges of `buffer`.
    pub fn new(buffer: &'a [u8], ranges: &'a [(u32, u32)]) -> Self {
        Self { buffer, ranges }
    }

    /// Number of arguments, including the name.
    pub fn len(&self) -> usize {
        self.ranges.len()
    }

    /// Whether there are no arguments, not even a name.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Length in bytes from the beginning of the first argument to the end of the last, with the protocol's bytes
    /// between them.
    pub fn span_bytes(&self) -> usize {
        match self.ranges {
            [(start, _), .., (_, end)] | [(start, end)] => (end - start) as usize,
            [] => 0,
        }
    }

    /// The argument at `position`, if there is one.
    #[inline]
    pub fn get(&self, position: usize) -> Option<&'a [u8]> {
        self.ranges.get(position).map(|&(start, end)| &self.buffer[start as usize..end as usize])
    }

    /// The arguments from `position` on.
    #[inline]
    pub fn from(&self, position: usize) -> Self {
        Self { buffer: self.buffer, ranges: &self.ranges[position.min(self.ranges.len())..] }
    }

    /// The arguments from `start` up to, but not including, `end`. Positions behind the last argument are ignored.
    #[inline]
    pub fn between(&self, start: usize, end: usize) -> Self {
        let end = end.min(self.ranges.len());
        Self { buffer: self.buffer, ranges: &self.ranges[start.min(end)..end] }
    }

    /// All arguments in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &'a [u8]> + ExactSizeIterator + use<'a> {
        let buffer = self.buffer;
        self.ranges.iter().map(move |&(start, end)| &buffer[start as usize..end as usize])
    }
}

impl std::ops::Index<usize> for Args<'_> {
    type Output = [u8];

    #[inline]
    fn index(&self, position: usize) -> &[u8] {
        let (start, end) = self.ranges[position];
        &self.buffer[start as usize..end as usize]
    }
}

impl std::fmt::Debug for Args<'_> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_list().entries(self.iter().map(|argument| argument.escape_ascii().to_string())).finish()
    }
}

/// Most ranges, and most bytes of unescaped text, for which a batch keeps memory between uses.
const CAPACITY_KEPT: usize = 16 * 1024;

/// The commands that were decoded from one buffer, as ranges of it.
///
/// Quoted arguments of inline commands have to be unescaped, so they are not slices of the buffer. A command with such
/// arguments is copied to `unescaped` as a whole. So all arguments of a command are in one buffer, and [`Args`] is a
/// pair of slices.
#[derive(Default, Debug)]
pub struct CommandBatch {
    pub(super) ranges: Vec<(u32, u32)>,
    pub(super) commands: Vec<Command>,
    pub(super) unescaped: Vec<u8>,
}

/// The part of a batch that belongs to one command.
#[derive(Debug, Clone, Copy)]
pub(super) struct Command {
    /// End of its part of `ranges`, which begins at the end of the previous command's.
    pub(super) ranges_end: u32,
    /// Whether its ranges refer to `unescaped` instead of the buffer.
    pub(super) unescaped: bool,
}

impl CommandBatch {
    /// Number of commands.
    pub fn len(&self) -> usize {
        self.commands.len()
    }

    /// Whether there are no commands.
    pub fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    /// The arguments of the command at `index`. `buffer` must be the one that the command was decoded from, not
    /// advanced since.
    #[inline]
    pub fn args<'a>(&'a self, buffer: &'a [u8], index: usize) -> Args<'a> {
        let command = self.commands[index];
        let start = index.checked_sub(1).map_or(0, |before| self.commands[before].ranges_end as usize);
        let buffer = if command.unescaped { &self.unescaped } else { buffer };
        Args::new(buffer, &self.ranges[start..command.ranges_end as usize])
    }

    /// All commands in order; `buffer` as for [`CommandBatch::args`].
    pub fn iter<'a>(&'a self, buffer: &'a [u8]) -> impl ExactSizeIterator<Item = Args<'a>> {
        (0..self.len()).map(move |index| self.args(buffer, index))
    }

    /// Removes the commands. Keeps the allocated memory up to the usual size.
    #[inline]
    pub fn clear(&mut self) {
        self.ranges.clear();
        self.commands.clear();
        self.unescaped.clear();
        // After a command with a million arguments, the memory of its ranges must not be kept as long as the connection
        // exists.
        if self.ranges.capacity() > CAPACITY_KEPT {
            self.ranges.shrink_to(CAPACITY_KEPT);
        }
        if self.unescaped.capacity() > CAPACITY_KEPT {
            self.unescaped.shrink_to(CAPACITY_KEPT);
        }
    }

    /// Bytes of memory held, for the memory account of a connection.
    pub fn memory_bytes(&self) -> usize {
        self.ranges.capacity() * size_of::<(u32, u32)>()
            + self.commands.capacity() * size_of::<Command>()
            + self.unescaped.capacity()
    }

    /// Adds a command that was not decoded from the buffer. Its arguments are copied.
    ///
    /// # Panics
    /// If the copied arguments of the batch exceed 4 GiB.
    #[inline]
    pub fn push(&mut self, args: &[&[u8]]) {
        for argument in args {
            let start = self.unescaped.len() as u32;
            self.unescaped.extend_from_slice(argument);
            self.ranges.push((start, u32::try_from(self.unescaped.len()).expect("a batch is below 4 GiB")));
        }
        self.end_command(true);
    }

    /// Adds a command, whose arguments are the ranges pushed since the previous one.
    pub(super) fn end_command(&mut self, unescaped: bool) {
        self.commands.push(Command { ranges_end: self.ranges.len() as u32, unescaped });
    }
}
