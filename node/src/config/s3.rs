//! Turns the `[s3]` section into options for a client, and checks its key files.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;

use attic_store::bucket::s3::{Credentials, Policy, S3Options};

use crate::config::{Config, S3Config};
use crate::sys::access_key::read_files;
use crate::sys::file::FileError;
use crate::sys::log::chain;
use crate::sys::tls::client_config;

impl Config {
    /// Why the node cannot read the files of the bucket's access key. Blocks on the disk.
    ///
    /// The node runs as the owner of its data directory, and the caller may run as somebody else.
    pub fn key_file_fault(&self) -> Option<String> {
        let s3 = self.s3.as_ref()?;
        let (id, secret) = s3.key_files.as_ref()?;
        let user = rustix::process::geteuid().as_raw();
        let node_user = self.data_dir.metadata().map_or(user, |dir| dir.uid());
        match read_files(id, secret) {
            Err(FileError::Io { source, .. })
                if source.kind() == ErrorKind::PermissionDenied && user != node_user => {}
            Err(error) => return Some(chain(&error)),
            Ok(_) if user == node_user => return None,
            Ok(_) => {}
        }
        let closed = [id, secret].into_iter().find(|file| {
            file.metadata()
                .is_ok_and(|file| ![0, file.uid()].contains(&node_user) && file.mode() & 0o044 == 0)
        })?;
        Some(format!(
            "{} does not belong to the node's user",
            closed.display()
        ))
    }
}

pub(crate) fn options(config: &S3Config, credentials: Credentials) -> S3Options {
    S3Options {
        endpoint: config.endpoint.clone(),
        region: Some(config.region.clone()),
        bucket: config.bucket.clone(),
        prefix: config.prefix.clone(),
        path_style: config.path_style,
        credentials,
        tls: client_config(Vec::new()),
        page_len: None,
        policy: Policy::default(),
    }
}
