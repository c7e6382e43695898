//! Real S3 servers, which a machine may have or not: [`Garage`](crate::garage::GarageServer) and
//! [`Moto`](crate::moto::MotoServer), put into cache folders by `testnet/scripts/garage.sh`.

use std::net::SocketAddr;
use std::sync::Arc;

use attic_node_core::sys::tls::client_config;
use attic_store::bucket::s3::{S3Bucket, S3Credentials, S3Options, S3RetryPolicy};
use tempfile::TempDir;

use crate::node::ISOLATED;
use crate::proxy::FaultProxy;
use crate::sys::write_private;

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
    /// Holds the key files that [`config`](S3Access::config) names.
    pub key_dir: Arc<TempDir>,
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
            credentials: S3Credentials::new(&self.key_id, &self.secret),
            tls: client_config(Vec::new()),
            page_len: Some(4),
            policy: S3RetryPolicy::default(),
        }
    }

    /// The address of the server.
    pub fn address(&self) -> SocketAddr {
        let address = self.endpoint.trim_start_matches("http://");
        address.parse().expect("the address of the server")
    }

    /// The same bucket behind a proxy.
    pub fn through(&self, proxy: &FaultProxy) -> S3Access {
        S3Access {
            endpoint: proxy.endpoint(),
            ..self.clone()
        }
    }

    /// Configures an isolated node to use the bucket. Ends in the section `[s3]`.
    #[track_caller]
    pub fn config(&self) -> String {
        // New files each time: a running node may be reading the earlier ones.
        let dir = TempDir::new_in(&*self.key_dir).expect("a directory").keep();
        let id = write_private(&dir.join("key-id"), &self.key_id);
        let key = write_private(&dir.join("secret"), &self.secret);
        format!(
            "{ISOLATED}[s3]\nbucket = {:?}\nendpoint = {:?}\nregion = {:?}\n\
             access-key-id-file = {id:?}\nsecret-access-key-file = {key:?}\n",
            self.bucket, self.endpoint, self.region
        )
    }

    /// A client of its own, with its own connections.
    #[track_caller]
    pub fn client(&self) -> S3Bucket {
        S3Bucket::new(self.options()).expect("right options")
    }
}
