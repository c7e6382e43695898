//! The node as clients see it: a real one per test, on a free port, spoken to over real sockets.

mod access;
mod admin;
mod attic_client;
mod build_traces;
mod copied;
mod debug_info;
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
