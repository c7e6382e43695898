//! Writes a NAR as a stream, and checks that the calls form a valid tree.

use crate::nar::grammar::{MAGIC, is_name, is_target, padding_len};

/// Streams a NAR to `sink` as the caller walks a tree.
///
/// A node is one call of [`symlink`](Self::symlink), or of [`regular`](Self::regular) followed by its
/// [`contents`](Self::contents), or [`directory_begin`](Self::directory_begin), an [`entry`](Self::entry) before each
/// node in it, and [`directory_end`](Self::directory_end). Calls in another order are errors, so the output is a NAR or
/// unfinished. An error leaves the writer as it was.
#[derive(Debug)]
pub struct NarWriter<S> {
    sink: S,
    expect: WriterState,
    /// For each open directory, its last name; empty before the first.
    open: Vec<Vec<u8>>,
    /// Buffers the strings of one call.
    scratch: Vec<u8>,
    len: u64,
}

impl<S: FnMut(&[u8])> NarWriter<S> {
    /// Creates a writer and emits the NAR magic.
    pub fn new(sink: S) -> Self {
        let mut writer = Self {
            sink,
            expect: WriterState::Node,
            open: Vec::new(),
            scratch: Vec::new(),
            len: 0,
        };
        writer.write([MAGIC.as_bytes()]);
        writer
    }

    /// Begins a regular file. Exactly `len` bytes must follow through [`contents`](Self::contents).
    pub fn regular(&mut self, executable: bool, len: u64) -> Result<(), NarWriteError> {
        self.check_state(WriterState::Node)?;
        self.string(b"(");
        self.string(b"type");
        self.string(b"regular");
        if executable {
            self.string(b"executable");
            self.string(b"");
        }
        self.string(b"contents");
        self.scratch.extend_from_slice(&len.to_le_bytes());
        self.flush();
        self.expect = WriterState::Contents { left: len };
        if len == 0 {
            self.end_regular();
        }
        Ok(())
    }

    /// Writes the next bytes of the open file, and closes it after the last byte.
    pub fn contents(&mut self, bytes: &[u8]) -> Result<(), NarWriteError> {
        if bytes.is_empty() {
            return Ok(());
        }
        let WriterState::Contents { left } = self.expect else {
            return Err(OUT_OF_SEQUENCE);
        };
        let left = left
            .checked_sub(bytes.len() as u64)
            .ok_or(NarWriteError("file is longer than announced"))?;
        (self.sink)(bytes);
        self.len += bytes.len() as u64;
        self.expect = WriterState::Contents { left };
        if left == 0 {
            self.end_regular();
        }
        Ok(())
    }

    /// Closes the open file without passing its remaining bytes to the sink, for callers that need only the layout.
    pub fn skip_contents(&mut self) -> Result<(), NarWriteError> {
        let WriterState::Contents { left } = self.expect else {
            return Err(OUT_OF_SEQUENCE);
        };
        self.len += left;
        self.end_regular();
        Ok(())
    }

    pub fn symlink(&mut self, target: &[u8]) -> Result<(), NarWriteError> {
        self.check_state(WriterState::Node)?;
        if !is_target(target) {
            return Err(NarWriteError("invalid link target"));
        }
        self.write([b"(", b"type", b"symlink", b"target", target, b")"]);
        self.end_node();
        Ok(())
    }

    pub fn directory_begin(&mut self) -> Result<(), NarWriteError> {
        self.check_state(WriterState::Node)?;
        self.write([b"(" as &[u8], b"type", b"directory"]);
        self.open.push(Vec::new());
        self.expect = WriterState::Entry;
        Ok(())
    }

    /// Begins the next entry of the open directory, whose node must follow. Names must ascend as bytes.
    pub fn entry(&mut self, name: &[u8]) -> Result<(), NarWriteError> {
        self.check_state(WriterState::Entry)?;
        if !is_name(name) {
            return Err(NarWriteError("invalid file name"));
        }
        let last = self.open.last_mut().expect("a directory is open");
        if name <= last.as_slice() {
            return Err(NarWriteError("directory not sorted"));
        }
        last.clear();
        last.extend_from_slice(name);
        self.write([b"entry", b"(", b"name", name, b"node"]);
        self.expect = WriterState::Node;
        Ok(())
    }

    pub fn directory_end(&mut self) -> Result<(), NarWriteError> {
        self.check_state(WriterState::Entry)?;
        self.open.pop();
        self.write([b")"]);
        self.end_node();
        Ok(())
    }

    /// Ends the NAR and returns its length in bytes. Fails if the tree is not complete.
    pub fn finish(self) -> Result<u64, NarWriteError> {
        self.check_state(WriterState::End)?;
        Ok(self.len)
    }

    fn end_regular(&mut self) {
        let padding = padding_len(self.len) as usize;
        self.scratch.resize(padding, 0);
        self.write([b")"]);
        self.end_node();
    }

    /// Ends the NAR after the root node, and otherwise closes the directory entry around the node.
    fn end_node(&mut self) {
        if self.open.is_empty() {
            self.expect = WriterState::End;
        } else {
            self.write([b")"]);
            self.expect = WriterState::Entry;
        }
    }

    fn check_state(&self, expect: WriterState) -> Result<(), NarWriteError> {
        if self.expect != expect {
            return Err(OUT_OF_SEQUENCE);
        }
        Ok(())
    }

    /// Writes the scratch buffer, then `strings`.
    fn write<const N: usize>(&mut self, strings: [&[u8]; N]) {
        for string in strings {
            self.string(string);
        }
        self.flush();
    }

    fn string(&mut self, string: &[u8]) {
        let len = string.len() as u64;
        self.scratch.extend_from_slice(&len.to_le_bytes());
        self.scratch.extend_from_slice(string);
        let padded = self.scratch.len() + padding_len(len) as usize;
        self.scratch.resize(padded, 0);
    }

    fn flush(&mut self) {
        (self.sink)(&self.scratch);
        self.len += self.scratch.len() as u64;
        self.scratch.clear();
    }
}

/// A call would produce an invalid NAR.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct NarWriteError(&'static str);

const OUT_OF_SEQUENCE: NarWriteError = NarWriteError("call out of sequence");

/// Which calls may follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriterState {
    Node,
    /// An entry, or the end of the directory.
    Entry,
    /// This many bytes of contents, more than 0.
    Contents {
        left: u64,
    },
    End,
}
