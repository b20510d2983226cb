//! Tests that run the simulator.

mod combined;
mod outage;
mod seeds;
mod swim;
mod virtual_ip;
mod workloads;
