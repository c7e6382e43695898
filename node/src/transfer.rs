//! NARs on their way between nodes.
//!
//! A download is a [`flight`]: it asks sources through the [`exchange`], which holds one [`link`]
//! per peer. The [`offer`] answers the downloads of peers. Neither decides which peer may read
//! which NAR: the cluster passes that policy in.

pub(crate) mod bucket_source;
pub(crate) mod exchange;
pub(crate) mod flight;
pub(crate) mod link;
pub(crate) mod offer;
