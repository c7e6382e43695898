//! The node's HTTP behaviour: the contract with Nix, and responses to requests that Nix would never
//! send.

mod connections;
mod reading;
mod resume;
mod telemetry;
mod uploads;

mod long {
    mod limits;
}
