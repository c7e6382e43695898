//! Real S3 servers, which a machine may have or not: [`Garage`](crate::garage::Garage) and
//! [`Moto`](crate::moto::Moto), put into cache folders by `testnet/scripts/garage.sh`.

use std::env;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use attic_store::bucket::s3::{Credentials, Policy, S3Bucket, S3Options};

use crate::program::user_cache;

/// A bucket's endpoint and credentials.
#[derive(Clone, Debug)]
pub struct S3Access {
    /// URL of the server.
    pub endpoint: String,
    /// The signing region.
    pub region: String,
    /// Name of the bucket.
    pub bucket: String,
    /// Id of a key that may do everything in it.
    pub key_id: String,
    /// The key's secret.
    pub secret: String,
}

impl S3Access {
    /// Options for the node's S3 client: no prefix, four keys per page.
    pub fn options(&self) -> S3Options {
        S3Options {
            endpoint: Some(self.endpoint.clone()),
            region: Some(self.region.clone()),
            bucket: self.bucket.clone(),
            prefix: String::new(),
            path_style: None,
            credentials: Credentials::new(&self.key_id, &self.secret),
            page_len: Some(4),
            policy: Policy::default(),
        }
    }

    /// Configures an isolated node to use the bucket via `endpoint`, which may be a proxy. Writes
    /// the credentials to `dir`.
    #[track_caller]
    pub fn config(&self, endpoint: &str, dir: &Path) -> String {
        let secret = |name: &str, text: &str| {
            let path = dir.join(name);
            fs::write(&path, text).expect("write a key");
            fs::set_permissions(&path, Permissions::from_mode(0o600)).expect("make it private");
            path.display().to_string()
        };
        let (id, key) = (
            secret("key-id", &self.key_id),
            secret("secret", &self.secret),
        );
        format!(
            "[mesh]\nlisten = \"127.0.0.1:0\"\nmdns = false\n[s3]\nbucket = \"{}\"\n\
             endpoint = \"{endpoint}\"\nregion = \"{}\"\naccess-key-id-file = \"{id}\"\n\
             secret-access-key-file = \"{key}\"\n",
            self.bucket, self.region
        )
    }

    /// A client of its own, with its own connections.
    #[track_caller]
    pub fn client(&self) -> S3Bucket {
        S3Bucket::new(self.options()).expect("right options")
    }
}

/// The environment variable that, set to `1`, lets tests fail for which an S3 server is missing.
pub const WANTED: &str = "ATTIC_NODE_TEST_S3";

/// Finds the program `path` in the cache folder `folder`. If it is missing, reports `what` as
/// skipped, or panics if [`WANTED`] is `1`.
#[track_caller]
pub(crate) fn program_in_cache(folder: &str, path: &str, what: &str) -> Option<PathBuf> {
    let program = user_cache().join(folder).join(path);
    if program.is_file() {
        return Some(program);
    }
    let is_wanted = env::var_os(WANTED).is_some_and(|value| value == "1");
    assert!(
        !is_wanted,
        "{what} needs {}\nhint: testnet/scripts/garage.sh puts it there",
        program.display()
    );
    eprintln!(
        "SKIPPED {what}: no {} (testnet/scripts/garage.sh puts it there)",
        program.display()
    );
    None
}
