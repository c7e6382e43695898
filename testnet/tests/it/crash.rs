//! Crashes, full disks and bit rot: acknowledged data survives and corrupt data is not served.

mod damage;
mod derived;
mod full;
mod killed;
mod odd_disks;
