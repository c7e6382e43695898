//! Tests that execute the plans for changing a machine step by step, on a simulated machine in memory.

mod sequences;
mod tables;
mod world;
