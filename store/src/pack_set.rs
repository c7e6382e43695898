//! Tracks a store's packs, with their writers and handles.
//!
//! A pack is *open* while it has a writer, which is *idle* when nobody has checked it out. The chunks and row numbers
//! of open packs are tracked here for garbage collection.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::atomic_file::sync_parent;
use crate::error::{IoContext, Result, StoreError};
use crate::hash::ChunkId;
use crate::index::SeqRange;
use crate::lock::Mutex;
use crate::pack::writer::PackWriter;
use crate::pack::{FooterEntry, PackFile, pack_path};
use crate::pack_id::PackId;
use crate::record::PackSalt;

/// The folder of a store's pack files.
///
/// Each import checks out its own writer, so a NAR's chunks stay contiguous under concurrent
/// imports. A returned writer is reused until its pack is full.
pub(crate) struct PackDirectory {
    root: PathBuf,
    len_target: u64,
    state: Mutex<PackDirectoryState>,
}

#[derive(Default)]
struct PackDirectoryState {
    /// Every pack on disk and its last known length.
    packs: BTreeMap<PackId, u64>,
    idle: Vec<PackWriter>,
    /// Packs whose writers are checked out or idle.
    open: BTreeMap<PackId, UnfinishedPack>,
    /// Cached file handles of sealed packs, the most recently used last.
    handles: VecDeque<Arc<PackFile>>,
}

struct UnfinishedPack {
    file: Arc<PackFile>,
    /// The sequence numbers of its rows so far.
    seqs: SeqRange,
    /// Chunks appended to it, with the bytes of their records.
    chunks: Vec<(ChunkId, u64)>,
}

impl PackDirectory {
    /// Opens the folder, creating it if it is absent. Looks at names and lengths only.
    pub(crate) fn open(root: &Path, len_target: u64) -> Result<Self> {
        fs::create_dir_all(root).context("create folder", root)?;
        let packs = list_packs(root).context("list packs", root)?;
        let state = Mutex::new(PackDirectoryState {
            packs,
            ..PackDirectoryState::default()
        });
        Ok(Self {
            root: root.to_owned(),
            len_target,
            state,
        })
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// Every pack on disk, open ones included.
    pub(crate) fn ids(&self) -> BTreeSet<PackId> {
        self.state.lock().packs.keys().copied().collect()
    }

    /// The packs that have no writer, and so never change again, with their lengths.
    pub(crate) fn sealed(&self) -> BTreeMap<PackId, u64> {
        let state = self.state.lock();
        let mut sealed = state.packs.clone();
        sealed.retain(|id, _| !state.open.contains_key(id));
        sealed
    }

    pub(crate) fn contains(&self, id: PackId) -> bool {
        self.state.lock().packs.contains_key(&id)
    }

    pub(crate) fn size_bytes(&self) -> u64 {
        self.state.lock().packs.values().sum()
    }

    pub(crate) fn check_out_writer(&self) -> Result<PackWriter> {
        while let Some(writer) = self.pop_idle_writer() {
            if writer.file().len_if_linked()?.is_some() {
                return Ok(writer);
            }
            // The file was unlinked, so further writes would be lost on restart.
            let id = writer.file().id;
            tracing::error!(pack = %id, "a pack that was being written is gone");
            let mut state = self.state.lock();
            state.open.remove(&id);
            state.packs.remove(&id);
        }
        let id = PackId::from_bytes(random());
        let salt = PackSalt::from_bytes(random());
        let writer = PackWriter::create(&self.root, id, salt)?;
        let open = UnfinishedPack {
            file: Arc::clone(writer.file()),
            seqs: SeqRange::EMPTY,
            chunks: Vec::new(),
        };
        let mut state = self.state.lock();
        state.packs.insert(id, writer.len());
        state.open.insert(id, open);
        Ok(writer)
    }

    fn pop_idle_writer(&self) -> Option<PackWriter> {
        self.state.lock().idle.pop()
    }

    /// Records a pack's current length, for the store's size.
    pub(crate) fn set_len(&self, id: PackId, len: u64) {
        self.state.lock().packs.insert(id, len);
    }

    pub(crate) fn is_full(&self, writer: &PackWriter) -> bool {
        writer.len() >= self.len_target
    }

    /// Takes a writer back for the next import.
    pub(crate) fn check_in(&self, writer: PackWriter) {
        self.set_len(writer.file().id, writer.len());
        self.state.lock().idle.push(writer);
    }

    /// The idle packs with their records, for a dry run of garbage collection, which must not seal them.
    pub(crate) fn idle(&self) -> Vec<(Arc<PackFile>, Vec<FooterEntry>)> {
        let state = self.state.lock();
        let idle = state.idle.iter();
        idle.map(|writer| (Arc::clone(writer.file()), writer.entries().to_vec()))
            .collect()
    }

    /// Takes all idle writers, to seal them.
    pub(crate) fn take_idle(&self) -> Vec<PackWriter> {
        std::mem::take(&mut self.state.lock().idle)
    }

    /// Records that a writer's pack is sealed and durable.
    pub(crate) fn mark_sealed(&self, writer: PackWriter) {
        self.set_len(writer.file().id, writer.len());
        self.state.lock().open.remove(&writer.file().id);
    }

    /// The packs that are being written, for syncing.
    pub(crate) fn open_files(&self) -> Vec<Arc<PackFile>> {
        let open = &self.state.lock().open;
        open.values().map(|open| Arc::clone(&open.file)).collect()
    }

    pub(crate) fn record_chunk(&self, id: PackId, chunk: ChunkId, record_len: u64) {
        if let Some(open) = self.state.lock().open.get_mut(&id) {
            open.chunks.push((chunk, record_len));
        }
    }

    /// The chunks in packs that are being written, with the bytes of their records.
    pub(crate) fn open_chunks(&self) -> Vec<(ChunkId, u64)> {
        let state = self.state.lock();
        let chunks = state.open.values().flat_map(|open| &open.chunks);
        chunks.copied().collect()
    }

    /// Records the sequence number of a row about to be written to an open pack.
    pub(crate) fn record_seq(&self, id: PackId, seq: u64) {
        if let Some(open) = self.state.lock().open.get_mut(&id) {
            open.seqs = open.seqs.with(seq);
        }
    }

    pub(crate) fn seqs_of_open(&self, id: PackId) -> SeqRange {
        let open = &self.state.lock().open;
        open.get(&id).map_or(SeqRange::EMPTY, |open| open.seqs)
    }

    pub(crate) fn open_seqs(&self) -> BTreeMap<PackId, SeqRange> {
        let open = &self.state.lock().open;
        open.iter().map(|(id, open)| (*id, open.seqs)).collect()
    }

    /// The pack for reading; `None` if it is gone.
    pub(crate) fn file(&self, id: PackId) -> Result<Option<Arc<PackFile>>> {
        if let Some(file) = self.cached_handle(id) {
            return Ok(Some(file));
        }
        let file = match PackFile::open(&self.root, id) {
            Ok(file) => Arc::new(file),
            Err(StoreError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                return Ok(None);
            }
            Err(error) => return Err(error),
        };
        let mut state = self.state.lock();
        if state.handles.len() >= HANDLES_MAX {
            state.handles.pop_front();
        }
        state.handles.push_back(Arc::clone(&file));
        Ok(Some(file))
    }

    /// Bytes of a pack on disk; `None` if its file is gone, whether or not it is open here.
    pub(crate) fn len_on_disk(&self, id: PackId) -> Result<Option<u64>> {
        let Some(file) = self.file(id)? else {
            return Ok(None);
        };
        let len = file.len_if_linked()?;
        if len.is_none() {
            self.state.lock().handles.retain(|file| file.id != id);
        }
        Ok(len)
    }

    /// Deletes a sealed pack. Open handles keep reading it.
    pub(crate) fn delete(&self, id: PackId) -> Result<()> {
        let path = pack_path(&self.root, id);
        match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed.context("delete pack", &path)?,
        }
        let mut state = self.state.lock();
        state.packs.remove(&id);
        state.handles.retain(|file| file.id != id);
        Ok(())
    }

    pub(crate) fn sync_removal(&self, id: PackId) -> Result<()> {
        let path = pack_path(&self.root, id);
        sync_parent(&path).context("sync the folder of", &path)
    }

    /// The handle of a pack that is being written or was read lately. The latter becomes the most recently used.
    fn cached_handle(&self, id: PackId) -> Option<Arc<PackFile>> {
        let mut state = self.state.lock();
        if let Some(open) = state.open.get(&id) {
            return Some(Arc::clone(&open.file));
        }
        let at = state.handles.iter().rposition(|file| file.id == id)?;
        let file = state.handles.remove(at)?;
        state.handles.push_back(Arc::clone(&file));
        Some(file)
    }
}

fn list_packs(root: &Path) -> io::Result<BTreeMap<PackId, u64>> {
    let mut packs = BTreeMap::new();
    for folder in fs::read_dir(root)? {
        let folder = folder?.path();
        if !folder.is_dir() {
            continue;
        }
        for file in fs::read_dir(&folder)? {
            let file = file?;
            if let Some(id) = parse_pack_path(&file.path()) {
                packs.insert(id, file.metadata()?.len());
            }
        }
    }
    Ok(packs)
}

/// Parses a pack's file name. `None` for other files, which must be left alone.
fn parse_pack_path(path: &Path) -> Option<PackId> {
    let name = path.file_name()?.to_str()?;
    name.strip_suffix(".pack")?.parse().ok()
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the system's random source works");
    bytes
}

/// Cached handles of sealed packs: enough for a 4 GiB NAR at 32 MiB per pack.
const HANDLES_MAX: usize = 256;
