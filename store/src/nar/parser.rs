//! A streaming parser that validates a NAR and builds its listing. [`crate::nar`] has the grammar.

use std::mem;

use crate::fields::u64_at;
use crate::nar::grammar::{
    LISTING_LEN_MAX, MAGIC, NAME_LEN_MAX, TARGET_LEN_MAX, is_name, is_target, padding_len,
};
use crate::nar::listing::{ListingBuilder, NarListing};

/// Reads a NAR in slices of any size, without any I/O of its own.
///
/// Contents of files are skipped, not kept. Memory is bounded by [`NarLimits`]: the listing, and for each open
/// directory its last name. How the bytes are split does not change the result. After an error every further call
/// returns the same error.
///
/// ```
/// use attic_store::nar::{NarLimits, NarParser, NarWriter};
///
/// let mut nar = Vec::new();
/// let mut writer = NarWriter::new(|bytes: &[u8]| nar.extend_from_slice(bytes));
/// writer.symlink(b"target")?;
/// writer.finish()?;
///
/// let mut parser = NarParser::new(NarLimits::default());
/// for piece in nar.chunks(7) {
///     parser.push(piece)?;
/// }
/// let listing = parser.finish()?;
/// let json = r#"{"version":1,"root":{"type":"symlink","target":"target"}}"#;
/// assert_eq!(listing.json(), Some(json));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct NarParser {
    limits: NarLimits,
    expect: ExpectedToken,
    /// Offset of the next string or content byte.
    offset: u64,
    /// First bytes of a string whose rest has not arrived.
    carry: Vec<u8>,
    /// For each open directory, where its last name begins in `names`. The name is kept to check the order of entries.
    open: Vec<usize>,
    names: Vec<u8>,
    entries: u64,
    listing: ListingBuilder,
    failed: Option<NarError>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NarLimits {
    /// Maximum number of files, directories and links.
    pub entries_max: u64,
    pub depth_max: usize,
    /// Maximum listing size in bytes of JSON. A longer listing is dropped, and parsing continues.
    pub listing_len_max: usize,
}

impl Default for NarLimits {
    /// 16 Mi entries, 2048 levels (a path of 4096 bytes has no more), 64 MiB.
    fn default() -> Self {
        Self {
            entries_max: 16 << 20,
            depth_max: 2048,
            listing_len_max: LISTING_LEN_MAX,
        }
    }
}

impl NarParser {
    pub fn new(limits: NarLimits) -> Self {
        Self {
            limits,
            expect: ExpectedToken::Magic,
            offset: 0,
            carry: Vec::new(),
            open: Vec::new(),
            names: Vec::new(),
            entries: 0,
            listing: ListingBuilder::new(limits.listing_len_max),
            failed: None,
        }
    }

    pub fn push(&mut self, bytes: &[u8]) -> Result<(), NarError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        self.advance(bytes)
            .inspect_err(|error| self.failed = Some(error.clone()))
    }

    /// Ends the NAR.
    ///
    /// **Errors** [`NarError::Truncated`] when more bytes should have come, or the error that an earlier push returned.
    pub fn finish(self) -> Result<NarListing, NarError> {
        let offset = self.offset;
        match (self.failed, self.expect) {
            (Some(error), _) => Err(error),
            (None, ExpectedToken::End) => Ok(self.listing.finish()),
            (None, _) => Err(NarError::Truncated { offset }),
        }
    }

    fn advance(&mut self, mut input: &[u8]) -> Result<(), NarError> {
        while !input.is_empty() {
            match self.expect {
                ExpectedToken::Contents { left } => self.skip_contents(left, &mut input),
                ExpectedToken::Padding { left } if input[0] == 0 => {
                    input = &input[1..];
                    self.offset += 1;
                    self.expect_padding(left - 1);
                }
                ExpectedToken::Padding { .. } | ExpectedToken::End => return Err(self.unexpected()),
                _ => self.next_string(&mut input)?,
            }
        }
        Ok(())
    }

    fn skip_contents(&mut self, left: u64, input: &mut &[u8]) {
        let skipped = left.min(input.len() as u64);
        *input = &input[skipped as usize..];
        self.offset += skipped;
        match left - skipped {
            0 => self.expect_padding(padding_len(self.offset)),
            left => self.expect = ExpectedToken::Contents { left },
        }
    }

    /// Expects `left` more zeros after a file's contents, which pad the offset to a multiple of 8.
    fn expect_padding(&mut self, left: u64) {
        self.expect = match left {
            0 => ExpectedToken::NodeClose,
            left => ExpectedToken::Padding { left },
        };
    }

    /// Reads one string, buffering an incomplete string for the next call.
    fn next_string(&mut self, input: &mut &[u8]) -> Result<(), NarError> {
        if self.carry.is_empty()
            && let Some(encoded_len) = self.string_len(input)?
            && let Some((string, rest)) = input.split_at_checked(encoded_len)
        {
            *input = rest;
            return self.on_string(string);
        }
        // The string spans calls. Its length prefix is collected first, and then the rest.
        let mut carry = mem::take(&mut self.carry);
        let needed_len = self.string_len(&carry)?.unwrap_or(LEN_PREFIX_LEN);
        let (fragment, rest) = input.split_at((needed_len - carry.len()).min(input.len()));
        carry.extend_from_slice(fragment);
        *input = rest;
        if self.string_len(&carry)? == Some(carry.len()) {
            self.on_string(&carry)?;
            carry.clear();
        }
        self.carry = carry;
        Ok(())
    }

    /// The size of the first string in `bytes`, including length prefix and padding. `None` until the prefix is
    /// complete. For a file's contents only the prefix counts, because they are skipped and never buffered.
    fn string_len(&self, bytes: &[u8]) -> Result<Option<usize>, NarError> {
        let Some(len) = bytes.first_chunk::<LEN_PREFIX_LEN>() else {
            return Ok(None);
        };
        if let ExpectedToken::ContentsLen { .. } = self.expect {
            return Ok(Some(LEN_PREFIX_LEN));
        }
        let len = u64::from_le_bytes(*len);
        if len > self.expect.string_len_max() {
            return Err(self.unexpected());
        }
        Ok(Some(LEN_PREFIX_LEN + (len + padding_len(len)) as usize))
    }

    /// Handles one complete string, including its length prefix and padding.
    fn on_string(&mut self, encoded: &[u8]) -> Result<(), NarError> {
        let len = u64_at(encoded, 0);
        let padded = &encoded[LEN_PREFIX_LEN..];
        if let ExpectedToken::ContentsLen { executable } = self.expect {
            self.on_contents_len(len, executable)?;
        } else {
            let (string, padding) = padded.split_at(len as usize);
            if padding.iter().any(|byte| *byte != 0) {
                return Err(self.malformed("padding not zero"));
            }
            self.expect = self.on_value(string)?;
        }
        self.offset += encoded.len() as u64;
        Ok(())
    }

    fn on_contents_len(&mut self, len: u64, executable: bool) -> Result<(), NarError> {
        let start = self.offset + LEN_PREFIX_LEN as u64;
        // The offset after the contents and their padding must fit in 64 bits.
        if len.checked_add(start + 8).is_none() {
            return Err(self.unexpected());
        }
        self.listing.regular(len, executable, start);
        self.expect = match len {
            0 => ExpectedToken::NodeClose,
            left => ExpectedToken::Contents { left },
        };
        Ok(())
    }

    /// Checks `string` against the grammar and returns the next state.
    fn on_value(&mut self, string: &[u8]) -> Result<ExpectedToken, NarError> {
        use ExpectedToken as Token;
        match (self.expect, string) {
            (Token::Name, name) if is_name(name) => self.on_name(name),
            (Token::Target, target) if is_target(target) => {
                self.listing.symlink(target);
                Ok(Token::NodeClose)
            }
            (Token::Magic, b"nix-archive-1") => Ok(Token::NodeOpen),
            (Token::NodeOpen, b"(") => self.on_node(),
            (Token::TypeTag, b"type") => Ok(Token::Type),
            (Token::Type, b"regular") => Ok(Token::ExecutableOrContents),
            (Token::Type, b"directory") => self.on_directory(),
            (Token::Type, b"symlink") => Ok(Token::TargetTag),
            (Token::ExecutableOrContents, b"executable") => Ok(Token::ExecutableValue),
            (Token::ExecutableOrContents, b"contents") => {
                Ok(Token::ContentsLen { executable: false })
            }
            (Token::ExecutableValue, b"") => Ok(Token::ContentsTag),
            (Token::ContentsTag, b"contents") => Ok(Token::ContentsLen { executable: true }),
            (Token::TargetTag, b"target") => Ok(Token::Target),
            (Token::EntryOrClose, b"entry") => Ok(Token::EntryOpen),
            (Token::EntryOrClose, b")") => Ok(self.on_directory_end()),
            (Token::EntryOpen, b"(") => Ok(Token::NameTag),
            (Token::NameTag, b"name") => Ok(Token::Name),
            (Token::NodeTag, b"node") => Ok(Token::NodeOpen),
            (Token::NodeClose, b")") => Ok(self.after_node()),
            (Token::EntryClose, b")") => Ok(Token::EntryOrClose),
            _ => Err(self.unexpected()),
        }
    }

    fn on_node(&mut self) -> Result<ExpectedToken, NarError> {
        self.entries += 1;
        let max = self.limits.entries_max;
        if self.entries > max {
            return Err(NarError::TooManyEntries { max });
        }
        Ok(ExpectedToken::TypeTag)
    }

    fn on_directory(&mut self) -> Result<ExpectedToken, NarError> {
        let max = self.limits.depth_max;
        if self.open.len() == max {
            return Err(NarError::TooDeep { max });
        }
        self.open.push(self.names.len());
        self.listing.directory_begin();
        Ok(ExpectedToken::EntryOrClose)
    }

    fn on_name(&mut self, name: &[u8]) -> Result<ExpectedToken, NarError> {
        let start = *self.open.last().expect("a directory is open");
        // Names are non-empty, so a directory's first name sorts after the empty slice.
        if name <= &self.names[start..] {
            return Err(self.malformed("directory not sorted"));
        }
        self.listing.entry(name, self.names.len() == start);
        self.names.truncate(start);
        self.names.extend_from_slice(name);
        Ok(ExpectedToken::NodeTag)
    }

    fn on_directory_end(&mut self) -> ExpectedToken {
        let start = self.open.pop().expect("a directory is open");
        self.names.truncate(start);
        self.listing.directory_end();
        self.after_node()
    }

    fn after_node(&self) -> ExpectedToken {
        if self.open.is_empty() {
            ExpectedToken::End
        } else {
            ExpectedToken::EntryClose
        }
    }

    fn malformed(&self, fault: &'static str) -> NarError {
        let offset = self.offset;
        NarError::Malformed { offset, fault }
    }

    fn unexpected(&self) -> NarError {
        self.malformed(self.expect.fault())
    }
}

/// The input is not a valid NAR or exceeds a limit.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NarError {
    #[error("malformed NAR at byte {offset}: {fault}")]
    Malformed {
        /// Offset of the invalid string or byte.
        offset: u64,
        fault: &'static str,
    },
    #[error("truncated NAR: nothing at byte {offset}")]
    Truncated {
        /// Offset of the missing or incomplete string or byte.
        offset: u64,
    },
    /// More files, directories and links than [`NarLimits::entries_max`].
    #[error("NAR has more than {max} entries")]
    TooManyEntries {
        /// The limit.
        max: u64,
    },
    /// Directories are nested deeper than [`NarLimits::depth_max`].
    #[error("NAR has directories more than {max} deep")]
    TooDeep {
        /// The limit.
        max: usize,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExpectedToken {
    Magic,
    NodeOpen,
    TypeTag,
    Type,
    ExecutableOrContents,
    ExecutableValue,
    ContentsTag,
    ContentsLen { executable: bool },
    Contents { left: u64 },
    Padding { left: u64 },
    TargetTag,
    Target,
    EntryOrClose,
    EntryOpen,
    NameTag,
    Name,
    NodeTag,
    NodeClose,
    EntryClose,
    End,
}

impl ExpectedToken {
    /// Maximum valid string length in this state. The magic is the longest keyword.
    fn string_len_max(self) -> u64 {
        match self {
            Self::Name => NAME_LEN_MAX as u64,
            Self::Target => TARGET_LEN_MAX as u64,
            _ => MAGIC.len() as u64,
        }
    }

    /// The fault to report for unexpected input in this state.
    fn fault(self) -> &'static str {
        match self {
            Self::Magic => "not a NAR",
            Self::Type => "unknown file type",
            Self::ExecutableValue => "executable mark is not empty",
            Self::Name => "invalid file name",
            Self::Target => "invalid link target",
            Self::ContentsLen { .. } | Self::Contents { .. } => "file too long",
            Self::Padding { .. } => "padding not zero",
            Self::End => "bytes after the end",
            Self::NodeOpen | Self::EntryOpen => "expected (",
            Self::NodeClose | Self::EntryClose => "expected )",
            Self::TypeTag => "expected type",
            Self::ExecutableOrContents => "expected executable or contents",
            Self::ContentsTag => "expected contents",
            Self::TargetTag => "expected target",
            Self::EntryOrClose => "expected entry or )",
            Self::NameTag => "expected name",
            Self::NodeTag => "expected node",
        }
    }
}

const LEN_PREFIX_LEN: usize = 8;
