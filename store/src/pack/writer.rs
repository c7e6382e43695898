//! Appends records to a pack, and seals it.

use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use rustix::io::{pwritev, retry_on_intr};

use crate::atomic_file::sync_parent;
use crate::error::{IoContext, Result, StoreError};
use crate::pack::read_salt;
use crate::pack::scan::PackRecordList;
use crate::pack::{FooterEntry, HEAD_LEN, PackFile, encode_footer, encode_head, pack_path};
use crate::pack_id::PackId;
use crate::record::{PackSalt, RecordHeader};

/// Writes one pack. A partly written record (disk full) is cut off, so the pack stays valid and the writer usable.
pub(crate) struct PackWriter {
    file: Arc<PackFile>,
    len: u64,
    entries: Vec<FooterEntry>,
}

impl PackWriter {
    /// Creates the pack `id` below `root` and makes its name durable.
    pub(crate) fn create(root: &Path, id: PackId, salt: PackSalt) -> Result<Self> {
        let path = pack_path(root, id);
        let folder = path.parent().expect("a pack lies in a folder");
        let create = || -> io::Result<File> {
            fs::create_dir_all(folder)?;
            let file = File::create_new(&path)?;
            file.write_all_at(&encode_head(id, salt), 0)?;
            sync_parent(&path)?;
            sync_parent(folder)?;
            Ok(file)
        };
        let file = create().context("create pack", &path)?;
        let file = PackFile::new(id, path, file, salt);
        Ok(Self::new(file, HEAD_LEN, Vec::new()))
    }

    /// Reopens a pack whose writer died, to seal it.
    pub(crate) fn resume(root: &Path, id: PackId, contents: PackRecordList) -> Result<Self> {
        let path = pack_path(root, id);
        let opened = OpenOptions::new().read(true).write(true).open(&path);
        let file = opened.context("open pack", &path)?;
        let salt = read_salt(&file).context("read pack", &path)?;
        let file = PackFile::new(id, path, file, salt);
        Ok(Self::new(file, contents.len, contents.entries))
    }

    fn new(file: PackFile, len: u64, entries: Vec<FooterEntry>) -> Self {
        file.written.store(len, Ordering::Release);
        let file = Arc::new(file);
        Self { file, len, entries }
    }

    pub(crate) fn file(&self) -> &Arc<PackFile> {
        &self.file
    }

    pub(crate) fn entries(&self) -> &[FooterEntry] {
        &self.entries
    }

    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Appends a record. It is readable at once, and durable after [`PackFile::sync`].
    ///
    /// **Errors**: [`StoreError::NoSpace`] or [`StoreError::Io`]; the pack is then as it was.
    pub(crate) fn append(&mut self, header: &RecordHeader, body: &[u8]) -> Result<FooterEntry> {
        let offset = u32::try_from(self.len).map_err(|_| {
            StoreError::no_space(format!("pack {} is at its largest", self.file.id), None)
        })?;
        self.write(&[&header.encode(&self.file.salt), body])?;
        let entry = FooterEntry::new(header, offset);
        self.entries.push(entry);
        Ok(entry)
    }

    /// Writes the footer and syncs the pack. After an error, it is unsealed but intact, and may be sealed again.
    pub(crate) fn seal(&mut self) -> Result<()> {
        let end = encode_footer(&self.entries, self.len, &self.file.salt);
        let unsealed_len = self.len;
        self.write(&[&end])?;
        self.file.sync().inspect_err(|_| {
            // Records after a footer would be lost, so the next write must overwrite the footer.
            self.len = unsealed_len;
            self.file.written.store(unsealed_len, Ordering::Release);
            let _ = self.file.file.set_len(unsealed_len);
        })
    }

    fn write(&mut self, parts: &[&[u8]]) -> Result<()> {
        let len: usize = parts.iter().map(|part| part.len()).sum();
        let mut parts: Vec<_> = parts.iter().map(|part| IoSlice::new(part)).collect();
        if let Err(error) = write_all_at(&self.file.file, &mut parts, self.len) {
            // If even this fails, the torn record is past `len`: overwritten by the next append, and
            // refused by its checks until then.
            let _ = self.file.file.set_len(self.len);
            return Err(StoreError::io("append to pack", &self.file.path, error));
        }
        self.len += len as u64;
        self.file.written.store(self.len, Ordering::Release);
        Ok(())
    }
}

fn write_all_at(file: &File, mut parts: &mut [IoSlice<'_>], mut offset: u64) -> io::Result<()> {
    // This drops leading empty slices, whose write of zero bytes would look like a failure.
    IoSlice::advance_slices(&mut parts, 0);
    while !parts.is_empty() {
        let len = retry_on_intr(|| pwritev(file, parts, offset))?;
        if len == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        IoSlice::advance_slices(&mut parts, len);
        offset += len as u64;
    }
    Ok(())
}
