//! Tests that run the simulator.

mod outage;
mod seeds;
mod swim;
