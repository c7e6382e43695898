//! The caches of the cluster: [`configs`] writes their settings and keys, and [`apply`] follows them in
//! [`steps`].

pub(crate) mod apply;
pub(crate) mod configs;
pub(crate) mod steps;
