//! Tests with real `callring` processes, a real network and real kills. Each test ends with a
//! protocol check of the captured SIP traffic.
//!
//! Timings are only printed, except where a time bound is itself the guarantee under test.

mod addresses;
mod answer_app;
mod b2bua;
mod bulk_calls;
mod chaos;
mod commit;
mod demo;
mod edge;
mod faults;
mod fencing;
mod foreign_nodes;
mod hostile;
mod legs;
mod load;
mod long;
mod media_relay;
mod members;
mod nat;
mod packet_loss;
mod peers;
mod proxies;
mod registrar;
mod registrar_load;
mod relaying;
mod released_scenarios;
mod scanners;
mod scenarios;
mod setup;
mod sipp_scenarios;
mod site;
mod stalls;
mod streams;
mod subscriptions;
mod takeover;
mod trunks;
mod upgrade;
mod webhooks;
