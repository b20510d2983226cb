//! Tests that run the simulator.

mod seeds;
mod swim;
