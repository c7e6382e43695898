//! Tests the node's HTTP interface. Each test starts a real node on a free port and uses real sockets.

mod access;
mod admin;
mod attic_client;
mod build_traces;
mod copied;
mod debug_info;
mod dropped;
mod harness;
mod lifecycle;
mod limits;
mod nar_urls;
mod odd_upstreams;
mod oidc;
mod other_lines;
mod pins;
mod push;
mod quota;
mod read;
mod tokens;
mod upload;
mod upstream;
