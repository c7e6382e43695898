//! A fixture of atticd's on-disk state: its migrated database and its storage.
//!
//! **Source**: `server/src/database/migration` and `server/src/storage/local.rs` of attic, as of 2026.

use std::fs;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use attic_store::hash::{FileHash, NarHash};
use rusqlite::{Connection, params};
use serde_json::json;
use tempfile::TempDir;
use testnet::http::Request;
use testnet::nix::{NixClient, NixKeyPair, dump};
use testnet::s3::S3Access;
use testnet::sys::{base_name, files_below, hash_part, temp_dir};

/// A directory with `server.db` and `storage`.
pub(super) struct FakeAtticServer {
    dir: TempDir,
    pub(super) database: Connection,
}

/// An attic cache's settings.
pub(super) struct AtticCacheRow {
    pub(super) public: bool,
    pub(super) priority: i32,
    /// A JSON list.
    pub(super) upstream_key_names: &'static str,
    pub(super) retention_period: Option<i32>,
}

impl FakeAtticServer {
    /// An attic without caches. The database stays open, as in a running atticd.
    pub(super) fn start() -> FakeAtticServer {
        let dir = temp_dir();
        fs::create_dir(dir.path().join("storage")).expect("make the storage");
        fs::write(dir.path().join("storage/VERSION"), "1").expect("write the version");
        let database = Connection::open(dir.path().join("server.db")).expect("make a database");
        let mode = database
            .pragma_update_and_check(None, "journal_mode", "wal", |row| row.get::<_, String>(0));
        assert_eq!(mode.expect("set the journal mode"), "wal");
        database.execute_batch(SCHEMA).expect("make the tables");
        FakeAtticServer { dir, database }
    }

    pub(super) fn directory(&self) -> &Path {
        self.dir.path()
    }

    pub(super) fn file(&self) -> String {
        self.dir.path().join("server.db").display().to_string()
    }

    pub(super) fn storage(&self) -> String {
        self.dir.path().join("storage").display().to_string()
    }

    /// Closes the database as atticd does on SIGTERM, and returns the directory.
    pub(super) fn stop(self) -> TempDir {
        self.database.close().expect("close the database");
        self.dir
    }

    pub(super) fn add_cache(&self, name: &str, key: &NixKeyPair, settings: &AtticCacheRow) -> i64 {
        let insert = "INSERT INTO cache (name, keypair, is_public, store_dir, priority, \
                      upstream_cache_key_names, created_at, retention_period) \
                      VALUES (?1, ?2, ?3, '/nix/store', ?4, ?5, ?6, ?7)";
        let row = params![
            name,
            key.secret(),
            settings.public,
            settings.priority,
            settings.upstream_key_names,
            TIME,
            settings.retention_period,
        ];
        self.database.execute(insert, row).expect("add a cache");
        self.database.last_insert_rowid()
    }

    /// Adds a host store path to a cache in chunks of at most `chunk_len` bytes. Returns the chunk
    /// files.
    pub(super) fn add_path(
        &self,
        cache: i64,
        path: &str,
        compression: &str,
        chunk_len: usize,
    ) -> Vec<PathBuf> {
        let (nar, files) = self.add_nar(&dump(path), compression, chunk_len);
        self.add_object(cache, path, nar);
        files
    }

    /// Maps a path in a cache to this NAR.
    pub(super) fn add_object(&self, cache: i64, path: &str, nar: i64) {
        let references = NixClient::host().query("--references", &[path]);
        let mut references: Vec<&str> = references.iter().map(|path| base_name(path)).collect();
        references.sort();
        let insert = "INSERT INTO object (cache_id, nar_id, store_path_hash, store_path, \
                      \"references\", sigs, created_at, created_by) \
                      VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, 'somebody')";
        let row = params![
            cache,
            nar,
            hash_part(path),
            path,
            json!(references).to_string(),
            // Attic does not validate client signatures.
            json!(["somebody-1:c2lnbmVk"]).to_string(),
            TIME,
        ];
        self.database.execute(insert, row).expect("add an object");
    }

    /// Moves all chunk files to a bucket, except `lost`, which is deleted.
    pub(super) fn move_to_bucket(&self, bucket: &S3Access, lost: &Path) {
        let address = bucket.address();
        for (file, bytes) in contents(&self.dir.path().join("storage")) {
            let name = base_name(file.to_str().expect("UTF-8"));
            if file != lost {
                let put = Request::put(&format!("/{}/{name}", bucket.bucket), bytes).send(address);
                assert_eq!(put.expect("the bucket answers").status, 200);
            }
            let location = json!({ "S3": {
                "region": bucket.region, "bucket": bucket.bucket, "key": name,
            } });
            let update = "UPDATE chunk SET remote_file = ?1 WHERE remote_file_id = ?2";
            let row = params![location.to_string(), format!("local:{name}")];
            self.database.execute(update, row).expect("change a chunk");
            fs::remove_file(&file).expect("delete a file");
        }
    }

    pub(super) fn add_nar(
        &self,
        nar: &[u8],
        compression: &str,
        chunk_len: usize,
    ) -> (i64, Vec<PathBuf>) {
        let insert = "INSERT INTO nar (state, nar_hash, nar_size, compression, num_chunks, \
                      created_at) VALUES ('V', ?1, ?2, ?3, ?4, ?5)";
        let hash = format!("sha256:{}", NarHash::of(nar).hex());
        let chunks: Vec<&[u8]> = nar.chunks(chunk_len).collect();
        let row = params![
            hash,
            nar.len() as i64,
            compression,
            chunks.len() as i64,
            TIME
        ];
        self.database.execute(insert, row).expect("add a NAR");
        let id = self.database.last_insert_rowid();
        let mut files = Vec::new();
        for (seq, chunk) in chunks.into_iter().enumerate() {
            let (chunk, file) = self.add_chunk(chunk, compression);
            let insert = "INSERT INTO chunkref (nar_id, seq, chunk_id) VALUES (?1, ?2, ?3)";
            let row = params![id, seq as i64, chunk];
            self.database.execute(insert, row).expect("add a reference");
            files.push(file);
        }
        (id, files)
    }

    fn add_chunk(&self, plain: &[u8], compression: &str) -> (i64, PathBuf) {
        let number: i64 = self
            .database
            .query_row("SELECT count(*) FROM chunk", [], |row| row.get(0))
            .expect("count the chunks");
        // A UUID with a distinct prefix.
        let name = format!(
            "{:08x}-0000-4000-8000-000000000000.chunk",
            number * 0x0123_4567
        );
        let bytes = compress(plain, compression);
        let file = Path::new(&self.storage()).join(&name[..1]).join(&name[..2]);
        fs::create_dir_all(&file).expect("make a directory");
        let file = file.join(&name);
        fs::write(&file, &bytes).expect("write a chunk");
        let insert = "INSERT INTO chunk (state, chunk_hash, chunk_size, file_hash, file_size, \
                      compression, remote_file, remote_file_id, created_at) \
                      VALUES ('V', ?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8)";
        let row = params![
            format!("sha256:{}", FileHash::of(plain).hex()),
            plain.len() as i64,
            format!("sha256:{}", FileHash::of(&bytes).hex()),
            bytes.len() as i64,
            compression,
            json!({ "Local": { "name": name } }).to_string(),
            format!("local:{name}"),
            TIME,
        ];
        self.database.execute(insert, row).expect("add a chunk");
        (self.database.last_insert_rowid(), file)
    }
}

/// All files below `dir` with their contents.
pub(super) fn contents(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let read = |file: PathBuf| (file.clone(), fs::read(file).expect("read a file"));
    files_below(dir).into_iter().map(read).collect()
}

fn compress(plain: &[u8], compression: &str) -> Vec<u8> {
    let mut out = Vec::new();
    match compression {
        "none" => out.extend_from_slice(plain),
        "zstd" => out = zstd::encode_all(plain, 8).expect("compression in memory works"),
        "xz" => {
            let mut encoder = liblzma::read::XzEncoder::new(plain, 2);
            encoder
                .read_to_end(&mut out)
                .expect("compression in memory works");
        }
        "br" => {
            let mut encoder = brotli::CompressorWriter::new(&mut out, 4096, 5, 22);
            encoder
                .write_all(plain)
                .expect("compression in memory works");
        }
        other => panic!("attic does not write {other}"),
    }
    out
}

const TIME: &str = "2026-07-01 12:00:00 +00:00";

const SCHEMA: &str = "
CREATE TABLE cache (
  id integer NOT NULL PRIMARY KEY AUTOINCREMENT, name varchar(50) NOT NULL UNIQUE,
  keypair varchar NOT NULL, is_public boolean NOT NULL, store_dir varchar NOT NULL,
  priority integer NOT NULL, upstream_cache_key_names varchar NOT NULL,
  created_at timestamp_with_timezone_text NOT NULL, deleted_at timestamp_with_timezone_text NULL,
  retention_period integer NULL);
CREATE INDEX \"idx-cache-name\" ON cache (name);
CREATE TABLE nar (
  id integer NOT NULL PRIMARY KEY AUTOINCREMENT, state char(1) NOT NULL, nar_hash varchar NOT NULL,
  nar_size bigint NOT NULL, compression varchar NOT NULL, num_chunks integer NOT NULL DEFAULT 1,
  holders_count integer NOT NULL DEFAULT 0, created_at timestamp_with_timezone_text NOT NULL);
CREATE INDEX \"idx-nar-nar-hash\" ON nar (nar_hash);
CREATE TABLE object (
  id integer NOT NULL PRIMARY KEY AUTOINCREMENT, cache_id bigint NOT NULL, nar_id bigint NOT NULL,
  store_path_hash varchar(32) NOT NULL, store_path varchar NOT NULL, \"references\" varchar NOT NULL,
  system varchar, deriver varchar, sigs varchar NOT NULL, ca varchar,
  created_at timestamp_with_timezone_text NOT NULL, last_accessed_at timestamp_with_timezone_text NULL,
  created_by varchar NULL,
  FOREIGN KEY (cache_id) REFERENCES cache (id) ON DELETE CASCADE,
  FOREIGN KEY (nar_id) REFERENCES nar (id) ON DELETE CASCADE);
CREATE UNIQUE INDEX \"idx-object-cache-hash\" ON object (cache_id, store_path_hash);
CREATE TABLE chunk (
  id integer NOT NULL PRIMARY KEY AUTOINCREMENT, state char(1) NOT NULL, chunk_hash varchar NOT NULL,
  chunk_size bigint NOT NULL, file_hash varchar NULL, file_size bigint NULL,
  compression varchar NOT NULL, remote_file varchar NOT NULL, remote_file_id varchar NOT NULL UNIQUE,
  holders_count integer NOT NULL DEFAULT 0, created_at timestamp_with_timezone_text NOT NULL);
CREATE INDEX \"idx-chunk-chunk-hash\" ON chunk (chunk_hash);
CREATE TABLE chunkref (
  id integer NOT NULL PRIMARY KEY AUTOINCREMENT, nar_id bigint NOT NULL, seq integer NOT NULL,
  chunk_id bigint NULL,
  FOREIGN KEY (chunk_id) REFERENCES chunk (id) ON DELETE SET NULL,
  FOREIGN KEY (nar_id) REFERENCES nar (id) ON DELETE CASCADE);
CREATE INDEX \"idx-chunk-nar-id\" ON chunkref (nar_id);
CREATE INDEX \"idx-chunk-chunk-id\" ON chunkref (chunk_id);
";
