//! Crashes, full disks and bit rot: acknowledged data survives and corrupt data is not served.

mod derived;
mod full;

mod long {
    mod damage;
    mod killed;
    mod odd_disks;
}
