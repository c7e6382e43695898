//! End-to-end tests: a real `attic-node`, real Nix, real faults.

mod allocator;
mod attic;
mod bucket_trial;
mod cluster;
mod contract;
mod crash;
mod credentials;
mod demo;
mod docs;
mod doctor;
mod exec;
mod first_hours;
mod fixtures;
mod gateway;
mod gc;
mod https;
mod import;
mod inspect;
mod layers;
mod manage;
mod manual;
mod network;
mod next_substituter;
mod prerequisites;
mod push;
mod remedies;
mod routes;
mod sharing;
mod substitute;
mod support;
mod temp_dir;
mod tenants;
mod trial;
mod unattended;
mod upstream;
mod workstation;

mod long {
    mod disturbances;
    mod machines;
    mod narinfo;
    mod nix_settings;
    mod outages;
    mod s3_client;
    mod soak;
    mod with_chromium;
    mod with_newer_nix;
    mod with_s3;
}
