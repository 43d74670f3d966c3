//! Reads the fields of a message from Postgres.

/// The unread rest of a message. Each method returns `None` if the message is too short.
pub(crate) struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    pub fn bytes(&mut self, count: usize) -> Option<&'a [u8]> {
        self.0.split_off(..count)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.bytes(N)?.try_into().ok()
    }

    pub fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_be_bytes)
    }

    pub fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_be_bytes)
    }

    pub fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    pub fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    /// A string that ends with a zero byte.
    pub fn string(&mut self) -> Option<String> {
        let text = self.bytes(self.0.iter().position(|byte| *byte == 0)?)?;
        self.u8()?;
        Some(String::from_utf8_lossy(text).into_owned())
    }
}
