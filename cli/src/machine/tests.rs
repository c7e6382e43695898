//! Plans, taken step by step on a machine in memory.

mod sequences;
mod tables;
mod world;
