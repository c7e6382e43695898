//! NARs made by hand: an encoder that shares no code with the store's reader and writer.

use std::io::Result;

use attic_store::{NarHash, Sha256};

/// A file, symbolic link or directory in a NAR.
#[derive(Clone, Debug)]
pub enum NarNode {
    /// A regular file.
    File(Vec<u8>),
    /// A regular file that its owner may execute.
    Executable(Vec<u8>),
    /// A symbolic link and its target.
    Symlink(Vec<u8>),
    /// Directory entries, in write order.
    Directory(Vec<(Vec<u8>, NarNode)>),
}

impl NarNode {
    /// A regular file that is not executable.
    pub fn file(contents: impl Into<Vec<u8>>) -> NarNode {
        NarNode::File(contents.into())
    }

    /// A directory of the named members, written in the order given, right or wrong.
    pub fn directory<'a>(members: impl IntoIterator<Item = (&'a str, NarNode)>) -> NarNode {
        let own = |(name, node): (&str, NarNode)| (name.as_bytes().to_vec(), node);
        NarNode::Directory(members.into_iter().map(own).collect())
    }

    /// Encodes this tree as a NAR.
    pub fn to_nar(&self) -> Vec<u8> {
        let mut nar = tokens("nix-archive-1");
        self.write(&mut nar);
        nar
    }

    fn write(&self, out: &mut Vec<u8>) {
        match self {
            NarNode::File(contents) | NarNode::Executable(contents) => {
                out.extend(tokens("( type regular"));
                if matches!(self, NarNode::Executable(_)) {
                    string(out, b"executable");
                    string(out, b"");
                }
                string(out, b"contents");
                string(out, contents);
            }
            NarNode::Symlink(target) => {
                out.extend(tokens("( type symlink target"));
                string(out, target);
            }
            NarNode::Directory(members) => {
                out.extend(tokens("( type directory"));
                for (name, node) in members {
                    out.extend(tokens("entry ( name"));
                    string(out, name);
                    string(out, b"node");
                    node.write(out);
                    string(out, b")");
                }
            }
        }
        string(out, b")");
    }
}

/// Hands the NAR of one file to `take`, a MiB at a time, and returns its hash and size. `fill` makes each
/// MiB from the one before it, starting with zeros.
pub fn stream_file(
    mib: u64,
    mut fill: impl FnMut(&mut [u8]),
    mut take: impl FnMut(&[u8]) -> Result<()>,
) -> Result<(NarHash, u64)> {
    let mut hasher = Sha256::default();
    let mut size = 0;
    let mut write = |bytes: &[u8]| {
        hasher.update(bytes);
        size += bytes.len() as u64;
        take(bytes)
    };
    write(&tokens("nix-archive-1 ( type regular contents"))?;
    write(&(mib << 20).to_le_bytes())?;
    let mut block = vec![0; 1 << 20];
    for _ in 0..mib {
        fill(&mut block);
        write(&block)?;
    }
    write(&tokens(")"))?;
    Ok((NarHash::from_bytes(hasher.finish()), size))
}

/// Encodes each of the space-separated `words` as a string of a NAR.
pub fn tokens(words: &str) -> Vec<u8> {
    let mut out = Vec::new();
    for word in words.split(' ') {
        string(&mut out, word.as_bytes());
    }
    out
}

/// Appends a string as a NAR writes it: length as 8 bytes little endian, bytes, zeros up to a
/// multiple of 8.
fn string(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(&(bytes.len() as u64).to_le_bytes());
    out.extend_from_slice(bytes);
    out.resize(out.len().next_multiple_of(8), 0);
}
